//! Queries the status of every node, so that `status`, `members list` and `doctor` see the same
//! cluster.
//!
//! The endpoints may list only some nodes, or be a load balancer that picks a node for each
//! connection. Each member that they name is therefore also queried at its advertised address.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use oarlock_client::wire::{Cluster, Diagnostics};

use crate::cli::cluster::diagnosis::{self, ProbeError, is_leader};
use crate::cli::cluster::global_args::GlobalArgs;

/// What was fetched from one address.
pub(super) struct NodeReport {
    /// The queried address, or a description of a member whose address another node has taken.
    pub(super) address: String,
    /// Whether the user has given this address. Otherwise, a member advertises it.
    pub(super) is_endpoint: bool,
    pub(super) cluster: Result<Cluster, ProbeError>,
    /// The members that the node cannot reach.
    pub(super) silent: Vec<u64>,
    /// `None` if the node has returned no status.
    pub(super) diagnostics: Option<Diagnostics>,
    /// Whether further requests to the address have reached the same node. Only `doctor` tests this.
    pub(super) leads_to_one_node: bool,
    /// The metrics text, which only `doctor` reads. Empty unless it is known to be from this node.
    pub(super) metrics: String,
}

impl NodeReport {
    /// Creates the report of an endpoint.
    pub(super) fn new(address: String, mut cluster: Result<Cluster, ProbeError>) -> Self {
        // `status` prints the cluster as JSON, with its own judgement instead of these observations.
        let (silent, diagnostics) = match &mut cluster {
            Ok(view) => (view.silent.take().unwrap_or_default(), view.diagnostics.take()),
            Err(_) => (Vec::new(), None),
        };
        Self {
            address,
            is_endpoint: true,
            cluster,
            silent,
            diagnostics,
            leads_to_one_node: false,
            metrics: String::new(),
        }
    }

    /// Whether the node reports that its disk has completed no sync for 10 s although entries wait.
    pub(super) fn is_disk_hung(&self) -> bool {
        self.diagnostics.as_ref().is_some_and(|diagnostics| diagnostics.disk_hung)
    }

    /// Whether the node that returned `view` has also responded here.
    pub(super) fn is_from(&self, view: &Cluster) -> bool {
        self.cluster.as_ref().is_ok_and(|own_view| is_same_node(own_view, view))
    }
}

pub(super) fn is_same_node(view: &Cluster, other: &Cluster) -> bool {
    view.node_id == other.node_id && view.cluster_id == other.cluster_id
}

/// Returns the reports of the endpoints, followed by those of the other advertised addresses. The
/// DNS lookup of such an address may take up to `lookup_limit`.
pub(super) async fn fetch(globals: &GlobalArgs, lookup_limit: Duration) -> Vec<NodeReport> {
    let endpoints = globals.addresses();
    let queries = endpoints.iter().map(async |address| {
        NodeReport::new(address.clone(), diagnosis::query(globals, address).await)
    });
    let mut reports = join_all(queries).await;

    if globals.has_gateway() {
        return reports;
    }

    let mut addresses_by_id = BTreeMap::new();
    for member in cluster_views(&reports).flat_map(|view| &view.members) {
        if !endpoints.contains(&member.api_address) {
            addresses_by_id.insert(member.id, member.api_address.clone());
        }
    }
    let queries = addresses_by_id.into_iter().map(async |(id, address)| {
        let response = match globals.resolve(&address, lookup_limit).await {
            Ok(()) => diagnosis::query(globals, &address).await,
            Err(problem) => Err(ProbeError::Unresolved(problem)),
        };
        (id, NodeReport { is_endpoint: false, ..NodeReport::new(address, response) })
    });

    for (id, report) in join_all(queries).await {
        // If the member has responded at an endpoint, as through a tunnel, its advertised address
        // need not lead to it from this host.
        let earlier_view = cluster_views(&reports).find(|view| view.node_id == id);
        if earlier_view.is_none_or(|view| report.is_from(view)) {
            reports.push(report);
        }
    }
    reports
}

/// Returns the status of each node that has responded.
pub(super) fn cluster_views(reports: &[NodeReport]) -> impl Iterator<Item = &Cluster> {
    reports.iter().filter_map(|report| report.cluster.as_ref().ok())
}

/// Returns the reports that have a status, each with that status. Leaves out the nodes of another
/// cluster than that of the first endpoint, because they use the same node IDs.
pub(super) fn responses(reports: &[NodeReport]) -> impl Iterator<Item = (&NodeReport, &Cluster)> {
    let cluster_id = cluster_views(reports).find_map(|view| view.cluster_id.as_ref());
    reports.iter().filter_map(move |report| {
        let view = report.cluster.as_ref().ok()?;
        let is_foreign = view.cluster_id.as_ref().is_some_and(|id| Some(id) != cluster_id);
        (!is_foreign).then_some((report, view))
    })
}

/// Returns the report with the most current status, and that status. Of several reports of one
/// node, it returns the last, which is that of the advertised address.
pub(super) fn best_response(reports: &[NodeReport]) -> Option<(&NodeReport, &Cluster)> {
    responses(reports).max_by_key(|(_, view)| rank(view))
}

/// Orders views by how current they are: the leader's, then those of other ready nodes.
pub(super) fn rank(view: &Cluster) -> (bool, bool, u64) {
    (view.ready, is_leader(view), view.term)
}

#[cfg(test)]
pub(super) mod tests {
    use oarlock_client::wire::Member;

    use super::*;

    /// Returns the report of a ready node in a cluster of three, whose leader is node 1.
    pub(crate) fn node(node_id: u64, change: impl FnOnce(&mut Cluster)) -> NodeReport {
        let member = |id: u64| Member {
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
            silent: None,
            diagnostics: None,
        };
        change(&mut cluster);
        let metrics = "# EOF\noarlock_build{version=\"1\",protocol=\"3\"} 1\n".to_owned();
        NodeReport { metrics, ..NodeReport::new(format!("n{node_id}:7400"), Ok(cluster)) }
    }

    pub(crate) fn with_hung_disk(report: NodeReport) -> NodeReport {
        let diagnostics = Diagnostics { disk_hung: true, ..Diagnostics::default() };
        NodeReport { diagnostics: Some(diagnostics), ..report }
    }

    pub(crate) fn unresponsive() -> NodeReport {
        failed_with(ProbeError::Unresponsive("no answer".into()))
    }

    pub(crate) fn failed_with(reason: ProbeError) -> NodeReport {
        NodeReport::new("gone:7400".to_owned(), Err(reason))
    }
}
