//! The Raft state machine: applies committed entries in memory and persists the result in the
//! background. The lock rules themselves are in `oarlock_core`.
//!
//! ```text
//!  entry --> apply (in memory, under a mutex) --> event sink --> responder
//!              |
//!              +--> dirty rows --> flush queue --> flusher thread --> state store --> snapshots
//! ```
//!
//! openraft owns the [`StateMachine`], and the rest of the node reads the same state through a
//! [`MachineHandle`]. Apply never waits for the disk: a committed entry is already durable in the
//! log, and is replayed after a crash. `flush_queue` decides when dirty rows are collected,
//! `flusher` writes them, and [`recovery`] selects the state at startup.
//!
//! # Snapshots
//!
//! To build a snapshot, the flusher brings the state store to a checkpoint and copies its rows to a
//! file, while entries continue to be applied. The snapshot may therefore be of a later position
//! than the one at which it was requested. Installing a snapshot replaces the in-memory state
//! immediately, and the flusher then builds a new state store from the file.
//!
//! # Failures
//!
//! If an entry cannot be applied, for example because it needs an unsupported feature level, the
//! process exits. Skipping the entry would make this node diverge from the others. The effects of a
//! partly applied entry never reach the state store. A full disk is not fatal: snapshots are
//! retried until there is space. Neither is a damaged snapshot, because the state is in memory; see
//! [`SnapshotFile::check`].
//!
//! # Divergence detection
//!
//! At each checkpoint the flusher records the checksum of all rows as a [`StateHash`]. The leader
//! compares these hashes between members to detect a replica whose state has diverged.
//!
//! On a saturated host, the flusher can be a minute behind. Apply therefore also records a
//! *summary* every second: a hash of the state's counters, which reveals a lost lock at any load.

pub(crate) mod flush_queue;
pub(crate) mod flusher;
pub mod recovery;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use futures_util::{Stream, StreamExt};
use oarlock_core::event::Event;
use oarlock_core::machine::{ApplyResult, Machine};
use oarlock_core::outcome::Outcome;
use oarlock_core::query::Totals;
use oarlock_core::snapshot::ROW_VERSION;
use openraft::storage::{EntryResponder, RaftStateMachine, Snapshot};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use tokio::sync::{oneshot, watch};

use crate::log::Fatal;
use crate::snapshot::{SnapshotFile, Snapshots, checksum};
use crate::state_machine::flush_queue::{FlushTask, MachineState};
use crate::state_store::flusher_thread::FlusherThread;
use crate::types::{
    LogEntry, LogId, Outcomes, SnapshotMeta, StoredMembership, TypeConfig, index_of,
};
use crate::util::blocking::blocking;
use crate::util::monitor::{Guard, Monitor};
use crate::util::mutex::lock;

/// Delay before retrying a snapshot that failed on a full disk. The log cannot be purged until the
/// snapshot succeeds, so the disk reserve must be released in the meantime.
const FULL_DISK_RETRY: Duration = Duration::from_secs(5);

/// How long the flusher waits for the next apply to collect the dirty rows. If no entry is applied
/// in this time, the flusher collects them itself.
const IDLE_TIMEOUT: Duration = Duration::from_millis(20);

/// A callback that receives the events and outcomes of each applied entry that has commands. It is
/// called in log order on every node and must not block.
pub type EventSink = Box<dyn Fn(Vec<Event>, &[Outcome]) + Send + Sync>;

/// A callback that receives every applied entry and its results. It is called in log order on every
/// node and must not block.
pub type EntrySink = Box<dyn Fn(&LogEntry, &ApplyResult) + Send + Sync>;

/// The state shared by openraft's [`StateMachine`], the [`MachineHandle`]s and the flusher.
pub(crate) struct SharedMachine {
    state: Monitor<MachineState>,
    applied: watch::Sender<Option<LogId>>,
    sink: OnceLock<EventSink>,
    entry_sink: OnceLock<EntrySink>,
    fatal: Fatal,
    pub(crate) snapshots: Arc<Snapshots>,
    /// Whether the flusher has written the current snapshot without a request, so that Raft does not
    /// know it yet.
    pub(crate) has_unreported_snapshot: watch::Sender<bool>,
    was_rebuilt: bool,
    /// Whether the state store has fallen back to memory because sled hung.
    is_store_hung: AtomicBool,
    pub(crate) flusher: Mutex<Option<FlusherThread>>,
    hashes: Mutex<VecDeque<StateHash>>,
    summaries: Mutex<VecDeque<StateHash>>,
    /// Number of rows that the flusher must still write to produce a snapshot of the state store.
    rows_remaining: AtomicU64,
}

