//! The thread that writes the view and the snapshots.
//!
//! It writes what [`MachineState::next`] gives it, one step after the other, and sleeps while there is
//! nothing. It reads a snapshot from the view while nothing else writes to the view. Apply never waits
//! for the disk.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::codec::{self, invalid};
use crate::options::Options;
use crate::snapshot::{EncodedRow, SnapshotFile};
use crate::state_machine::SharedMachine;
use crate::state_machine::flush_queue::{Batch, ChangedRow, Reply, ViewState, Work};
use crate::state_store::View;
use crate::state_store::flusher_thread::yield_to_others;
use crate::state_store::generations::ViewDirs;
use crate::state_store::kv::Tree;
use crate::state_store::memory_kv::MemoryTree;

/// First and longest pause between attempts to begin a view that cannot be written.
const BEGIN_PAUSE_MIN: Duration = Duration::from_millis(200);
const BEGIN_PAUSE_MAX: Duration = Duration::from_secs(30);
/// Attempts that fail for another reason than a full disk before the node gives up.
const BEGIN_ATTEMPTS_MAX: u32 = 5;

/// Length of the pause after a part of a write, as a multiple of the time it took. The view thus
/// leaves two thirds of a core to other threads, and the disk between its bursts: an fsync of the log
/// waits for all data written to the device.
const PAUSE_PER_PART: u32 = 2;
/// Longest pause between two parts, for those that took long because the machine was busy.
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// Returns the pause after work that took so long.
fn pause_after(took: Duration) -> Duration {
    (PAUSE_PER_PART * took).min(PAUSE_MAX)
}

/// Encodes a row; a removed one has no value.
pub(crate) fn encoded(changed: ChangedRow) -> EncodedRow {
    let (key, row) = changed;
    (codec::encode(&key), row.as_ref().map(codec::encode).unwrap_or_default())
}

/// A view that is no longer written to.
pub(crate) struct OldView {
    pub(crate) name: String,
    /// What was wrong with it, if it is to be kept.
    pub(crate) damage: Option<String>,
}

/// Owns the view.
pub(crate) struct Writer {
    pub(crate) shared: Arc<SharedMachine>,
    pub(crate) view: Option<View>,
    /// Stays until the next view stands.
    pub(crate) old: Option<OldView>,
    pub(crate) view_dirs: ViewDirs,
    pub(crate) options: Options,
    /// Number of failed attempts to begin a view.
    pub(crate) failures: u32,
    /// Whether the disk was full at the last write. Only the first failure is logged.
    pub(crate) is_full: bool,
}

impl Writer {
    /// Runs until a stop.
    pub(crate) fn run(mut self) {
        // If it fails, the writer only competes with the others.
        if let Err(error) = yield_to_others() {
            tracing::warn!(%error, "the view's writer cannot yield to others");
        }
        self.keep();
    }

    /// Does one step after the other, until a stop.
    pub(crate) fn keep(&mut self) {
        let mut not_before = Instant::now();
        while let Some(pause) = self.perform(self.shared.next(not_before)) {
            not_before = Instant::now() + pause;
        }
    }

    /// Does one step. Returns how long the writer should pause, or `None` after the last step.
    pub(crate) fn perform(&mut self, work: Work) -> Option<Duration> {
        match work {
            Work::Begin(file) => Some(self.begin(file)),
            Work::Write(batch) => Some(self.write(batch)),
            Work::Stop => {
                if let Some(view) = self.view.take()
                    && let Err(error) = view.sync()
                {
                    tracing::warn!(%error, "the view was not synced at the end");
                }
                None
            }
        }
    }

    /// Begins a new view with the rows of a snapshot, or without rows. The old one stays the current
    /// one until then. Nothing is lost while there is none: the log and the snapshots have it all.
    fn begin(&mut self, file: Option<SnapshotFile>) -> Duration {
        let Err(error) = self.try_begin(file.as_ref()) else {
            (self.failures, self.is_full) = (0, false);
            self.shared.lock().note_begun(ViewState::Ready);
            return Duration::ZERO;
        };
        if error.kind() == io::ErrorKind::StorageFull {
            self.log_full_disk();
        } else {
            self.failures += 1;
            if self.failures == BEGIN_ATTEMPTS_MAX {
                self.shared.lock().break_off();
                self.shared.fail(&format!(
                    "the view of the state cannot be written ({error}); check the disk"
                ));
                return Duration::ZERO;
            }
            tracing::error!(%error, "the view cannot be built; trying again");
        }
        self.shared.lock().note_begun(ViewState::Missing(file));
        (BEGIN_PAUSE_MIN * 2_u32.saturating_pow(self.failures)).min(BEGIN_PAUSE_MAX)
    }

