//! The thread that writes the log: group commit.
//!
//! It takes all that is queued, writes it in one piece, syncs once and then answers all callers.
//! While it syncs, the next group gathers. Votes and entries go through one queue, so none
//! overtakes another. The first error is final: the process must end, because after a failed sync
//! the page cache can no longer be trusted.

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use crate::disk::{FileHandle, Files, if_exists, preallocate};
use crate::log::metadata::{LogMetadata, RecordEffect};
use crate::log::record::{LogRecord, SEAL_BYTES, SegmentHeader};
use crate::log::segment::{EntryLocation, Segment, segment_name, sizes};
use crate::log::shared::{Completion, LogOperation, SharedLog};

/// Receives the duration of each sync and the number of bytes it made durable.
pub type SyncObserver = Box<dyn Fn(Duration, usize) + Send + Sync>;

/// Ends the process. A test only notes the call.
pub type Fatal = Arc<dyn Fn(&str) + Send + Sync>;

/// Bytes for header and seal in a segment that is made for one large record. Both together take
/// less than 200.
const SEGMENT_EXTRA_BYTES: u64 = 512;

/// Bytes to which the buffer shrinks after a large group.
const BUFFER_BYTES_KEPT: usize = 1024 * 1024;

/// Returns the file of the next segment, and waits while it is being created.
pub(super) type PendingSegment = Box<dyn FnOnce() -> io::Result<Arc<dyn FileHandle>> + Send>;

/// Begins to create a file of that name and size. Tests use another function to decide when it is
/// done.
pub(super) type PrepareSegmentFn = fn(Arc<dyn Files>, String, u64) -> io::Result<PendingSegment>;

/// Creates the file in a thread of its own.
pub(super) fn prepare_in_thread(
    files: Arc<dyn Files>,
    name: String,
    size: u64,
) -> io::Result<PendingSegment> {
    let thread = std::thread::Builder::new()
        .name("log-prepare".into())
        .spawn(move || preallocate(&*files, &name, size))?;
    let panicked = |_| Err(io::Error::other("preparing a segment panicked"));
    Ok(Box::new(move || thread.join().unwrap_or_else(panicked)))
}

pub(super) struct LogWriter {
    pub(super) shared: Arc<SharedLog>,
    pub(super) files: Arc<dyn Files>,
    pub(super) segment_bytes: u64,
    /// Oldest first; the last one is written to.
    pub(super) segments: VecDeque<Segment>,
    /// Where the pending bytes go in the last segment. Everything before is synced.
    pub(super) offset: u64,
    /// Whether the last segment has its seal, after which nothing may be added.
    pub(super) sealed: bool,
    pub(super) prepare: PrepareSegmentFn,
    pub(super) prepared: Option<PendingSegment>,
    /// Summary of all records so far. It goes into the header of the next segment.
    pub(super) metadata: LogMetadata,
    /// Bytes and entries of the group being written.
    pub(super) pending: Vec<u8>,
    pub(super) located: Vec<(u64, u64, EntryLocation)>,
    /// Operations that an error hit. Their callers wait for it.
    pub(super) failed: Vec<LogOperation>,
    pub(super) observe: SyncObserver,
    pub(super) fatal: Fatal,
}

