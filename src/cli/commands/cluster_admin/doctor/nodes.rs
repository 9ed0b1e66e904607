//! Checks the faults that each node reports about itself, and the nodes' releases.

use std::collections::{BTreeMap, BTreeSet};

use super::metrics::number;
use super::reports::{NodeReport, comma_separated, unless_incomplete};
use super::{Check, Finding, fail, pass, warn};

const MIB: i64 = 1024 * 1024;
/// A node that takes snapshots keeps its log below the larger of this size and the following multiple
/// of its snapshot. Both match `OarlockNoSnapshot` in `cluster/alerts.yml`.
const LOG_WARN_BYTES: i64 = 320 * MIB;
const LOG_WARN_PER_SNAPSHOT_BYTE: i64 = 10;

/// The metric whose labels contain a node's version.
const BUILD_METRIC: &str = "oarlock_build{";
/// The metric that counts members for which a node rejected a process with copied data.
const CONFLICTS_METRIC: &str = "oarlock_peer_conflicts";
/// The metric that is 1 if a node recently could not commit as leader.
const STALLED_METRIC: &str = "oarlock_commit_stalled";
/// The metric that is 1 if the state store is unresponsive.
const STORE_HANGS_METRIC: &str = "oarlock_view_hangs";
/// The metric that is 1 if the disk is nearly full.
const DISK_METRIC: &str = "oarlock_disk_low";

pub(super) fn examine(reports: &[NodeReport]) -> Vec<Check> {
    let by_metric = |finding, metric: &str| {
        unless_incomplete(finding, reports, |report| number(&report.metrics, metric).is_some())
    };
    let has_build = |report: &NodeReport| build_labels(&report.metrics).is_some();
    vec![
        by_metric(commits(reports), STALLED_METRIC).named("commits"),
        by_metric(copies(reports), CONFLICTS_METRIC).named("copies"),
        by_metric(disks(reports), DISK_METRIC).named("disks"),
        by_metric(snapshots(reports), STORE_HANGS_METRIC).named("snapshots"),
        unless_incomplete(builds(reports), reports, has_build).named("builds"),
    ]
}

/// Whether a node has recently been a leader that could not commit.
pub(super) fn has_stalled_leader(reports: &[NodeReport]) -> bool {
    !nodes_reporting(reports, STALLED_METRIC).is_empty()
}

/// Names the nodes at which a metric is above zero.
fn nodes_reporting(reports: &[NodeReport], metric: &str) -> Vec<String> {
    nodes_where(reports, |report| number(&report.metrics, metric).is_some_and(|sample| sample > 0))
}

/// Names the nodes that have a fault, each with its ID and address.
fn nodes_where(reports: &[NodeReport], has_fault: impl Fn(&NodeReport) -> bool) -> Vec<String> {
    let mut nodes = Vec::new();
    for report in reports.iter().filter(|report| has_fault(report)) {
        if let Ok(view) = &report.cluster {
            nodes.push(format!("node {} ({})", view.node_id, report.address));
        }
    }
    nodes
}

/// A stalled leader steps down within seconds, but its machine still has the fault.
fn commits(reports: &[NodeReport]) -> Finding {
    let nodes = nodes_reporting(reports, STALLED_METRIC);
    if nodes.is_empty() {
        return pass("no leader has stalled");
    }
    warn(
        format!(
            "{} could not commit as leader in the last five minutes, although its heartbeats \
             arrived",
            nodes.join(", ")
        ),
        "check the MTU of its network, and the disks with `oarlock doctor --config FILE`",
    )
}

fn copies(reports: &[NodeReport]) -> Finding {
    let nodes = nodes_reporting(reports, CONFLICTS_METRIC);
    if nodes.is_empty() {
        return pass("no connections from nodes with copied data");
    }
    fail(
        format!("{} rejected a process that runs on a copy of a data directory", nodes.join(", ")),
        "their logs show its node ID and address; stop the copies, and see \"Copied and reverted \
         disks\" in docs/operations/membership.md",
    )
}

fn disks(reports: &[NodeReport]) -> Finding {
    let mut problems = Vec::new();
    let mut remedies = Vec::new();
    for (nodes, problem, remedy) in [
        (
            nodes_where(reports, NodeReport::is_disk_hung),
            "hung, without a sync for 10 s",
            "a node with a hung disk does not count towards the quorum, so stop no other voter; \
             check that disk and the kernel log",
        ),
        (
            nodes_reporting(reports, DISK_METRIC),
            "nearly full",
            "a node with a nearly full disk grants no locks as leader; free twice reserve_bytes on \
             that disk",
        ),
    ] {
        if !nodes.is_empty() {
            problems.push(format!("{problem}: {}", nodes.join(", ")));
            remedies.push(remedy);
        }
    }
    if !problems.is_empty() {
        return warn(problems.join("; "), remedies.join("; "));
    }
    pass("no node reports a full or hung disk")
}

