//! Judges each member, for `status`, `members list` and `doctor`.
//!
//! Neither source suffices alone. A node that is cut off from its peers still responds to this
//! host, and a healthy node may be unreachable only from here. The judgement therefore combines a
//! member's own response with the contacts of a witness: the leader, or else the node with the most
//! current status.

use oarlock_client::wire::{Cluster, Member};
use serde::Serialize;

use super::node_reports::{NodeReport, best_response, responses};
use crate::cli::cluster::diagnosis::{ProbeError, is_leader};

/// The judgement of one member, as in the field `health` of the JSON output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct MemberHealth {
    pub(super) node_id: u64,
    pub(super) state: MemberState,
    /// The mark in text output. `None` if the state is `Ok`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) detail: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum MemberState {
    /// No fault is known.
    Ok,
    /// The member responds, but cannot serve clients.
    NotReady,
    /// The member responds, but the leader cannot reach it.
    CutOff,
    /// The member reports that its disk hangs, so it does not count towards the quorum.
    DiskHung,
    /// The node at the member's address waits to bootstrap, join or restore.
    Starting,
    /// The member does not respond, and the witness cannot reach it either.
    Unreachable,
    /// The member's endpoint has failed for this host, but the witness reports no fault.
    EndpointFailed,
}

/// Returns the judgement of each member, in the same order. `fallback_silent` has the members that
/// some node cannot reach, for a caller who may list the members but not read a node's status.
pub(super) fn judge(
    members: &[Member],
    reports: &[NodeReport],
    fallback_silent: &[u64],
) -> Vec<MemberHealth> {
    let witness = best_response(reports);
    let silent = witness.map_or(fallback_silent, |(report, _)| &report.silent);

    let judge_member = |member: &Member| {
        let own_response = responses(reports).find(|(_, view)| view.node_id == member.id);
        let (state, detail) = match own_response.zip(witness) {
            // This goes first, because such a member's readiness and contacts come and go.
            Some(((report, _), _)) if report.is_disk_hung() => {
                (MemberState::DiskHung, Some("disk hung".to_owned()))
            }
            Some(((_, view), (witness, witness_view))) => {
                judge_responding(view, witness, witness_view)
            }
            None => judge_unresponsive(member, reports, silent.contains(&member.id)),
        };
        MemberHealth { node_id: member.id, state, detail }
    };
    members.iter().map(judge_member).collect()
}

/// Returns the IDs of the voters whose disks hang.
pub(super) fn voters_with_hung_disk(members: &[Member], reports: &[NodeReport]) -> Vec<u64> {
    let judged = members.iter().zip(judge(members, reports, &[]));
    judged
        .filter(|(member, health)| member.voter && health.state == MemberState::DiskHung)
        .map(|(member, _)| member.id)
        .collect()
}

/// Whether so many disks hang that the other voters are no quorum.
pub(super) fn hung_disks_prevent_quorum(members: &[Member], reports: &[NodeReport]) -> bool {
    let voters = members.iter().filter(|member| member.voter).count();
    let hung = voters_with_hung_disk(members, reports).len();
    hung > 0 && hung >= voters - hung
}

fn judge_responding(
    view: &Cluster,
    witness: &NodeReport,
    witness_view: &Cluster,
) -> (MemberState, Option<String>) {
    // A witness that is not ready may be the one that is cut off.
    let is_silent = witness_view.ready && witness.silent.contains(&view.node_id);
    let is_cut_off = if view.ready {
        // A node stays ready for some seconds after its last heartbeat. But a broken link between
        // two followers cuts off neither.
        is_silent && is_leader(witness_view)
    } else {
        // A node with a hung disk is connected, although it acknowledges no heartbeat.
        let mut links = witness.diagnostics.iter().flat_map(|diagnostics| &diagnostics.links);
        is_silent && !links.any(|link| link.node_id == view.node_id && link.has_contact)
    };

    if is_cut_off {
        (MemberState::CutOff, Some("cut off: unreachable for the leader".to_owned()))
    } else if view.ready {
        (MemberState::Ok, None)
    } else {
        (MemberState::NotReady, Some("not ready".to_owned()))
    }
}

fn judge_unresponsive(
    member: &Member,
    reports: &[NodeReport],
    is_silent: bool,
) -> (MemberState, Option<String>) {
    let report = reports.iter().find(|report| report.address == member.api_address);
    let error = report.and_then(|report| report.cluster.as_ref().err());
    if let Some(ProbeError::Starting(reason)) = error {
        return (MemberState::Starting, Some(format!("starting: {reason}")));
    }
    if is_silent {
        return (MemberState::Unreachable, Some("unreachable".to_owned()));
    }

    // Behind a load balancer, the advertised addresses may be closed to this host on purpose.
    let is_endpoint = report.is_some_and(|report| report.is_endpoint);
    let detail = match error.filter(|_| is_endpoint) {
        // A rejection by every node is about the caller's permissions, and not about this member.
        Some(ProbeError::Rejected(_)) if best_response(reports).is_none() => None,
        Some(ProbeError::NotListening(..) | ProbeError::Unresponsive(_)) => {
            Some("unreachable from this host".to_owned())
        }
        error => error.map(ToString::to_string),
    };
    let state = if detail.is_some() { MemberState::EndpointFailed } else { MemberState::Ok };
    (state, detail)
}

