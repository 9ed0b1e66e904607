//! Reads the log at start: recovers exactly what was durable, or refuses the log with a reason.
//! Nothing durable is ever cut away, and a refused log is left as it was found. Reading and
//! checking come before any repair, so that the log of a stopped node can be read without a change.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use crate::codec::{CodecError, invalid};
use crate::disk::{FileHandle, Files};
use crate::log::index::EntryIndex;
use crate::log::metadata::{LogMetadata, RecordEffect};
use crate::log::record::{self, LocatedRecord, RecordContent, SegmentEnd, SegmentHeader};
use crate::log::segment::{EntryLocation, Segment, segment_name};
use crate::log::writer::PendingSegment;

/// Everything that was read from a log directory.
#[derive(Default)]
pub(super) struct RecoveredLog {
    pub(super) segments: VecDeque<Segment>,
    /// Where the next record goes in the last segment.
    pub(super) offset: u64,
    pub(super) sealed: bool,
    pub(super) prepared: Option<PendingSegment>,
    pub(super) metadata: LogMetadata,
    pub(super) table: EntryIndex,
    /// Offset up to which the last segment is known to be synced.
    durable_upto: u64,
}

/// A segment as it was read.
struct SegmentScan {
    sequence: u64,
    file: Arc<dyn FileHandle>,
    size: u64,
    records: Vec<LocatedRecord>,
    end_at: usize,
    end: SegmentEnd,
}

fn sequence_of(name: &str) -> Option<u64> {
    let digits = name.strip_prefix("log-")?.strip_suffix(".seg")?;
    u64::from_str_radix(digits, 16).ok()
}

fn corruption_error(sequence: u64, offset: u64, why: &str) -> io::Error {
    let name = segment_name(sequence);
    invalid(format!("the log is damaged: {name} at byte {offset}: {why}"))
}

/// The error of a spot that ends the readable part of a segment. A record whose checksum matches is
/// not damaged: a newer build wrote it.
fn unreadable_record_error(sequence: u64, offset: u64, error: &CodecError) -> io::Error {
    let (CodecError::Version(_) | CodecError::Payload(_)) = error else {
        return corruption_error(sequence, offset, &error.to_string());
    };
    let name = segment_name(sequence);
    let why = format!(
        "the log has a record that was written by a newer oarlock: {name} at byte {offset}: {error}. \
         It is left untouched; use that release or a later one"
    );
    io::Error::new(io::ErrorKind::Unsupported, why)
}

/// Adds to the error of a damaged log what to do about it while the node has peers.
fn with_rebuild_hint(error: io::Error) -> io::Error {
    if error.kind() != io::ErrorKind::InvalidData {
        return error;
    }
    invalid(format!(
        "{error}. It held acknowledged data, so it is left untouched; rebuild this node from its \
         peers: move its data directory away and let it join under a new id"
    ))
}

fn read(files: &dyn Files, sequence: u64) -> io::Result<SegmentScan> {
    let file = files.open(&segment_name(sequence))?;
    let size = file.size()?;
    let mut bytes = vec![0; usize::try_from(size).map_err(io::Error::other)?];
    file.read_at(&mut bytes, 0)?;
    let (records, end_at, end) = record::scan(&bytes, sequence);
    Ok(SegmentScan { sequence, file, size, records, end_at, end })
}

/// What a crash may have left to repair.
pub(super) struct PendingRepairs {
    /// Whether the last segment in use ends with something unreadable.
    torn: bool,
    /// The last file, if it was only prepared: its header may never have become durable.
    spare: Option<SegmentScan>,
}

/// Reads and checks the log, and only then repairs what a crash left behind.
pub(super) fn recover(files: &dyn Files, cache_bytes_max: usize) -> io::Result<RecoveredLog> {
    let (mut recovered, repairs) = read_all(files, cache_bytes_max).map_err(with_rebuild_hint)?;
    let Some(PendingRepairs { torn, spare }) = repairs else { return Ok(recovered) };
    // A killed process may have removed segments without a sync. If the next removal reached the
    // disk before those, there would be a gap.
    files.sync_dir()?;
    match spare {
        Some(spare) => recovered.repair_spare(files, &spare, torn)?,
        None => recovered.sync_tail(torn)?,
    }
    Ok(recovered)
}

