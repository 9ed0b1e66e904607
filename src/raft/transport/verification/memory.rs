//! Remembers the votes and committed entries that each peer has acknowledged to this process.

use std::collections::BTreeMap;
use std::sync::Mutex;

use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::mutex::lock;
use oarlock_storage::types::{LogId, Vote};

use super::DurableMark;

/// The state that a follower confirms by accepting one append.
#[derive(Debug, Clone, Copy)]
pub(in crate::transport) struct AppendAck {
    pub(in crate::transport) vote: Vote,
    /// The last entry of the append, or the previous entry if the append is empty.
    pub(in crate::transport) last: Option<LogId>,
    /// The leader's commit position when it sent the append.
    pub(in crate::transport) committed: Option<LogId>,
}

/// The vote and log position that one Raft peer has acknowledged to this process. When the peer
/// restarts, they are compared with its durable state to detect a disk that was rolled back.
#[derive(Default)]
struct Peer {
    durable: DurableMark,
    /// The latest entry that the peer acknowledged, committed or not.
    last: Option<LogId>,
}

/// A lower bound on the durable state of each peer. It is kept in memory only.
#[derive(Default)]
pub(in crate::transport) struct PeerMemory(Mutex<BTreeMap<NodeId, Peer>>);

impl PeerMemory {
    /// Raises the bound for a peer.
    pub(in crate::transport) fn raise(&self, peer: NodeId, mark: DurableMark) {
        lock(&self.0).entry(peer).or_default().raise(mark);
    }

    /// Records that a peer granted a vote.
    pub(in crate::transport) fn voted(&self, peer: NodeId, vote: Vote) {
        self.raise(peer, DurableMark { vote: Some(vote), entry: None });
    }

    /// Records that a follower accepted an append.
    pub(in crate::transport) fn acknowledged(&self, peer: NodeId, ack: AppendAck) {
        let mut peers = lock(&self.0);
        let peer = peers.entry(peer).or_default();

        // A later leader may truncate the entries that are not committed yet.
        peer.raise(DurableMark { vote: Some(ack.vote), entry: ack.last.min(ack.committed) });

        // An append that probes for the common prefix of both logs names an older entry.
        peer.last = peer.last.max(ack.last);
    }

    /// Returns the bound for a peer. `committed` is this node's commit position.
    pub(super) fn lower_bound(&self, peer: NodeId, committed: Option<LogId>) -> DurableMark {
        match lock(&self.0).get(&peer) {
            Some(peer) => peer.lower_bound(committed),
            None => DurableMark::default(),
        }
    }
}

impl Peer {
    fn raise(&mut self, mark: DurableMark) {
        if mark.vote > self.durable.vote {
            self.durable.vote = mark.vote;
        }
        self.durable.entry = self.durable.entry.max(mark.entry);
    }

    /// Returns the state that the peer must still have. `committed` is this node's commit position.
    fn lower_bound(&self, committed: Option<LogId>) -> DurableMark {
        let mut bound = self.durable;

        // The last acknowledged entry counts only if its own leader committed it. Otherwise a later
        // leader may have truncated it, and the peer would be right not to have it.
        if let Some(last) = self.last
            && let Some(committed) = committed
            && committed.committed_leader_id() == last.committed_leader_id()
            && committed.index >= last.index
        {
            bound.entry = bound.entry.max(Some(last));
        }
        bound
    }
}
