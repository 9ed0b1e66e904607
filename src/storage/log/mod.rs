//! The Raft log: a segmented write-ahead log that stores entries and votes.
//!
//! The log is a node's source of truth. Raft is safe only if a node never loses an entry or a vote
//! that it has acknowledged, so every operation is acknowledged only after its fsync. This module
//! makes no Raft decisions; it implements openraft's `RaftLogStorage`.
//!
//! # Format
//!
//! Entries, votes, truncations and purges are all records in one append-only stream, so they become
//! durable in the order in which they were submitted. The stream is split into segment files,
//! `log-<sequence>.seg`. Each segment is preallocated and filled with zeros, so an fsync never has
//! to allocate blocks. Truncating the log appends a record and rewrites nothing. A segment is
//! deleted once all of its entries are purged. The module `record` describes the bytes.
//!
//! # Write path
//!
//! ```text
//!  LogStore::append --> SharedLog: metadata, entry index, queue     (readable immediately)
//!                            |
//!                            v
//!                       writer thread: one write and one fsync per group --> callbacks
//! ```
//!
//! Recent entries are cached in memory, and older ones are read from their segments; see `index`.
//!
//! # Failures
//!
//! A write error is fatal to the node, because the page cache cannot be trusted after a failed
//! fsync. At startup, `recovery` discards a torn tail, which was never acknowledged. If data that
//! was once durable is corrupt, the log refuses to open and leaves the files untouched.

mod index;
pub mod manual_writer;
mod metadata;
mod observer;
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
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use tokio::sync::{oneshot, watch};

use crate::disk::Files;
use crate::log::index::StoredEntry;
use crate::log::metadata::last_committed_in_log;
pub use crate::log::observer::{DurableState, LogObserver};
pub(crate) use crate::log::offline::OfflineLog;
use crate::log::record::LogRecord;
use crate::log::segment::sizes;
pub use crate::log::shared::SubmittedState;
use crate::log::shared::{Completion, LogContents, SharedLog};
pub use crate::log::writer::{Fatal, SyncObserver};
use crate::log::writer::{LogWriter, PrepareSegmentFn, prepare_in_thread};
use crate::types::{LogEntry, LogId, TypeConfig, Vote};
use crate::util::mutex::lock;

/// Minimum segment size. A smaller segment would hold little more than its header.
const SEGMENT_BYTES_MIN: u64 = 512;

/// The segment file size and entry cache size with which a node opens its Raft log.
#[derive(Debug, Clone, Copy)]
pub struct LogOptions {
    /// Size of a segment file. Larger segments roll over less often, but retain purged entries for
    /// longer.
    pub segment_bytes: u64,
    /// Memory limit for the cache of decoded entries. The default of 512 KiB covers 30 ms at full
    /// load; a follower that lags further is served from the files. Larger is not better: with 8
    /// MiB, new entries reuse memory that has left the CPU caches, and a node needs 10 % more CPU.
    pub cache_bytes: usize,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self { segment_bytes: 16 * 1024 * 1024, cache_bytes: 512 * 1024 }
    }
}

/// Maximum encoded size of the entries that one read returns for replication. This is a few hundred
/// entries, and prevents a lagging follower from loading the entire log into memory.
const READ_BYTES_MAX: usize = 1024 * 1024;

/// A function that waits for all submitted log writes to be fsynced and returns the last log id;
/// see [`LogStore::synced`].
pub type SyncWaitFn = Arc<dyn Fn() -> BoxFuture<'static, io::Result<Option<LogId>>> + Send + Sync>;

/// A handle to the Raft log, which implements openraft's log storage traits.
///
/// Clones share the same log. Dropping the last clone blocks like [`LogStore::close`].
#[derive(Clone)]
pub struct LogStore {
    shared: Arc<SharedLog>,
    join_guard: Arc<WriterJoinGuard>,
}

/// Stops and joins the writer thread when the last [`LogStore`] is dropped.
struct WriterJoinGuard {
    shared: Arc<SharedLog>,
    writer: Mutex<Option<JoinHandle<()>>>,
}

impl WriterJoinGuard {
    fn stop_and_join(&self) {
        self.shared.state().is_closed = true;
        self.shared.work.notify_one();

        // A thread cannot join itself.
        if let Some(writer) = lock(&self.writer).take()
            && writer.thread().id() != std::thread::current().id()
        {
            // The thread has reported its panic already.
            let _ = writer.join();
        }
    }
}

impl Drop for WriterJoinGuard {
    fn drop(&mut self) {
        self.stop_and_join();
    }
}

impl LogStore {
    /// Recovers the log and starts its writer thread. If durable data is corrupt, fails without
    /// modifying any file. The caller must hold the lock of the data directory.
    pub fn open(
        files: Arc<dyn Files>,
        options: LogOptions,
        observe: SyncObserver,
        fatal: Fatal,
    ) -> io::Result<Self> {
        let (shared, writer) = recover_parts(files, options, observe, fatal, prepare_in_thread)?;
        let thread = std::thread::Builder::new().name("log-writer".into());
        let writer = Mutex::new(Some(thread.spawn(move || writer.run())?));
        let join_guard = WriterJoinGuard { shared: Arc::clone(&shared), writer };
        Ok(Self { shared, join_guard: Arc::new(join_guard) })
    }

