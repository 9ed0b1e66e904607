//! The state machine, and its changes on their way to the view.
//!
//! The machine marks changed rows. One rule takes them to the view: at most `batch_rows_max` at a
//! time, in the order in which the view gets them. The batch after which no mark is left carries the
//! log position, and only there is the view the state at one entry. Snapshots are made of it then.
//!
//! The thread that applies entries takes the rows. The writer has a low priority: if it took them, it
//! could lose the CPU while it holds the lock that apply needs. It takes them itself only while
//! nothing is applied.

use std::collections::VecDeque;
use std::io;

use oarlock_core::image::{Row, RowKey};
use oarlock_core::machine::Machine;
use tokio::sync::oneshot;

use crate::snapshot::SnapshotFile;
use crate::types::{LogId, SnapshotMeta};

/// Maximum number of batches that wait for the writer, unless a snapshot does. Further changes stay
/// marks, which cost almost nothing.
const BATCHES_WAITING_MAX: usize = 4;

/// A batch ends, if it can, at each entry whose index is a multiple of this. So the members know the
/// sums of their rows at common entries, and can compare them.
const HASH_CHECK_INTERVAL: u64 = 1_024;

/// Answers a caller that waits for a snapshot.
pub(crate) type SnapshotReply = oneshot::Sender<io::Result<SnapshotFile>>;

/// A row by its key; `None` if it was removed.
pub(crate) type ChangedRow = (RowKey, Option<Row>);

/// Changed rows, in the order of their keys.
pub(crate) struct RowBatch {
    pub(crate) rows: Vec<ChangedRow>,
    /// Present if the view has all changes up to a log position afterwards.
    pub(crate) end: Option<BatchCheckpoint>,
}

/// A log position at which the view is the state.
pub(crate) struct BatchCheckpoint {
    pub(crate) position: SnapshotMeta,
    /// Callers that wait for a snapshot of this position or a later one.
    pub(crate) replies: Vec<SnapshotReply>,
}

/// The next step of the writer.
pub(crate) enum FlushTask {
    /// Begin a new view, with the rows of this snapshot if there is one.
    CreateStore(Option<SnapshotFile>),
    Flush(RowBatch),
    Stop,
}

/// Whether there is a view that changes can be written to.
pub(crate) enum StoreStatus {
    /// The writer has to begin a new one, with the rows of this snapshot if there is one.
    Missing(Option<SnapshotFile>),
    /// The writer begins one.
    Creating,
    Ready,
}

pub(crate) struct MachineState {
    pub(crate) machine: Machine,
    pub(crate) position: SnapshotMeta,
    batch_rows_max: usize,
    store: StoreStatus,
    /// Taken rows, the oldest first.
    batches: VecDeque<RowBatch>,
    /// Whether the writer wants rows, until a batch carries the position.
    is_flush_requested: bool,
    /// Whether an entry was applied since a batch last carried the position.
    is_changed: bool,
    /// Callers that wait for a snapshot, until a batch carries the position.
    replies: Vec<SnapshotReply>,
    /// Log position at the writer's last look.
    seen: Option<LogId>,
    /// Number of callers that wait for a backup. The writer does not pause for them.
    pub(crate) backups_waiting: usize,
    phase: Phase,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Running,
    /// The writer writes what is left, and stops.
    Stopping,
    /// An apply failed half-way. Nothing of it may reach the disk.
    Failed,
}

impl MachineState {
    pub(crate) fn new(
        machine: Machine,
        position: SnapshotMeta,
        store: StoreStatus,
        batch_rows_max: usize,
    ) -> Self {
        Self {
            machine,
            position,
            batch_rows_max,
            store,
            batches: VecDeque::new(),
            is_flush_requested: false,
            is_changed: false,
            replies: Vec::new(),
            seen: None,
            backups_waiting: 0,
            phase: Phase::Running,
        }
    }

    /// Whether the writer has to stop.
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

    /// Notes that the machine or its disk cannot be used any more.
    pub(crate) fn mark_failed(&mut self) {
        self.phase = Phase::Failed;
    }

    /// Takes rows after an entry was applied, if the writer or a snapshot wants them. Returns whether
    /// the writer has to wake up.
    pub(crate) fn on_applied(&mut self) -> bool {
        let was_changed = std::mem::replace(&mut self.is_changed, true);
        let takes = self.wants_rows();
        if takes {
            self.take_batch();
        }
        takes || !was_changed
    }

    fn wants_rows(&self) -> bool {
        let is_hash_point = self.machine.changed_row_count() <= self.batch_rows_max
            && self
                .position
                .last_log_id
                .is_some_and(|id| id.index.is_multiple_of(HASH_CHECK_INTERVAL));
        let can_queue =
            (self.is_flush_requested || is_hash_point) && self.batches.len() < BATCHES_WAITING_MAX;
        matches!(self.store, StoreStatus::Ready) && (can_queue || self.is_snapshot_requested())
    }

