//! The state machine, and its changes on their way to the view.
//!
//! The machine marks changed rows. One rule takes them to the view: at most `taken_rows_max` at a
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
const COMPARED_EVERY: u64 = 1_024;

/// Answers a caller that waits for a snapshot.
pub(crate) type Reply = oneshot::Sender<io::Result<SnapshotFile>>;

/// A row by its key; `None` if it was removed.
pub(crate) type ChangedRow = (RowKey, Option<Row>);

/// Changed rows, in the order of their keys.
pub(crate) struct Batch {
    pub(crate) rows: Vec<ChangedRow>,
    /// Present if the view has all changes up to a log position afterwards.
    pub(crate) end: Option<BatchEnd>,
}

/// A log position at which the view is the state.
pub(crate) struct BatchEnd {
    pub(crate) position: SnapshotMeta,
    /// Callers that wait for a snapshot of this position or a later one.
    pub(crate) replies: Vec<Reply>,
}

/// The next step of the writer.
pub(crate) enum Work {
    /// Begin a new view, with the rows of this snapshot if there is one.
    Begin(Option<SnapshotFile>),
    Write(Batch),
    Stop,
}

/// Whether there is a view that changes can be written to.
pub(crate) enum ViewState {
    /// The writer has to begin a new one, with the rows of this snapshot if there is one.
    Missing(Option<SnapshotFile>),
    /// The writer begins one.
    Begun,
    Ready,
}

pub(crate) struct MachineState {
    pub(crate) machine: Machine,
    pub(crate) position: SnapshotMeta,
    taken_rows_max: usize,
    view: ViewState,
    /// Taken rows, the oldest first.
    batches: VecDeque<Batch>,
    /// Whether the writer wants rows, until a batch carries the position.
    is_wanted: bool,
    /// Whether an entry was applied since a batch last carried the position.
    is_changed: bool,
    /// Callers that wait for a snapshot, until a batch carries the position.
    replies: Vec<Reply>,
    /// Log position at the writer's last look.
    seen: Option<LogId>,
    /// Number of callers that wait for a backup. The writer does not pause for them.
    pub(crate) backups_awaited: usize,
    phase: Phase,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Runs,
    /// The writer writes what is left, and stops.
    Stops,
    /// An apply failed half-way. Nothing of it may reach the disk.
    Broken,
}

impl MachineState {
    pub(crate) fn new(
        machine: Machine,
        position: SnapshotMeta,
        view: ViewState,
        taken_rows_max: usize,
    ) -> Self {
        Self {
            machine,
            position,
            taken_rows_max,
            view,
            batches: VecDeque::new(),
            is_wanted: false,
            is_changed: false,
            replies: Vec::new(),
            seen: None,
            backups_awaited: 0,
            phase: Phase::Runs,
        }
    }

    /// Whether the writer has to stop.
    pub(crate) fn is_over(&self) -> bool {
        self.phase != Phase::Runs
    }

    pub(crate) fn is_broken(&self) -> bool {
        self.phase == Phase::Broken
    }

    pub(crate) fn stop(&mut self) {
        if self.phase == Phase::Runs {
            self.phase = Phase::Stops;
        }
    }

    /// Notes that the machine or its disk cannot be used any more.
    pub(crate) fn break_off(&mut self) {
        self.phase = Phase::Broken;
    }

    /// Takes rows after an entry was applied, if the writer or a snapshot wants them. Returns whether
    /// the writer has to wake up.
    pub(crate) fn note_applied(&mut self) -> bool {
        let was_changed = std::mem::replace(&mut self.is_changed, true);
        let takes = self.wants_rows();
        if takes {
            self.take_batch();
        }
        takes || !was_changed
    }

    fn wants_rows(&self) -> bool {
        let is_compared = self.machine.changed_row_count() <= self.taken_rows_max
            && self.position.last_log_id.is_some_and(|id| id.index.is_multiple_of(COMPARED_EVERY));
        let has_room = (self.is_wanted || is_compared) && self.batches.len() < BATCHES_WAITING_MAX;
        matches!(self.view, ViewState::Ready) && (has_room || self.is_awaited())
    }

    /// Takes changed rows for the view. This is the only place that does.
    fn take_batch(&mut self) {
        if self.machine.changed_row_count() > self.taken_rows_max {
            let rows = self.machine.take_some_changes(self.taken_rows_max);
            self.batches.push_back(Batch { rows, end: None });
            return;
        }
        let rows = self.machine.take_changes();
        let position = self.position.clone();
        let replies = std::mem::take(&mut self.replies);
        self.batches.push_back(Batch { rows, end: Some(BatchEnd { position, replies }) });
        (self.is_wanted, self.is_changed) = (false, false);
    }