/// Reads every segment and checks everything. Writes nothing. There is nothing to repair in an
/// empty directory.
pub(super) fn read_all(
    files: &dyn Files,
    cache_bytes_max: usize,
) -> io::Result<(RecoveredLog, Option<PendingRepairs>)> {
    let sequences: Vec<u64> = files.list()?.iter().filter_map(|name| sequence_of(name)).collect();
    if let Some(gap) = sequences.windows(2).find(|pair| pair[0] + 1 != pair[1]) {
        return Err(corruption_error(gap[0] + 1, 0, "this segment is missing"));
    }
    let table = EntryIndex::new(cache_bytes_max);
    let mut recovered = RecoveredLog { table, ..RecoveredLog::default() };
    let Some((&last, before)) = sequences.split_last() else { return Ok((recovered, None)) };
    let tail = read(files, last)?;
    let is_spare = tail.records.is_empty() && !matches!(tail.end, SegmentEnd::Corrupt(_));
    let mut torn = false;
    for &sequence in before {
        let final_used = is_spare && sequence + 1 == last;
        torn = recovered.replay_segment(read(files, sequence)?, final_used)?;
    }
    let spare = if is_spare {
        if recovered.segments.is_empty() && last != 1 {
            return Err(corruption_error(
                last,
                0,
                "its header is gone, and the segments before it",
            ));
        }
        Some(tail)
    } else {
        torn = recovered.replay_segment(tail, true)?;
        if recovered.sealed {
            let why = format!("this segment is missing: {} is sealed", segment_name(last));
            return Err(corruption_error(last + 1, 0, &why));
        }
        None
    };
    recovered.check()?;
    Ok((recovered, Some(PendingRepairs { torn, spare })))
}

impl RecoveredLog {
    /// Takes the next segment in order. Only the final one may end torn or without a seal. Returns
    /// whether it is torn.
    fn replay_segment(&mut self, read: SegmentScan, is_final: bool) -> io::Result<bool> {
        let SegmentScan { sequence, file, size, records, end_at, end } = read;
        let end_at = end_at as u64;
        let mut segment = Segment { sequence, file, size, index_max: None };
        let mut records = records.into_iter();
        if let SegmentEnd::Corrupt(error) = &end {
            return Err(unreadable_record_error(sequence, end_at, error));
        }
        match records.next().map(|first| first.content) {
            Some(RecordContent::SegmentHeader(header)) => self.replay_header(sequence, &header)?,
            Some(_) | None => {
                return Err(corruption_error(sequence, 0, "it does not start with a header"));
            }
        }
        self.sealed = false;
        self.durable_upto = 0;
        for located in records {
            let offset = located.offset;
            self.durable_upto = located.durable_upto;
            if self.sealed {
                return Err(corruption_error(sequence, offset, "a record follows the seal"));
            }
            self.replay_record(&mut segment, located)
                .map_err(|why| corruption_error(sequence, offset, &why.to_string()))?;
        }
        let torn = end == SegmentEnd::Torn;
        if !self.sealed && !is_final {
            let why = "its end is missing, and a later segment was written";
            return Err(corruption_error(sequence, end_at, why));
        }
        if self.sealed && torn {
            return Err(corruption_error(sequence, end_at, "something follows the seal"));
        }
        self.offset = end_at;
        self.segments.push_back(segment);
        Ok(torn)
    }

