//! Fetches the reports of all members, on which the checks of a cluster are based.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use oarlock_client::wire::{Cluster, Diagnostics};

use super::{Finding, Verdict, warn};
use crate::cli::cluster::diagnosis::{self, ProbeError, is_leader};
use crate::cli::cluster::global_args::GlobalArgs;

/// Timeout for fetching a node's metrics and diagnostics. All nodes are queried concurrently.
pub(super) const DETAILS_DEADLINE: Duration = Duration::from_secs(3);

/// What was fetched from one address.
pub(super) struct NodeReport {
    /// The queried address, or a description of a member whose address another node has taken.
    pub(super) address: String,
    pub(super) cluster: Result<Cluster, ProbeError>,
    /// The metrics text. Empty if the node does not serve metrics at this address.
    pub(super) metrics: String,
    /// `None` if the node runs a release before 0.5.0.
    pub(super) diagnostics: Option<Diagnostics>,
}

/// Queries the endpoints, and the other members that they name.
pub(super) async fn fetch(globals: &GlobalArgs) -> Vec<NodeReport> {
    let mut reports = query(globals, globals.addresses()).await;

    // The other members are queried at their advertised address, unless the endpoints lead through
    // a gateway (a reverse proxy), which must not be bypassed.
    if !globals.has_gateway() {
        let addresses = unqueried_members(&reports);
        reports.extend(query(globals, addresses).await);
        let displaced = displaced_members(&reports);
        reports.extend(displaced);
    }
    reports
}

async fn query(globals: &GlobalArgs, addresses: Vec<String>) -> Vec<NodeReport> {
    join_all(addresses.into_iter().map(|address| query_node(globals, address))).await
}

async fn query_node(globals: &GlobalArgs, address: String) -> NodeReport {
    let cluster = diagnosis::query(globals, &address).await;
    let Ok(view) = &cluster else {
        return NodeReport { address, cluster, metrics: String::new(), diagnostics: None };
    };

    let client = globals.client_at(&address, DETAILS_DEADLINE);
    let (metrics, diagnostics) = tokio::join!(client.metrics(), client.diagnostics());
    // Behind a load balancer, another node may have responded this time.
    let diagnostics = diagnostics.ok().flatten().filter(|found| found.node_id == view.node_id);
    NodeReport { address, cluster, metrics: metrics.unwrap_or_default(), diagnostics }
}

/// Returns the advertised addresses of the members that have no report yet.
fn unqueried_members(reports: &[NodeReport]) -> Vec<String> {
    let mut addresses_by_id = BTreeMap::new();
    for view in cluster_views(reports) {
        for member in &view.members {
            addresses_by_id.insert(member.id, &member.api_address);
        }
    }

    let mut addresses = Vec::new();
    for (id, address) in addresses_by_id {
        // A node may have responded at another address. One that failed has not reported its id.
        let has_responded = cluster_views(reports).any(|view| view.node_id == id);
        let was_queried = reports.iter().any(|report| report.address == *address);
        if !has_responded && !was_queried {
            addresses.push(address.clone());
        }
    }
    addresses
}

/// Returns a failed report for each member at whose address another node responded, such as the
/// replacement of a lost node. Otherwise, that response would hide that the member is down.
fn displaced_members(reports: &[NodeReport]) -> Vec<NodeReport> {
    // The members come from the most current status. There is none if no node has responded.
    let Some(view) = best_view(reports) else { return Vec::new() };

    let mut displaced = Vec::new();
    for member in &view.members {
        if cluster_views(reports).any(|other| other.node_id == member.id) {
            continue;
        }
        let at_address = reports.iter().find(|report| report.address == member.api_address);
        if let Some(NodeReport { address, cluster: Ok(other), .. }) = at_address {
            let reason = format!("node {} responds at {address}", other.node_id);
            displaced.push(NodeReport {
                // The address alone would name the node that responded, and not this member.
                address: format!("node {} ({reason})", member.id),
                cluster: Err(ProbeError::Unresponsive(reason)),
                metrics: String::new(),
                diagnostics: None,
            });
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

    // A node that responded without the data either withholds it or is too old to report it.
    let advice = if cluster_views(reports).any(|view| unchecked.contains(&view.node_id)) {
        "use the admin_address of each node as an endpoint and an access token with the `inspect` \
         permission, or finish the upgrade"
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
    cluster_views(reports).max_by_key(|view| (view.ready, is_leader(view), view.term))
}

/// Returns the status of each node that has responded.
pub(super) fn cluster_views(reports: &[NodeReport]) -> impl Iterator<Item = &Cluster> {
    reports.iter().filter_map(|report| report.cluster.as_ref().ok())
}

pub(super) fn comma_separated(items: &BTreeSet<impl ToString>) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::pass;
    use super::super::reachability::reachable;
    use super::*;

    pub(crate) fn node(node_id: u64, change: impl FnOnce(&mut Cluster)) -> NodeReport {
        let member = |id: u64| oarlock_client::wire::Member {
            id,
            api_address: format!("n{id}:7400"),
            peer_address: format!("n{id}:7401"),
            voter: true,
            lag_entries: None,
        };
        let mut cluster = Cluster {
            cluster_id: Some("c".to_owned()),
            node_id,
            leader_id: Some(1),
            term: 1,
            members: (1..=3).map(member).collect(),
            last_log_index: 9,
            applied_index: 9,
            snapshot_index: 0,
            quorum_age_ms: Some(40),
            ready: true,
        };
        change(&mut cluster);
        let metrics = "# EOF\noarlock_build{version=\"1\",protocol=\"3\"} 1\n";
        NodeReport {
            address: format!("n{node_id}:7400"),
            cluster: Ok(cluster),
            metrics: metrics.to_owned(),
            diagnostics: None,
        }
    }

    pub(crate) fn unresponsive() -> NodeReport {
        failed_with(ProbeError::Unresponsive("no answer".to_owned()))
    }

    pub(crate) fn failed_with(reason: ProbeError) -> NodeReport {
        let (address, cluster) = ("gone:7400".to_owned(), Err(reason));
        NodeReport { address, cluster, metrics: String::new(), diagnostics: None }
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