    /// Answers with a snapshot of the present log position or a later one.
    pub(crate) fn want_snapshot(&mut self, reply: Reply) {
        // After a stop nothing answers: the caller sees that the sender was dropped.
        if !self.is_over() {
            self.replies.push(reply);
        }
    }

    /// Returns the next step of the writer, if there is one. `is_due` says whether its pause is over.
    pub(crate) fn next(&mut self, is_due: bool) -> Option<Work> {
        if self.is_over() {
            self.replies.clear();
        }
        if self.is_broken() {
            self.batches.clear();
            return Some(Work::Stop);
        }
        let stops = self.is_over();
        match &mut self.view {
            ViewState::Missing(_) if !is_due => return stops.then_some(Work::Stop),
            ViewState::Missing(file) => {
                let file = file.take();
                self.view = ViewState::Begun;
                return Some(Work::Begin(file));
            }
            ViewState::Begun => return None,
            ViewState::Ready => {}
        }
        if self.batches.is_empty() {
            self.seek_rows(is_due);
        }
        let batch = self.batches.pop_front().map(Work::Write);
        batch.or_else(|| stops.then_some(Work::Stop))
    }

    /// Lets the next apply take rows. Takes them here if nothing was applied since the last look.
    fn seek_rows(&mut self, is_due: bool) {
        if !self.is_awaited() && (!self.is_changed || !(is_due || self.is_over())) {
            return;
        }
        if self.is_over() || self.is_at_rest() {
            self.take_batch();
        } else {
            self.is_wanted = true;
        }
    }

    /// Whether a caller waits for a snapshot.
    pub(crate) fn is_awaited(&self) -> bool {
        !self.replies.is_empty()
    }

    /// Whether the writer must not pause: it has to stop, to begin a view, or a backup waits.
    pub(crate) fn is_hurried(&self) -> bool {
        self.is_over() || self.backups_awaited > 0 || matches!(self.view, ViewState::Missing(_))
    }

    /// Whether nothing was applied since the last call.
    pub(crate) fn is_at_rest(&mut self) -> bool {
        let applied = self.position.last_log_id;
        std::mem::replace(&mut self.seen, applied) == applied
    }

    /// Whether the writer has something to do, now or after its pause.
    pub(crate) fn has_work(&self) -> bool {
        self.is_over()
            || !matches!(self.view, ViewState::Ready)
            || self.is_changed
            || !self.batches.is_empty()
            || self.is_awaited()
    }

    /// Continues from a snapshot, from which the writer then begins a new view. Returns the machine
    /// so far.
    pub(crate) fn replace(&mut self, machine: Machine, file: SnapshotFile) -> Machine {
        self.position = file.meta().clone();
        self.forget_batches();
        self.is_changed = false;
        self.view = ViewState::Missing(Some(file));
        std::mem::replace(&mut self.machine, machine)
    }

    /// Lets the writer begin a new view with the rows of a snapshot of the present one.
    pub(crate) fn renew_view(&mut self, file: SnapshotFile) {
        // Unless a snapshot was installed meanwhile, which gets a view of its own.
        if matches!(self.view, ViewState::Ready) {
            self.view = ViewState::Missing(Some(file));
        }
    }

    /// Rows that the writer does not have yet.
    pub(crate) fn untaken_rows(&self) -> usize {
        let taken: usize = self.batches.iter().map(|batch| batch.rows.len()).sum();
        self.machine.changed_row_count() + taken
    }

    /// Notes that the view is lost. The writer has to begin an empty one, which gets all rows anew.
    pub(crate) fn lose_view(&mut self, unanswered: Vec<Reply>) {
        self.replies.extend(unanswered);
        // A snapshot that was installed meanwhile has all rows.
        if matches!(self.view, ViewState::Ready) {
            self.forget_batches();
            self.machine.mark_all();
            self.is_changed = true;
            self.view = ViewState::Missing(None);
        }
    }

    /// Notes whether the writer could begin a view. If not, it has to try again with the same rows.
    pub(crate) fn note_begun(&mut self, view: ViewState) {
        // Unless a snapshot was installed meanwhile, which needs a view of its own.
        if matches!(self.view, ViewState::Begun) {
            self.view = view;
        }
    }

    /// Drops the rows that the writer does not have yet. Callers go on waiting for their snapshot.
    fn forget_batches(&mut self) {
        let ends = self.batches.drain(..).filter_map(|batch| batch.end);
        self.replies.extend(ends.flat_map(|end| end.replies));
    }
}
