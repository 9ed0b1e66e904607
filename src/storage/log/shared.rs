//! The state that [`LogStore`](super::LogStore) handles share with the writer thread.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use openraft::storage::IOFlushed;
use tokio::sync::{oneshot, watch};

use crate::log::index::EntryIndex;
use crate::log::metadata::{LogMetadata, last_committed_in_log};
use crate::log::record::LogRecord;
use crate::types::{LogEntry, LogId, TypeConfig, Vote};
use crate::util::mutex::lock;

/// Number of leaderships whose first commit position is remembered.
const FIRST_COMMITS_MAX: usize = 1024;

/// The latest vote and entry that were submitted to the log. They may not be fsynced yet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SubmittedState {
    pub vote: Option<Vote>,
    pub last: Option<LogId>,
    /// The last committed entry. A change to only this field does not wake subscribers.
    pub committed: Option<LogId>,
}

impl SubmittedState {
    fn of(metadata: &LogMetadata) -> Self {
        Self { vote: metadata.vote, last: metadata.last, committed: metadata.committed }
    }
}

/// Records that were submitted together, and the completion to report after their fsync.
pub(super) struct LogOperation {
    pub(super) records: Vec<LogRecord>,
    pub(super) completion: Completion,
}

/// The recipient that the Raft log's writer thread notifies when a queued operation has finished:
/// openraft, a waiting caller, or nobody.
pub(super) enum Completion {
    Unawaited,
    Raft(IOFlushed<TypeConfig>),
    Caller(oneshot::Sender<io::Result<()>>),
}

impl Completion {
    pub(super) fn report(self, failure: Option<&str>) {
        let result = match failure {
            Some(reason) => Err(io::Error::other(reason.to_owned())),
            None => Ok(()),
        };
        match self {
            Self::Unawaited => {}
            Self::Raft(callback) => callback.io_completed(result),
            Self::Caller(reply) => {
                // The caller may have stopped waiting.
                let _ = reply.send(result);
            }
        }
    }
}

/// The mutable state of the log, protected by the mutex in [`SharedLog`].
#[derive(Default)]
pub(super) struct LogContents {
    /// Operations that wait for the writer. Bounded by the number of writes that openraft and the
    /// batcher keep in flight.
    pub(super) queue: Vec<LogOperation>,
    pub(super) is_closed: bool,
    /// The error that stopped the writer. All later submissions fail with it.
    pub(super) failure: Option<String>,
    /// Metadata that includes all submitted operations, whether or not they are written.
    pub(super) metadata: LogMetadata,
    /// Metadata that includes only fsynced operations.
    pub(super) durable: LogMetadata,
    /// The last entry that is known to be both committed and fsynced. It only advances.
    pub(super) synced_commit: Option<LogId>,
    pub(super) entry_index: EntryIndex,
    /// A committed log id that will be written with the next group.
    pub(super) committed_unwritten: Option<LogId>,
    /// The first commit position of each leadership that this process has seen, oldest first.
    /// Purging the log does not remove them.
    pub(super) first_commits: VecDeque<LogId>,
    /// Number and total size of the segments in use.
    pub(super) segments: (usize, u64),
}

/// The log's in-memory state, and the condition variable that wakes the writer thread.
pub(super) struct SharedLog {
    state: Mutex<LogContents>,
    pub(super) work: Condvar,
    /// Updated before a submit returns, so subscribers never lag behind the submitter.
    pub(super) submitted: watch::Sender<SubmittedState>,
    /// True while Raft waits for the sync of a vote.
    pub(super) is_saving_vote: watch::Sender<bool>,
}

impl LogContents {
    /// Records that all operations up to this metadata are fsynced.
    pub(super) fn set_durable(&mut self, durable: LogMetadata) {
        self.durable = durable;
        self.advance_synced_commit();
    }

    fn advance_synced_commit(&mut self) {
        let known = last_committed_in_log(self.metadata.committed, self.durable.last);
        self.synced_commit = self.synced_commit.max(known);
    }

