//! The log's writer thread, which implements group commit.
//!
//! An fsync costs about the same for one record as for many. The writer therefore takes all queued
//! operations as one group, writes them with a single write and fsync, and then reports their
//! completions. The next group accumulates during the fsync. Votes and entries share one queue, so
//! they are never reordered.
//!
//! Any write error is fatal to the process. After a failed fsync the page cache may have dropped
//! the data, and a retry could report success for records that are not on disk.

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use rustix::io::Errno;

use crate::disk::{FileHandle, Files, if_exists, preallocate};
use crate::log::metadata::{LogMetadata, RecordEffect};
use crate::log::record::{LogRecord, SEAL_BYTES, SegmentHeader};
use crate::log::segment::{EntryLocation, Segment, segment_name, sizes};
use crate::log::shared::{Completion, LogOperation, SharedLog};

/// A callback that receives the duration of each fsync and the number of bytes that it covered.
pub type SyncObserver = Box<dyn Fn(Duration, usize) + Send + Sync>;

/// A callback that terminates the process after an unrecoverable storage error. In tests it records
/// the message and returns.
pub type Fatal = Arc<dyn Fn(&str) + Send + Sync>;

/// Extra space for the header and the seal in a segment that is sized for one large record.
/// Together they need less than 200 bytes.
const SEGMENT_EXTRA_BYTES: u64 = 512;

/// The write buffer is shrunk to this capacity after a large group.
const BUFFER_BYTES_KEPT: usize = 1024 * 1024;

/// A segment file that is being preallocated. Calling the function waits for the file.
pub(super) type PendingSegment = Box<dyn FnOnce() -> io::Result<Arc<dyn FileHandle>> + Send>;

/// Starts to preallocate a segment with the given name and size. Tests substitute an implementation
/// without a thread.
pub(super) type PrepareSegmentFn = fn(Arc<dyn Files>, String, u64) -> io::Result<PendingSegment>;

/// Preallocates a segment on a dedicated thread, so that the writer is not delayed.
pub(super) fn prepare_in_thread(
    files: Arc<dyn Files>,
    name: String,
    size: u64,
) -> io::Result<PendingSegment> {
    let thread = std::thread::Builder::new()
        .name("log-prepare".into())
        .spawn(move || preallocate(&*files, &name, size))?;
    Ok(Box::new(move || match thread.join() {
        Ok(result) => result,
        Err(_) => Err(io::Error::other("preparing a segment panicked")),
    }))
}

/// Owns the segment files and writes the queued operations to them.
pub(super) struct LogWriter {
    pub(super) shared: Arc<SharedLog>,
    pub(super) files: Arc<dyn Files>,
    pub(super) segment_bytes: u64,
    /// Oldest first; the last one is written to.
    pub(super) segments: VecDeque<Segment>,
    /// Offset of `pending` in the last segment. All earlier bytes are fsynced.
    pub(super) offset: u64,
    /// Whether the last segment is sealed and accepts no more records.
    pub(super) is_sealed: bool,
    pub(super) prepare: PrepareSegmentFn,
    /// The file for the next segment, which is preallocated in advance.
    pub(super) spare: Option<PendingSegment>,
    /// Metadata after all records added so far. It is written to the header of the next segment.
    pub(super) metadata: LogMetadata,
    /// Encoded records that have not been written yet.
    pub(super) pending: Vec<u8>,
    /// Index, ticket and location of each entry in `pending`.
    pub(super) pending_locations: Vec<(u64, u64, EntryLocation)>,
    /// Operations of a failed group. [`Self::fail`] reports the error to their callers.
    pub(super) failed_operations: Vec<LogOperation>,
    pub(super) observe: SyncObserver,
    pub(super) fatal: Fatal,
}