/// A hash of the state at one log entry, as `(key, checksum of all rows)`. The key is derived from
/// the entry's index. Members that have not diverged have the same checksum for the same key.
pub type StateHash = (u64, u64);

/// Returns the key of a [`StateHash`]: the log index, with the row version in the top byte.
///
/// Releases that encode rows differently have different checksums for the same state. Their keys
/// never match, so their hashes are not compared, and a rolling upgrade is not mistaken for
/// divergence.
fn hash_key(row_version: u8, index: u64) -> u64 {
    // Version 1 uses the plain index, for compatibility with releases that have no other version.
    u64::from(row_version.saturating_sub(1)) << 56 | index
}

/// Set in the key of a [`StateHash`] that is a summary. It is sent to peers. No log index is this
/// high.
pub const SUMMARY_FLAG: u64 = 1 << 55;

/// Lease time between two summaries. Members must agree on it, and on the hashed counters.
const SUMMARY_PERIOD_US: u64 = 1_000_000;

/// Number of recent summaries to retain, which covers a minute.
const SUMMARIES_KEPT: usize = 64;

/// Number of recent state hashes to retain. A node makes up to five checkpoints per second, so
/// this covers several hash points, and a slower member can still be compared.
const HASHES_KEPT: usize = 512;

impl SharedMachine {
    /// Creates the state that openraft, the readers and the flusher thread share. The callbacks and
    /// the thread are set later. `was_rebuilt` is whether startup found no usable state store,
    /// although the node is not new.
    pub(crate) fn new(
        state: MachineState,
        snapshots: Arc<Snapshots>,
        fatal: Fatal,
        was_rebuilt: bool,
    ) -> Arc<Self> {
        let applied = watch::Sender::new(state.position.last_log_id);
        Arc::new(Self {
            state: Monitor::new(state),
            applied,
            sink: OnceLock::new(),
            entry_sink: OnceLock::new(),
            fatal,
            snapshots,
            has_unreported_snapshot: watch::Sender::new(false),
            was_rebuilt,
            is_store_hung: AtomicBool::new(false),
            flusher: Mutex::new(None),
            hashes: Mutex::default(),
            summaries: Mutex::default(),
            rows_remaining: AtomicU64::new(0),
        })
    }

