//! What each node has on its disk for good, as it knows itself and as its peers remember it.
//!
//! A node that acknowledged a vote or an entry has it on its disk, and committed entries are never taken back. If it
//! comes back with less, its disk or its whole machine went back to an earlier state, or it runs with a copy of its data:
//! it could vote twice in a term, or help to elect a leader that lacks acknowledged entries. It cannot see that by itself,
//! but its peers remember. So each connection begins with a [`PeerReport`] of both ends, and each end judges itself by what
//! the other one remembers of it. What is on the disk of a node only grows, so a late report accuses no node wrongly.
//!
//! Most of this is in memory, and a peer forgets it at its next start. The newest start of each member is not: the state
//! of the cluster has it ([`oarlock_storage::starts`]).

use std::collections::BTreeMap;
use std::sync::{Mutex, OnceLock};

use oarlock_service::call::NodeId;
use oarlock_storage::log::DurableState;
use oarlock_storage::mutex::lock;
use oarlock_storage::starts::{Start, Starts};
use oarlock_storage::types::{LogId, Vote};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// Start of a reason for which a node stops: it has less than it had. Part of the protocol, for released builds.
pub(super) const WENT_BACK: &str = "its disk went back to an earlier state";

/// Start of the refusal of a removed node, which stops, too: its id is never used again. Part of
/// the protocol.
pub(super) const REMOVED: &str = "it was removed from this cluster";

/// Start of the reason for which this node stops without a refusal: its cluster formed while an
/// older one was away.
const GIVES_WAY: &str = "an older cluster is back";

/// Whether this node stops for the sake of an older cluster.
pub(crate) fn is_giving_way(why: &str) -> bool {
    why.starts_with(GIVES_WAY)
}

/// Whether a refusal for good says that the node was removed.
pub(crate) fn is_removal(why: &str) -> bool {
    why.starts_with(REMOVED)
}

/// What a hello says of the sender's process and disk. Part of the protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// Random number, another one for each start of the process.
    pub process: u64,
    pub vote: Option<Vote>,
    /// The newest entry.
    pub last: Option<LogId>,
}

/// What a node has on its disk for good. Part of the protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    pub vote: Option<Vote>,
    /// The newest entry that is known to be committed. Any other one may still be taken back.
    pub entry: Option<LogId>,
}

impl Kept {
    fn with(self, other: Self) -> Self {
        let vote = if other.vote > self.vote { other.vote } else { self.vote };
        Self { vote, entry: self.entry.max(other.entry) }
    }
}

/// What a node tells a peer about both of them. Part of the protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerReport {
    /// The process of the sender.
    pub start: Start,
    pub kept: Kept,
    /// What the receiver had, as the sender remembers it.
    pub yours: Kept,
    /// The newest start of the receiver that the cluster has recorded.
    pub your_start: Option<Start>,
}

/// What a follower acknowledged with one append.
#[derive(Debug, Clone, Copy)]
pub(super) struct Acknowledged {
    pub(super) vote: Vote,
    /// The newest entry that it has.
    pub(super) last: Option<LogId>,
    /// What was committed when the append was sent.
    pub(super) committed: Option<LogId>,
}

/// What this node remembers of a peer.
#[derive(Default)]
struct PeerMemory {
    kept: Kept,
    /// The newest entry that it acknowledged, committed or not.
    newest: Option<LogId>,
}

/// Reads what this node has durably, in its log or in a snapshot.
pub type OwnDisk = Box<dyn Fn() -> DurableState + Send + Sync>;

/// What this node and its peers have durably, as far as this node knows.
#[derive(Default)]
pub struct Marks {
    own: OnceLock<(Starts, OwnDisk)>,
    peers: Mutex<BTreeMap<NodeId, PeerMemory>>,
    /// The newest start of each member, as the state has it.
    recorded: Mutex<BTreeMap<NodeId, Start>>,
    /// Why this node must not go on; empty while it may.
    refused: watch::Sender<String>,
}

impl Marks {
    /// Sets the starts of this node, and the function that reads its disk.
    pub fn set_own(&self, starts: Starts, disk: OwnDisk) {
        let _ = self.own.set((starts, disk));
    }

    /// Returns what a hello says of this node; `None` before it is known.
    pub(super) fn own(&self) -> Option<Mark> {
        let (starts, disk) = self.own.get()?;
        let DurableState { vote, last, .. } = disk();
        Some(Mark { process: starts.newest().process, vote, last })
    }

    /// The start of this process.
    pub(crate) fn start(&self) -> Start {
        self.own.get().map(|(starts, _)| starts.newest()).unwrap_or_default()
    }

