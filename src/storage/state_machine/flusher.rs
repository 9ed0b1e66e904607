//! The flusher: the background thread that writes the state store and the snapshots.
//!
//! It performs the tasks from [`MachineState::next`](super::flush_queue::MachineState::next) one at
//! a time, and sleeps when there are none. Because the same thread writes the store and copies it
//! into snapshots, the store cannot change during a snapshot.
//!
//! The flusher writes a snapshot when Raft requests one, and when the store needs a compaction. It
//! does not ask Raft for the latter, because the store also grows while a starting node replays its
//! log, before Raft runs. Raft adopts such a snapshot afterwards.
//!
//! If a write fails, the flusher discards the store and creates a new one. This loses nothing,
//! because the state is in memory and can be recovered from the snapshot and the log.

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
use crate::types::index_of;

/// Bounds of the exponential backoff between attempts to create a store.
const CREATE_BACKOFF_MIN: Duration = Duration::from_millis(200);
const CREATE_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// The node exits after this many failed attempts to create a store. Failures because of a full
/// disk are not counted.
const CREATE_ATTEMPTS_MAX: u32 = 5;

/// The flusher sleeps this many times as long as each chunk of work took. It thus uses at most a
/// third of a core, and leaves the disk idle between bursts. That matters because an fsync of the
/// log waits for all data written to the device.
const PAUSE_FACTOR: u32 = 2;
/// Upper bound of the sleep, for chunks that were slow only because the host was busy.
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// Returns how long to sleep after a chunk of work that took `elapsed`.
fn pause_after(elapsed: Duration) -> Duration {
    (PAUSE_FACTOR * elapsed).min(PAUSE_MAX)
}

/// Encodes a dirty row. A deleted row gets an empty value.
pub(crate) fn encoded(changed: ChangedRow) -> EncodedRow {
    let (key, row) = changed;
    (codec::encode(&key), row.as_ref().map_or_default(codec::encode))
}

/// Syncs a store that has a checkpoint and makes it the one that a restart loads, unless it already
/// is, or is the in-memory fallback.
fn make_current(generations: &mut Generations, store: &StateStore) -> io::Result<()> {
    if generations.current() == Some(&store.name) || generations.backend.is_hung() {
        return Ok(());
    }
    store.sync()?;
    generations.switch(&store.name)
}

/// Owns the state store, writes batches of dirty rows to it, and builds snapshots from it.
pub(crate) struct Flusher {
    pub(crate) shared: Arc<SharedMachine>,
    pub(crate) store: Option<StateStore>,
    pub(crate) generations: Generations,
    pub(crate) options: Options,
    /// Number of consecutive failed attempts to create a store.
    pub(crate) failures: u32,
    /// Whether the disk was full at the last write. Only the first failure is logged.
    pub(crate) is_disk_full: bool,
}

impl Flusher {
    /// Lowers the thread's priority and runs until the state machine stops.
    pub(crate) fn run(mut self) {
        // A failure is harmless: the flusher then competes with other threads at normal priority.
        if let Err(error) = lower_thread_priority() {
            tracing::warn!(%error, "cannot lower the priority of the state store's writer thread");
        }
        self.run_loop();
    }

    /// Performs tasks until the state machine stops.
    pub(crate) fn run_loop(&mut self) {
        let mut not_before = Instant::now();
        while let Some(pause) = self.perform(self.shared.next(not_before)) {
            not_before = Instant::now() + pause;
        }
    }

    /// Performs one task. Returns the delay before the next routine flush, or `None` to stop.
    pub(crate) fn perform(&mut self, task: FlushTask) -> Option<Duration> {
        match task {
            FlushTask::CreateStore(file) => Some(self.create_store(file)),
            FlushTask::Flush(batch) => Some(self.write(batch)),
            FlushTask::Stop => {
                if let Some(store) = self.store.take()
                    && let Err(error) = store.sync()
                {
                    tracing::warn!(%error, "cannot sync the state store at shutdown");
                }
                None
            }
        }
    }

