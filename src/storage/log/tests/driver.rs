//! A log without threads for deterministic tests. The test runs the real writer one group at a
//! time.

use std::io;
use std::sync::Arc;

use futures_util::FutureExt;
use openraft::storage::RaftLogStorage;
use tokio::sync::oneshot;

use crate::disk::{Files, preallocate};
use crate::log::manual_writer::{PREPARE_SYNCHRONOUSLY, open_with};
use crate::log::record::LogRecord;
use crate::log::shared::Completion;
use crate::log::writer::{LogWriter, PrepareSegmentFn};
use crate::log::{LogOptions, LogStore};
use crate::types::{LogEntry, LogId, Vote};

/// Selects when the next segment is preallocated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Preparation {
    /// Immediately after a rollover.
    Early,
    /// Only when the writer needs the segment.
    Late,
}

impl Preparation {
    fn as_prepare(self) -> PrepareSegmentFn {
        match self {
            Self::Early => PREPARE_SYNCHRONOUSLY,
            Self::Late => {
                |files, name, size| Ok(Box::new(move || preallocate(&*files, &name, size)))
            }
        }
    }
}

/// One operation of Raft on its log.
#[derive(Debug, Clone)]
pub(crate) enum Step {
    Vote(Vote),
    Append(Vec<LogEntry>),
    TruncateAfter(Option<LogId>),
    Purge(LogId),
    /// Updates the commit position, which is never acknowledged.
    Committed(LogId),
}

/// The complete readable state of a log.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Contents {
    pub(crate) vote: Option<Vote>,
    pub(crate) purged: Option<LogId>,
    pub(crate) last: Option<LogId>,
    pub(crate) committed: Option<LogId>,
    pub(crate) entries: Vec<LogEntry>,
}

type PendingAck = (usize, oneshot::Receiver<io::Result<()>>);

/// A log whose writer is run by its caller.
pub(crate) struct DrivenLog {
    store: LogStore,
    writer: LogWriter,
    waiting: Vec<PendingAck>,
}

impl DrivenLog {
    pub(crate) fn open(
        files: Arc<dyn Files>,
        options: LogOptions,
        preparation: Preparation,
    ) -> io::Result<Self> {
        let fatal = Arc::new(|_: &str| {});
        let (store, writer) = open_with(files, options, fatal, preparation.as_prepare())?;
        Ok(Self { store, writer, waiting: Vec::new() })
    }

    /// Truncates the log through the real `truncate_after`, and returns as soon as that completes,
    /// like Raft. A group is written only if the call waits for the disk, so a missing wait is
    /// detected.
    pub(crate) fn truncate_as_raft(&mut self, last: Option<LogId>) -> io::Result<()> {
        let mut store = self.store.clone();
        let mut cut = Box::pin(store.truncate_after(last));
        if let Some(result) = cut.as_mut().now_or_never() {
            return result;
        }
        self.write_group(false, |_| {})?;
        cut.now_or_never().unwrap_or_else(|| Err(io::Error::other("it is written, not answered")))
    }

    /// Queues a step under a number that the caller chooses.
    pub(crate) fn submit(&mut self, number: usize, step: &Step) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        let done = Completion::Caller(sender);
        let shared = &self.store.shared;
        match step {
            Step::Vote(vote) => shared.submit(LogRecord::vote(*vote), done)?,
            Step::Append(entries) => shared.submit_entries(entries.clone(), done)?,
            Step::TruncateAfter(last) => shared.submit(LogRecord::truncate_after(*last), done)?,
            Step::Purge(upto) => shared.submit(LogRecord::purge(*upto), done)?,
            Step::Committed(id) => {
                let mut state = shared.state();
                state.metadata.committed = Some(*id);
                state.committed_unwritten = Some(*id);
                return Ok(());
            }
        }
        self.waiting.push((number, receiver));
        Ok(())
    }

    /// Writes the queue as one group. Calls `on_ack` with the number of each acknowledged step
    /// before purged segments are removed. A `busy` writer writes no witness.
    pub(crate) fn write_group(
        &mut self,
        busy: bool,
        mut on_ack: impl FnMut(usize),
    ) -> io::Result<()> {
        if self.store.shared.state().queue.is_empty() {
            return Ok(());
        }
        let Some(group) = self.writer.next_group() else { return Ok(()) };
        // Collect premature acknowledgements too, so that the crash tests can detect them.
        self.collect_acks(&mut on_ack)?;
        self.writer.commit(group)?;
        self.collect_acks(&mut on_ack)?;
        self.writer.remove_purged_segments()?;
        if busy { Ok(()) } else { self.writer.write_witness() }
    }

    /// Calls `on_ack` with the number of each step that has been acknowledged so far.
    fn collect_acks(&mut self, on_ack: &mut impl FnMut(usize)) -> io::Result<()> {
        for (number, mut receiver) in std::mem::take(&mut self.waiting) {
            match receiver.try_recv() {
                Ok(result) => {
                    result?;
                    on_ack(number);
                }
                Err(_) => self.waiting.push((number, receiver)),
            }
        }
        Ok(())
    }

    /// Closes the log like dropping the last `LogStore`, which writes the queued operations.
    pub(crate) fn close(mut self) -> io::Result<()> {
        self.store.shared.state().is_closed = true;
        if let Some(group) = self.writer.next_group() {
            self.writer.commit(group)?;
            self.writer.remove_purged_segments()?;
        }
        self.writer.write_witness()?;
        self.writer.shut_down();
        Ok(())
    }

    /// Returns all contents, with every entry.
    pub(crate) fn contents(&self) -> io::Result<Contents> {
        let metadata = self.store.shared.state().metadata;
        Ok(Contents {
            vote: metadata.vote,
            purged: metadata.purged,
            last: metadata.last,
            committed: metadata.committed,
            entries: self.store.entries(.., usize::MAX)?,
        })
    }
}
