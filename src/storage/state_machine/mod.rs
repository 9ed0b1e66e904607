//! The state machine that openraft drives. The rules of locks are elsewhere, in `oarlock_core`.
//!
//! ```text
//!  apply: entry -> machine (in memory, under the lock) -> events to the sink -> responder
//!                      └ changed rows -> writer thread -> view and snapshots
//! ```
//! An entry that this build cannot apply ends the process: skipping it would make this node differ
//! from the others. A half-applied entry is never written to the view.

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
use oarlock_core::image::ROW_VERSION;
use oarlock_core::machine::{Applied, Machine};
use oarlock_core::outcome::Outcome;
use openraft::storage::{EntryResponder, RaftStateMachine, Snapshot};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use tokio::sync::{oneshot, watch};

use crate::log::Fatal;
use crate::snapshot::{SnapshotFile, Snapshots};
use crate::state_machine::flush_queue::{FlushTask, MachineState};
use crate::state_store::flusher_thread::FlusherThread;
use crate::types::{LogEntry, LogId, Outcomes, SnapshotMeta, StoredMembership, TypeConfig};
use crate::util::blocking::blocking;
use crate::util::monitor::{Guard, Monitor};
use crate::util::mutex::lock;

/// Pause before a snapshot is tried again that found the disk full. Until it succeeds the log only
/// grows, so the reserve must be released meanwhile.
const FULL_DISK_RETRY: Duration = Duration::from_secs(5);

/// How long the writer waits for the next apply to take the changed rows, before it looks whether
/// anything is applied at all.
const IDLE_TIMEOUT: Duration = Duration::from_millis(20);

/// Receives events and outcomes of each applied entry, in log order, on every node. Must not block.
pub type EventSink = Box<dyn Fn(Vec<Event>, &[Outcome]) + Send + Sync>;

/// Receives every applied entry with its results, in log order, on every node. Must not block.
pub type EntrySink = Box<dyn Fn(&LogEntry, &Applied) + Send + Sync>;

pub(crate) struct SharedMachine {
    state: Monitor<MachineState>,
    applied: watch::Sender<Option<LogId>>,
    sink: OnceLock<EventSink>,
    entry_sink: OnceLock<EntrySink>,
    fatal: Fatal,
    pub(crate) snapshots: Arc<Snapshots>,
    rebuilt: bool,
    /// Whether the view is in memory, because its trees on disk hang.
    hangs: AtomicBool,
    pub(crate) flusher: Mutex<Option<FlusherThread>>,
    sums: Mutex<VecDeque<StateHash>>,
    /// Rows that the writer has to write for a snapshot of the view.
    rows_remaining: AtomicU64,
}

/// The sum of the hashes of all encoded rows, behind the number of the entry. Members with the same
/// state have the same sum at one number.
pub type StateHash = (u64, u64);

/// Returns the number of an entry for sums. Rows of another version are encoded in another way, so
/// their sums have other numbers: members of two releases find no common one, and count as equal.
fn hash_key(row_version: u8, index: u64) -> u64 {
    // Version 1 has the plain index, as in the releases that know no other.
    u64::from(row_version.saturating_sub(1)) << 56 | index
}

/// The newest sums that a node remembers: those of some seconds.
const HASHES_KEPT: usize = 64;

impl SharedMachine {
    pub(crate) fn new(
        state: MachineState,
        snapshots: Arc<Snapshots>,
        fatal: Fatal,
        rebuilt: bool,
    ) -> Arc<Self> {
        let applied = watch::Sender::new(state.position.last_log_id);
        Arc::new(Self {
            state: Monitor::new(state),
            applied,
            sink: OnceLock::new(),
            entry_sink: OnceLock::new(),
            fatal,
            snapshots,
            rebuilt,
            hangs: AtomicBool::new(false),
            flusher: Mutex::new(None),
            sums: Mutex::default(),
            rows_remaining: AtomicU64::new(0),
        })
    }