impl LogWriter {
    /// Runs until the log is closed or a write fails.
    pub(super) fn run(mut self) {
        // Treat a panic as a fatal error, because callers would otherwise wait forever.
        match catch_unwind(AssertUnwindSafe(|| self.write_groups())) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => self.fail(&error.to_string()),
            Err(_) => self.fail("the log writer panicked"),
        }
    }

    /// Writes groups until the store is closed.
    fn write_groups(&mut self) -> io::Result<()> {
        self.write_witness()?;
        while let Some(operations) = self.next_group() {
            self.write_group(operations)?;
        }
        self.shut_down();
        Ok(())
    }

    /// Commits a group, then deletes purged segments and writes a witness.
    pub(super) fn write_group(&mut self, operations: Vec<LogOperation>) -> io::Result<()> {
        self.commit(operations)?;
        self.remove_purged_segments()?;
        self.write_witness()
    }

    /// Makes a group of operations durable, and reports the success to the caller of each.
    pub(super) fn commit(&mut self, operations: Vec<LogOperation>) -> io::Result<()> {
        // The callers of a failed group get the error from `fail`, after it has reported it as
        // fatal.
        if let Err(error) = self.write(&operations) {
            self.failed_operations = operations;
            return Err(error);
        }

        debug_assert!(self.pending.is_empty(), "a group must be written before it is acknowledged");
        debug_assert_eq!(
            self.shared.state().durable,
            self.metadata,
            "a group must be published as durable before it is acknowledged"
        );
        debug_assert!(
            self.agrees_with_readers(),
            "the written log must be the one that readers see"
        );
        let failure = None;
        for operation in operations {
            operation.completion.report(failure);
        }
        Ok(())
    }

    /// Returns whether the written records yield the vote and the range of entries that readers
    /// see. While operations are queued, readers are ahead, and nothing can be compared.
    fn agrees_with_readers(&self) -> bool {
        let state = self.shared.state();
        // The commit position changes without an operation.
        let visible = LogMetadata { committed: self.metadata.committed, ..state.metadata };
        !state.queue.is_empty() || visible == self.metadata
    }

    /// Writes a witness record after the last group, unless another group is already queued. This
    /// needs no extra fsync: the witness is on the first page that the next group writes.
    pub(super) fn write_witness(&self) -> io::Result<()> {
        if self.is_sealed || !self.shared.state().queue.is_empty() {
            return Ok(());
        }
        let Some(segment) = self.segments.back() else { return Ok(()) };
        debug_assert!(self.pending.is_empty(), "a witness must follow only synced records");
        let mut bytes = Vec::new();
        LogRecord::witness().write(segment.sequence, self.offset, self.offset, &mut bytes);
        segment.file.write_at(&bytes, self.offset)
    }

    /// Shuts the writer down. Fsyncs the witness, and waits for a segment that is still being
    /// preallocated, so that the next process to open the directory does not find it incomplete.
    pub(super) fn shut_down(&mut self) {
        if let Some(segment) = self.segments.back() {
            // No acknowledged record depends on this sync.
            let _ = segment.file.sync();
        }
        if let Some(wait) = self.spare.take() {
            // Ignore errors: the spare is unused, and recovery validates it.
            let _ = wait();
        }
    }

    /// Waits for queued operations and takes them. Returns `None` once the store is closed and the
    /// queue empty.
    pub(super) fn next_group(&self) -> Option<Vec<LogOperation>> {
        let mut state = self.shared.state();
        while state.queue.is_empty() && !state.is_closed {
            state = self.shared.work.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        let mut operations = std::mem::take(&mut state.queue);
        // The commit position need not be durable, so it never triggers an fsync. It is added to
        // the next group, or written when the log is closed.
        if let Some(committed) = state.committed_unwritten.take() {
            let records = vec![LogRecord::committed(committed)];
            operations.push(LogOperation { records, completion: Completion::Unawaited });
        }
        if operations.is_empty() { None } else { Some(operations) }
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
    ///
    /// The group is the records in `pending`, which share one write and one fsync.
    fn add(&mut self, record: &LogRecord) -> io::Result<()> {
        // A large record can need a second roll, because the next segment may have been
        // preallocated too small for it.
        let bytes = record.bytes();
        while !self.fits(bytes as u64) {
            self.roll(bytes as u64)?;
        }
        let Some(segment) = self.segments.back_mut() else {
            return Err(io::Error::other("the log has no segment to write to"));
        };

        let offset = self.offset + self.pending.len() as u64;
        // Each record stores how far the segment was synced, which lets recovery tell a torn write
        // from corruption.
        let durable_upto = self.offset;
        record.write(segment.sequence, offset, durable_upto, &mut self.pending);
        debug_assert_eq!(
            self.offset + self.pending.len() as u64,
            offset + bytes as u64,
            "a record must take exactly the space that was reserved for it"
        );
        self.metadata.apply(record.effect)?;

        // The location is published once the group is written. By then a truncation may have reused
        // the index, so the ticket, a unique number of this entry, keeps the location from being
        // assigned to its replacement.
        if let RecordEffect::Entry(id) = record.effect {
            segment.index_max = segment.index_max.max(Some(id.index));
            let file = Arc::clone(&segment.file);
            let location = EntryLocation { file, sequence: segment.sequence, offset, bytes };
            self.pending_locations.push((id.index, record.ticket, location));
        }
        Ok(())
    }

    /// Returns whether the last segment has space for a record of this size, and for a seal.
    fn fits(&self, bytes: u64) -> bool {
        let end = self.offset + self.pending.len() as u64 + bytes + SEAL_BYTES;
        !self.is_sealed && self.segments.back().is_some_and(|segment| end <= segment.size)
    }

    /// Writes and syncs the pending bytes of the last segment, and publishes where its entries are.
    fn flush(&mut self) -> io::Result<()> {
        // A new log has no segment until its first record.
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

        // A location lets the cache evict its entry, so it is published only after the write.
        let mut state = self.shared.state();
        // The metadata reflects exactly the records added so far, all of which are synced.
        state.set_durable(self.metadata);
        for (index, ticket, location) in self.pending_locations.drain(..) {
            state.entry_index.set_location(index, ticket, location);
        }
        Ok(())
    }

    /// Rolls over to a new segment. `record_bytes` is the size of the record that has to fit into
    /// it.
    ///
    /// Recovery depends on the order of three steps, each of which is durable before the next
    /// starts: the new file is created, the current segment is sealed, and the new file gets its
    /// header.
    fn roll(&mut self, record_bytes: u64) -> io::Result<()> {
        let sequence = self.segments.back().map_or(1, |segment| segment.sequence + 1);
        let file = self.next_file(sequence, record_bytes)?;

        // A new log has no segment to seal, and after a crash the seal may already exist.
        if !self.is_sealed && !self.segments.is_empty() {
            let current = sequence - 1;
            let offset = self.offset + self.pending.len() as u64;
            let durable_upto = self.offset;
            LogRecord::seal().write(current, offset, durable_upto, &mut self.pending);
            self.flush()?;
            self.is_sealed = true;
        }

        debug_assert!(
            self.pending.is_empty(),
            "a segment must be synced before its successor starts"
        );
        let size = file.size()?;
        let header = LogRecord::header(&SegmentHeader { sequence, metadata: self.metadata });
        self.segments.push_back(Segment { sequence, file, size, index_max: None });
        self.shared.state().segments = sizes(&self.segments);
        self.offset = 0;
        // The header is at offset 0, and no byte of the new segment is durable before it.
        header.write(sequence, 0, 0, &mut self.pending);
        self.flush()?;
        self.is_sealed = false;

        // Preallocate the following segment now, so that the next roll need not wait for it.
        let files = Arc::clone(&self.files);
        let spare_name = segment_name(sequence + 1);
        self.spare = Some((self.prepare)(files, spare_name, self.segment_bytes)?);
        Ok(())
    }

    /// Returns the file for the next segment, large enough for a record of `record_bytes`.
    ///
    /// If the current segment is already sealed, the existing spare is used even if it is too
    /// small. Removing it would briefly leave a sealed segment without a successor, which recovery
    /// rejects.
    fn next_file(&mut self, sequence: u64, record_bytes: u64) -> io::Result<Arc<dyn FileHandle>> {
        let size = self.segment_bytes.max(record_bytes + SEGMENT_EXTRA_BYTES);
        let name = segment_name(sequence);

        if let Some(wait_for_spare) = self.spare.take() {
            match wait_for_spare() {
                Ok(file) if self.is_sealed || file.size()? >= size => return Ok(file),
                // The spare is too small for the record.
                Ok(_) => self.files.remove(&name)?,
                // The spare may have failed long ago, so the shortage may be over.
                Err(error) if is_shortage(&error) && !self.is_sealed => {
                    tracing::debug!(%error, "cannot preallocate the next log segment; retrying");
                    if_exists(self.files.remove(&name))?;
                }
                Err(error) => return Err(error),
            }
        }
        preallocate(&*self.files, &name, size)
    }

    /// Deletes the oldest segments if they contain only purged entries. The directory is synced
    /// after each removal, because a crash could otherwise keep a later removal and lose an earlier
    /// one, leaving a gap.
    pub(super) fn remove_purged_segments(&mut self) -> io::Result<()> {
        debug_assert_eq!(
            self.shared.state().durable.purged,
            self.metadata.purged,
            "a purge must be durable before its segments are deleted"
        );

        let purged = self.metadata.purged.map(|id| id.index);
        // The last segment always stays: it is being written, and its header preserves the vote. A
        // segment without entries has an `index_max` of `None`, and can go even before any purge.
        while self.segments.len() > 1 && self.segments[0].index_max <= purged {
            let Some(segment) = self.segments.pop_front() else { break };
            debug_assert_eq!(
                self.segments[0].sequence,
                segment.sequence + 1,
                "segments must be consecutive"
            );
            self.shared.state().segments = sizes(&self.segments);
            self.files.remove(&segment_name(segment.sequence))?;
            self.files.sync_dir()?;
        }
        Ok(())
    }

    /// Handles a write error by calling `fatal`, which terminates the process. If `fatal` returns,
    /// as in tests, all waiting callers receive the error.
    pub(super) fn fail(&mut self, reason: &str) {
        // No writer will take the queued operations, so they fail too.
        let mut state = self.shared.state();
        state.failure = Some(reason.to_owned());
        self.failed_operations.append(&mut state.queue);
        drop(state);

        (self.fatal)(&format!("cannot write the log: {reason}"));
        for operation in self.failed_operations.drain(..) {
            operation.completion.report(Some(reason));
        }
    }
}

/// Whether the host has run out of disk space or of file descriptors. Other errors are not retried,
/// because a failed sync may have lost data.
fn is_shortage(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::StorageFull
        || matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}