    pub(crate) fn lock(&self) -> Guard<'_, MachineState> {
        self.state.lock()
    }

    /// Blocks until the flusher has a task. Routine flushes are delayed until `not_before`.
    pub(crate) fn next(&self, not_before: Instant) -> FlushTask {
        let mut state = self.lock();
        loop {
            let delay = not_before.saturating_duration_since(Instant::now());
            if let Some(task) = state.next(delay.is_zero()) {
                return task;
            }

            let timeout = if !state.has_work() {
                // The next applied entry, snapshot request or shutdown wakes the flusher.
                None
            } else if delay.is_zero() || state.is_snapshot_requested() {
                // The rows are requested from the next apply, which may never come.
                Some(IDLE_TIMEOUT)
            } else {
                Some(delay)
            };
            state = self.state.wait(state, timeout);
        }
    }

    /// Logs the error and terminates the process. Returns only in tests.
    pub(crate) fn fail(&self, reason: &str) -> io::Error {
        tracing::error!("shutting down: {reason}");
        (self.fatal)(reason);
        io::Error::other(reason.to_owned())
    }

    /// Applies one committed entry, and wakes the flusher thread if it has rows to write to disk.
    /// An error is fatal, and stops the node.
    fn apply(&self, entry: &LogEntry) -> io::Result<ApplyResult> {
        let mut state = self.lock();
        let time_before = state.machine.now().0;
        match apply_to(&mut state, entry) {
            Ok(applied) => {
                let time_after = state.machine.now().0;
                debug_assert!(time_after >= time_before, "an entry must not turn lease time back");

                // A summary is a hash of a few counters, which members compare to detect
                // divergence. Periods of lease time make all members record it at the same entries.
                // A leadership starts with a blank entry, and compares the states before it serves.
                let is_new_period =
                    time_after / SUMMARY_PERIOD_US != time_before / SUMMARY_PERIOD_US;
                if is_new_period || matches!(entry.payload, EntryPayload::Blank) {
                    self.record_summary(&state.machine, entry.log_id.index);
                }
                if state.on_applied() {
                    self.state.notify();
                }
                Ok(applied)
            }
            Err(reason) => {
                // The entry may be partly applied, so the flusher must not collect any more rows.
                state.mark_failed();
                drop(state);
                Err(self.fail(&reason))
            }
        }
    }

    /// Records the row checksum of a checkpoint, evicting the oldest hash if necessary.
    pub(crate) fn record_hash(&self, position: &SnapshotMeta, row_sum: u64) {
        let mut hashes = lock(&self.hashes);
        if hashes.len() == HASHES_KEPT {
            hashes.pop_front();
        }
        hashes.push_back((hash_key(ROW_VERSION, index_of(position.last_log_id)), row_sum));
    }

    fn record_summary(&self, machine: &Machine, index: u64) {
        let Totals { locks, leases_held, leases_waiting, sessions, .. } = machine.totals();
        let counters = [machine.revision().0, locks, leases_held, leases_waiting, sessions];
        let summary = checksum::hash(&[counters.map(u64::to_le_bytes).as_flattened()]);

        let mut summaries = lock(&self.summaries);
        if summaries.len() == SUMMARIES_KEPT {
            summaries.pop_front();
        }
        summaries.push_back((SUMMARY_FLAG | hash_key(ROW_VERSION, index), summary));
    }

    pub(crate) fn mark_store_hung(&self) {
        self.is_store_hung.store(true, Ordering::Relaxed);
    }

    pub(crate) fn set_rows_remaining(&self, rows: u64) {
        self.rows_remaining.store(rows, Ordering::Relaxed);
    }

    pub(crate) fn count_row_written(&self) {
        self.rows_remaining.fetch_sub(1, Ordering::Relaxed);
    }

    /// Requests a snapshot of the current log position or a later one from the flusher.
    fn request_snapshot(&self) -> oneshot::Receiver<io::Result<SnapshotFile>> {
        let (reply, reply_rx) = oneshot::channel();
        self.lock().request_snapshot(reply);
        self.state.notify();
        reply_rx
    }

    /// Replaces the state with a snapshot. The state store is rebuilt later, because the durable
    /// snapshot file is sufficient for a restart.
    fn install(&self, file: &SnapshotFile) -> io::Result<()> {
        // Decode first, so that a file with invalid rows never becomes the current snapshot.
        let machine = file.machine()?;
        self.snapshots.put(file)?;

        let previous_machine = self.lock().replace(machine, file.clone());
        self.state.notify();
        let position = file.meta().last_log_id;
        self.applied.send_replace(position);
        tracing::info!(
            position = index_of(position),
            rows = file.row_count(),
            "snapshot installed"
        );

        // Freeing a large state is slow, so do it outside the mutex.
        drop(previous_machine);
        Ok(())
    }

    /// Makes the flusher sleep for `pause`, to leave the CPU and the disk to apply and the log.
    /// Returns immediately if no entry was applied since the last check, and early if flushing
    /// becomes urgent.
    pub(crate) fn throttle(&self, pause: Duration) {
        let deadline = Instant::now() + pause;
        let mut state = self.lock();
        if state.is_idle_since_last_check() {
            return;
        }

        let mut remaining = pause;
        while !remaining.is_zero() && !state.is_urgent() {
            state = self.state.wait(state, Some(remaining));
            remaining = deadline.saturating_duration_since(Instant::now());
        }
    }

    fn stop(&self) {
        self.lock().stop();
        self.state.notify();
    }
}

/// Applies one entry to the state. On failure, returns a message for the operator; the state may
/// then be partly modified and must not be used.
pub(crate) fn apply_to(state: &mut MachineState, entry: &LogEntry) -> Result<ApplyResult, String> {
    let log_id = entry.log_id;
    if state.is_failed() {
        return Err("an earlier entry could not be applied".to_owned());
    }
    // Applying an entry twice would make this node diverge from the others.
    if let Some(last) = state.position.last_log_id
        && log_id.index <= last.index
    {
        return Err(format!(
            "entry {log_id} arrived after index {} was applied; please report this bug",
            last.index
        ));
    }
    let mut applied = ApplyResult { outcomes: Vec::new(), events: Vec::new() };
    match &entry.payload {
        EntryPayload::Blank => {}
        EntryPayload::Membership(membership) => {
            state.position.last_membership =
                StoredMembership::new(Some(log_id), membership.clone());
        }
        EntryPayload::Normal(proposal) => {
            // A panic becomes an error, so that the caller marks the state as failed.
            let apply = || state.machine.apply(proposal.entry());
            applied = match catch_unwind(AssertUnwindSafe(apply)) {
                Ok(Ok(applied)) => applied,
                Ok(Err(error)) => return Err(format!("entry {log_id}: {error}")),
                Err(_) => {
                    return Err(format!(
                        "applying entry {log_id} panicked; upgrade this node, and please report \
                         the panic above and the entry as a bug"
                    ));
                }
            };
        }
    }

    state.position.last_log_id = Some(log_id);
    Ok(applied)
}

