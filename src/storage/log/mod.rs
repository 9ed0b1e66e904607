//! The Raft log and vote: our own segment log, the durable truth of a node.
//!
//! One stream of records holds entries, votes, truncations and purges. Its segments are
//! preallocated and zeroed, so that a sync has no blocks to allocate. A record is acknowledged only
//! after it is synced. This module decides nothing about Raft.

mod index;
pub mod manual_writer;
mod metadata;
mod offline;
mod record;
mod recovery;
mod segment;
mod shared;
#[cfg(test)]
pub(crate) mod tests;
mod writer;

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::thread::JoinHandle;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use tokio::sync::{oneshot, watch};

use crate::disk::Files;
use crate::log::index::StoredEntry;
use crate::log::metadata::LogMetadata;
pub(crate) use crate::log::offline::OfflineLog;
use crate::log::record::LogRecord;
use crate::log::segment::sizes;
pub use crate::log::shared::SubmittedState;
use crate::log::shared::{Completion, LogContents, SharedLog};
pub use crate::log::writer::{Fatal, SyncObserver};
use crate::log::writer::{LogWriter, PrepareSegmentFn, prepare_in_thread};
use crate::types::{LogEntry, LogId, TypeConfig, Vote};

/// Smallest segment. A smaller one would hold little but its header.
const SEGMENT_BYTES_MIN: u64 = 512;

/// Sizes of a log, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct LogOptions {
    /// Size of one segment. Larger ones roll less often and hold purged entries longer.
    pub segment_bytes: u64,
    /// Memory for recent entries, which are kept decoded. 512 KiB hold 30 ms at full load; a follower that lags further
    /// is served from the files. With 8 MiB, new entries get memory that has left the caches of the processor, and a node
    /// needs a tenth more CPU.
    pub cache_bytes: usize,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self { segment_bytes: 16 * 1024 * 1024, cache_bytes: 512 * 1024 }
    }
}

/// Maximum encoded bytes that one read returns for replication: some hundred entries, so that a
/// follower far behind does not pull the whole log into memory.
const READ_BYTES_MAX: usize = 1024 * 1024;

/// Waits until the log is synced; see [`LogStore::synced`].
pub type SyncWaitFn = Arc<dyn Fn() -> BoxFuture<'static, io::Result<Option<LogId>>> + Send + Sync>;

/// The log as openraft uses it. Clones share it. When the last one is dropped, the writer thread
/// writes what is queued and ends.
#[derive(Clone)]
pub struct LogStore {
    shared: Arc<SharedLog>,
    _join_guard: Arc<WriterJoinGuard>,
}

/// Ends the writer thread once the last handle is gone, and waits for it.
struct WriterJoinGuard {
    shared: Arc<SharedLog>,
    writer: Option<JoinHandle<()>>,
}

impl Drop for WriterJoinGuard {
    fn drop(&mut self) {
        self.shared.state().closed = true;
        self.shared.work.notify_one();
        let own_thread = std::thread::current().id();
        if let Some(writer) = self.writer.take().filter(|it| it.thread().id() != own_thread) {
            // The thread has reported its panic already.
            let _ = writer.join();
        }
    }
}

/// What a power loss leaves of a log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DurableState {
    pub vote: Option<Vote>,
    /// The newest entry.
    pub last: Option<LogId>,
    /// The newest entry that is known to be committed.
    pub committed: Option<LogId>,
}

/// Sizes for metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogSizes {
    /// Segment files in use, without the one prepared ahead.
    pub segments: usize,
    /// Bytes of these files.
    pub bytes: u64,
    /// Approximate memory of the entries kept decoded.
    pub cached_bytes: usize,
}

impl LogStore {
    /// Reads the log and starts its writer. Fails if anything durable is damaged, and then changes
    /// nothing on disk. The caller holds the lock of the data directory.
    pub fn open(
        files: Arc<dyn Files>,
        options: LogOptions,
        observe: SyncObserver,
        fatal: Fatal,
    ) -> io::Result<Self> {
        let (shared, writer) = recover_parts(files, options, observe, fatal, prepare_in_thread)?;
        let thread = std::thread::Builder::new().name("log-writer".into());
        let writer = Some(thread.spawn(move || writer.run())?);
        let join_guard = WriterJoinGuard { shared: Arc::clone(&shared), writer };
        Ok(Self { shared, _join_guard: Arc::new(join_guard) })
    }

    /// Whether the entry with this id is in the log or is the last purged one.
    pub fn has(&self, id: LogId) -> io::Result<bool> {
        let purged = self.shared.state().metadata.purged;
        if purged.is_some_and(|purged| purged.index >= id.index) {
            return Ok(purged == Some(id));
        }
        let found = self.entries(id.index..=id.index, usize::MAX)?;
        Ok(found.first().is_some_and(|entry| entry.log_id == id))
    }