    /// Returns what this node has for good.
    pub(crate) fn kept(&self) -> Kept {
        let disk = self.own.get().map(|(_, disk)| disk()).unwrap_or_default();
        Kept { vote: disk.vote, entry: disk.committed }
    }

    /// Sets the newest start of each member, as the state has it.
    pub(super) fn set_recorded(&self, starts: BTreeMap<NodeId, Start>) {
        *lock(&self.recorded) = starts;
    }

    /// The newest start of a member that the state has.
    pub(crate) fn recorded(&self, member: NodeId) -> Option<Start> {
        lock(&self.recorded).get(&member).copied()
    }

    /// Notes that a peer granted a vote.
    pub(super) fn voted(&self, by: NodeId, vote: Vote) {
        self.keeps(by, Kept { vote: Some(vote), entry: None });
    }

    /// Notes what a peer has for good.
    fn keeps(&self, peer: NodeId, kept: Kept) {
        let mut peers = lock(&self.peers);
        let known = peers.entry(peer).or_default();
        known.kept = known.kept.with(kept);
    }

    /// Notes what a peer acknowledged as a follower.
    pub(super) fn acknowledged(&self, by: NodeId, what: Acknowledged) {
        let Acknowledged { vote, last, committed } = what;
        let mut peers = lock(&self.peers);
        let known = peers.entry(by).or_default();
        known.kept = known.kept.with(Kept { vote: Some(vote), entry: last.min(committed) });
        // An append that only looks for the common end of both logs names an older entry.
        known.newest = known.newest.max(last);
    }

    /// What a peer had for good, as far as this node remembers.
    fn remembered(&self, peer: NodeId, committed: Option<LogId>) -> Kept {
        let peers = lock(&self.peers);
        let Some(PeerMemory { kept, newest }) = peers.get(&peer) else { return Kept::default() };
        // A later leader may have taken back an entry that was not committed in its own leadership.
        let is_committed = |entry: &LogId| {
            committed.is_some_and(|it| {
                it.committed_leader_id() == entry.committed_leader_id() && it.index >= entry.index
            })
        };
        kept.with(Kept { vote: None, entry: newest.filter(is_committed) })
    }

    /// Returns what to tell a peer about both nodes.
    pub(super) fn report(&self, to: NodeId) -> PeerReport {
        let kept = self.kept();
        let yours = self.remembered(to, kept.entry);
        let your_start = self.recorded(to);
        PeerReport { start: self.start(), kept, yours, your_start }
    }

    /// Takes the report of a peer. Fails for good if this node, whose id is `own`, has less than the peer remembers.
    pub(super) fn receive_report(
        &self,
        own: NodeId,
        from: NodeId,
        report: &PeerReport,
    ) -> Result<(), String> {
        self.keeps(from, report.kept);
        let Some((starts, disk)) = self.own.get() else { return Ok(()) };
        let has = disk();
        let had = report.yours;
        let why = if has.vote < had.vote || has.last < had.entry {
            let show = |vote: Option<Vote>, entry: Option<LogId>| {
                let vote = vote.map_or("no vote".to_owned(), |vote| format!("vote {vote}"));
                let entry = entry.map_or("no entry".to_owned(), |entry| format!("entry {entry}"));
                format!("{vote} and {entry}")
            };
            format!(
                "{WENT_BACK}, or it is a copy: node {own} had {} and comes back with {}",
                show(had.vote, had.entry),
                show(has.vote, has.last)
            )
        } else if let Some(start) = report.your_start.filter(|start| !starts.include(*start)) {
            format!(
                "{WENT_BACK}, or it is a copy: another process acted for node {own} since, in start {} of its data",
                start.number
            )
        } else {
            return Ok(());
        };
        self.refused.send_replace(why.clone());
        Err(why)
    }

    /// Notes the refusal of a peer, if it is for good.
    pub(crate) fn was_refused(&self, why: &str) {
        if why.starts_with(WENT_BACK) || why.starts_with(REMOVED) {
            self.refused.send_replace(why.to_owned());
        }
    }

    /// Notes that this node gives way to the cluster of another node.
    pub(crate) fn give_way(&self, why: &str) {
        self.refused.send_replace(format!("{GIVES_WAY}: {why}"));
    }

    /// Returns why this node must not go on: its disk has less than it had, or it was removed.
    pub fn refusal(&self) -> Option<String> {
        let why = self.refused.borrow();
        (!why.is_empty()).then(|| why.clone())
    }

    /// Waits until this node must not go on, and returns the reason.
    pub async fn refused(&self) -> String {
        let mut refused = self.refused.subscribe();
        // Never fails: `self` owns the sender.
        let why = refused.wait_for(|why| !why.is_empty()).await;
        why.map(|why| why.clone()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests;