    /// Takes changed rows for the view. This is the only place that does.
    fn take_batch(&mut self) {
        if self.machine.changed_row_count() > self.batch_rows_max {
            let rows = self.machine.take_some_changes(self.batch_rows_max);
            self.batches.push_back(RowBatch { rows, end: None });
            return;
        }
        let rows = self.machine.take_changes();
        let position = self.position.clone();
        let replies = std::mem::take(&mut self.replies);
        self.batches.push_back(RowBatch { rows, end: Some(BatchCheckpoint { position, replies }) });
        (self.is_flush_requested, self.is_changed) = (false, false);
    }

    /// Answers with a snapshot of the present log position or a later one.
    pub(crate) fn request_snapshot(&mut self, reply: SnapshotReply) {
        // After a stop nothing answers: the caller sees that the sender was dropped.
        if !self.is_stopping() {
            self.replies.push(reply);
        }
    }

    /// Returns the next step of the writer, if there is one. `is_due` says whether its pause is over.
    pub(crate) fn next(&mut self, is_due: bool) -> Option<FlushTask> {
        if self.is_stopping() {
            self.replies.clear();
        }
        if self.is_failed() {
            self.batches.clear();
            return Some(FlushTask::Stop);
        }
        let stops = self.is_stopping();
        match &mut self.store {
            StoreStatus::Missing(_) if !is_due => return stops.then_some(FlushTask::Stop),
            StoreStatus::Missing(file) => {
                let file = file.take();
                self.store = StoreStatus::Creating;
                return Some(FlushTask::CreateStore(file));
            }
            StoreStatus::Creating => return None,
            StoreStatus::Ready => {}
        }
        if self.batches.is_empty() {
            self.request_rows(is_due);
        }
        let batch = self.batches.pop_front().map(FlushTask::Flush);
        batch.or_else(|| stops.then_some(FlushTask::Stop))
    }

    /// Lets the next apply take rows. Takes them here if nothing was applied since the last look.
    fn request_rows(&mut self, is_due: bool) {
        if !self.is_snapshot_requested() && (!self.is_changed || !(is_due || self.is_stopping())) {
            return;
        }
        if self.is_stopping() || self.is_idle_since_last_check() {
            self.take_batch();
        } else {
            self.is_flush_requested = true;
        }
    }

    /// Whether a caller waits for a snapshot.
    pub(crate) fn is_snapshot_requested(&self) -> bool {
        !self.replies.is_empty()
    }

    /// Whether the writer must not pause: it has to stop, to begin a view, or a backup waits.
    pub(crate) fn is_urgent(&self) -> bool {
        self.is_stopping()
            || self.backups_waiting > 0
            || matches!(self.store, StoreStatus::Missing(_))
    }

    /// Whether nothing was applied since the last call.
    pub(crate) fn is_idle_since_last_check(&mut self) -> bool {
        let applied = self.position.last_log_id;
        std::mem::replace(&mut self.seen, applied) == applied
    }

    /// Whether the writer has something to do, now or after its pause.
    pub(crate) fn has_work(&self) -> bool {
        self.is_stopping()
            || !matches!(self.store, StoreStatus::Ready)
            || self.is_changed
            || !self.batches.is_empty()
            || self.is_snapshot_requested()
    }

    /// Continues from a snapshot, from which the writer then begins a new view. Returns the machine
    /// so far.
    pub(crate) fn replace(&mut self, machine: Machine, file: SnapshotFile) -> Machine {
        self.position = file.meta().clone();
        self.discard_batches();
        self.is_changed = false;
        self.store = StoreStatus::Missing(Some(file));
        std::mem::replace(&mut self.machine, machine)
    }

    /// Lets the writer begin a new view with the rows of a snapshot of the present one.
    pub(crate) fn compact_store(&mut self, file: SnapshotFile) {
        // Unless a snapshot was installed meanwhile, which gets a view of its own.
        if matches!(self.store, StoreStatus::Ready) {
            self.store = StoreStatus::Missing(Some(file));
        }
    }

    /// Rows that the writer does not have yet.
    pub(crate) fn unflushed_rows(&self) -> usize {
        let taken: usize = self.batches.iter().map(|batch| batch.rows.len()).sum();
        self.machine.changed_row_count() + taken
    }

    /// Notes that the view is lost. The writer has to begin an empty one, which gets all rows anew.
    pub(crate) fn discard_store(&mut self, pending_replies: Vec<SnapshotReply>) {
        self.replies.extend(pending_replies);
        // A snapshot that was installed meanwhile has all rows.
        if matches!(self.store, StoreStatus::Ready) {
            self.discard_batches();
            self.machine.mark_all();
            self.is_changed = true;
            self.store = StoreStatus::Missing(None);
        }
    }

    /// Notes whether the writer could begin a view. If not, it has to try again with the same rows.
    pub(crate) fn finish_store_creation(&mut self, store: StoreStatus) {
        // Unless a snapshot was installed meanwhile, which needs a view of its own.
        if matches!(self.store, StoreStatus::Creating) {
            self.store = store;
        }
    }

    /// Drops the rows that the writer does not have yet. Callers go on waiting for their snapshot.
    fn discard_batches(&mut self) {
        let ends = self.batches.drain(..).filter_map(|batch| batch.end);
        self.replies.extend(ends.flat_map(|end| end.replies));
    }
}
