//! Decides which process may act as a member, in the presence of copied data directories.
//!
//! Raft assumes that each member is one process whose disk never loses a synced write. Operators
//! break that assumption in two ways. They *revert* a disk to a snapshot, and they start a *clone*
//! of a machine next to the original. Either way a member could vote twice in one term, or help to
//! elect a leader that lacks committed entries, and a held lock would be granted again.
//!
//! A copy cannot tell locally that it is a copy, so every connection starts with a handshake that
//! enforces one rule:
//!
//! > A member is the process that answers at the member's address, as long as that process shares
//! > our committed history and still has everything that we saw the member acknowledge.
//!
//! ```text
//!  peer's report ─> same committed history? ── no ─> reject the peer, report a conflict
//!                   do we have all that the
//!                   peer remembers of us?    ── no ─> reject the peer, and exit if it is
//!                          │                          the process at its member's address
//!                   does another process
//!                   answer at its address?   ── yes > reject the peer as a duplicate
//!                          └─> accept it, and remember what it has
//! ```
//!
//! The address is what separates production from its clones. Clones know the addresses of
//! production and dial them, but production never dials a clone. A node exits only on the report of
//! a process that it reached by dialing, so a clone can make a production node close a connection,
//! and nothing more. The same handshake tells a stale clone, which did dial, that it has to exit.
//!
//! Two sources record what a member acknowledged. Each peer keeps the latest vote and committed
//! entry in memory (the `memory` module), so a restart of that peer loses them. The replicated state
//! keeps the latest incarnation of each member ([`oarlock_storage::incarnation`]), which survives
//! restarts but only detects copies that are older than the member's last restart.
//!
//! The `rule` module has the decisions as pure functions, and `model_tests` checks them
//! exhaustively. The fault model, including what cannot be detected, is in
//! `docs/internals/membership.md` under "Copied and reverted disks".

mod conflicts;
mod memory;
#[cfg(test)]
mod model_tests;
mod processes;
mod rule;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};

use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::incarnation::{Incarnation, IncarnationLog};
use oarlock_storage::log::DurableState;
use oarlock_storage::mutex::lock;
use oarlock_storage::types::{LogId, Vote};
use serde::{Deserialize, Serialize};

use self::conflicts::Conflicts;
pub(super) use self::memory::AppendAck;
use self::memory::PeerMemory;
use self::processes::Processes;
pub(super) use self::processes::{ConnectionGuard, displaced};
pub(super) use self::rule::Contradiction;

/// The process and the disk of a node, as its hello describes them. Part of the peer protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HelloState {
    /// Random id of the process, different for each incarnation.
    pub process: u64,
    pub vote: Option<Vote>,
    /// The last entry of the log, committed or not.
    pub last: Option<LogId>,
}

/// The part of a node's disk that can only grow. Part of the peer protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurableMark {
    pub vote: Option<Vote>,
    /// The latest entry that is known to be committed. Later entries may still be truncated.
    pub entry: Option<LogId>,
}

/// A node's description of itself and of the peer that receives it. Part of the peer protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerReport {
    /// The sender's incarnation.
    pub incarnation: Incarnation,
    /// The sender's durable state.
    pub durable: DurableMark,
    /// The receiver's durable state, as the sender remembers it.
    pub yours: DurableMark,
    /// The receiver's latest incarnation according to the sender's replicated state.
    pub your_incarnation: Option<Incarnation>,
}

/// Read access to the vote and log entries that this node has synced. Peer verification uses it to
/// detect a data directory that was copied or rolled back.
pub trait OwnDisk: Send + Sync {
    /// Returns the synced vote and entries, whether they are in the log or in a snapshot.
    fn durable(&self) -> DurableState;

    /// Returns the id of the committed entry at `index`. If that entry is purged, returns the
    /// nearest committed ids that are still known.
    fn committed_near(&self, index: u64) -> Vec<LogId>;
}

/// A disk that never changes and has no log.
#[cfg(test)]
impl OwnDisk for DurableState {
    fn durable(&self) -> DurableState {
        *self
    }

    fn committed_near(&self, _index: u64) -> Vec<LogId> {
        Vec::new()
    }
}

/// The state that a node tracks about the processes and disks of the members, itself included.
#[derive(Default)]
pub struct ProcessVerifier {
    /// This node's incarnations and disk. Not set until startup has opened the log.
    own: OnceLock<(IncarnationLog, Box<dyn OwnDisk>)>,
    /// The latest incarnation of each member according to the replicated state.
    recorded: Mutex<BTreeMap<NodeId, Incarnation>>,
    pub(super) memory: PeerMemory,
    pub(super) processes: Arc<Processes>,
    pub(super) conflicts: Conflicts,
}