    /// Creates a new store, from a snapshot or empty. Returns zero on success, and otherwise the
    /// backoff before the retry.
    fn create_store(&mut self, file: Option<SnapshotFile>) -> Duration {
        debug_assert!(self.failures < CREATE_ATTEMPTS_MAX, "no attempt may follow the last one");

        let Err(error) = self.try_create_store(file.as_ref()) else {
            debug_assert!(self.store.is_some(), "a created store must be open");
            self.failures = 0;
            self.is_disk_full = false;
            self.shared.lock().finish_store_creation(StoreStatus::Ready);
            return Duration::ZERO;
        };

        // A full disk is temporary, so it never counts towards the limit. Nor does a damaged
        // snapshot: a retry from it would fail again, so the store is built from memory at once.
        if error.kind() == io::ErrorKind::StorageFull {
            self.log_full_disk();
        } else if file.as_ref().is_some_and(|file| file.check().is_err()) {
            self.shared.lock().abandon_store_creation();
            return Duration::ZERO;
        } else {
            self.failures += 1;
            // Without a store there are no snapshots, and the log would fill the disk.
            if self.failures == CREATE_ATTEMPTS_MAX {
                self.shared.lock().mark_failed();
                self.shared
                    .fail(&format!("cannot write the state store ({error}); check the disk"));
                // The node is exiting, so there is no retry to wait for.
                return Duration::ZERO;
            }
            tracing::error!(%error, "cannot rebuild the state store; retrying");
        }

        self.shared.lock().finish_store_creation(StoreStatus::Missing(file));
        (CREATE_BACKOFF_MIN * 2_u32.saturating_pow(self.failures)).min(CREATE_BACKOFF_MAX)
    }

    /// Builds a new state store, from a snapshot or empty.
    fn try_create_store(&mut self, file: Option<&SnapshotFile>) -> io::Result<()> {
        // A store is still open after a compaction was scheduled or a snapshot was installed.
        self.store = None;

        if !self.generations.backend.is_hung() {
            let result = self.create_store_on_disk(file);
            if !self.generations.backend.is_hung() {
                return result;
            }
        }

        // sled has deadlocked, and every further call into it would hang. Its files are left alone,
        // because the hung thread may still write to them. The next startup finds them outdated.
        self.store = Some(self.fill("memory", Box::<MemoryKv>::default(), file)?);
        self.shared.mark_store_hung();
        Ok(())
    }

    fn create_store_on_disk(&mut self, file: Option<&SnapshotFile>) -> io::Result<()> {
        // The disk may have no space for two stores, so the previous one goes first. If it is the
        // only intact copy of the state on disk, it stays until the new one has a checkpoint.
        if self.shared.snapshots.can_rebuild_state() {
            self.generations.remove_all()?;
        } else {
            self.generations.remove_unused()?;
        }

        let name = self.generations.next_name();
        let kv = self.generations.backend.open(&name);
        let result = kv.and_then(|kv| self.fill(&name, kv, file)).and_then(|store| {
            // A store that was filled from a snapshot has a checkpoint.
            if file.is_some() {
                make_current(&mut self.generations, &store)?;
            }
            self.store = Some(store);
            Ok(())
        });

        // The remains of a failed attempt must not keep the log from using the space.
        if result.is_err() && !self.generations.backend.is_hung() {
            self.generations.remove_unused()?;
        }
        result
    }

    /// Initializes a store in an empty `kv`, and copies the rows of the snapshot into it, if there
    /// is one.
    fn fill(
        &self,
        name: &str,
        kv: Box<dyn KvStore>,
        file: Option<&SnapshotFile>,
    ) -> io::Result<StateStore> {
        let mut store = StateStore::create(name.to_owned(), kv, self.options.cluster_id)?;

        if let Some(file) = file {
            // Estimate the remaining work for a backup that waits. It needs a new snapshot, so each
            // row is written twice: into the store now, and into the snapshot file later.
            self.shared.set_rows_remaining(2 * file.row_count());
            let rows = file.rows()?.map(|row| {
                self.shared.count_row_written();
                let (key, row) = row?;
                Ok(encoded((key, Some(row))))
            });
            // Pause between chunks, to leave the CPU and the disk to the log.
            store.write(rows, Some(file.meta()), |chunk_started| {
                self.throttle(pause_after(chunk_started.elapsed()));
            })?;
            if store.row_sum() != file.row_sum() || store.row_count() != file.row_count() {
                return Err(invalid("the rebuilt state store does not match its snapshot"));
            }
            // Members compare this hash. In an idle cluster, no later checkpoint would record one.
            self.shared.record_hash(&store.position, store.row_sum());
        }

        tracing::info!(
            name,
            rows = store.row_count(),
            from = index_of(file.and_then(|file| file.meta().last_log_id)),
            "created a new state store"
        );
        Ok(store)
    }