#[cfg(test)]
mod tests {
    use oarlock_client::wire::{Diagnostics, Link, Problem};

    use super::super::node_reports::tests::{failed_with, node, unresponsive, with_hung_disk};
    use super::*;

    fn states(reports: &[NodeReport], fallback_silent: &[u64]) -> Vec<MemberState> {
        let members = node(1, |_| ()).cluster.expect("the report has a status").members;
        judge(&members, reports, fallback_silent).iter().map(|health| health.state).collect()
    }

    fn state_of_node_3(reports: &[NodeReport]) -> MemberState {
        states(reports, &[])[2]
    }

    fn missing_node_3(node_id: u64) -> NodeReport {
        NodeReport { silent: vec![3], ..node(node_id, |_| ()) }
    }

    fn unready(node_id: u64) -> NodeReport {
        node(node_id, |view| view.ready = false)
    }

    fn at_node_3(report: NodeReport) -> NodeReport {
        NodeReport { address: "n3:7400".to_owned(), ..report }
    }

    #[test]
    fn responding_member_is_cut_off_if_leader_cannot_reach_it() {
        assert_eq!(state_of_node_3(&[missing_node_3(1), node(3, |_| ())]), MemberState::CutOff);
        assert_eq!(state_of_node_3(&[missing_node_3(2), unready(3)]), MemberState::CutOff);
        assert_eq!(state_of_node_3(&[node(3, |_| ()), missing_node_3(2)]), MemberState::Ok);
    }

    #[test]
    fn connected_member_that_acknowledges_nothing_is_not_ready() {
        let link = Link { node_id: 3, has_contact: true, ..Link::default() };
        let diagnostics = Diagnostics { links: vec![link], ..Diagnostics::default() };
        let leader = NodeReport { diagnostics: Some(diagnostics), ..missing_node_3(1) };
        assert_eq!(state_of_node_3(&[leader, unready(3)]), MemberState::NotReady);
    }

    #[test]
    fn member_with_hung_disk_keeps_its_state_whatever_the_leader_reports() {
        for leader in [missing_node_3, |id| node(id, |_| ())] {
            for member in [unready(3), node(3, |_| ())] {
                let reports = [leader(1), with_hung_disk(member)];
                assert_eq!(state_of_node_3(&reports), MemberState::DiskHung);
            }
        }
    }

    #[test]
    fn isolated_node_is_no_witness_against_the_others() {
        let isolated = NodeReport { silent: vec![1, 2], ..unready(3) };
        let expected = [MemberState::Ok, MemberState::Ok, MemberState::CutOff];
        assert_eq!(states(&[isolated, missing_node_3(1)], &[]), expected);
    }

    #[test]
    fn failure_from_this_host_counts_only_at_an_endpoint() {
        let failed = |is_endpoint| NodeReport { is_endpoint, ..at_node_3(unresponsive()) };
        assert_eq!(state_of_node_3(&[node(1, |_| ()), failed(true)]), MemberState::EndpointFailed);
        assert_eq!(state_of_node_3(&[node(1, |_| ()), failed(false)]), MemberState::Ok);
        assert_eq!(state_of_node_3(&[missing_node_3(1), failed(false)]), MemberState::Unreachable);

        let starting = at_node_3(failed_with(ProbeError::Starting("it waits".to_owned())));
        assert_eq!(state_of_node_3(&[missing_node_3(1), starting]), MemberState::Starting);
    }

    #[test]
    fn other_node_at_address_of_lost_member_does_not_hide_the_loss() {
        let replacement = at_node_3(node(4, |_| ()));
        let foreign = node(3, |view| view.cluster_id = Some("other".to_owned()));
        for other in [replacement, foreign] {
            assert_eq!(state_of_node_3(&[missing_node_3(1), other]), MemberState::Unreachable);
        }
    }

    #[test]
    fn caller_without_inspect_permission_sees_only_silent_members() {
        let problem = Problem::new("forbidden", "", 403, String::new());
        let denied = at_node_3(failed_with(ProbeError::Rejected(Box::new(problem))));
        let expected = [MemberState::Ok, MemberState::Unreachable, MemberState::Ok];
        assert_eq!(states(&[denied], &[2]), expected);
    }
}