    pub(crate) fn lock(&self) -> Guard<'_, MachineState> {
        self.state.lock()
    }

    /// Waits for the writer's next step. `not_before` is the end of its pause.
    pub(crate) fn next(&self, not_before: Instant) -> FlushTask {
        let mut state = self.lock();
        loop {
            let left = not_before.saturating_duration_since(Instant::now());
            if let Some(work) = state.next(left.is_zero()) {
                return work;
            }
            let is_due = left.is_zero() || state.is_snapshot_requested();
            let pause = if is_due { IDLE_TIMEOUT } else { left };
            let limit = state.has_work().then_some(pause);
            state = self.state.wait(state, limit);
        }
    }

    /// Logs and ends the process; returns only in tests.
    pub(crate) fn fail(&self, why: &str) -> io::Error {
        tracing::error!("this node stops: {why}");
        (self.fatal)(why);
        io::Error::other(why.to_owned())
    }

    fn apply(&self, entry: &LogEntry) -> io::Result<Applied> {
        let mut state = self.lock();
        match apply_to(&mut state, entry) {
            Ok(applied) => {
                if state.on_applied() {
                    self.state.notify();
                }
                Ok(applied)
            }
            Err(why) => {
                state.mark_failed();
                drop(state);
                Err(self.fail(&why))
            }
        }
    }

    /// Remembers the sum of the rows at this position.
    pub(crate) fn record_hash(&self, position: &SnapshotMeta, sum: u64) {
        let mut sums = lock(&self.sums);
        if sums.len() == HASHES_KEPT {
            sums.pop_front();
        }
        let index = position.last_log_id.map_or(0, |id| id.index);
        sums.push_back((hash_key(ROW_VERSION, index), sum));
    }

    /// Notes that the view is in memory from now on.
    pub(crate) fn mark_store_hung(&self) {
        self.hangs.store(true, Ordering::Relaxed);
    }

    /// Notes how many rows the writer has to write until there is a snapshot of the view.
    pub(crate) fn set_rows_remaining(&self, rows: u64) {
        self.rows_remaining.store(rows, Ordering::Relaxed);
    }

    /// Notes that the writer has written one of them.
    pub(crate) fn count_row_written(&self) {
        self.rows_remaining.fetch_sub(1, Ordering::Relaxed);
    }

    /// Asks the writer for a snapshot of this log position or a later one.
    fn request_snapshot(&self) -> oneshot::Receiver<io::Result<SnapshotFile>> {
        let (reply, reply_rx) = oneshot::channel();
        self.lock().request_snapshot(reply);
        self.state.notify();
        reply_rx
    }

    /// Replaces the whole state by a snapshot. The view follows later: the durable file is enough to
    /// start from.
    fn install(&self, file: &SnapshotFile) -> io::Result<()> {
        let machine = file.machine()?;
        self.snapshots.put(file)?;
        let before = self.lock().replace(machine, file.clone());
        self.state.notify();
        self.applied.send_replace(file.meta().last_log_id);
        let position = file.meta().last_log_id;
        let rows = file.row_count();
        tracing::info!(?position, rows, "snapshot installed");
        // This frees a large state, without the lock.
        drop(before);
        Ok(())
    }

    /// Pauses the writer between two parts of a write, in favour of apply. There is no pause if
    /// nothing was applied since the writer's last look. A pause ends early when the writer is hurried.
    pub(crate) fn throttle(&self, pause: Duration) {
        let until = Instant::now() + pause;
        let mut state = self.lock();
        let mut left = if state.is_idle_since_last_check() { Duration::ZERO } else { pause };
        while !left.is_zero() && !state.is_urgent() {
            state = self.state.wait(state, Some(left));
            left = until.saturating_duration_since(Instant::now());
        }
    }

    fn stop(&self) {
        self.lock().stop();
        self.state.notify();
    }
}

/// Applies one entry to the state. The error says what to do.
pub(crate) fn apply_to(state: &mut MachineState, entry: &LogEntry) -> Result<Applied, String> {
    let log_id = entry.log_id;
    if state.is_failed() {
        return Err("an earlier entry could not be applied".to_owned());
    }
    let last = state.position.last_log_id;
    if last.is_some_and(|last| log_id.index <= last.index) {
        return Err(format!("entry {log_id} came after {last:?} was applied; please report this"));
    }
    let mut applied = Applied { outcomes: Vec::new(), events: Vec::new() };
    match &entry.payload {
        EntryPayload::Blank => {}
        EntryPayload::Membership(membership) => {
            state.position.last_membership =
                StoredMembership::new(Some(log_id), membership.clone());
        }
        EntryPayload::Normal(proposal) => {
            let apply = || state.machine.apply(&proposal.0);
            applied = match catch_unwind(AssertUnwindSafe(apply)) {
                Ok(Ok(applied)) => applied,
                Ok(Err(unknown)) => return Err(format!("entry {log_id}: {unknown}")),
                Err(_) => {
                    return Err(format!(
                        "applying entry {log_id} panicked; upgrade this node, and please report \
                         the panic above with its entry"
                    ));
                }
            };
        }
    }
    state.position.last_log_id = Some(log_id);
    Ok(applied)
}

/// A shared handle to read the state machine.
#[derive(Clone)]
pub struct MachineHandle {
    pub(crate) shared: Arc<SharedMachine>,
}

impl MachineHandle {
    /// Reads the machine. The closure must be short: apply waits for it.
    pub fn with<T>(&self, read: impl FnOnce(&Machine) -> T) -> T {
        read(&self.shared.lock().machine)
    }

