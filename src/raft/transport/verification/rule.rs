//! The decisions of the verification rule, as pure functions.

use std::collections::BTreeMap;

use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::incarnation::{Incarnation, IncarnationLog};
use oarlock_storage::types::{LogId, Vote};

use super::{DurableMark, OwnDisk, PeerReport};
use crate::transport::rejection::WENT_BACK;

/// A reason why a peer's report and this node's disk cannot both be right.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::transport) enum Contradiction {
    /// The two nodes have committed different entries, so one of them belongs to a cluster of
    /// copies. Neither can tell which one, and nothing else in the report is meaningful.
    Diverged,
    /// The peer saw this member with more than this node has. If the peer is genuine, this node is
    /// a stale copy. Holds the reason for exiting.
    RolledBack(String),
}

/// Compares a peer's report with the incarnations and the disk of the node `own_id`. `recorded` is
/// the node's latest incarnation according to its own replicated state.
///
/// A durable mark only grows, so a report that was delayed can never accuse a healthy node.
///
/// An incarnation is one run of a node's process, and `incarnations` lists those that ran on this
/// disk. A durable mark is a node's synced vote and committed entry. `Diverged` means that the
/// nodes have different histories, and `RolledBack` that this disk is an outdated copy.
pub(super) fn check_report(
    own_id: NodeId,
    incarnations: &IncarnationLog,
    recorded: Option<Incarnation>,
    disk: &dyn OwnDisk,
    report: &PeerReport,
) -> Result<(), Contradiction> {
    let durable = disk.durable();

    // Check the history first. If it differs, the rest of the report proves nothing.
    if let Some(peer_entry) = report.durable.entry {
        // This log may have purged that index, or not reached it. The nearest known ids and the
        // last committed one must still fit: terms never decrease along one log.
        let nearby_entries = disk.committed_near(peer_entry.index);
        for own_entry in nearby_entries.into_iter().chain(durable.committed) {
            if !fit_one_log(own_entry, peer_entry) {
                return Err(Contradiction::Diverged);
            }
        }
    }

    // A process that the peer has recorded as this member, but that never ran on this disk.
    let foreign_incarnation =
        report.your_incarnation.filter(|incarnation| !incarnations.contains(*incarnation));

    // Two histories can have equal log ids, if both have elected the same leader in the same term.
    // But one history records the incarnations of a member in order, each descending from the one
    // before. If this node's history has reached the foreign number without it, they differ.
    if let Some(foreign) = foreign_incarnation
        && let Some(recorded) = recorded
        && recorded.number >= foreign.number
    {
        return Err(Contradiction::Diverged);
    }

    // The history is shared, so this disk must have everything that the peer remembers of it
    // (`yours`).
    if let Err(reason) = check_not_behind(own_id, report.yours, durable.vote, durable.last) {
        return Err(Contradiction::RolledBack(reason));
    }
    if let Some(foreign) = foreign_incarnation {
        return Err(Contradiction::RolledBack(format!(
            "{WENT_BACK}, or it is a copy: another process has since run as node {own_id} (start \
             number {} of its data directory)",
            foreign.number
        )));
    }
    Ok(())
}

/// Returns whether this node has the longer history, but has purged the entries that would show
/// whether the peer's last committed entry is part of it.
pub(super) fn is_inconclusive(disk: &dyn OwnDisk, report: &PeerReport) -> bool {
    // An empty history is part of every other one.
    let Some(own_entry) = disk.durable().committed else { return false };
    let Some(peer_entry) = report.durable.entry else { return false };

    // The peer can look up this node's position, and sends its own verdict.
    if own_entry.index < peer_entry.index {
        return false;
    }

    // A leader writes only one log, so any committed entry of the same leader settles the question.
    let mut own_entries = disk.committed_near(peer_entry.index).into_iter().chain([own_entry]);
    !own_entries.any(|entry| entry.committed_leader_id() == peer_entry.committed_leader_id())
}

/// Returns whether one log can contain both entries: each index has one entry, and leader ids never
/// decrease along a log.
///
/// The order of `LogId` alone is not enough. It compares the leader first, so one election among
/// clones makes their entry 13 "newer" than entry 213 of production.
fn fit_one_log(a: LogId, b: LogId) -> bool {
    let (earlier, later) = if a.index <= b.index { (a, b) } else { (b, a) };
    if earlier.index == later.index {
        return earlier == later;
    }
    earlier.committed_leader_id() <= later.committed_leader_id()
}

/// Fails if `node`, whose disk has `vote` and ends at `last`, lacks something that it has
/// `acknowledged`.
fn check_not_behind(
    node: NodeId,
    acknowledged: DurableMark,
    vote: Option<Vote>,
    last: Option<LogId>,
) -> Result<(), String> {
    let is_behind = vote < acknowledged.vote || last < acknowledged.entry;
    if !is_behind {
        return Ok(());
    }

    Err(format!(
        "{WENT_BACK}, or it is a copy: node {node} had acknowledged {}, but now has {}",
        describe_disk(acknowledged.vote, acknowledged.entry),
        describe_disk(vote, last)
    ))
}

fn describe_disk(vote: Option<Vote>, entry: Option<LogId>) -> String {
    let vote = match vote {
        Some(vote) => format!("vote {vote}"),
        None => "no vote".to_owned(),
    };
    let entry = match entry {
        Some(entry) => format!("entry {entry}"),
        None => "no entry".to_owned(),
    };
    format!("{vote} and {entry}")
}

/// Returns whether a process may act as `peer`. `known_incarnations` are those that the process has
/// recorded or is connected to. `incumbents` has the process that answers at each member's address,
/// this node included.
///
/// The random `process` id alone identifies an incarnation. Its start number, which may be unknown,
/// only orders the runs for `supersedes`.
pub(super) fn may_act(
    peer: NodeId,
    incarnation: Incarnation,
    known_incarnations: &[(NodeId, Incarnation)],
    incumbents: &BTreeMap<NodeId, Incarnation>,
) -> bool {
    // The address tells a member from its clones, so any other process is a duplicate.
    if let Some(incumbent) = incumbents.get(&peer) {
        return incumbent.process == incarnation.process;
    }

    // The address of `peer` is silent. The member may have moved, so a process from elsewhere is
    // accepted. It could also be one of several clones that have formed a cluster. In that case, it
    // knows an incarnation that supersedes a process that is still answering.
    for (member, known) in known_incarnations {
        if let Some(incumbent) = incumbents.get(member)
            && supersedes(*known, *incumbent)
        {
            return false;
        }
    }
    true
}

/// Returns whether `incarnation` is later than `other`, or a sibling that was started from a copy
/// of the same directory. False if the number of `other` is unknown.
pub(super) fn supersedes(incarnation: Incarnation, other: Incarnation) -> bool {
    other.number > 0 && incarnation.number >= other.number && incarnation.process != other.process
}
