//! The in-memory state, and the queue of row batches that wait for the flusher.
//!
//! Applying an entry marks the changed rows as dirty. They are collected in batches of at most
//! `batch_rows_max` rows, and the flusher writes the batches in order. Entries are still applied
//! between two batches, so in general the state store mixes rows from different log positions. The
//! batch that empties the dirty set carries the current position and becomes a *checkpoint*. Only
//! at a checkpoint does the store equal the state at one entry, so snapshots are taken only there.
//!
//! Rows are normally collected by the thread that applies entries, at the flusher's request. The
//! flusher has a low scheduling priority, and could be preempted while it holds the mutex that
//! apply needs. It collects rows itself only when the node is idle or stopping.
//!
//! Members can compare their states only at a checkpoint that they have in common, and a busy node
//! may reach none on its own. The first entry in each `HASH_PERIOD_US` of lease time is therefore a
//! *hash point*, at which apply collects all dirty rows. Lease time is in the log, so all members
//! choose the same entries without a message.

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::io;

use oarlock_core::machine::Machine;
use oarlock_core::snapshot::{Row, RowKey};
use tokio::sync::oneshot;

use crate::codec;
use crate::snapshot::SnapshotFile;
use crate::types::{LogId, SnapshotMeta};

/// Maximum number of queued batches, except for a snapshot or a hash point. Further changes remain
/// in the dirty set, which costs almost nothing.
const BATCHES_WAITING_MAX: usize = 4;

/// While the queued rows have this many encoded bytes, further rows are collected only for a
/// snapshot. A queued row keeps its payload in memory after the state has replaced it.
const QUEUED_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Lease time between two hash points. Members must agree on it to compare their states under load.
/// A shorter period would make a busy flusher write more rows that are about to change again.
const HASH_PERIOD_US: u64 = 10_000_000;

/// Maximum number of batches that are collected at a hash point, which blocks apply meanwhile.
const HASH_BATCHES_MAX: usize = 16;

/// In this time before a hash point, each entry collects one batch of a large dirty set, so that
/// the rest fits into `HASH_BATCHES_MAX`.
const HASH_LEAD_US: u64 = 500_000;

/// No rows are collected for a hash point while this many batches are queued. Small rows take
/// several times their encoded size in memory, so `QUEUED_BYTES_MAX` is not enough.
const HASH_BATCHES_WAITING_MAX: usize = 128;

/// The channel on which a snapshot request receives its result.
pub(crate) type SnapshotReply = oneshot::Sender<io::Result<SnapshotFile>>;

/// A dirty row: its key and its new value, or `None` if the row was deleted.
pub(crate) type ChangedRow = (RowKey, Option<Row>);

/// A batch of dirty rows in key order, ready to be written to the state store.
pub(crate) struct RowBatch {
    pub(crate) rows: Vec<ChangedRow>,
    /// Set if this batch emptied the dirty set.
    pub(crate) checkpoint: Option<BatchCheckpoint>,
    /// The encoded size of the rows. It is computed only if the batch still waits when the next one
    /// is due, which is rare unless the flusher is behind.
    bytes: OnceCell<usize>,
}

impl RowBatch {
    fn new(rows: Vec<ChangedRow>, checkpoint: Option<BatchCheckpoint>) -> Self {
        Self { rows, checkpoint, bytes: OnceCell::new() }
    }

    fn bytes(&self) -> usize {
        *self.bytes.get_or_init(|| codec::encoded_bytes(&self.rows))
    }
}

/// The log position that the state store reflects exactly after a batch is written.
pub(crate) struct BatchCheckpoint {
    pub(crate) position: SnapshotMeta,
    /// Snapshot requests to serve from this checkpoint.
    pub(crate) replies: Vec<SnapshotReply>,
}

/// The next task for the flusher, the background thread that writes the state machine's changed
/// rows to the state store.
pub(crate) enum FlushTask {
    /// Create a new state store, either from a snapshot or empty.
    CreateStore(Option<SnapshotFile>),
    Flush(RowBatch),
    Stop,
}

/// Whether the state store, the on-disk copy of the state machine, is ready for the flusher to
/// write to, or must be created first.
pub(crate) enum StoreStatus {
    /// The flusher must create a store, from this snapshot if there is one.
    Missing(Option<SnapshotFile>),
    /// The flusher is creating a store.
    Creating,
    Ready,
}

