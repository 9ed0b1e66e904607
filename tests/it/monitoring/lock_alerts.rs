//! Tests `cluster/lock-alerts.yml`: with a real Prometheus that is set up as the cron guide says, and
//! with synthetic series for what takes too long.

use std::fs;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::Value;

use crate::support::cluster::{Cluster, eventually, free_address};
use crate::support::http::get_text;
use crate::support::markdown::{code_blocks, read};
use crate::support::requires::{PROMTOOL, require};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

struct Prometheus {
    process: Child,
    address: String,
}

impl Prometheus {
    /// Starts Prometheus with the files of the cron guide, without TLS and with short intervals.
    fn start(cluster: &Cluster) -> Self {
        let blocks = code_blocks(&read("docs/guides/cron.md"), "yaml");
        let mut blocks = blocks.iter();
        let config = blocks.next().expect("the guide has a scrape job");
        let config = config
            .replace("node1:7400, node2:7400, node3:7400", &cluster.endpoints().join(", "))
            .replace("scheme: https", "scheme: http");
        let config = config.lines().filter(|line| !line.contains("_file: "));
        let intervals = "global: {scrape_interval: 1s, evaluation_interval: 1s}";
        let config: Vec<&str> = config.chain([intervals]).collect();

        let directory = cluster.dir.path();
        let write = |name, text: &str| fs::write(directory.join(name), text).expect(name);
        write("prometheus.yml", &config.join("\n"));
        write("lock-alerts.yml", &read("cluster/lock-alerts.yml").replace("for: 2m", "for: 3s"));
        write("jobs.yml", blocks.next().expect("the guide has a rule"));

        let address = free_address();
        let process = Command::new("prometheus")
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=series"])
            .arg(format!("--web.listen-address={address}"))
            .current_dir(directory)
            .stderr(Stdio::null())
            .spawn();
        Self { process: process.expect("Prometheus starts"), address }
    }

    /// Returns the values of a query, or none while Prometheus starts.
    fn query(&self, expression: &str) -> Vec<String> {
        let encoded = expression.bytes().map(|byte| format!("%{byte:02X}"));
        let path = format!("/api/v1/query?query={}", encoded.collect::<Vec<_>>().concat());
        let text = get_text(&self.address, &path, REQUEST_TIMEOUT).unwrap_or_default();
        let body = text.find('{').map_or("", |start| &text[start..]);
        let response: Value = serde_json::from_str(body).unwrap_or_default();
        let series = response["data"]["result"].as_array().cloned().unwrap_or_default();
        series.iter().filter_map(|sample| Some(sample["value"][1].as_str()?.to_owned())).collect()
    }

    fn wait_for(&self, expression: &str) -> Vec<String> {
        eventually(expression, || Some(self.query(expression)).filter(|values| !values.is_empty()))
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn run(cluster: &Cluster, lock: &str, command: &str) {
    let mut oarlock = Command::new(env!("CARGO_BIN_EXE_oarlock"));
    oarlock.env("OARLOCK_ENDPOINTS", cluster.endpoints().join(","));
    let output = oarlock.args(["run", lock, "--", command]).output().expect("oarlock runs");
    assert_eq!(output.status.success(), command == "true", "{output:?}");
}

#[test]
#[ignore = "needs Prometheus"]
fn job_without_success_raises_alert_and_failover_raises_none() {
    require(&[PROMTOOL]);
    let mut cluster = Cluster::start();
    let prometheus = Prometheus::start(&cluster);
    let overdue = r#"ALERTS{alertname="OarlockJobOverdue",lock="nightly/report"}"#;
    let last_success = r#"oarlock_lock_last_success_timestamp_seconds{lock="nightly/report"}"#;

    // A failed run does not end the alert, and a hostile name does not break the scrape.
    run(&cluster, "nightly/\"} 1\\", "true");
    run(&cluster, "nightly/report", "false");
    prometheus.wait_for(r#"oarlock_lock_held{lock="nightly/\"} 1\\"}"#);
    prometheus.wait_for(r#"oarlock_lock_last_run_result{result="failed"}"#);
    prometheus.wait_for(&format!(r#"{overdue} and ALERTS{{alertstate="firing"}}"#));
    run(&cluster, "nightly/report", "true");
    let calm_since = prometheus.wait_for("absent(ALERTS) * time()").remove(0);
    let succeeded_at = prometheus.wait_for(last_success).remove(0);

    let leader = cluster.leader(None);
    let up = format!(r#"up{{instance="{}"}}"#, cluster.api(leader));
    cluster.kill(leader);
    prometheus.wait_for(&format!("{up} == 0"));
    cluster.restart(leader);
    prometheus.wait_for(&format!("count({last_success} == {succeeded_at}) == 3"));
    let alerts_since = format!("max_over_time(timestamp(ALERTS)[1h:1s]) > {calm_since}");
    assert_eq!(prometheus.query(&alerts_since), [""; 0], "the failover raised an alert");

    // The job does not run again. A shorter period takes the place of a day's wait.
    let rules = cluster.dir.path().join("jobs.yml");
    let shortened = fs::read_to_string(&rules).expect("the rules exist").replace("25 * 3600", "1");
    fs::write(&rules, shortened).expect("the rules are writable");
    crate::cli::run::signal(&prometheus.process, "HUP");
    prometheus.wait_for(&format!(r#"{overdue} and ALERTS{{alertstate="firing"}}"#));
}

#[test]
#[ignore = "needs promtool"]
fn alerts_fire_for_locks_that_have_no_series() {
    require(&[PROMTOOL]);
    let output = Command::new("promtool")
        .args(["test", "rules", "tests/it/monitoring/lock_alerts.yml"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("promtool runs");
    assert!(output.status.success(), "{output:?}");
}
