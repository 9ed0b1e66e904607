//! Adds the metrics to the reports of all members, on which the checks of a cluster are based.

use std::collections::BTreeSet;
use std::mem;
use std::time::Duration;

use futures_util::future::join_all;
use oarlock_client::wire::Cluster;

use super::{Finding, Verdict, warn};
use crate::cli::cluster::diagnosis::ProbeError;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::cluster_admin::node_reports::{self, best_response, is_same_node};
pub(super) use crate::cli::commands::cluster_admin::node_reports::{NodeReport, cluster_views};

/// Timeout for fetching a node's metrics and other details. All nodes are queried concurrently.
pub(super) const DETAILS_DEADLINE: Duration = Duration::from_secs(3);

/// Returns one report for each node that has responded, and one for each failure.
pub(super) async fn fetch(globals: &GlobalArgs) -> Vec<NodeReport> {
    let mut reports = node_reports::fetch(globals, globals.timeout()).await;
    join_all(reports.iter_mut().map(|report| read_metrics(globals, report))).await;

    let displaced = displaced_members(&reports);
    let mut reports = merge_by_node(reports);
    reports.extend(displaced);
    reports
}

/// Adds the metrics to a report, if its address leads to only one node.
///
/// The metrics do not name their node, and a load balancer may pick another node for each connection
/// or request. They are therefore read between two more status requests on the same connection,
/// which must both name the report's node.
async fn read_metrics(globals: &GlobalArgs, report: &mut NodeReport) {
    let Ok(view) = &report.cluster else { return };
    let client = globals.client_at(&report.address, DETAILS_DEADLINE);
    let reaches_node =
        async || client.cluster().await.is_ok_and(|other| is_same_node(view, &other));

    if !reaches_node().await {
        return;
    }
    // A node with an `admin_address` serves its metrics only there.
    let metrics = client.metrics().await.unwrap_or_default();
    if reaches_node().await {
        report.leads_to_one_node = true;
        report.metrics = metrics;
    }
}

/// Merges the reports of each node that has responded at several addresses. The report of its
/// advertised address takes precedence, because an endpoint may be a load balancer.
fn merge_by_node(reports: Vec<NodeReport>) -> Vec<NodeReport> {
    let mut merged: Vec<NodeReport> = Vec::new();
    for mut report in reports {
        let view = report.cluster.as_ref().ok();
        let earlier = view.and_then(|view| merged.iter_mut().find(|other| other.is_from(view)));
        let Some(kept) = earlier else {
            merged.push(report);
            continue;
        };

        if is_at_advertised_address(&report) {
            mem::swap(kept, &mut report);
        }
        if kept.metrics.is_empty() {
            kept.metrics = report.metrics;
        }
    }
    merged
}

fn is_at_advertised_address(report: &NodeReport) -> bool {
    let Ok(view) = &report.cluster else { return false };
    let mut members = view.members.iter();
    members.any(|member| member.id == view.node_id && member.api_address == report.address)
}

/// Returns a failed report for each member at whose address another node responded, such as the
/// replacement of a lost node. Otherwise, that response would hide that the member is down.
fn displaced_members(reports: &[NodeReport]) -> Vec<NodeReport> {
    let Some(view) = best_view(reports) else { return Vec::new() };

    let mut displaced = Vec::new();
    for member in &view.members {
        if cluster_views(reports).any(|other| other.node_id == member.id) {
            continue;
        }
        let at_address = reports.iter().find(|report| report.address == member.api_address);
        if let Some(NodeReport { address, cluster: Ok(other), .. }) = at_address {
            let reason = format!("node {} responds at {address}", other.node_id);
            // The address alone would name the node that responded, and not this member.
            let label = format!("node {} ({reason})", member.id);
            displaced.push(NodeReport::new(label, Err(ProbeError::Unresponsive(reason.into()))));
        }
    }
    displaced
}