/// A cloneable handle for reading the state machine and subscribing to applied entries.
#[derive(Clone)]
pub struct MachineHandle {
    pub(crate) shared: Arc<SharedMachine>,
}

impl MachineHandle {
    /// Runs `read` on the current state. The closure must be short, because it blocks apply.
    pub fn with<T>(&self, read: impl FnOnce(&Machine) -> T) -> T {
        read(&self.shared.lock().machine)
    }

    /// Runs `read` on the current state and its log position. The closure must be short, because it
    /// blocks apply.
    pub fn with_position<T>(&self, read: impl FnOnce(&Machine, &SnapshotMeta) -> T) -> T {
        let state = self.shared.lock();
        read(&state.machine, &state.position)
    }

    /// Signals that a backup or an overgrown log is waiting for the next snapshot. The flusher is
    /// not throttled until the guard is dropped.
    pub fn await_snapshot(&self) -> SnapshotWaitGuard {
        self.shared.lock().snapshot_waiters += 1;
        self.shared.state.notify();
        SnapshotWaitGuard(Arc::clone(&self.shared))
    }

    /// Returns whether a compaction has written a snapshot that Raft does not know. Raft adopts that
    /// snapshot when it next requests one.
    pub fn has_unreported_snapshot(&self) -> bool {
        *self.shared.has_unreported_snapshot.borrow()
    }

    /// Estimates how many rows must be written to produce a snapshot of the current state.
    pub fn rows_to_snapshot(&self) -> u64 {
        let unflushed_rows = self.shared.lock().unflushed_rows() as u64;
        unflushed_rows.saturating_add(self.shared.rows_remaining.load(Ordering::Relaxed))
    }

    /// Subscribes to the id of the last applied entry. It is updated after the entry's event sink
    /// and responder have been called.
    pub fn applied(&self) -> watch::Receiver<Option<LogId>> {
        self.shared.applied.subscribe()
    }

    /// Sets the receiver of events. Call it once, before Raft runs.
    pub fn on_events(&self, sink: EventSink) {
        let _ = self.shared.sink.set(sink);
    }

    /// Sets the receiver of applied entries. Call it once, before Raft runs.
    pub fn on_entries(&self, sink: EntrySink) {
        let _ = self.shared.entry_sink.set(sink);
    }

    /// Returns the state hashes of the recent checkpoints and the recent summaries, in key order.
    pub fn sums(&self) -> Vec<StateHash> {
        let mut sums: Vec<_> = lock(&self.shared.hashes).iter().copied().collect();
        sums.extend(lock(&self.shared.summaries).iter());
        sums
    }

    /// Returns the key that a [`StateHash`] of the current state has.
    pub fn applied_hash_key(&self) -> u64 {
        hash_key(ROW_VERSION, index_of(self.shared.lock().position.last_log_id))
    }

    /// Returns whether the state store had to be rebuilt at startup because it was missing or
    /// rejected.
    pub fn was_rebuilt(&self) -> bool {
        self.shared.was_rebuilt
    }

    /// Returns whether sled has hung. The state store then stays in memory until the process exits.
    pub fn view_hangs(&self) -> bool {
        self.shared.is_store_hung.load(Ordering::Relaxed)
    }

    pub fn snapshots(&self) -> Arc<Snapshots> {
        Arc::clone(&self.shared.snapshots)
    }

    /// Makes the flusher write the remaining changes and exit.
    #[cfg(test)]
    pub(crate) fn stop(&self) {
        self.shared.stop();
    }

    /// Flushes the remaining changes, syncs the state store and closes it. Blocks for at most
    /// `limit`. Call it after Raft has shut down.
    ///
    /// This only speeds up the next startup, which would otherwise replay more of the log or
    /// rebuild the store.
    pub fn close(&self, limit: Duration) {
        self.shared.stop();
        let thread = lock(&self.shared.flusher).take();
        if let Some(thread) = thread {
            thread.join_within(limit);
        }
    }
}

/// Disables the throttling of the flusher until it is dropped; see
/// [`MachineHandle::await_snapshot`].
pub struct SnapshotWaitGuard(Arc<SharedMachine>);

impl Drop for SnapshotWaitGuard {
    fn drop(&mut self) {
        self.0.lock().snapshot_waiters -= 1;
    }
}

