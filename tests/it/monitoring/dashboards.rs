//! The shipped dashboard and alerts refer only to metrics and labels that a node exports.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use crate::support::cluster::Cluster;
use crate::support::http::get_text;
use crate::support::yaml;

/// The exported series by name, each with its label names. Includes the names of series that have
/// no value yet.
fn exported_series(page: &str) -> BTreeMap<String, BTreeSet<String>> {
    let mut series: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for line in page.lines() {
        if let Some((name, kind)) =
            line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' '))
        {
            let endings: &[&str] = match kind {
                "counter" => &["_total"],
                "histogram" => &["_bucket", "_sum", "_count"],
                _ => &[""],
            };
            for ending in endings {
                series.entry(format!("{name}{ending}")).or_default();
            }
        } else if let Some((name, labels)) = line.split_once('{') {
            let labels = labels.split('}').next().unwrap_or_default();
            let labels = labels.split(',').filter_map(|label| label.split_once('='));
            let known = series.entry(name.to_owned()).or_default();
            known.extend(labels.map(|(label, _)| label.to_owned()));
        }
    }
    series
}

/// The metrics of oarlock in an expression, each with the labels in the braces after it.
fn referenced_metrics(expression: &str) -> Vec<(String, Vec<String>)> {
    let mut found = Vec::new();
    for (at, _) in expression.match_indices("oarlock_") {
        let rest = &expression[at..];
        let end = rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len());
        let (name, rest) = rest.split_at(end);
        let labels = rest.strip_prefix('{').and_then(|rest| rest.split('}').next());
        let labels = labels.unwrap_or_default().split(',');
        let labels = labels.filter_map(|label| label.split(['=', '!']).next()).map(str::to_owned);
        found.push((name.to_owned(), labels.filter(|label| !label.is_empty()).collect()));
    }
    found
}

/// Labels that Prometheus adds or that every histogram has.
const ADDED: &[&str] = &["job", "instance", "cluster", "namespace", "le"];

fn check(series: &BTreeMap<String, BTreeSet<String>>, expression: &str) -> usize {
    let opened = |c: char| expression.matches(c).count();
    assert_eq!((opened('('), opened('{')), (opened(')'), opened('}')), "{expression}");
    let names = referenced_metrics(expression);
    for (name, labels) in &names {
        let known = series.get(name);
        let known = known.unwrap_or_else(|| panic!("no node shows {name}: {expression}"));
        for label in labels.iter().filter(|label| !ADDED.contains(&label.as_str())) {
            assert!(known.contains(label), "{name} has no label {label}: {expression}");
        }
    }
    let grouped = expression.split("by (").skip(1).filter_map(|rest| rest.split(')').next());
    for label in grouped.flat_map(|labels| labels.split(',')).map(str::trim) {
        let known = names.iter().any(|(name, _)| series[name].contains(label));
        assert!(known || ADDED.contains(&label), "nothing has a label {label}: {expression}");
    }
    names.len()
}

