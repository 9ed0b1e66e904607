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
use crate::state_machine::flush_queue::{
    ChangedRow, FlushTask, RowBatch, SnapshotReply, StoreStatus,
};
use crate::state_store::StateStore;
use crate::state_store::flusher_thread::lower_thread_priority;
use crate::state_store::generations::Generations;
use crate::state_store::kv::KvStore;
use crate::state_store::memory_kv::MemoryKv;

/// First and longest pause between attempts to begin a view that cannot be written.
const CREATE_BACKOFF_MIN: Duration = Duration::from_millis(200);
const CREATE_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Attempts that fail for another reason than a full disk before the node gives up.
const CREATE_ATTEMPTS_MAX: u32 = 5;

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
pub(crate) struct RetiredStore {
    pub(crate) name: String,
    /// What was wrong with it, if it is to be kept.
    pub(crate) corruption: Option<String>,
}

/// Owns the view.
pub(crate) struct Flusher {
    pub(crate) shared: Arc<SharedMachine>,
    pub(crate) store: Option<StateStore>,
    /// Stays until the next view stands.
    pub(crate) old: Option<RetiredStore>,
    pub(crate) generations: Generations,
    pub(crate) options: Options,
    /// Number of failed attempts to begin a view.
    pub(crate) failures: u32,
    /// Whether the disk was full at the last write. Only the first failure is logged.
    pub(crate) is_full: bool,
}

impl Flusher {
    /// Runs until a stop.
    pub(crate) fn run(mut self) {
        // If it fails, the writer only competes with the others.
        if let Err(error) = lower_thread_priority() {
            tracing::warn!(%error, "the view's writer cannot yield to others");
        }
        self.run_loop();
    }

    /// Does one step after the other, until a stop.
    pub(crate) fn run_loop(&mut self) {
        let mut not_before = Instant::now();
        while let Some(pause) = self.perform(self.shared.next(not_before)) {
            not_before = Instant::now() + pause;
        }
    }

    /// Does one step. Returns how long the writer should pause, or `None` after the last step.
    pub(crate) fn perform(&mut self, work: FlushTask) -> Option<Duration> {
        match work {
            FlushTask::CreateStore(file) => Some(self.create_store(file)),
            FlushTask::Flush(batch) => Some(self.write(batch)),
            FlushTask::Stop => {
                if let Some(store) = self.store.take()
                    && let Err(error) = store.sync()
                {
                    tracing::warn!(%error, "the view was not synced at the end");
                }
                None
            }
        }
    }

    /// Begins a new view with the rows of a snapshot, or without rows. The old one stays the current
    /// one until then. Nothing is lost while there is none: the log and the snapshots have it all.
    fn create_store(&mut self, file: Option<SnapshotFile>) -> Duration {
        let Err(error) = self.try_create_store(file.as_ref()) else {
            (self.failures, self.is_full) = (0, false);
            self.shared.lock().finish_store_creation(StoreStatus::Ready);
            return Duration::ZERO;
        };
        if error.kind() == io::ErrorKind::StorageFull {
            self.log_full_disk();
        } else {
            self.failures += 1;
            if self.failures == CREATE_ATTEMPTS_MAX {
                self.shared.lock().mark_failed();
                self.shared.fail(&format!(
                    "the view of the state cannot be written ({error}); check the disk"
                ));
                return Duration::ZERO;
            }
            tracing::error!(%error, "the view cannot be built; trying again");
        }
        self.shared.lock().finish_store_creation(StoreStatus::Missing(file));
        (CREATE_BACKOFF_MIN * 2_u32.saturating_pow(self.failures)).min(CREATE_BACKOFF_MAX)
    }