/// The in-memory state machine, its log position, and the bookkeeping for flushing it. Apply and
/// the flusher access it under one mutex.
pub(crate) struct MachineState {
    pub(crate) machine: Machine,
    pub(crate) position: SnapshotMeta,
    batch_rows_max: usize,
    store: StoreStatus,
    /// Collected batches, oldest first.
    batches: VecDeque<RowBatch>,
    /// Whether the flusher has requested rows. Cleared by the next checkpoint.
    is_flush_requested: bool,
    /// Whether an entry was applied since the last checkpoint was queued.
    is_changed: bool,
    /// The number of the `HASH_PERIOD_US` in which the last entry was applied.
    hash_period: u64,
    /// Snapshot requests, which move to the next checkpoint.
    replies: Vec<SnapshotReply>,
    /// The applied position at the last idle check.
    applied_at_idle_check: Option<LogId>,
    /// Number of tasks that urgently need a snapshot. The flusher is not throttled while there are
    /// any.
    pub(crate) snapshot_waiters: usize,
    phase: Phase,
}

/// The lifecycle state of the flusher, the background thread that writes changed rows of the state
/// machine to the state store.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Running,
    /// The flusher writes the remaining changes and exits.
    Stopping,
    /// An entry was partly applied, or the store cannot be written. Nothing more may be flushed.
    Failed,
}

impl MachineState {
    /// Wraps a state machine that has applied the log up to `position`, with nothing queued for the
    /// flusher. `store` says whether its copy on disk exists or has to be created.
    pub(crate) fn new(
        machine: Machine,
        position: SnapshotMeta,
        store: StoreStatus,
        batch_rows_max: usize,
    ) -> Self {
        Self {
            // Members hash their states at the first entry of each period of lease time. Starting
            // in the current period keeps this node's hashes at the same entries as theirs.
            hash_period: machine.now().0 / HASH_PERIOD_US,
            machine,
            position,
            batch_rows_max,
            store,
            batches: VecDeque::new(),
            is_flush_requested: false,
            is_changed: false,
            replies: Vec::new(),
            applied_at_idle_check: None,
            snapshot_waiters: 0,
            phase: Phase::Running,
        }
    }

    /// Returns whether the state machine is shutting down or has failed.
    pub(crate) fn is_stopping(&self) -> bool {
        self.phase != Phase::Running
    }

    pub(crate) fn is_failed(&self) -> bool {
        self.phase == Phase::Failed
    }

    pub(crate) fn stop(&mut self) {
        if self.phase == Phase::Running {
            self.phase = Phase::Stopping;
        }
    }

    pub(crate) fn mark_failed(&mut self) {
        self.phase = Phase::Failed;
    }

    /// Called after each applied entry. Collects the batches that are needed, and returns whether
    /// the flusher must be woken.
    pub(crate) fn on_applied(&mut self) -> bool {
        let was_changed = std::mem::replace(&mut self.is_changed, true);
        let period = self.machine.now().0 / HASH_PERIOD_US;
        let is_hash_point = std::mem::replace(&mut self.hash_period, period) != period;

        if is_hash_point && self.has_room_for_hash() && self.dirty_batches() <= HASH_BATCHES_MAX {
            while self.is_changed {
                self.take_batch();
            }
            return true;
        }
        if self.needs_batch() || self.needs_batch_before_hash_point() {
            self.take_batch();
            return true;
        }
        // Without changes, the flusher sleeps with no timeout, so the first change must wake it.
        !was_changed
    }

    fn needs_batch_before_hash_point(&self) -> bool {
        let time_left_us = HASH_PERIOD_US - self.machine.now().0 % HASH_PERIOD_US;
        time_left_us <= HASH_LEAD_US
            && self.dirty_batches() > HASH_BATCHES_MAX / 2
            && self.has_room_for_hash()
    }

    /// Batches can also wait for a store that is being created, so that a compaction costs no hash.
    fn has_room_for_hash(&self) -> bool {
        self.has_room(HASH_BATCHES_WAITING_MAX)
    }

