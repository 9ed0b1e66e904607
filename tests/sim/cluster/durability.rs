//! P5 (reported as `synced`): whatever a node acknowledges, applies or deletes is covered by synced
//! data at that moment.
//!
//! A missing sync loses a write only if a power cut follows within milliseconds, on enough nodes.
//! These checks need no power cut:
//!
//! - Each vote and entry that a node acknowledges to a peer is one that its log reports as synced.
//! - Each applied entry is one that a quorum reports as synced.
//! - Those reports are true. Recovery from only the synced bytes finds the same vote and entries, and
//!   a snapshot that replaces the purged entries.

use std::io;
use std::sync::Arc;

use oarlock_storage::log::{DurableState, LogOptions, manual_writer};
use oarlock_storage::snapshot::Snapshots;
use oarlock_storage::types::LogId;

use super::{Cluster, Node};
use crate::host::Machine;
use crate::net::Acknowledgement;
use crate::node::{Process, RunningNode};
use crate::trace::lock;

/// A recovery takes too long for every write. It follows each deletion and rename, and this many
/// writes of the log.
const WRITES_PER_RECOVERY: u64 = 64;

/// The state of these checks for one node.
#[derive(Default)]
pub(super) struct NodeDurability {
    /// The last synced entry of the previous process.
    synced_at_stop: Option<LogId>,
    unchecked_writes: u64,
    /// The number of deletions and renames at the last recovery.
    checked_unlinks: u64,
}

impl NodeDurability {
    pub(super) fn record_write(&mut self) {
        self.unchecked_writes += 1;
    }
}

impl Node {
    /// Returns what the log reports as synced, once the process has opened it.
    fn durable(&self) -> Option<DurableState> {
        self.process.as_ref()?.durable()
    }

    fn snapshot_end(&self) -> Option<LogId> {
        self.running()?.machine.snapshots().current()?.meta().last_log_id
    }

    /// Returns the last entry that the node reports as synced, in its log or in a snapshot.
    fn synced_entry(&self) -> Option<LogId> {
        if let (Some(_), Some(durable)) = (self.running(), self.durable()) {
            return durable.last.max(self.snapshot_end());
        }

        // A node can apply one entry and halt at the next within one step.
        let last_synced = self.process.as_ref().and_then(Process::last_synced);
        last_synced.max(self.durability.synced_at_stop)
    }

    pub(super) fn record_stop(&mut self) {
        self.durability.synced_at_stop = self.synced_entry();
    }

    fn has_synced(&self, acknowledgement: Acknowledgement) -> bool {
        let Some(durable) = self.durable() else { return true };
        match acknowledgement {
            Acknowledgement::Vote(vote) => durable.vote >= Some(vote),
            // A later leader may have replaced the entries before the reply was written.
            Acknowledgement::Entries { leader, last } => {
                self.synced_entry() >= Some(last) || durable.vote > Some(leader)
            }
        }
    }
}

impl Cluster {
    pub(super) fn check_acknowledgements(&mut self) {
        for (id, acknowledgement) in self.common.net.take_acknowledgements() {
            if let Some(node) = self.nodes.get(&id)
                && !node.has_synced(acknowledgement)
            {
                let durable = node.durable();
                self.report_unsynced(&format!(
                    "node {id} sent {acknowledgement:?} with {durable:?}"
                ));
            }
            if let Acknowledgement::Vote(vote) = acknowledgement {
                self.stepping_node = Some(id);
                self.process_vote(id, vote);
            }
        }
    }

    /// Checks the last entry that a node has applied.
    pub(super) fn check_commit(&mut self, id: u64) {
        // The quorum is known here only while the initial members run on their own disks.
        if !self.has_initial_members() {
            return;
        }
        let applied = self.nodes[&id].running().and_then(RunningNode::applied);
        if applied <= self.checked_commit {
            return;
        }

        self.checked_commit = applied;
        let members = self.common.members.iter();
        let synced: Vec<_> = members.map(|member| self.nodes[member].synced_entry()).collect();
        if synced.iter().filter(|entry| **entry >= applied).count() <= synced.len() / 2 {
            self.report_unsynced(&format!(
                "node {id} applied {applied:?}, the disks have {synced:?}"
            ));
        }
    }

    /// Compares what a node reports as synced with what a power cut would leave.
    pub(super) fn check_disks(&mut self, id: u64) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let unlinks = node.hardware.log.unlinks() + node.hardware.snapshots.unlinks();
        let NodeDurability { unchecked_writes, checked_unlinks, .. } = node.durability;
        if unchecked_writes < WRITES_PER_RECOVERY && unlinks == checked_unlinks {
            return;
        }
        let Some(durable) = node.durable().filter(|_| node.running().is_some()) else { return };

        if unlinks != checked_unlinks {
            self.stepping_node = Some(id);
        }
        (node.durability.unchecked_writes, node.durability.checked_unlinks) = (0, unlinks);
        if let Err(error) = recover(&node.hardware, durable, node.snapshot_end()) {
            self.report_unsynced(&format!("after a power cut of node {id}, {error}"));
        }
    }

    fn report_unsynced(&self, why: &str) {
        lock(&self.common.oracle).report_violation(format!("synced: {why}"));
    }
}

/// Opens a copy of the synced files. Fails unless they have this log and this snapshot.
fn recover(
    hardware: &Machine,
    durable: DurableState,
    snapshot_end: Option<LogId>,
) -> io::Result<()> {
    let options = LogOptions { segment_bytes: 0, cache_bytes: 0 };
    let (log, _writer) = manual_writer::open(hardware.log.synced(), options, Arc::new(|_| {}))?;
    let found = log.observer().durable();
    if (found.vote, found.last) != (durable.vote, durable.last) {
        return Err(io::Error::other(format!("the log has {found:?} instead of {durable:?}")));
    }

    let (_, purged) = log.bounds();
    let cluster_id = hardware.identity().expect("a running node has an identity").cluster_id;
    let snapshots = Snapshots::open_in(hardware.snapshots.synced(), cluster_id, None)?;
    let found = snapshots.current().and_then(|file| file.meta().last_log_id);
    let needed = purged.max(snapshot_end);
    if found < needed {
        return Err(io::Error::other(format!("the snapshot ends at {found:?}, before {needed:?}")));
    }
    Ok(())
}