    fn try_begin(&mut self, file: Option<&SnapshotFile>) -> io::Result<()> {
        if let Some(View { name, .. }) = self.view.take() {
            self.old = Some(OldView { name, damage: None });
        }
        let name = self.view_dirs.fresh()?;
        match self.build(&name, file) {
            Ok(view) => self.view = Some(view),
            Err(_) if self.view_dirs.trees.hang() => return self.begin_in_memory(file),
            Err(error) => {
                self.view_dirs.remove(&name);
                return Err(error);
            }
        }
        match self.old.take() {
            Some(OldView { name, damage: Some(why) }) => self.view_dirs.set_aside(&name, &why),
            Some(OldView { name, damage: None }) => {
                self.view_dirs.remove(&name);
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Begins a view that ends with this process. The views on disk stay as they are, because a thread may still write
    /// to one of them; the next start finds them outdated.
    fn begin_in_memory(&mut self, file: Option<&SnapshotFile>) -> io::Result<()> {
        self.old = None;
        self.view = Some(self.fill("memory", Box::<MemoryTree>::default(), file)?);
        self.shared.note_hang();
        Ok(())
    }

    /// Builds a view, durably, and makes it the current one.
    fn build(&self, name: &str, file: Option<&SnapshotFile>) -> io::Result<View> {
        let view = self.fill(name, self.view_dirs.trees.open(name)?, file)?;
        self.view_dirs.switch(name)?;
        Ok(view)
    }

    /// Writes a view with the rows of a snapshot, or without rows, into an empty tree.
    fn fill(
        &self,
        name: &str,
        tree: Box<dyn Tree>,
        file: Option<&SnapshotFile>,
    ) -> io::Result<View> {
        let mut view = View::begin(name.to_owned(), tree, self.options.cluster_id)?;
        if let Some(file) = file {
            self.shared.note_left(2 * file.row_count());
            let rows = file.rows()?.map(|row| {
                self.shared.note_row();
                row.map(|(key, row)| encoded((key, Some(row))))
            });
            let between = |begun: Instant| self.rest(pause_after(begun.elapsed()));
            view.write(rows, Some(file.meta()), between)?;
            if view.row_sum() != file.row_sum() || view.row_count() != file.row_count() {
                return Err(invalid("the view differs from the snapshot it was built from"));
            }
        }
        view.sync()?;
        let rows = view.row_count();
        tracing::info!(name, rows, from = ?file.map(|file| file.meta().last_log_id), "a new view begins");
        Ok(view)
    }

    /// Writes a batch, and a snapshot if one is wanted. Returns how long the writer should pause.
    fn write(&mut self, Batch { rows, end }: Batch) -> Duration {
        let begun = Instant::now();
        let shared = &self.shared;
        let pauses = !self.options.batch_interval.is_zero();
        let mut part_begun = begun;
        let between = |begun: Instant| {
            if pauses {
                shared.rest(pause_after(begun.elapsed()));
            }
            part_begun = Instant::now();
        };
        let Some(view) = &mut self.view else { return Duration::ZERO };
        let position = end.as_ref().map(|end| &end.position);
        let written = view.write(rows.into_iter().map(|row| Ok(encoded(row))), position, between);
        let replies = end.map(|end| end.replies);
        if let Err(error) = written {
            if error.kind() == io::ErrorKind::StorageFull {
                self.log_full_disk();
            } else {
                tracing::error!(%error, "the view cannot be written");
            }
            self.lose_view(&error, replies.unwrap_or_default());
            return Duration::ZERO;
        }
        let pause = pause_after(part_begun.elapsed());
        let Some(replies) = replies else {
            self.rest(pause);
            return Duration::ZERO;
        };
        self.shared.note_sum(&view.position, view.row_sum());
        self.shared.note_left(view.row_count());
        if !replies.is_empty() {
            self.answer(replies);
        }
        pause.max(self.options.batch_interval.saturating_sub(begun.elapsed()))
    }

    /// Says once that the disk is full, and not at each attempt.
    fn log_full_disk(&mut self) {
        if !std::mem::replace(&mut self.is_full, true) {
            tracing::warn!("no room for the view of the state: it is built anew once there is");
        }
    }

    fn rest(&self, pause: Duration) {
        if !self.options.batch_interval.is_zero() {
            self.shared.rest(pause);
        }
    }

    fn lose_view(&mut self, error: &io::Error, replies: Vec<Reply>) {
        if let Some(View { name, .. }) = self.view.take() {
            // A full disk makes a view incomplete, and says nothing against it.
            let is_damaged = error.kind() != io::ErrorKind::StorageFull;
            self.old = Some(OldView { name, damage: is_damaged.then(|| error.to_string()) });
        }
        self.shared.lock().lose_view(replies);
    }

    /// Writes a snapshot for these callers. If the view turns out to be damaged, they get one of the
    /// next view.
    fn answer(&mut self, replies: Vec<Reply>) {
        let result = self.snapshot();
        if let Err(error) = &result
            && error.kind() == io::ErrorKind::InvalidData
        {
            tracing::error!(%error, "the view is damaged");
            return self.lose_view(error, replies);
        }
        if let Ok(file) = &result
            && self.view.as_ref().is_some_and(View::is_mostly_old)
        {
            self.shared.lock().renew_view(file.clone());
        }
        for reply in replies {
            let answer = match &result {
                Ok(file) => Ok(file.clone()),
                Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
            };
            // The receiver may be gone; the snapshot counts all the same.
            let _ = reply.send(answer);
        }
    }

    /// Writes a snapshot of the view as it is.
    fn snapshot(&self) -> io::Result<SnapshotFile> {
        let Some(view) = &self.view else {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "there is no view"));
        };
        let position = &view.position;
        if let Some(current) = self.shared.snapshots.current()
            && position.last_log_id.is_some()
            && current.meta().last_log_id == position.last_log_id
        {
            return Ok(current);
        }
        let begun = Instant::now();
        let mut file = self.shared.snapshots.begin(position.clone(), view.row_count())?;
        let mut rested_at = begun;
        view.for_each_row(&mut |key, value| {
            self.shared.note_row();
            if file.push(key, value)? {
                self.rest(pause_after(rested_at.elapsed()));
                rested_at = Instant::now();
            }
            Ok(())
        })?;
        let file = file.finish(view.row_sum())?;
        self.shared.snapshots.put(&file)?;
        let rows = file.row_count();
        let bytes = file.bytes();
        let took_ms = begun.elapsed().as_millis();
        tracing::info!(position = ?position.last_log_id, rows, bytes, took_ms, "snapshot written");
        Ok(file)
    }
}