    /// Writes a batch. At a checkpoint, also records the state hash and serves the snapshot
    /// requests. Returns the delay before the next routine flush.
    ///
    /// A batch is a checkpoint if it has the last changed rows, so that the store then equals the
    /// state at one log entry.
    fn write(&mut self, RowBatch { rows, checkpoint, .. }: RowBatch) -> Duration {
        let started = Instant::now();
        debug_assert!(
            self.store.is_some() || self.shared.lock().is_stopping(),
            "a batch must have a store to be written to"
        );
        // Dropping the batch at shutdown is safe, because the next start replays the log.
        let Some(store) = &mut self.store else { return Duration::ZERO };

        let rows = rows.into_iter().map(|row| Ok(encoded(row)));
        let position = checkpoint.as_ref().map(|checkpoint| &checkpoint.position);
        let mut last_chunk_started = started;
        // Pause between chunks, to leave the CPU and the disk to the log. An interval of zero
        // disables that.
        let mut result = store.write(rows, position, |chunk_started| {
            if !self.options.batch_interval.is_zero() {
                self.shared.throttle(pause_after(chunk_started.elapsed()));
            }
            last_chunk_started = Instant::now();
        });
        if result.is_ok() && checkpoint.is_some() {
            result = make_current(&mut self.generations, store);
        }

        // The store's checksum already includes the rows that were not written, so it is unusable.
        // Its replacement is built from memory without delay, and serves the snapshot requests.
        if let Err(error) = result {
            if error.kind() == io::ErrorKind::StorageFull {
                self.log_full_disk();
            } else {
                tracing::error!(%error, "cannot write the state store");
            }
            let replies = checkpoint.map_or_default(|checkpoint| checkpoint.replies);
            // A full disk leaves the store incomplete but not corrupt.
            let is_corrupt = error.kind() != io::ErrorKind::StorageFull;
            self.discard_store(is_corrupt.then_some(&error), replies);
            return Duration::ZERO;
        }

        // `batch_interval` applies only after a checkpoint. Otherwise changed rows remain, and the
        // next batch follows right after the pause.
        let pause = pause_after(last_chunk_started.elapsed());
        let Some(checkpoint) = checkpoint else {
            self.throttle(pause);
            return Duration::ZERO;
        };

        debug_assert_eq!(
            store.position.last_log_id, checkpoint.position.last_log_id,
            "a state hash must be recorded at the position of its checkpoint"
        );
        self.shared.record_hash(&store.position, store.row_sum());
        // The work for the next snapshot, as an estimate for a backup that waits.
        self.shared.set_rows_remaining(store.row_count());
        // A shutdown does not wait for a compaction.
        let needs_compaction = store.needs_compaction(self.options.obsolete_bytes_allowed)
            && !self.shared.lock().is_stopping();
        // Raft withdraws its request if it can adopt an earlier snapshot.
        let mut replies = checkpoint.replies;
        replies.retain(|reply| !reply.is_closed());
        if needs_compaction || !replies.is_empty() {
            self.snapshot_and_compact(needs_compaction, replies);
        }
        pause.max(self.options.batch_interval.saturating_sub(started.elapsed()))
    }

    /// Logs a full disk once instead of at every retry.
    fn log_full_disk(&mut self) {
        if !self.is_disk_full {
            self.is_disk_full = true;
            tracing::warn!(
                "no disk space for the state store; it will be rebuilt when space is available"
            );
        }
    }