/// Limits the finding of a check that looks for a fault on every member. Finding none proves nothing
/// about a member without the data that the check reads, so the check then warns instead of passing.
pub(super) fn unless_incomplete(
    finding: Finding,
    reports: &[NodeReport],
    has_data: impl Fn(&NodeReport) -> bool,
) -> Finding {
    if finding.verdict != Verdict::Pass {
        return finding;
    }

    let mut unchecked = member_ids(reports);
    for report in reports.iter().filter(|report| has_data(report)) {
        if let Ok(view) = &report.cluster {
            unchecked.remove(&view.node_id);
        }
    }
    if unchecked.is_empty() {
        return finding;
    }

    // A node that responded without the data withholds it, or is behind a load balancer.
    let advice = if cluster_views(reports).any(|view| unchecked.contains(&view.node_id)) {
        "pass an endpoint for each node (its admin_address, if it has one) and an access token with \
         the `inspect` permission"
    } else {
        "see the check `reachable`"
    };
    warn(format!("not checked on node {}", comma_separated(&unchecked)), advice)
}

/// Returns the ids of all members. A node that has not joined a cluster yet counts itself.
pub(super) fn member_ids(reports: &[NodeReport]) -> BTreeSet<u64> {
    let Some(view) = best_view(reports) else { return BTreeSet::new() };
    view.members.iter().map(|member| member.id).chain([view.node_id]).collect()
}

/// Returns the most current status. It prefers the leader, because another node may still list a
/// member that was removed.
pub(super) fn best_view(reports: &[NodeReport]) -> Option<&Cluster> {
    best_response(reports).map(|(_, view)| view)
}

pub(super) fn comma_separated(items: &BTreeSet<impl ToString>) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::pass;
    use super::super::reachability::reachable;
    use super::*;
    pub(crate) use crate::cli::commands::cluster_admin::node_reports::tests::{
        failed_with, node, unresponsive,
    };

    #[test]
    fn advertised_address_takes_precedence_but_admin_address_has_the_metrics() {
        let at = |address: &str, metrics: &str| NodeReport {
            address: address.to_owned(),
            metrics: metrics.to_owned(),
            ..node(1, |_| ())
        };
        for (advertised_metrics, expected) in [("direct", "direct"), ("", "other")] {
            let merged =
                merge_by_node(vec![at("other:1", "other"), at("n1:7400", advertised_metrics)]);
            let [report] = &merged[..] else { panic!("the reports are not merged") };
            assert_eq!((&*report.address, &*report.metrics), ("n1:7400", expected));
        }
    }

    #[test]
    fn member_is_unreachable_if_another_node_responds_at_its_address() {
        let replacement = NodeReport { address: "n2:7400".to_owned(), ..node(4, |_| ()) };
        let mut reports = vec![node(1, |_| ()), replacement, node(3, |_| ())];
        let displaced = displaced_members(&reports);
        reports.extend(displaced);
        let finding = reachable(&reports);
        let expected = "3 of 4 nodes respond; unreachable: node 2 (node 4 responds at n2:7400)";
        assert_eq!((finding.verdict, finding.found.as_str()), (Verdict::Warn, expected));

        // A member that responds at another address is not lost.
        reports.push(NodeReport { address: "moved:7400".to_owned(), ..node(2, |_| ()) });
        assert!(displaced_members(&reports).is_empty());
    }

    #[test]
    fn check_passes_only_with_the_data_of_every_member() {
        let has_metrics = |report: &NodeReport| !report.metrics.is_empty();
        let checked = |reports: &[NodeReport]| unless_incomplete(pass("ok"), reports, has_metrics);
        let mut reports = vec![node(1, |_| ()), unresponsive()];
        assert_eq!(checked(&reports).found, "not checked on node 2, 3");

        reports.push(node(2, |_| ()));
        reports.push(NodeReport { metrics: String::new(), ..node(3, |_| ()) });
        assert_eq!(checked(&reports).found, "not checked on node 3");

        // The endpoint that does not respond belongs to no member.
        reports.push(node(3, |_| ()));
        assert_eq!(checked(&reports).verdict, Verdict::Pass);
    }
}