/// Checks that snapshots are being taken. Without them, the log grows until the disk is full.
fn snapshots(reports: &[NodeReport]) -> Finding {
    for NodeReport { address, metrics, .. } in reports {
        let log_bytes = number(metrics, "oarlock_log_bytes").unwrap_or(0);
        let snapshot_bytes = number(metrics, "oarlock_snapshot_bytes").unwrap_or(0);
        if log_bytes > LOG_WARN_BYTES.max(LOG_WARN_PER_SNAPSHOT_BYTE.saturating_mul(snapshot_bytes))
        {
            return warn(
                format!("the log of {address} has grown to {} MiB", log_bytes / MIB),
                "unless log_segment_bytes is that large, the node takes too few snapshots and its \
                 log will fill the disk; check its log output and its disk, and upgrade or restart it",
            );
        }
    }

    // The metric is 1 while a node's on-disk state store hangs. That is only a warning, because the
    // node continues with its state in memory.
    for NodeReport { address, metrics, .. } in reports {
        if number(metrics, STORE_HANGS_METRIC) == Some(1) {
            return warn(
                format!(
                    "the state store (sled) on {address} is not responding, and is kept in memory"
                ),
                "locks and snapshots still work; restart that node when convenient",
            );
        }
    }
    pass("no node has a large log")
}

/// Checks that all nodes run the same release.
fn builds(reports: &[NodeReport]) -> Finding {
    let mut nodes_by_build: BTreeMap<String, BTreeSet<u64>> = BTreeMap::new();
    for report in reports {
        // A node whose id or release could not be read is left out of the comparison.
        if let Ok(view) = &report.cluster
            && let Some(build) = build_labels(&report.metrics)
        {
            nodes_by_build.entry(build).or_default().insert(view.node_id);
        }
    }
    if nodes_by_build.len() <= 1 {
        return pass(nodes_by_build.into_keys().collect::<String>());
    }

    let mut descriptions = Vec::new();
    for (build, node_ids) in nodes_by_build {
        descriptions.push(format!("node {}: {build}", comma_separated(&node_ids)));
    }
    warn(
        descriptions.join("; "),
        "finish the upgrade; mixed releases should run for hours, not days",
    )
}

/// Returns the labels of the build metric: version, protocol and feature level.
fn build_labels(metrics: &str) -> Option<String> {
    let line = metrics.lines().find_map(|line| line.strip_prefix(BUILD_METRIC))?;
    let labels = line.split('}').next()?;
    Some(labels.replace('"', "").replace(',', ", "))
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::super::reports::tests::node;
    use super::*;
    use crate::cli::commands::cluster_admin::node_reports::tests::with_hung_disk;

    fn reporting(id: u64, metrics: &str) -> NodeReport {
        NodeReport { metrics: metrics.to_owned(), ..node(id, |_| ()) }
    }

    #[test]
    fn check_warns_if_a_release_lacks_its_metric() {
        let metrics = format!("{DISK_METRIC} 0\n{BUILD_METRIC}version=\"1\"}} 1\n");
        let reports: Vec<_> = (1..=3).map(|id| reporting(id, &metrics)).collect();
        for Check { check, finding } in examine(&reports) {
            let is_checked = matches!(check, "disks" | "builds");
            assert_eq!(finding.verdict == Verdict::Pass, is_checked, "{check}: {finding:?}");
        }
    }

    #[test]
    fn log_is_judged_by_its_bytes_relative_to_its_snapshot() {
        for (log_mib, snapshot_mib, verdict) in
            [(300, 0, Verdict::Pass), (400, 10, Verdict::Warn), (400, 50, Verdict::Pass)]
        {
            let (log, snapshot) = (log_mib * MIB, snapshot_mib * MIB);
            let metrics = format!("oarlock_log_bytes {log}\noarlock_snapshot_bytes {snapshot}\n");
            assert_eq!(snapshots(&[reporting(1, &metrics)]).verdict, verdict, "{metrics}");
        }
    }

    #[test]
    fn hung_disk_is_named_beside_a_full_one() {
        let hung = with_hung_disk(reporting(1, ""));
        let finding = disks(&[hung, reporting(2, &format!("{DISK_METRIC} 1\n"))]);
        let found =
            "hung, without a sync for 10 s: node 1 (n1:7400); nearly full: node 2 (n2:7400)";
        assert_eq!((finding.verdict, finding.found.as_str()), (Verdict::Warn, found));
    }

    #[test]
    fn each_fault_gets_expected_verdict() {
        let with = |metric| [node(2, |_| ()), reporting(1, &format!("{metric} 1"))];
        assert_eq!(copies(&with(CONFLICTS_METRIC)).verdict, Verdict::Fail);
        assert_eq!(commits(&with(STALLED_METRIC)).verdict, Verdict::Warn);
        assert_eq!(disks(&with(DISK_METRIC)).verdict, Verdict::Warn);
        assert_eq!(snapshots(&with(STORE_HANGS_METRIC)).verdict, Verdict::Warn);

        let upgraded = reporting(2, &format!("{BUILD_METRIC}version=2}} 1"));
        let mixed = builds(&[node(1, |_| ()), upgraded, node(3, |_| ())]);
        let found = "node 1, 3: version=1, protocol=3; node 2: version=2";
        assert_eq!((mixed.verdict, mixed.found.as_str()), (Verdict::Warn, found));
    }
}
