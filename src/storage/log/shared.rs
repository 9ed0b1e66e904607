//! The state that the callers of the log share with its writer thread.

use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use openraft::storage::IOFlushed;
use tokio::sync::{oneshot, watch};

use crate::log::index::EntryIndex;
use crate::log::metadata::LogMetadata;
use crate::log::record::LogRecord;
use crate::types::{LogEntry, LogId, TypeConfig, Vote};
use crate::util::mutex::lock;

/// The newest vote and entry that were submitted, synced or not.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SubmittedState {
    pub vote: Option<Vote>,
    pub last: Option<LogId>,
    /// The newest committed entry. A change of it alone wakes no watcher.
    pub committed: Option<LogId>,
}

impl SubmittedState {
    fn of(metadata: &LogMetadata) -> Self {
        Self { vote: metadata.vote, last: metadata.last, committed: metadata.committed }
    }
}

/// Records that become durable together, and the receiver of the result.
pub(super) struct LogOperation {
    pub(super) records: Vec<LogRecord>,
    pub(super) done: Completion,
}

/// Receiver of an operation's result.
pub(super) enum Completion {
    Unawaited,
    Raft(IOFlushed<TypeConfig>),
    Caller(oneshot::Sender<io::Result<()>>),
}

impl Completion {
    pub(super) fn report(self, failed: Option<&str>) {
        let result = failed.map_or(Ok(()), |why| Err(io::Error::other(why.to_owned())));
        match self {
            Self::Unawaited => {}
            Self::Raft(callback) => callback.io_completed(result),
            Self::Caller(reply) => {
                // The caller may be gone.
                let _ = reply.send(result);
            }
        }
    }
}

#[derive(Default)]
pub(super) struct LogContents {
    /// Bounded by what openraft and the batcher have in flight.
    pub(super) queue: Vec<LogOperation>,
    pub(super) closed: bool,
    /// The error that ended the writer.
    pub(super) failed: Option<String>,
    /// Summary of all that was submitted, written or not.
    pub(super) metadata: LogMetadata,
    /// Summary of all that is synced.
    pub(super) durable: LogMetadata,
    pub(super) table: EntryIndex,
    pub(super) committed_unwritten: Option<LogId>,
    /// Segment files in use, and their bytes.
    pub(super) segments: (usize, u64),
}

/// Queue, cache and index, with the writer's wake-up.
pub(super) struct SharedLog {
    state: Mutex<LogContents>,
    pub(super) work: Condvar,
    /// Changes before the caller that submitted something goes on.
    pub(super) newest: watch::Sender<SubmittedState>,
}

impl SharedLog {
    pub(super) fn new(state: LogContents) -> Self {
        let newest = watch::Sender::new(SubmittedState::of(&state.metadata));
        Self { state: Mutex::new(state), work: Condvar::new(), newest }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, LogContents> {
        lock(&self.state)
    }

    /// Queues one record that is not an entry. Readers see its effect at once.
    pub(super) fn submit(&self, record: LogRecord, done: Completion) -> io::Result<()> {
        let mut state = self.open_state()?;
        state.metadata.apply(record.effect)?;
        let metadata = state.metadata;
        state.table.trim_to(&metadata);
        self.publish(&metadata);
        state.queue.push(LogOperation { records: vec![record], done });
        drop(state);
        self.work.notify_one();
        Ok(())
    }

    /// Queues entries. Readers see them at once.
    pub(super) fn submit_entries(
        &self,
        entries: Vec<LogEntry>,
        done: Completion,
    ) -> io::Result<()> {
        let mut records: Vec<LogRecord> = entries.iter().map(LogRecord::entry).collect();
        let entries: Vec<Arc<LogEntry>> = entries.into_iter().map(Arc::new).collect();
        let mut state = self.open_state()?;
        // Works on a copy: a refused batch must leave no trace.
        let mut metadata = state.metadata;
        for record in &records {
            metadata.apply(record.effect)?;
        }
        state.metadata = metadata;
        self.publish(&metadata);
        for (record, entry) in records.iter_mut().zip(entries) {
            record.ticket = state.table.push(entry, record.bytes());
        }
        state.queue.push(LogOperation { records, done });
        drop(state);
        self.work.notify_one();
        Ok(())
    }

    /// Notes the newest committed entry. It is written with the next group, or when the store is closed.
    pub(super) fn set_committed(&self, committed: Option<LogId>) {
        let mut state = self.state();
        state.metadata.committed = committed;
        state.committed_unwritten = committed;
        self.newest.send_if_modified(|known| {
            known.committed = committed;
            false
        });
    }

    /// Call this while the state is locked, so that no older summary replaces a newer one.
    fn publish(&self, metadata: &LogMetadata) {
        let newest = SubmittedState::of(metadata);
        self.newest.send_if_modified(|known| std::mem::replace(known, newest) != newest);
    }

    fn open_state(&self) -> io::Result<MutexGuard<'_, LogContents>> {
        let state = self.state();
        match &state.failed {
            Some(why) => Err(io::Error::other(why.clone())),
            None => Ok(state),
        }
    }
}