    /// Reads the machine and its log position. The closure must be short: apply waits for it.
    pub fn with_position<T>(&self, read: impl FnOnce(&Machine, &SnapshotMeta) -> T) -> T {
        let state = self.shared.lock();
        read(&state.machine, &state.position)
    }

    /// Marks that a backup waits for the next snapshot. The writer does not pause until the guard is
    /// dropped.
    pub fn await_snapshot(&self) -> SnapshotWaitGuard {
        self.shared.lock().backups_waiting += 1;
        self.shared.state.notify();
        SnapshotWaitGuard(Arc::clone(&self.shared))
    }

    /// Rows that have to be written until there is a snapshot of the present state.
    pub fn rows_to_snapshot(&self) -> u64 {
        let untaken = self.shared.lock().unflushed_rows() as u64;
        untaken.saturating_add(self.shared.rows_remaining.load(Ordering::Relaxed))
    }

    /// Watches the newest applied entry. It changes after the entry's responder and event sink were
    /// called.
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

    /// Returns the newest sums of the rows on disk, the oldest first.
    pub fn sums(&self) -> Vec<StateHash> {
        lock(&self.shared.sums).iter().copied().collect()
    }

    /// Whether this start rebuilt the view, because it was lost or refused.
    pub fn was_rebuilt(&self) -> bool {
        self.shared.rebuilt
    }

    /// Whether the view is in memory until this process ends, because a call into sled did not return.
    pub fn view_hangs(&self) -> bool {
        self.shared.hangs.load(Ordering::Relaxed)
    }

    pub fn snapshots(&self) -> Arc<Snapshots> {
        Arc::clone(&self.shared.snapshots)
    }

    /// Lets the writer finish and stop.
    #[cfg(test)]
    pub(crate) fn stop(&self) {
        self.shared.stop();
    }

    /// Writes the remaining changes to the view, durably, and closes it. Blocks for `limit` at
    /// most. Call it after Raft is shut down. Safety does not depend on it: the next start rebuilds
    /// the view or catches up from the log.
    pub fn close(&self, limit: Duration) {
        self.shared.stop();
        let thread = lock(&self.shared.flusher).take();
        if let Some(thread) = thread {
            thread.join_within(limit);
        }
    }
}

/// Marks that a caller waits for a snapshot, until it is dropped.
pub struct SnapshotWaitGuard(Arc<SharedMachine>);

impl Drop for SnapshotWaitGuard {
    fn drop(&mut self) {
        self.0.lock().backups_waiting -= 1;
    }
}

/// The state machine that openraft owns. Dropping it lets the writer finish and stop.
pub struct StateMachine {
    pub(crate) shared: Arc<SharedMachine>,
}

/// Handle of openraft over our state machine.
pub type RaftHandle = openraft::Raft<TypeConfig, StateMachine>;

impl Drop for StateMachine {
    fn drop(&mut self) {
        self.shared.stop();
    }
}

/// Waits for a snapshot of the log position at which this builder was created, or of a later one.
pub struct SnapshotBuilder {
    shared: Arc<SharedMachine>,
    reply: oneshot::Receiver<io::Result<SnapshotFile>>,
}

fn as_snapshot(file: SnapshotFile) -> SnapshotOf {
    Snapshot { meta: file.meta().clone(), snapshot: file }
}

type SnapshotOf = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotFile>;

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf, io::Error> {
        let stopping = |_| io::Error::other("the state machine is stopping");
        let mut is_logged = false;
        loop {
            match (&mut self.reply).await.map_err(stopping)? {
                // An error here would end Raft; a full disk must not.
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    if !std::mem::replace(&mut is_logged, true) {
                        tracing::warn!(%error, "no room for a snapshot; trying again until there is");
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

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            let applied = self.shared.apply(&entry)?;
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
            self.shared.applied.send_replace(Some(entry.log_id));
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder { shared: Arc::clone(&self.shared), reply: self.shared.request_snapshot() }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> Result<(), io::Error> {
        if meta != snapshot.meta() {
            return Err(io::Error::other("the snapshot is not the one that was announced"));
        }
        let mut is_logged = false;
        loop {
            let shared = Arc::clone(&self.shared);
            let file = snapshot.clone();
            match blocking(move || shared.install(&file)).await {
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    if !std::mem::replace(&mut is_logged, true) {
                        tracing::warn!(%error, "no room to install a snapshot; trying again until there is");
                    }
                    tokio::time::sleep(FULL_DISK_RETRY).await;
                }
                done => return done,
            }
        }
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf>, io::Error> {
        Ok(self.shared.snapshots.current().map(as_snapshot))
    }
}