#[test]
fn dashboard_and_alerts_reference_only_exported_metrics() {
    let cluster = Cluster::shared();
    // Populate the labelled metric families with a grant, a release, a rejection and a wait
    // timeout.
    let lease = cluster.acquire("board", r#"{"owner":"me","ttl_ms":60000}"#);
    let waits = r#"{"owner":"you","ttl_ms":60000,"wait_ms":50}"#;
    assert_eq!(cluster.acquire("board", waits).status, 409);
    let release = format!("/v1/leases/{}", lease.text("lease_id"));
    assert_eq!(cluster.retry_request("DELETE", &release, "").status, 200);
    let mut series = BTreeMap::new();
    for node in &cluster.nodes {
        let page = get_text(&node.api, "/metrics", Duration::from_secs(30))
            .expect("the metrics are served");
        for (name, labels) in exported_series(&page) {
            series.entry(name).or_insert_with(BTreeSet::new).extend(labels);
        }
    }
    assert!(series.len() > 30, "{series:?}");
    assert_in_reference(&series);
    // Only nodes with certificates export this one.
    // `certificate_expiry_metric_is_labelled_by_listener` tests it.
    series.insert("oarlock_certificate_left_seconds".to_owned(), BTreeSet::from(["of".to_owned()]));
    // These series exist only once their subject does. The soak test, the TLS tests and
    // tests/deploy/jwt produce them on real nodes.
    for (name, label) in [
        ("oarlock_certificate_life_seconds", "of"),
        ("oarlock_client_certificate_left_seconds", "name"),
        ("oarlock_token_left_seconds", "name"),
        ("oarlock_issuer_fetch_failing", "name"),
        ("oarlock_issuer_keys_age_seconds", "name"),
        ("oarlock_stoppage", "reason"),
    ] {
        series.insert(name.to_owned(), BTreeSet::from([label.to_owned()]));
    }
    // These series appear with the first authenticated client.
    for name in ["oarlock_identity_used", "oarlock_identity_rejections_total"] {
        series.insert(name.to_owned(), ["identity", "resource"].map(str::to_owned).into());
    }
    // This series appears with the first Redis client. `redis_replies_are_counted_by_error_code`
    // tests it.
    series.insert("oarlock_redis_replies_total".to_owned(), BTreeSet::from(["error".to_owned()]));

    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("cluster/grafana.json");
    let text = fs::read_to_string(path).expect("the board is there");
    let dashboard: Value = serde_json::from_str(&text).expect("the JSON parses");
    let panels = dashboard["panels"].as_array().expect("`panels` is an array");
    let mut used = 0;
    for panel in panels {
        for target in panel["targets"].as_array().expect("`targets` is an array") {
            used += check(&series, target["expr"].as_str().expect("`expr` is a string"));
        }
    }
    assert!(panels.len() > 15 && used > panels.len(), "{used}");

    let alerts = &yaml::read("cluster/alerts.yml")[0]["groups"][0]["rules"];
    let alerts = alerts.as_array().expect("the value is an array");
    let mut names = BTreeSet::new();
    for alert in alerts {
        check(&series, alert["expr"].as_str().expect("`expr` is a string"));
        assert!(names.insert(alert["alert"].as_str().expect("`alert` is a string")), "{alert}");
        assert!(
            ["page", "ticket"].iter().any(|severity| alert["labels"]["severity"] == *severity),
            "{alert}"
        );
        for part in ["summary", "description"] {
            assert!(alert["annotations"][part].is_string(), "{alert}");
        }
        assert_has_runbook(alert);
    }
    assert!(names.len() >= 10, "{names:?}");
    // A node that is not ready answers health checks with 503, which is not an error for clients.
    let errors = alerts.iter().find(|alert| alert["alert"] == "OarlockServerErrors");
    let errors =
        errors.and_then(|alert| alert["expr"].as_str()).expect("the alert has an expression");
    let without_probes = "route!~\"/livez|/readyz|/metrics\"";
    assert_eq!(errors.matches(without_probes).count(), 2, "above and below the line: {errors}");
    // The scrape configurations use the job name that the rules expect, and load the rules.
    for file in ["cluster/prometheus.yml", "cluster/compose.prometheus.yml"] {
        let prometheus = &yaml::read(file)[0];
        assert_eq!(prometheus["scrape_configs"][0]["job_name"], "oarlock", "{file}");
        assert_eq!(prometheus["rule_files"][0], "alerts.yml", "{file}");
    }
}

#[test]
fn unknown_metric_or_label_is_detected() {
    let page = "# TYPE oarlock_a counter\noarlock_a_total{how=\"x\"} 1\n# TYPE oarlock_b gauge\n";
    let series = exported_series(page);
    check(
        &series,
        "sum by (how) (rate(oarlock_a_total{job=\"oarlock\",how=~\"x.*\"}[5m])) > oarlock_b",
    );
    for wrong in
        ["oarlock_a", "oarlock_c_total", "oarlock_a_total{why=\"x\"}", "sum by (why) (oarlock_b)"]
    {
        let result = std::panic::catch_unwind(|| check(&series, wrong));
        assert!(result.is_err(), "{wrong}");
    }
}

/// Asserts that the metrics reference lists each series with the labels that its samples have.
fn assert_in_reference(series: &BTreeMap<String, BTreeSet<String>>) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference/metrics.md");
    let page = fs::read_to_string(path).expect("read the metrics reference");
    let row_of = |name: &str| page.lines().find(|row| row.starts_with(&format!("| `{name}` |")));
    for (name, labels) in series {
        // The series of a histogram have a suffix that its row lacks.
        let row = row_of(name).or_else(|| row_of(name.rsplit_once('_')?.0));
        let row = row.unwrap_or_else(|| panic!("the metrics reference lacks {name}"));
        let listed = row.split('|').nth(3).expect("a column of labels");
        for label in labels.iter().filter(|label| *label != "le") {
            assert!(listed.contains(&format!("`{label}`")), "the row of {name} lacks {label}");
        }
    }
}

/// Asserts that an alert links to its own runbook entry, and that the entry has its severity.
fn assert_has_runbook(alert: &Value) {
    const RUNBOOKS: &str = "docs/operations/runbooks.md";
    let name = alert["alert"].as_str().expect("`alert` is a string");
    assert_eq!(alert["annotations"]["runbook"], format!("{RUNBOOKS}#{}", name.to_lowercase()));
    let page = fs::read_to_string(format!("{}/{RUNBOOKS}", env!("CARGO_MANIFEST_DIR")));
    let severity = if alert["labels"]["severity"] == "page" { "Page" } else { "Ticket" };
    let entry = format!("## {name}\n\n**{severity}.**");
    assert!(page.expect("read the runbooks").contains(&entry), "{RUNBOOKS} has no {entry:?}");
}