/// oarlock's implementation of openraft's `RaftStateMachine`. Dropping it makes the flusher write
/// the remaining changes and exit.
pub struct StateMachine {
    pub(crate) shared: Arc<SharedMachine>,
}

/// The openraft handle, instantiated with oarlock's types.
pub type RaftHandle = openraft::Raft<TypeConfig, StateMachine>;

impl Drop for StateMachine {
    fn drop(&mut self) {
        self.shared.stop();
    }
}

/// Waits for the flusher to write a snapshot. The snapshot is of the log position at which this
/// builder was created, or of a later one.
pub struct SnapshotBuilder {
    shared: Arc<SharedMachine>,
    reply: oneshot::Receiver<io::Result<SnapshotFile>>,
    /// Whether the snapshot of a compaction will do, although it can be of an earlier position. It
    /// lets Raft purge the log as well, and a full disk may have no space for a second one.
    accepts_unreported: bool,
}

impl SnapshotBuilder {
    /// Waits for the flusher's response. Returns `None` if the state machine is stopping.
    async fn response(&mut self) -> Option<io::Result<SnapshotFile>> {
        let mut is_unreported = self.shared.has_unreported_snapshot.subscribe();
        let unreported = async { is_unreported.wait_for(|it| *it).await.is_ok() };
        tokio::select! {
            biased;
            true = unreported, if self.accepts_unreported => {
                self.reply.close();
                self.shared.has_unreported_snapshot.send_replace(false);
                self.shared.snapshots.current().map(Ok)
            }
            reply = &mut self.reply => reply.ok(),
        }
    }
}

fn as_snapshot(file: SnapshotFile) -> SnapshotOf {
    Snapshot { meta: file.meta().clone(), snapshot: file }
}

type SnapshotOf = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotFile>;

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf, io::Error> {
        let mut is_logged = false;
        loop {
            let Some(result) = self.response().await else {
                return Err(io::Error::other("the state machine is stopping"));
            };
            match result {
                // openraft shuts down on any storage error, so retry on a full disk instead.
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    if !is_logged {
                        is_logged = true;
                        tracing::warn!(
                            %error,
                            "no disk space to write a snapshot, so the log cannot be purged; \
                             retrying. Free as much space as the live data takes, or enlarge the disk"
                        );
                    }
                    tokio::time::sleep(FULL_DISK_RETRY).await;
                    self.reply = self.shared.request_snapshot();
                }
                result => return result.map(as_snapshot),
            }
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let state = self.shared.lock();
        Ok((state.position.last_log_id, state.position.last_membership.clone()))
    }

    /// Applies committed entries in order, and delivers the results of each.
    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            let applied = self.shared.apply(&entry)?;

            // The entry sink, the audit log, sees every entry. The event sink wakes waiters and
            // watchers, and needs only entries with commands. A responder exists only where the
            // entry was proposed.
            if let Some(sink) = self.shared.entry_sink.get() {
                sink(&entry, &applied);
            }
            if let Some(sink) = self.shared.sink.get()
                && !applied.outcomes.is_empty()
            {
                sink(applied.events, &applied.outcomes);
            }
            if let Some(responder) = responder {
                responder.send(Outcomes(applied.outcomes));
            }

            debug_assert!(
                self.shared.applied.borrow().is_none_or(|last| last.index < entry.log_id.index),
                "subscribers must see the applied index only advance"
            );
            // This comes last, so that subscribers can rely on the entry's events being delivered.
            self.shared.applied.send_replace(Some(entry.log_id));
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let reply = self.shared.request_snapshot();
        SnapshotBuilder { shared: Arc::clone(&self.shared), reply, accepts_unreported: false }
    }

    /// openraft forces a snapshot if it needs one that includes all applied entries.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        Some(SnapshotBuilder { accepts_unreported: !force, ..self.get_snapshot_builder().await })
    }

    /// Replaces the state with a snapshot from the leader.
    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> Result<(), io::Error> {
        if meta != snapshot.meta() {
            return Err(io::Error::other(
                "the received snapshot does not match its announced metadata",
            ));
        }

        let mut is_logged = false;
        loop {
            let shared = Arc::clone(&self.shared);
            let file = snapshot.clone();
            match blocking(move || shared.install(&file)).await {
                // openraft shuts down on any storage error, so retry on a full disk instead.
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    if !is_logged {
                        is_logged = true;
                        tracing::warn!(%error, "no disk space to install a snapshot; retrying");
                    }
                    tokio::time::sleep(FULL_DISK_RETRY).await;
                }
                result => return result,
            }
        }
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf>, io::Error> {
        Ok(self.shared.snapshots.current().map(as_snapshot))
    }
}