    /// Returns the last id in the log and the last purged one.
    pub fn bounds(&self) -> (Option<LogId>, Option<LogId>) {
        let metadata = self.shared.state().metadata;
        (metadata.last, metadata.purged)
    }

    /// Watches the newest vote and entry. Keeps no log open.
    pub fn newest(&self) -> watch::Receiver<SubmittedState> {
        self.shared.newest.subscribe()
    }

    /// Returns a function that reads what is synced. It keeps no log open.
    pub fn durable(&self) -> impl Fn() -> DurableState + Send + Sync + 'static {
        let shared = Arc::clone(&self.shared);
        move || {
            let state = shared.state();
            let LogMetadata { vote, last, .. } = state.durable;
            DurableState { vote, last, committed: state.metadata.committed.min(last) }
        }
    }

    /// Returns a function that waits until everything submitted before its call is synced, and then
    /// returns the last id in the log. It keeps no log open.
    pub fn synced(&self) -> SyncWaitFn {
        let shared = Arc::clone(&self.shared);
        Arc::new(move || {
            let shared = Arc::clone(&shared);
            async move {
                let (reply, durable) = oneshot::channel();
                shared.submit_entries(Vec::new(), Completion::Caller(reply))?;
                durable.await.unwrap_or_else(|_| Err(io::Error::other("the log is closed")))?;
                Ok(shared.state().metadata.last)
            }
            .boxed()
        })
    }

    /// Whether nothing was ever written.
    pub fn is_empty(&self) -> bool {
        let metadata = self.shared.state().metadata;
        metadata.last.is_none() && metadata.vote.is_none()
    }

    pub fn sizes(&self) -> LogSizes {
        let state = self.shared.state();
        let (segments, bytes) = state.segments;
        LogSizes { segments, bytes, cached_bytes: state.table.memory_bytes }
    }

    /// Returns a function that reads how many bytes the log takes on disk. It keeps no log open.
    pub fn bytes(&self) -> impl Fn() -> u64 + Send + Sync + 'static {
        let shared = Arc::clone(&self.shared);
        move || shared.state().segments.1
    }

    /// Reads the entries of a range, from memory or from their segments. Returns fewer once they
    /// exceed `bytes_max`.
    fn entries(&self, range: impl RangeBounds<u64>, bytes_max: usize) -> io::Result<Vec<LogEntry>> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(start) => start.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(end) => end.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        let found = self.shared.state().table.find(start, end, bytes_max);
        found.into_iter().map(StoredEntry::read).collect()
    }

    /// Queues a record and waits until it is synced.
    async fn write(&self, record: LogRecord) -> io::Result<()> {
        let (reply, durable) = oneshot::channel();
        self.shared.submit(record, Completion::Caller(reply))?;
        durable.await.unwrap_or_else(|_| Err(io::Error::other("the log is closed")))
    }
}

/// Reads a log directory. Returns the state that callers share, and the writer, which does not run
/// yet.
fn recover_parts(
    files: Arc<dyn Files>,
    options: LogOptions,
    observe: SyncObserver,
    fatal: Fatal,
    prepare: PrepareSegmentFn,
) -> io::Result<(Arc<SharedLog>, LogWriter)> {
    let recovered = recovery::recover(&*files, options.cache_bytes)?;
    let state = LogContents {
        metadata: recovered.metadata,
        durable: recovered.metadata,
        table: recovered.table,
        segments: sizes(&recovered.segments),
        ..LogContents::default()
    };
    let shared = Arc::new(SharedLog::new(state));
    let writer = LogWriter {
        shared: Arc::clone(&shared),
        files,
        segment_bytes: options.segment_bytes.max(SEGMENT_BYTES_MIN),
        segments: recovered.segments,
        offset: recovered.offset,
        sealed: recovered.sealed,
        prepare,
        prepared: recovered.prepared,
        metadata: recovered.metadata,
        pending: Vec::new(),
        located: Vec::new(),
        failed: Vec::new(),
        observe,
        fatal,
    };
    Ok((shared, writer))
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<LogEntry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.entries(range, usize::MAX)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<LogEntry>> {
        self.entries(start..end, READ_BYTES_MAX)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.shared.state().metadata.vote)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let (last_log_id, last_purged_log_id) = self.bounds();
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.write(LogRecord::vote(*vote)).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.shared.set_committed(committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        // A crash may lose entries that were committed and not yet synced here.
        let metadata = self.shared.state().metadata;
        Ok(metadata.committed.min(metadata.last))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.shared.submit_entries(entries.into_iter().collect(), Completion::Raft(callback))
    }

    /// Waits for the disk. A snapshot that replaces this end of the log lies in other files, and
    /// must not be durable before the end is gone. After a power loss in between the log would
    /// contradict the snapshot.
    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        self.write(LogRecord::truncate_after(last_log_id)).await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.shared.submit(LogRecord::purge(log_id), Completion::Unawaited)
    }
}