    /// Records `committed` in `first_commits` if it is the first commit of a newer leader.
    fn record_first_commit(&mut self, committed: LogId) {
        let latest_leader = self.first_commits.back().map(LogId::committed_leader_id);
        if latest_leader < Some(committed.committed_leader_id()) {
            if self.first_commits.len() == FIRST_COMMITS_MAX {
                self.first_commits.pop_front();
            }
            self.first_commits.push_back(committed);
        }
    }
}

impl SharedLog {
    pub(super) fn new(state: LogContents) -> Self {
        let submitted = watch::Sender::new(SubmittedState::of(&state.metadata));
        Self {
            state: Mutex::new(state),
            work: Condvar::new(),
            submitted,
            is_saving_vote: watch::Sender::new(false),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, LogContents> {
        lock(&self.state)
    }

    /// Queues a record other than an entry. Its effect is visible to readers immediately.
    pub(super) fn submit(&self, record: LogRecord, completion: Completion) -> io::Result<()> {
        let mut state = self.open_state()?;
        state.metadata.apply(record.effect)?;
        let metadata = state.metadata;
        state.entry_index.trim_to(&metadata);
        self.publish(&metadata);

        debug_assert!(
            state.entry_index.ends_at(metadata.last),
            "the index must end where the log ends"
        );
        state.queue.push(LogOperation { records: vec![record], completion });
        drop(state);
        self.work.notify_one();
        Ok(())
    }

    /// Queues entries. They are visible to readers immediately.
    pub(super) fn submit_entries(
        &self,
        entries: Vec<LogEntry>,
        completion: Completion,
    ) -> io::Result<()> {
        // Encode and allocate first, so that the mutex is held only briefly.
        let mut records: Vec<LogRecord> = entries.iter().map(LogRecord::entry).collect();
        let entries: Vec<Arc<LogEntry>> = entries.into_iter().map(Arc::new).collect();

        // Validate on a copy, so that a rejected batch changes nothing.
        let mut state = self.open_state()?;
        let mut metadata = state.metadata;
        for record in &records {
            metadata.apply(record.effect)?;
        }
        state.metadata = metadata;
        self.publish(&metadata);

        // With the ticket, the writer later attaches the disk location to this very entry, even if
        // a truncation has reused its index.
        for (record, entry) in records.iter_mut().zip(entries) {
            record.ticket = state.entry_index.push(entry, record.bytes());
        }
        debug_assert!(
            state.entry_index.ends_at(metadata.last),
            "the index must end where the log ends"
        );
        state.queue.push(LogOperation { records, completion });
        drop(state);
        self.work.notify_one();
        Ok(())
    }

    /// Records the last committed entry. It is written with the next group, or when the log is
    /// closed.
    pub(super) fn set_committed(&self, committed: Option<LogId>) {
        let mut state = self.state();
        if let Some(committed) = committed {
            state.record_first_commit(committed);
        }
        state.metadata.committed = committed;
        state.committed_unwritten = committed;
        state.advance_synced_commit();

        // Returning false updates the value without waking the subscribers.
        self.submitted.send_if_modified(|submitted| {
            submitted.committed = committed;
            false
        });
    }

    /// Must be called with the state locked, so that older metadata cannot overwrite newer.
    fn publish(&self, metadata: &LogMetadata) {
        let latest = SubmittedState::of(metadata);
        self.submitted.send_if_modified(|submitted| std::mem::replace(submitted, latest) != latest);
    }

    /// Locks the state for a submission. Fails if the writer has failed or the log is closed.
    fn open_state(&self) -> io::Result<MutexGuard<'_, LogContents>> {
        let state = self.state();
        match &state.failure {
            Some(reason) => Err(io::Error::other(reason.clone())),
            None if state.is_closed => Err(io::Error::other("the log is closed")),
            None => Ok(state),
        }
    }
}
