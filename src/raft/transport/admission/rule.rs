//! The decisions of the admission rule, as pure functions.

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

/// Compares a peer's report with the incarnations and the disk of the node `own`. `recorded` is
/// the node's latest incarnation according to its own replicated state.
///
/// A durable mark only grows, so a report that was delayed can never accuse a healthy node.
pub(super) fn check_report(
    own: NodeId,
    incarnations: &IncarnationLog,
    recorded: Option<Incarnation>,
    disk: &dyn OwnDisk,
    report: &PeerReport,
) -> Result<(), Contradiction> {
    let durable = disk.durable();
    if let Some(theirs) = report.durable.entry {
        let mut ours = disk.committed_near(theirs.index).into_iter().chain(durable.committed);
        if !ours.all(|ours| fit_one_log(ours, theirs)) {
            return Err(Contradiction::Diverged);
        }
    }
    let foreign = report.your_incarnation.filter(|theirs| !incarnations.contains(*theirs));
    // Log ids are equal if both sides have elected the same leader in the same term. But one
    // history records the incarnations of a member in order, each descending from the one before.
    if foreign.zip(recorded).is_some_and(|(theirs, ours)| ours.number >= theirs.number) {
        return Err(Contradiction::Diverged);
    }
    check_not_behind(own, report.yours, durable.vote, durable.last)
        .map_err(Contradiction::RolledBack)?;
    foreign.map_or(Ok(()), |incarnation| {
        Err(Contradiction::RolledBack(format!(
            "{WENT_BACK}, or it is a copy: another process has since run as node {own} (start \
             number {} of its data directory)",
            incarnation.number
        )))
    })
}

/// Returns whether this node has the longer history, but has purged the entries that would show
/// whether the peer's last committed entry is part of it.
pub(super) fn is_inconclusive(disk: &dyn OwnDisk, report: &PeerReport) -> bool {
    let (Some(ours), Some(theirs)) = (disk.durable().committed, report.durable.entry) else {
        return false;
    };
    // The peer can look up this node's position, and sends its own verdict.
    if ours.index < theirs.index {
        return false;
    }
    let mut known = disk.committed_near(theirs.index).into_iter().chain([ours]);
    !known.any(|known| known.committed_leader_id() == theirs.committed_leader_id())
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

/// Fails if `node`, whose disk has `vote` and ends at `last`, lacks something that it `had`.
pub(super) fn check_not_behind(
    node: NodeId,
    had: DurableMark,
    vote: Option<Vote>,
    last: Option<LogId>,
) -> Result<(), String> {
    let is_behind = vote < had.vote || last < had.entry;
    if !is_behind {
        return Ok(());
    }
    let describe = |vote: Option<Vote>, entry: Option<LogId>| {
        let vote = vote.map_or("no vote".to_owned(), |vote| format!("vote {vote}"));
        let entry = entry.map_or("no entry".to_owned(), |entry| format!("entry {entry}"));
        format!("{vote} and {entry}")
    };
    Err(format!(
        "{WENT_BACK}, or it is a copy: node {node} had acknowledged {}, but now has {}",
        describe(had.vote, had.entry),
        describe(vote, last)
    ))
}

/// Returns whether a process may act as `peer`.
///
/// `answering` has the process that answers at each member's address, this node included. If the
/// address of `peer` is silent, the member may have moved, so a process from elsewhere is accepted.
/// It could also be one of several clones that have formed a cluster. In that case the incarnations
/// that it knows (`known`) supersede a process that is still answering.
pub(super) fn may_act(
    peer: NodeId,
    incarnation: Incarnation,
    known: &[(NodeId, Incarnation)],
    answering: &BTreeMap<NodeId, Incarnation>,
) -> bool {
    if let Some(incumbent) = answering.get(&peer) {
        return incumbent.process == incarnation.process;
    }
    !known.iter().any(|(member, incarnation)| {
        answering.get(member).is_some_and(|incumbent| supersedes(*incarnation, *incumbent))
    })
}

/// Returns whether `start` is a later incarnation than `other`, or a sibling that was started from
/// a copy of the same directory. False if the number of `other` is unknown.
pub(super) fn supersedes(incarnation: Incarnation, other: Incarnation) -> bool {
    other.number > 0 && incarnation.number >= other.number && incarnation.process != other.process
}