    /// Blocks until the writer thread has synced the queued operations and the commit position, and
    /// has exited. Other clones can still read, but their writes fail.
    pub fn close(self) {
        self.join_guard.stop_and_join();
    }

    /// Returns whether the entry with exactly this id is in the log or is the last purged entry.
    pub fn has(&self, id: LogId) -> io::Result<bool> {
        let purged = self.shared.state().metadata.purged;
        if purged.is_some_and(|purged| purged.index >= id.index) {
            return Ok(purged == Some(id));
        }
        let entries = self.entries(id.index..=id.index, usize::MAX)?;
        Ok(entries.first().is_some_and(|entry| entry.log_id == id))
    }

    /// Returns the last log id and the last purged log id.
    pub fn bounds(&self) -> (Option<LogId>, Option<LogId>) {
        let metadata = self.shared.state().metadata;
        (metadata.last, metadata.purged)
    }

    /// Subscribes to the latest submitted vote and entry. The receiver does not keep the writer
    /// thread alive.
    pub fn newest(&self) -> watch::Receiver<SubmittedState> {
        self.shared.submitted.subscribe()
    }

    /// Watches whether Raft is waiting for the sync of a vote.
    pub fn is_saving_vote(&self) -> watch::Receiver<bool> {
        self.shared.is_saving_vote.subscribe()
    }

    /// Returns a handle that reads which entries are synced and committed.
    pub fn observer(&self) -> LogObserver {
        LogObserver(Arc::clone(&self.shared))
    }

    /// Returns a function that waits until all operations submitted before its call are fsynced,
    /// and then returns the last log id. The function does not keep the writer thread alive.
    pub fn synced(&self) -> SyncWaitFn {
        let shared = Arc::clone(&self.shared);
        Arc::new(move || {
            let shared = Arc::clone(&shared);
            async move {
                // An empty operation completes after all operations that were queued before it.
                let (reply, durable) = oneshot::channel();
                shared.submit_entries(Vec::new(), Completion::Caller(reply))?;
                durable.await.unwrap_or_else(|_| Err(io::Error::other("the log is closed")))?;
                Ok(shared.state().metadata.last)
            }
            .boxed()
        })
    }

    /// Returns whether the log has never stored an entry or a vote.
    pub fn is_empty(&self) -> bool {
        let metadata = self.shared.state().metadata;
        metadata.last.is_none() && metadata.vote.is_none()
    }

    /// Reads a range of entries from the cache or from their segments. Stops before the total size
    /// exceeds `bytes_max`, but returns at least one entry if the range has any.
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

        // The mutex is released before any entry is read from disk.
        let stored_entries = self.shared.state().entry_index.find(start, end, bytes_max);
        stored_entries.into_iter().map(StoredEntry::read).collect()
    }

    /// Queues a record and waits until it is synced.
    async fn write(&self, record: LogRecord) -> io::Result<()> {
        let (reply, durable) = oneshot::channel();
        self.shared.submit(record, Completion::Caller(reply))?;
        durable.await.unwrap_or_else(|_| Err(io::Error::other("the log is closed")))
    }
}

/// Recovers a log directory. Returns the shared state, and the writer, which is not running yet.
/// `observe` receives the duration of each fsync, `fatal` stops the process after a storage error,
/// and `prepare` preallocates the next segment (the spare).
fn recover_parts(
    files: Arc<dyn Files>,
    options: LogOptions,
    observe: SyncObserver,
    fatal: Fatal,
    prepare: PrepareSegmentFn,
) -> io::Result<(Arc<SharedLog>, LogWriter)> {
    let recovered = recovery::recover(&*files, options.cache_bytes)?;

    let mut state = LogContents {
        metadata: recovered.metadata,
        entry_index: recovered.entry_index,
        segments: sizes(&recovered.segments),
        ..LogContents::default()
    };
    // Recovery has synced every record that it kept.
    state.set_durable(recovered.metadata);
    let shared = Arc::new(SharedLog::new(state));
    let writer = LogWriter {
        shared: Arc::clone(&shared),
        files,
        segment_bytes: options.segment_bytes.max(SEGMENT_BYTES_MIN),
        segments: recovered.segments,
        offset: recovered.offset,
        is_sealed: recovered.is_sealed,
        prepare,
        spare: recovered.spare,
        metadata: recovered.metadata,
        // The writer starts without unwritten records, and without a failed write to report.
        pending: Vec::new(),
        pending_locations: Vec::new(),
        failed_operations: Vec::new(),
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
        self.shared.is_saving_vote.send_replace(true);
        let saved = self.write(LogRecord::vote(*vote)).await;
        self.shared.is_saving_vote.send_replace(false);
        saved
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.shared.set_committed(committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let metadata = self.shared.state().metadata;
        Ok(last_committed_in_log(metadata.committed, metadata.last))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.shared.submit_entries(entries.into_iter().collect(), Completion::Raft(callback))
    }

    /// Truncates the log and waits for the fsync.
    ///
    /// Raft truncates conflicting entries before it installs a snapshot. The snapshot is a separate
    /// file, so without this wait it could become durable first. After a power loss at that moment,
    /// the log would contradict the snapshot.
    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        self.write(LogRecord::truncate_after(last_log_id)).await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.shared.submit(LogRecord::purge(log_id), Completion::Unawaited)
    }
}