    /// Returns whether fewer than `batches_max` batches and `QUEUED_BYTES_MAX` bytes are queued.
    fn has_room(&self, batches_max: usize) -> bool {
        self.batches.len() < batches_max
            && self.batches.iter().map(RowBatch::bytes).sum::<usize>() < QUEUED_BYTES_MAX
    }

    /// Returns an upper bound on the number of batches that the dirty rows fill.
    fn dirty_batches(&self) -> usize {
        self.machine.changed_row_count().div_ceil(self.batch_rows_max)
    }

    /// Returns whether the dirty rows must be collected after the entry that was just applied.
    fn needs_batch(&self) -> bool {
        // The rows stay in the dirty set until there is a store to receive them.
        if !matches!(self.store, StoreStatus::Ready) {
            return false;
        }
        // A snapshot needs a checkpoint, however many batches are queued.
        if self.is_snapshot_requested() {
            return true;
        }
        self.is_flush_requested && self.has_room(BATCHES_WAITING_MAX)
    }

    /// Moves dirty rows into a new batch.
    ///
    /// This must be the only function that collects rows. If rows reached the store by two paths or
    /// out of order, an older version could overwrite a newer one, and no checksum would reveal it.
    fn take_batch(&mut self) {
        debug_assert!(!self.is_failed(), "the rows of a partly applied entry must not be flushed");

        let mut rows = self.machine.take_some_changes(self.batch_rows_max);
        debug_assert!(rows.len() <= self.batch_rows_max, "a batch must not exceed its limit");

        // While a dirty row is left, requests for a flush or a snapshot stay open, so more batches
        // follow.
        if self.machine.changed_row_count() > 0 {
            self.batches.push_back(RowBatch::new(rows, None));
            return;
        }

        // `take_some_changes` never returns the `Meta` row, and the count above omits it. Only that
        // row is left, and it is the first in key order.
        rows.splice(..0, self.machine.take_changes());
        debug_assert_eq!(
            self.machine.changed_row_count(),
            0,
            "a checkpoint must leave no dirty row"
        );
        let position = self.position.clone();
        let replies = std::mem::take(&mut self.replies);
        let checkpoint = Some(BatchCheckpoint { position, replies });
        self.batches.push_back(RowBatch::new(rows, checkpoint));
        self.is_flush_requested = false;
        self.is_changed = false;
    }

    /// Requests a snapshot of the current log position or a later one.
    pub(crate) fn request_snapshot(&mut self, reply: SnapshotReply) {
        // During shutdown the sender is dropped, which the caller sees as an error.
        if !self.is_stopping() {
            self.replies.push(reply);
        }
    }

    /// Returns the flusher's next task, if any. `is_due` is true once the flusher's delay between
    /// checkpoints has elapsed.
    ///
    /// At a checkpoint, the store equals the state at one log entry.
    pub(crate) fn next(&mut self, is_due: bool) -> Option<FlushTask> {
        // Shutdown writes no further snapshot. The requesters see a closed channel.
        let is_stopping = self.is_stopping();
        if is_stopping {
            self.replies.clear();
        }
        if self.is_failed() {
            self.batches.clear();
            return Some(FlushTask::Stop);
        }

        match &mut self.store {
            // The delay also serves as the backoff after a failed creation.
            StoreStatus::Missing(snapshot) if is_due => {
                let snapshot = snapshot.take();
                self.store = StoreStatus::Creating;
                return Some(FlushTask::CreateStore(snapshot));
            }
            // Shutdown does not wait for the delay, because the next start can rebuild the store.
            StoreStatus::Missing(_) if is_stopping => return Some(FlushTask::Stop),
            StoreStatus::Missing(_) | StoreStatus::Creating => return None,
            StoreStatus::Ready => {}
        }

        // Ask for the changed rows. They arrive at once if the node is idle or stopping, and
        // otherwise with the next applied entry.
        if self.batches.is_empty() {
            self.request_rows(is_due);
        }
        match self.batches.pop_front() {
            Some(batch) => Some(FlushTask::Flush(batch)),
            None if is_stopping => {
                debug_assert!(!self.is_changed, "a clean shutdown must flush all changes");
                Some(FlushTask::Stop)
            }
            None => None,
        }
    }