impl LogWriter {
    /// Runs until the store is closed or an error ends it.
    pub(super) fn run(mut self) {
        // A panic must end the node like an error: otherwise all callers wait for ever.
        match catch_unwind(AssertUnwindSafe(|| self.write_groups())) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => self.fail(&error.to_string()),
            Err(_) => self.fail("the log writer panicked"),
        }
    }

    /// Writes groups until the store is closed.
    fn write_groups(&mut self) -> io::Result<()> {
        self.witness()?;
        while let Some(operations) = self.next_group() {
            self.write_group(operations)?;
        }
        self.end();
        Ok(())
    }

    /// Writes a group, answers its callers, and tidies up behind it.
    pub(super) fn write_group(&mut self, operations: Vec<LogOperation>) -> io::Result<()> {
        self.commit(operations)?;
        self.remove_purged_segments()?;
        self.witness()
    }

    /// Makes a group durable and answers its callers.
    pub(super) fn commit(&mut self, operations: Vec<LogOperation>) -> io::Result<()> {
        if let Err(error) = self.write(&operations) {
            self.failed = operations;
            return Err(error);
        }
        for operation in operations {
            operation.done.report(None);
        }
        Ok(())
    }

    /// Leaves a witness behind the last group if no other one follows at once. It costs no sync:
    /// the page it lies on is the first of the next group.
    pub(super) fn witness(&self) -> io::Result<()> {
        if self.sealed || !self.shared.state().queue.is_empty() {
            return Ok(());
        }
        let Some(segment) = self.segments.back() else { return Ok(()) };
        let mut bytes = Vec::new();
        LogRecord::witness().write(segment.sequence, self.offset, self.offset, &mut bytes);
        segment.file.write_at(&bytes, self.offset)
    }

    /// Makes the witness durable. Waits for a file that is still being created, because the next
    /// process that opens the directory must not find it unfinished.
    pub(super) fn end(&mut self) {
        if let Some(segment) = self.segments.back() {
            // No acknowledged record depends on this sync.
            let _ = segment.file.sync();
        }
        if let Some(wait) = self.prepared.take() {
            // The prepared segment is unused, and the next start checks it.
            let _ = wait();
        }
    }

    /// Waits for queued operations and takes them. Returns `None` once the store is closed and the
    /// queue empty.
    pub(super) fn next_group(&self) -> Option<Vec<LogOperation>> {
        let mut state = self.shared.state();
        while state.queue.is_empty() && !state.closed {
            state = self.shared.work.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        let mut operations = std::mem::take(&mut state.queue);
        // The committed id need not be durable. It travels with the next group, or is written at
        // the end.
        if let Some(committed) = state.committed_unwritten.take() {
            let records = vec![LogRecord::committed(committed)];
            operations.push(LogOperation { records, done: Completion::Unawaited });
        }
        (!operations.is_empty()).then_some(operations)
    }

    fn write(&mut self, operations: &[LogOperation]) -> io::Result<()> {
        for record in operations.iter().flat_map(|operation| &operation.records) {
            self.add(record)?;
        }
        self.flush()?;
        self.pending.shrink_to(BUFFER_BYTES_KEPT);
        Ok(())
    }

    /// Adds a record to the group, in a new segment if this one is full.
    fn add(&mut self, record: &LogRecord) -> io::Result<()> {
        let bytes = record.bytes();
        while !self.fits(bytes as u64) {
            self.roll(bytes as u64)?;
        }
        let Some(segment) = self.segments.back_mut() else {
            return Err(io::Error::other("the log has no segment to write to"));
        };
        let offset = self.offset + self.pending.len() as u64;
        record.write(segment.sequence, offset, self.offset, &mut self.pending);
        self.metadata.apply(record.effect)?;
        if let RecordEffect::Entry(id) = record.effect {
            segment.index_max = segment.index_max.max(Some(id.index));
            let file = Arc::clone(&segment.file);
            let location = EntryLocation { file, sequence: segment.sequence, offset, bytes };
            self.located.push((id.index, record.ticket, location));
        }
        Ok(())
    }

    fn fits(&self, bytes: u64) -> bool {
        let end = self.offset + self.pending.len() as u64 + bytes + SEAL_BYTES;
        !self.sealed && self.segments.back().is_some_and(|segment| end <= segment.size)
    }

    /// Writes and syncs the pending bytes of the last segment, and publishes where its entries are.
    fn flush(&mut self) -> io::Result<()> {
        let Some(segment) = self.segments.back() else { return Ok(()) };
        if self.pending.is_empty() {
            return Ok(());
        }
        let started = Instant::now();
        segment.file.write_at(&self.pending, self.offset)?;
        segment.file.sync()?;
        (self.observe)(started.elapsed(), self.pending.len());
        self.offset += self.pending.len() as u64;
        self.pending.clear();
        let mut state = self.shared.state();
        state.durable = self.metadata;
        for (index, ticket, location) in self.located.drain(..) {
            state.table.set_location(index, ticket, location);
        }
        Ok(())
    }

    /// Begins a segment. Recovery relies on the order: the next file exists, then this segment is
    /// sealed, then the next one gets its header. Each step is durable before the next.
    fn roll(&mut self, record_bytes: u64) -> io::Result<()> {
        let sequence = self.segments.back().map_or(1, |segment| segment.sequence + 1);
        let file = self.next_file(sequence, record_bytes)?;
        if !self.sealed && !self.segments.is_empty() {
            let current = sequence - 1;
            let offset = self.offset + self.pending.len() as u64;
            LogRecord::seal().write(current, offset, self.offset, &mut self.pending);
            self.flush()?;
            self.sealed = true;
        }
        let size = file.size()?;
        let header = LogRecord::header(&SegmentHeader { sequence, metadata: self.metadata });
        self.segments.push_back(Segment { sequence, file, size, index_max: None });
        self.shared.state().segments = sizes(&self.segments);
        self.offset = 0;
        header.write(sequence, 0, 0, &mut self.pending);
        self.flush()?;
        self.sealed = false;
        let files = Arc::clone(&self.files);
        let next = segment_name(sequence + 1);
        self.prepared = Some((self.prepare)(files, next, self.segment_bytes)?);
        Ok(())
    }

    /// Returns the file of the next segment, large enough for the record. After a seal it must be
    /// the existing one, because a start refuses a sealed segment without a successor.
    fn next_file(&mut self, sequence: u64, record_bytes: u64) -> io::Result<Arc<dyn FileHandle>> {
        let size = self.segment_bytes.max(record_bytes + SEGMENT_EXTRA_BYTES);
        let name = segment_name(sequence);
        match self.prepared.take().map(|wait| wait()) {
            None => {}
            Some(Ok(file)) if self.sealed || file.size()? >= size => return Ok(file),
            Some(Ok(_)) => self.files.remove(&name)?,
            // The disk was full when the file was prepared, perhaps long ago: by now there may be
            // room.
            Some(Err(error)) if error.kind() == io::ErrorKind::StorageFull && !self.sealed => {
                tracing::debug!(%error, "the next segment could not be prepared; trying again");
                if_exists(self.files.remove(&name))?;
            }
            Some(Err(error)) => return Err(error),
        }
        preallocate(&*self.files, &name, size)
    }

    /// Deletes segments from the front that hold nothing but purged entries. Deletes them one by
    /// one, because a crash must not leave a gap.
    pub(super) fn remove_purged_segments(&mut self) -> io::Result<()> {
        let purged = self.metadata.purged.map(|id| id.index);
        while self.segments.len() > 1 && self.segments[0].index_max <= purged {
            let Some(segment) = self.segments.pop_front() else { break };
            self.shared.state().segments = sizes(&self.segments);
            self.files.remove(&segment_name(segment.sequence))?;
            self.files.sync_dir()?;
        }
        Ok(())
    }

    /// Ends the process after the first error. Where `fatal` returns, as in tests, answers all
    /// waiting callers with the error.
    pub(super) fn fail(&mut self, why: &str) {
        let mut state = self.shared.state();
        state.failed = Some(why.to_owned());
        self.failed.append(&mut state.queue);
        drop(state);
        (self.fatal)(&format!("write the log: {why}"));
        for operation in self.failed.drain(..) {
            operation.done.report(Some(why));
        }
    }
}