    fn replay_header(&mut self, sequence: u64, header: &SegmentHeader) -> io::Result<()> {
        if header.sequence != sequence {
            return Err(corruption_error(sequence, 0, "it is another segment under this name"));
        }
        if self.segments.is_empty() {
            self.metadata = header.metadata;
            if let (Some(first), Some(last)) = (header.metadata.first, header.metadata.last) {
                // Older segments held these entries. They may be missing only if a purge follows.
                (first..=last.index).for_each(|index| self.table.push_missing(index));
            }
        } else if header.metadata != self.metadata {
            return Err(corruption_error(
                sequence,
                0,
                "it does not continue the segment before it",
            ));
        }
        Ok(())
    }

    fn replay_record(&mut self, segment: &mut Segment, located: LocatedRecord) -> io::Result<()> {
        let LocatedRecord { content, offset, bytes, .. } = located;
        match content {
            RecordContent::SegmentHeader(_) => return Err(invalid("a second header")),
            RecordContent::Seal => self.sealed = true,
            RecordContent::Witness => {}
            RecordContent::Change(effect) => {
                self.metadata.apply(effect)?;
                self.table.trim_to(&self.metadata);
            }
            RecordContent::Entry(entry) => {
                self.metadata.apply(RecordEffect::Entry(entry.log_id))?;
                let index = entry.log_id.index;
                segment.index_max = segment.index_max.max(Some(index));
                let ticket = self.table.push(Arc::new(entry), bytes);
                let file = Arc::clone(&segment.file);
                let location = EntryLocation { file, sequence: segment.sequence, offset, bytes };
                self.table.set_location(index, ticket, location);
            }
        }
        Ok(())
    }

    /// Checks the log as a whole.
    fn check(&self) -> io::Result<()> {
        if let Some(index) = self.table.missing() {
            let oldest = self.segments.front().map_or(1, |segment| segment.sequence);
            let why = format!("this segment is missing; it held entry {index}");
            return Err(corruption_error(oldest.saturating_sub(1), 0, &why));
        }
        // The first entry of a cluster is written before the first vote; any other after one.
        let later = self.metadata.last.filter(|last| last.index > 0);
        if let (None, Some(last)) = (self.metadata.vote, later) {
            let newest = self.segments.back().map_or(1, |segment| segment.sequence);
            let why = format!("it ends with entry {} and there is no vote", last.index);
            return Err(corruption_error(newest, self.offset, &why));
        }
        Ok(())
    }

    /// Handles a last file that was only prepared. Keeps it if a seal requires it, and removes it
    /// otherwise.
    fn repair_spare(
        &mut self,
        files: &dyn Files,
        tail: &SegmentScan,
        torn: bool,
    ) -> io::Result<()> {
        if self.sealed {
            self.sync_tail(false)?;
            if tail.end == SegmentEnd::Torn {
                rewrite(&*tail.file, 0, 0, true)?;
            }
            let file = Arc::clone(&tail.file);
            self.prepared = Some(Box::new(move || Ok(file)));
            return Ok(());
        }
        self.sync_tail(torn)?;
        // The file may be too short. A new one is created when it is needed.
        files.remove(&segment_name(tail.sequence))?;
        files.sync_dir()
    }

    /// Makes durable what was read but may not be synced: the previous process may have ended
    /// between a write and its sync, or because of a failed sync.
    fn sync_tail(&self, torn: bool) -> io::Result<()> {
        match self.segments.back() {
            Some(segment) => rewrite(&*segment.file, self.durable_upto, self.offset, torn),
            None => Ok(()),
        }
    }
}

/// Writes the bytes of `from..to` once more and syncs them: after a failed sync the page cache
/// treats them as clean though the disk lacks them. If the end is torn, writes zeros behind them,
/// because a whole record left there must not follow the next one written.
fn rewrite(file: &dyn FileHandle, from: u64, to: u64, torn: bool) -> io::Result<()> {
    let end = if torn { file.size()? } else { to };
    let length = |until: u64| usize::try_from(until - from).map_err(io::Error::other);
    let mut bytes = vec![0; length(end)?];
    file.read_at(&mut bytes[..length(to)?], from)?;
    file.write_at(&bytes, from)?;
    file.sync()
}