    /// Requests a batch from the next apply if a flush is due. If the node is idle or stopping,
    /// there may be no next apply, so the batch is collected here.
    fn request_rows(&mut self, is_due: bool) {
        let must_flush = self.is_changed && (is_due || self.is_stopping());
        if !must_flush && !self.is_snapshot_requested() {
            return;
        }
        if self.is_stopping() || self.is_idle_since_last_check() {
            self.take_batch();
        } else {
            self.is_flush_requested = true;
        }
    }

    pub(crate) fn is_snapshot_requested(&self) -> bool {
        !self.replies.is_empty()
    }

    /// Returns whether the flusher must not be throttled: it is stopping, a snapshot is urgent, or
    /// a store must be created.
    pub(crate) fn is_urgent(&self) -> bool {
        self.is_stopping()
            || self.snapshot_waiters > 0
            || matches!(self.store, StoreStatus::Missing(_))
    }

    /// Returns true if no entry was applied since the previous call.
    pub(crate) fn is_idle_since_last_check(&mut self) -> bool {
        let applied = self.position.last_log_id;
        std::mem::replace(&mut self.applied_at_idle_check, applied) == applied
    }

    /// Returns whether the flusher has work, either now or after its delay.
    pub(crate) fn has_work(&self) -> bool {
        self.is_stopping()
            || !matches!(self.store, StoreStatus::Ready)
            || self.is_changed
            || !self.batches.is_empty()
            || self.is_snapshot_requested()
    }

    /// Replaces the state with an installed snapshot, from which the flusher then creates a new
    /// store. Returns the previous state, so that the caller can drop it outside the mutex.
    pub(crate) fn replace(&mut self, mut machine: Machine, file: SnapshotFile) -> Machine {
        machine.copy_limits_from(&self.machine);
        self.position = file.meta().clone();
        self.discard_batches();
        self.is_changed = false;
        self.store = StoreStatus::Missing(Some(file));
        std::mem::replace(&mut self.machine, machine)
    }

    /// Schedules a compaction: the flusher creates a new store from `file`, which is a snapshot of
    /// the current store. Queued batches are then written to the new store.
    pub(crate) fn compact_store(&mut self, file: SnapshotFile) {
        debug_assert!(
            !matches!(self.store, StoreStatus::Creating),
            "a store must be complete before it is compacted"
        );

        // If a snapshot was installed in the meantime, a new store is already scheduled.
        if matches!(self.store, StoreStatus::Ready) {
            self.store = StoreStatus::Missing(Some(file));
        }
    }

    /// Returns an upper bound on the number of rows that are dirty or queued.
    pub(crate) fn unflushed_rows(&self) -> usize {
        let queued_rows: usize = self.batches.iter().map(|batch| batch.rows.len()).sum();
        self.machine.changed_row_count() + queued_rows
    }

    /// Handles the loss of the state store. Marks all rows as dirty, and schedules an empty store
    /// to receive them. `pending_replies` are served from the new store.
    pub(crate) fn discard_store(&mut self, pending_replies: Vec<SnapshotReply>) {
        self.replies.extend(pending_replies);
        // If a snapshot was installed in the meantime, the new store is built from that instead.
        if matches!(self.store, StoreStatus::Ready) {
            self.discard_batches();
            self.machine.mark_all();
            self.is_changed = true;
            self.store = StoreStatus::Missing(None);
        }
    }

    /// Records the result of creating a store: `Ready`, or `Missing` to retry from the same
    /// snapshot.
    pub(crate) fn finish_store_creation(&mut self, store: StoreStatus) {
        debug_assert!(
            !matches!(self.store, StoreStatus::Ready),
            "a store must not be ready before its creation has finished"
        );

        // If a snapshot was installed in the meantime, the new store is already outdated.
        if matches!(self.store, StoreStatus::Creating) {
            self.store = store;
        }
    }

    /// Gives up a store whose snapshot cannot be read, and schedules one that is built from memory.
    pub(crate) fn abandon_store_creation(&mut self) {
        self.finish_store_creation(StoreStatus::Ready);
        self.discard_store(Vec::new());
    }

    /// Drops the queued batches. Their snapshot requests wait for the next checkpoint.
    fn discard_batches(&mut self) {
        for batch in self.batches.drain(..) {
            if let Some(checkpoint) = batch.checkpoint {
                self.replies.extend(checkpoint.replies);
            }
        }
    }
}