    fn try_create_store(&mut self, file: Option<&SnapshotFile>) -> io::Result<()> {
        if let Some(StateStore { name, .. }) = self.store.take() {
            self.old = Some(RetiredStore { name, corruption: None });
        }
        let name = self.generations.next_name()?;
        match self.build(&name, file) {
            Ok(store) => self.store = Some(store),
            Err(_) if self.generations.backend.is_hung() => {
                return self.create_store_in_memory(file);
            }
            Err(error) => {
                self.generations.remove(&name);
                return Err(error);
            }
        }
        match self.old.take() {
            Some(RetiredStore { name, corruption: Some(why) }) => {
                self.generations.quarantine(&name, &why)
            }
            Some(RetiredStore { name, corruption: None }) => {
                self.generations.remove(&name);
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Begins a view that ends with this process. The views on disk stay as they are, because a thread may still write
    /// to one of them; the next start finds them outdated.
    fn create_store_in_memory(&mut self, file: Option<&SnapshotFile>) -> io::Result<()> {
        self.old = None;
        self.store = Some(self.fill("memory", Box::<MemoryKv>::default(), file)?);
        self.shared.mark_store_hung();
        Ok(())
    }

    /// Builds a view, durably, and makes it the current one.
    fn build(&self, name: &str, file: Option<&SnapshotFile>) -> io::Result<StateStore> {
        let store = self.fill(name, self.generations.backend.open(name)?, file)?;
        self.generations.switch(name)?;
        Ok(store)
    }

    /// Writes a view with the rows of a snapshot, or without rows, into an empty tree.
    fn fill(
        &self,
        name: &str,
        kv: Box<dyn KvStore>,
        file: Option<&SnapshotFile>,
    ) -> io::Result<StateStore> {
        let mut store = StateStore::create(name.to_owned(), kv, self.options.cluster_id)?;
        if let Some(file) = file {
            self.shared.set_rows_remaining(2 * file.row_count());
            let rows = file.rows()?.map(|row| {
                self.shared.count_row_written();
                row.map(|(key, row)| encoded((key, Some(row))))
            });
            let between = |started: Instant| self.throttle(pause_after(started.elapsed()));
            store.write(rows, Some(file.meta()), between)?;
            if store.row_sum() != file.row_sum() || store.row_count() != file.row_count() {
                return Err(invalid("the view differs from the snapshot it was built from"));
            }
        }
        store.sync()?;
        let rows = store.row_count();
        tracing::info!(name, rows, from = ?file.map(|file| file.meta().last_log_id), "a new view begins");
        Ok(store)
    }

    /// Writes a batch, and a snapshot if one is wanted. Returns how long the writer should pause.
    fn write(&mut self, RowBatch { rows, end }: RowBatch) -> Duration {
        let started = Instant::now();
        let shared = &self.shared;
        let pauses = !self.options.batch_interval.is_zero();
        let mut part_started = started;
        let between = |started: Instant| {
            if pauses {
                shared.throttle(pause_after(started.elapsed()));
            }
            part_started = Instant::now();
        };
        let Some(store) = &mut self.store else { return Duration::ZERO };
        let position = end.as_ref().map(|end| &end.position);
        let written = store.write(rows.into_iter().map(|row| Ok(encoded(row))), position, between);
        let replies = end.map(|end| end.replies);
        if let Err(error) = written {
            if error.kind() == io::ErrorKind::StorageFull {
                self.log_full_disk();
            } else {
                tracing::error!(%error, "the view cannot be written");
            }
            self.discard_store(&error, replies.unwrap_or_default());
            return Duration::ZERO;
        }
        let pause = pause_after(part_started.elapsed());
        let Some(replies) = replies else {
            self.throttle(pause);
            return Duration::ZERO;
        };
        self.shared.record_hash(&store.position, store.row_sum());
        self.shared.set_rows_remaining(store.row_count());
        if !replies.is_empty() {
            self.respond_with_snapshot(replies);
        }
        pause.max(self.options.batch_interval.saturating_sub(started.elapsed()))
    }

    /// Says once that the disk is full, and not at each attempt.
    fn log_full_disk(&mut self) {
        if !std::mem::replace(&mut self.is_full, true) {
            tracing::warn!("no room for the view of the state: it is built anew once there is");
        }
    }

    fn throttle(&self, pause: Duration) {
        if !self.options.batch_interval.is_zero() {
            self.shared.throttle(pause);
        }
    }

    fn discard_store(&mut self, error: &io::Error, replies: Vec<SnapshotReply>) {
        if let Some(StateStore { name, .. }) = self.store.take() {
            // A full disk makes a view incomplete, and says nothing against it.
            let is_corrupt = error.kind() != io::ErrorKind::StorageFull;
            self.old =
                Some(RetiredStore { name, corruption: is_corrupt.then(|| error.to_string()) });
        }
        self.shared.lock().discard_store(replies);
    }

    /// Writes a snapshot for these callers. If the view turns out to be damaged, they get one of the
    /// next view.
    fn respond_with_snapshot(&mut self, replies: Vec<SnapshotReply>) {
        let result = self.snapshot();
        if let Err(error) = &result
            && error.kind() == io::ErrorKind::InvalidData
        {
            tracing::error!(%error, "the view is damaged");
            return self.discard_store(error, replies);
        }
        if let Ok(file) = &result
            && self.store.as_ref().is_some_and(StateStore::needs_compaction)
        {
            self.shared.lock().compact_store(file.clone());
        }
        for reply in replies {
            let response = match &result {
                Ok(file) => Ok(file.clone()),
                Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
            };
            // The receiver may be gone; the snapshot counts all the same.
            let _ = reply.send(response);
        }
    }

    /// Writes a snapshot of the view as it is.
    fn snapshot(&self) -> io::Result<SnapshotFile> {
        let Some(store) = &self.store else {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "there is no view"));
        };
        let position = &store.position;
        if let Some(current) = self.shared.snapshots.current()
            && position.last_log_id.is_some()
            && current.meta().last_log_id == position.last_log_id
        {
            return Ok(current);
        }
        let started = Instant::now();
        let mut file = self.shared.snapshots.begin(position.clone(), store.row_count())?;
        let mut throttled_at = started;
        store.for_each_row(&mut |key, value| {
            self.shared.count_row_written();
            if file.push(key, value)? {
                self.throttle(pause_after(throttled_at.elapsed()));
                throttled_at = Instant::now();
            }
            Ok(())
        })?;
        let file = file.finish(store.row_sum())?;
        self.shared.snapshots.put(&file)?;
        let rows = file.row_count();
        let bytes = file.bytes();
        let took_ms = started.elapsed().as_millis();
        tracing::info!(position = ?position.last_log_id, rows, bytes, took_ms, "snapshot written");
        Ok(file)
    }
}
