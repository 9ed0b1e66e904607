//! Writes the report of a run as a self-contained HTML file: the verdict, statistics, and charts of
//! holders, faults and latencies over time.

mod latency;
mod timeline;

pub use self::latency::percentile;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use crate::checker::{RuleResult, Verdict};
use crate::edn;
use crate::grant_facts::{self, GrantMap};
use crate::history::{Operation, Outcome, Records};

const STYLE: &str = "\
body{font:14px/1.4 system-ui,sans-serif;margin:2em auto;max-width:1240px;color:#222}
h1{font-size:20px}h2{font-size:16px;margin:1.6em 0 .4em}
table{border-collapse:collapse}td,th{padding:.1em 1.2em .1em 0;text-align:left;vertical-align:top}
td.n,th.n{text-align:right;font-variant-numeric:tabular-nums}
.ok{color:#17702a}.bad{color:#b3261e}.dim{color:#777}
pre{background:#f5f5f5;padding:.6em;white-space:pre-wrap;overflow-wrap:anywhere}
svg{background:#fafafa;border:1px solid #ddd;display:block}
svg text{font:11px system-ui,sans-serif;fill:#444}";

/// The title, verdict and reproduction commands of an HTML report.
#[derive(Debug)]
pub struct ReportHeader<'a> {
    pub title: &'a str,
    /// Commands that reproduce the run or give more detail, one per line.
    pub commands: &'a str,
    pub verdict: &'a Verdict,
    /// A failure that the checker does not cover, such as replicas that diverged.
    pub problem: Option<&'a str>,
}

/// The number of grants in a history that expired instead of being released.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Expiries {
    pub all: usize,
    /// Grants whose expiry time fell within a fault.
    pub under_faults: usize,
}

/// Writes `report.html` and `history.edn` into `dir`.
pub fn write(dir: &Path, header: &ReportHeader<'_>, records: &Records) -> Result<(), String> {
    write_files(dir, header, records)
        .map_err(|error| format!("write the report to {}: {error}", dir.display()))
}

fn write_files(dir: &Path, header: &ReportHeader<'_>, records: &Records) -> std::io::Result<()> {
    std::fs::create_dir_all(dir)?;
    std::fs::write(dir.join("history.edn"), edn::history(records))?;
    std::fs::write(dir.join("report.html"), page(header, records))
}

/// Counts the grants that were never released.
pub fn expiries(records: &Records) -> Expiries {
    count_expiries(&grant_facts::of(records), records)
}

fn count_expiries(grants: &GrantMap<'_>, records: &Records) -> Expiries {
    let mut expiries = Expiries::default();
    for grant in grants.values().filter(|grant| grant.released_at.is_none()) {
        let is_during_fault = records
            .faults
            .iter()
            .any(|fault| (fault.started_at..=fault.ended_at).contains(&grant.expires_from));
        expiries.all += 1;
        expiries.under_faults += usize::from(is_during_fault);
    }
    expiries
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('\'', "&#39;")
}

fn page(header: &ReportHeader<'_>, records: &Records) -> String {
    let grants = grant_facts::of(records);
    let sections = [
        verdict_section(header),
        counts_section(&grants, records),
        timeline::section(&grants, records),
        latency::section(records),
        operations_section(records),
        faults_section(records),
        format!("<h2>Commands</h2><pre>{}</pre>", escaped(header.commands)),
    ];

    let title = escaped(header.title);
    format!(
        "<!doctype html><html lang=en><meta charset=utf-8><title>{title}</title>\n\
         <style>{STYLE}</style>\n<h1>{title}</h1>\n{}\n</html>\n",
        sections.join("\n")
    )
}

/// Renders the overall result, and a table with the result of each rule.
fn verdict_section(header: &ReportHeader<'_>) -> String {
    let mut html = match most_serious_problem(header) {
        Some((label, reason)) => {
            format!("<p class=bad><b>{label}</b></p><pre>{}</pre>\n", escaped(reason))
        }
        None => "<p class=ok><b>No violation found.</b></p>\n".to_owned(),
    };

    html.push_str("<table><tr><th>rule<th>found<th>judged</tr>");
    for (rule, result) in &header.verdict.rules {
        let (class, label, detail) = match result {
            RuleResult::Passed(summary) => ("ok", "kept", summary.as_str()),
            RuleResult::Violation(_) => ("bad", "broken", "see above"),
            RuleResult::Unknown(_) => ("bad", "unknown", "counts as a failure"),
        };
        let _infallible = write!(
            html,
            "<tr><td>{}<td class={class}>{label}<td class=dim>{}</tr>",
            escaped(rule),
            escaped(detail)
        );
    }
    html + "</table>"
}

/// Returns the label and the reason of the problem that heads the report, if the run did not pass.
fn most_serious_problem<'a>(header: &ReportHeader<'a>) -> Option<(&'static str, &'a str)> {
    if let Some(reason) = header.verdict.violation() {
        return Some(("violation", reason));
    }
    if let Some(reason) = header.problem {
        return Some(("failed", reason));
    }
    header.verdict.unknown().map(|reason| ("no verdict", reason))
}

fn counts_section(grants: &GrantMap<'_>, records: &Records) -> String {
    let Expiries { all, under_faults } = count_expiries(grants, records);
    let rows = [
        ("time", format!("{:.1} s", records.duration().as_secs_f64())),
        ("operations", records.operations.len().to_string()),
        ("of unknown outcome", records.unknown().to_string()),
        ("grants", grants.len().to_string()),
        ("ended by expiry", format!("{all}, {under_faults} of them due during a fault")),
        ("longest time without a grant", format!("{:.2} s", records.longest_gap().as_secs_f64())),
        ("faults", records.faults.len().to_string()),
    ];

    let mut html = String::from("<h2>Counts</h2><table>");
    for (label, value) in rows {
        let _infallible = write!(html, "<tr><td>{label}<td>{value}</tr>");
    }
    html + "</table>"
}

/// Renders a table with the outcomes and latencies of each kind of operation.
fn operations_section(records: &Records) -> String {
    let mut by_kind: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
    for operation in &records.operations {
        by_kind.entry(operation.kind()).or_default().push(operation);
    }

    let mut html = String::from(
        "<h2>Requests</h2><table><tr><th>request<th class=n>ok<th class=n>rejected<th class=n>unknown\
         <th class=n>p50 ms<th class=n>p99 ms<th class=n>max ms<th>rejected with</tr>",
    );
    for (kind, operations) in by_kind {
        let ok = operations.iter().filter(|operation| operation.outcome.is_ok()).count();
        let rejected = operations.iter().filter(|operation| operation.outcome.is_failed()).count();
        let unknown = operations.len() - ok - rejected;

        let latencies = latency::sorted(operations.iter().copied());
        let [p50_ms, p99_ms, max_ms] =
            [50, 99, 100].map(|percent| percentile(&latencies, percent).as_secs_f64() * 1e3);

        let reasons = escaped(&rejection_reasons(&operations));
        let _infallible = write!(
            html,
            "<tr><td>{kind}<td class=n>{ok}<td class=n>{rejected}<td class=n>{unknown}\
             <td class=n>{p50_ms:.1}<td class=n>{p99_ms:.1}<td class=n>{max_ms:.1}\
             <td class=dim>{reasons}</tr>"
        );
    }
    html + "</table><p class=dim>Latencies are those of successful requests; an acquire \
            that waits for its lock waits for the holder too.</p>"
}

/// Lists the reasons of the rejections with their counts, the most frequent first.
fn rejection_reasons(operations: &[&Operation]) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for operation in operations {
        if let Outcome::Failed(rejection) = &operation.outcome {
            *counts.entry(&rejection.kind).or_default() += 1;
        }
    }

    let mut counts: Vec<(&str, usize)> = counts.into_iter().collect();
    counts.sort_unstable_by_key(|&(reason, count)| Reverse((count, reason)));
    let entries: Vec<String> =
        counts.iter().map(|(reason, count)| format!("{reason} {count}")).collect();
    entries.join(", ")
}

fn faults_section(records: &Records) -> String {
    // `oarlock prove` records no faults, because its operator injects them.
    if records.faults.is_empty() {
        return String::new();
    }

    let mut rows = String::new();
    for fault in &records.faults {
        let _infallible = write!(
            rows,
            "<tr><td>{}<td class=n>{:.1}<td class=n>{:.1}</tr>",
            escaped(&fault.what),
            fault.started_at.as_secs_f64(),
            fault.ended_at.as_secs_f64()
        );
    }
    format!(
        "<h2>Faults</h2><table><tr><th>what<th class=n>from s<th class=n>to s</tr>{rows}</table>"
    )
}