    fn throttle(&self, pause: Duration) {
        if !self.options.batch_interval.is_zero() {
            self.shared.throttle(pause);
        }
    }

    /// Closes the store, and schedules one that is built from memory. A store with a `corruption` is
    /// later quarantined instead of removed.
    fn discard_store(&mut self, corruption: Option<&io::Error>, replies: Vec<SnapshotReply>) {
        if let Some(StateStore { name, .. }) = self.store.take()
            && let Some(error) = corruption
        {
            self.generations.mark_corrupt(name, error.to_string());
        }
        self.shared.lock().discard_store(replies);
    }

    /// Writes a snapshot, sends it to the requesters, and schedules a compaction if the store needs
    /// one. If the store is discarded instead, the requests are served from its replacement.
    fn snapshot_and_compact(&mut self, needs_compaction: bool, replies: Vec<SnapshotReply>) {
        let result = self.snapshot();
        match &result {
            // The snapshot has exactly the live rows, so it is the source for a compacted store.
            Ok(file) if needs_compaction || self.is_store_oversized(file) => {
                self.shared.lock().compact_store(file.clone());
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                tracing::error!(%error, "the state store is corrupt");
                return self.discard_store(Some(error), replies);
            }
            // The obsolete rows may be what has filled the disk. A store that is built from memory
            // drops them too, and needs no snapshot.
            Err(error) if needs_compaction => {
                tracing::warn!(%error, "cannot write a snapshot; rebuilding the state store");
                return self.discard_store(None, replies);
            }
            Ok(_) | Err(_) => {}
        }

        let mut is_reported = false;
        for reply in replies {
            // An `io::Error` cannot be cloned.
            let response = match &result {
                Ok(file) => Ok(file.clone()),
                Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
            };
            // The requester may have stopped waiting. The snapshot is kept regardless.
            is_reported |= reply.send(response).is_ok();
        }
        if result.is_ok() {
            self.shared.has_unreported_snapshot.send_replace(!is_reported);
        }
    }

    /// Returns whether sled's files are far larger than the rows in them. sled keeps replaced pages
    /// for a while, and can leave files behind after a crash.
    fn is_store_oversized(&self, snapshot: &SnapshotFile) -> bool {
        let bytes_max = self.options.store_bytes_max(Some(snapshot));
        let Some(store) = &self.store else { return false };
        self.generations.is_oversized(&store.name, bytes_max)
    }

    /// Writes a snapshot of the store, which must be at a checkpoint. Reuses the current snapshot
    /// if it has the same position and is not damaged.
    ///
    /// At a checkpoint, the store equals the state at one log entry.
    fn snapshot(&self) -> io::Result<SnapshotFile> {
        // There is no store from a failed write or creation until its rebuild. This error kind
        // makes the requester retry.
        let Some(store) = &self.store else {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "the state store is unavailable",
            ));
        };

        // Equal log ids imply equal states. Before the first applied entry there is no log id to
        // compare, so the snapshot is always written.
        let position = &store.position;
        if let Some(current) = self.shared.snapshots.current()
            && position.last_log_id.is_some()
            && current.meta().last_log_id == position.last_log_id
            && !current.is_damaged()
        {
            return Ok(current);
        }

        let started = Instant::now();
        let mut writer = self.shared.snapshots.begin(position.clone(), store.row_count())?;
        let mut chunk_started = started;
        store.for_each_row(&mut |key, value| {
            self.shared.count_row_written();
            let wrote_block = writer.push(key, value)?;
            // Pause after each block, to leave the CPU and the disk to the log.
            if wrote_block {
                self.throttle(pause_after(chunk_started.elapsed()));
                chunk_started = Instant::now();
            }
            Ok(())
        })?;
        let file = writer.finish(store.row_sum())?;
        self.shared.snapshots.put(&file)?;

        tracing::info!(
            position = index_of(position.last_log_id),
            rows = file.row_count(),
            bytes = file.bytes(),
            took_ms = started.elapsed().as_millis(),
            "snapshot written"
        );
        Ok(file)
    }
}