impl ProcessVerifier {
    /// Sets this node's incarnations and disk. Call it before the node dials a member.
    pub fn set_own(&self, incarnations: IncarnationLog, disk: impl OwnDisk + 'static) {
        let _ = self.own.set((incarnations, Box::new(disk)));
    }

    /// Describes this node for a hello. `None` until [`Self::set_own`] is called.
    pub(super) fn hello_state(&self) -> Option<HelloState> {
        let (incarnations, disk) = self.own.get()?;
        let DurableState { vote, last, .. } = disk.durable();
        Some(HelloState { process: incarnations.current().process, vote, last })
    }

    /// Returns the incarnation of this process.
    pub(super) fn incarnation(&self) -> Incarnation {
        match self.own.get() {
            Some((incarnations, _)) => incarnations.current(),
            None => Incarnation::default(),
        }
    }

    /// Returns this node's synced vote and committed entry.
    pub(crate) fn durable_mark(&self) -> DurableMark {
        let Some((_, disk)) = self.own.get() else { return DurableMark::default() };
        let durable = disk.durable();
        DurableMark { vote: durable.vote, entry: durable.committed }
    }

    /// Stores the incarnations in the replicated state, and disconnects the processes that they
    /// supersede. Such a process reconnects, and the handshake then tells it to exit.
    pub(crate) fn set_recorded(&self, incarnations: BTreeMap<NodeId, Incarnation>) {
        self.processes.disconnect_superseded(&incarnations);
        *lock(&self.recorded) = incarnations;
    }

    fn recorded(&self, member: NodeId) -> Option<Incarnation> {
        lock(&self.recorded).get(&member).copied()
    }

    /// Returns the incarnations that this node, as the leader, has to record in the replicated
    /// state.
    pub(crate) fn incarnations_to_record(&self, own_id: NodeId) -> Vec<(NodeId, Incarnation)> {
        let mut incarnations = self.processes.confirmed();
        incarnations.push((own_id, self.incarnation()));

        // An incarnation has no number if the node's disk was full at startup, or before its first
        // report. It then has no place in the member's history.
        incarnations.retain(|(member, incarnation)| {
            incarnation.number > 0 && self.recorded(*member) != Some(*incarnation)
        });
        incarnations
    }

    /// Returns the incarnations that this node has recorded or is connected to.
    pub(super) fn known_incarnations(&self) -> Vec<(NodeId, Incarnation)> {
        let mut incarnations = self.processes.confirmed();
        for (member, incarnation) in &*lock(&self.recorded) {
            incarnations.push((*member, *incarnation));
        }
        incarnations
    }

    /// Builds the report for a peer.
    pub(super) fn report(&self, peer: NodeId) -> PeerReport {
        let own_mark = self.durable_mark();
        let peer_mark = self.memory.lower_bound(peer, own_mark.entry);
        PeerReport {
            incarnation: self.incarnation(),
            durable: own_mark,
            yours: peer_mark,
            your_incarnation: self.recorded(peer),
        }
    }

    /// Compares a peer's report with the disk of this node.
    pub(super) fn check_report(
        &self,
        own_id: NodeId,
        report: &PeerReport,
    ) -> Result<(), Contradiction> {
        // A node that has not opened its log yet has nothing to compare.
        let Some((incarnations, disk)) = self.own.get() else { return Ok(()) };
        rule::check_report(own_id, incarnations, self.recorded(own_id), disk.as_ref(), report)
    }

    /// Like [`Self::check_report`], but also considers earlier handshakes with the member `peer`.
    pub(super) fn check_peer(
        &self,
        own_id: NodeId,
        peer: NodeId,
        report: &PeerReport,
    ) -> Result<(), Contradiction> {
        let diverged_processes = self.conflicts.diverged_processes(peer);

        // The report of a member with another history can look as if this node had been reverted.
        // That member must not make this node exit.
        match self.check_report(own_id, report) {
            Ok(()) => {}
            Err(contradiction) if diverged_processes.is_empty() => return Err(contradiction),
            Err(_) => return Err(Contradiction::Diverged),
        }

        // A divergence ends when a later report refutes it, so that a false alarm does not last. It
        // does not end because the evidence was purged from the log.
        if let Some((_, disk)) = self.own.get()
            && diverged_processes.contains(&report.incarnation.process)
            && rule::is_inconclusive(disk.as_ref(), report)
        {
            return Err(Contradiction::Diverged);
        }
        Ok(())
    }

    /// Returns the members for which a conflicting process was rejected within the last minute.
    pub fn conflicting_peers(&self) -> Vec<NodeId> {
        self.conflicts.recent()
    }
}
