//! Recovery of the log at startup.
//!
//! Recovery either restores everything that was durable, or fails with an error that identifies the
//! segment and offset. It never discards durable data.
//!
//! It has two phases. [`read_all`] reads and validates every segment without writing, so a corrupt
//! log stays untouched for investigation, and the log of a stopped node can be read from a
//! read-only mount. [`recover`] then repairs what a crash may have left: a torn tail, unsynced
//! records, or a partly created spare segment.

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

/// The state of the log after all segments have been replayed.
#[derive(Default)]
pub(super) struct RecoveredLog {
    pub(super) segments: VecDeque<Segment>,
    /// Offset for the next record in the last segment.
    pub(super) offset: u64,
    /// Whether the last segment is sealed.
    pub(super) is_sealed: bool,
    /// The preallocated successor of a sealed last segment.
    pub(super) spare: Option<PendingSegment>,
    pub(super) metadata: LogMetadata,
    pub(super) entry_index: EntryIndex,
    /// Offset up to which the last segment is known to be synced.
    durable_upto: u64,
}

/// The records found in one segment file of the Raft log, and how they end. Recovery at startup
/// rebuilds the log from these scans.
struct SegmentScan {
    sequence: u64,
    file: Arc<dyn FileHandle>,
    size: u64,
    records: Vec<LocatedRecord>,
    /// The offset of the corruption if there is one, and otherwise that of the next record.
    end_offset: usize,
    end: SegmentEnd,
}

fn sequence_of(name: &str) -> Option<u64> {
    let digits = name.strip_prefix("log-")?.strip_suffix(".seg")?;
    u64::from_str_radix(digits, 16).ok()
}

fn corruption_error(sequence: u64, offset: u64, reason: &str) -> io::Error {
    let name = segment_name(sequence);
    invalid(format!("the log is corrupt: {name} at byte {offset}: {reason}"))
}

/// Creates the error for an unreadable record. A record with a valid checksum is not corrupt; it
/// was written by a newer release, and is reported as `Unsupported`.
fn unreadable_record_error(sequence: u64, offset: u64, error: &CodecError) -> io::Error {
    let (CodecError::Version(_) | CodecError::Payload(_)) = error else {
        return corruption_error(sequence, offset, &error.to_string());
    };
    let name = segment_name(sequence);
    let message = format!(
        "the log has a record that was written by a newer oarlock: {name} at byte {offset}: \
         {error}. The log was not modified; run that release or a later one"
    );
    io::Error::new(io::ErrorKind::Unsupported, message)
}

/// Adds the advice to rebuild the node from its peers to a corruption error. A restore from a
/// stopped node omits this advice, because the peers may be lost.
fn with_rebuild_hint(error: io::Error) -> io::Error {
    if error.kind() != io::ErrorKind::InvalidData {
        return error;
    }
    invalid(format!(
        "{error}. The log held acknowledged data and was not modified. To rebuild this node from \
         its peers, move its data directory away and rejoin under a new ID"
    ))
}

fn scan_segment(files: &dyn Files, sequence: u64) -> io::Result<SegmentScan> {
    let file = files.open(&segment_name(sequence))?;
    let size = file.size()?;
    let mut bytes = vec![0; usize::try_from(size).map_err(io::Error::other)?];
    file.read_at(&mut bytes, 0)?;
    let (records, end_offset, end) = record::scan(&bytes, sequence);
    Ok(SegmentScan { sequence, file, size, records, end_offset, end })
}

/// The repairs that the log needs before it accepts writes.
pub(super) struct PendingRepairs {
    /// Whether the last segment in use has a torn tail.
    is_torn: bool,
    /// The last file, if it was preallocated but has no valid header.
    spare: Option<SegmentScan>,
}

/// Validates the log and, if that succeeds, repairs the effects of a crash.
pub(super) fn recover(files: &dyn Files, cache_bytes_max: usize) -> io::Result<RecoveredLog> {
    let (mut recovered, repairs) = read_all(files, cache_bytes_max).map_err(with_rebuild_hint)?;
    // A new log has no segments to repair.
    let Some(PendingRepairs { is_torn, spare }) = repairs else { return Ok(recovered) };

    // A killed process may have removed segments without syncing the directory. If a later removal
    // became durable before those, a crash would leave a gap in the sequence.
    files.sync_dir()?;

    match spare {
        Some(spare) => recovered.repair_spare(files, &spare, is_torn)?,
        None => recovered.sync_tail(is_torn)?,
    }
    Ok(recovered)
}

/// Replays and validates all segments without writing anything. The repairs are `None` if the
/// directory has no segments.
///
/// A *spare* is a preallocated file that has no records yet.
pub(super) fn read_all(
    files: &dyn Files,
    cache_bytes_max: usize,
) -> io::Result<(RecoveredLog, Option<PendingRepairs>)> {
    let sequences: Vec<u64> = files.list()?.iter().filter_map(|name| sequence_of(name)).collect();
    if let Some(gap) = sequences.windows(2).find(|pair| pair[0] + 1 != pair[1]) {
        return Err(corruption_error(gap[0] + 1, 0, "this segment is missing"));
    }

    let entry_index = EntryIndex::new(cache_bytes_max);
    let mut recovered = RecoveredLog { entry_index, ..RecoveredLog::default() };
    let Some((&last, earlier)) = sequences.split_last() else { return Ok((recovered, None)) };

    // The last file is scanned first. If it is only a spare, the segment before it is the final one
    // in use, and may be torn or unsealed.
    let last_scan = scan_segment(files, last)?;
    let has_spare =
        last_scan.records.is_empty() && !matches!(last_scan.end, SegmentEnd::Corrupt(_));
    let mut is_torn = false;
    for &sequence in earlier {
        let is_final = has_spare && sequence + 1 == last;
        is_torn = recovered.replay_segment(scan_segment(files, sequence)?, is_final)?;
    }

    let spare = if has_spare {
        // The writer never deletes its last segment in use, so only a new log has just a spare.
        if recovered.segments.is_empty() && last != 1 {
            let reason = "the segment header and all earlier segments are missing";
            return Err(corruption_error(last, 0, reason));
        }
        Some(last_scan)
    } else {
        let is_final = true;
        is_torn = recovered.replay_segment(last_scan, is_final)?;
        // A segment is sealed only after the file of its successor is durable.
        if recovered.is_sealed {
            let reason = format!("this segment is missing: {} is sealed", segment_name(last));
            return Err(corruption_error(last + 1, 0, &reason));
        }
        None
    };

    // Check that no entry is missing, and that the log has a vote.
    recovered.check()?;
    Ok((recovered, Some(PendingRepairs { is_torn, spare })))
}

impl RecoveredLog {
    /// Replays the next segment and returns whether its tail is torn. Only the final segment may be
    /// torn or unsealed.
    fn replay_segment(&mut self, scan: SegmentScan, is_final: bool) -> io::Result<bool> {
        let SegmentScan { sequence, file, size, records, end_offset, end } = scan;
        let end_offset = end_offset as u64;
        if let SegmentEnd::Corrupt(error) = &end {
            return Err(unreadable_record_error(sequence, end_offset, error));
        }

        let mut records = records.into_iter();
        let first_content = records.next().map(|record| record.content);
        let Some(RecordContent::SegmentHeader(header)) = first_content else {
            return Err(corruption_error(sequence, 0, "the segment does not start with a header"));
        };
        self.replay_header(sequence, &header)?;

        let mut segment = Segment { sequence, file, size, index_max: None };
        // The seal and the synced offset describe the latest segment only. Each record stores how
        // far its segment had been synced when it was written.
        self.is_sealed = false;
        self.durable_upto = 0;
        for record in records {
            let offset = record.offset;
            self.durable_upto = record.durable_upto;
            if self.is_sealed {
                return Err(corruption_error(sequence, offset, "a record follows the seal"));
            }
            self.replay_record(&mut segment, record)
                .map_err(|error| corruption_error(sequence, offset, &error.to_string()))?;
        }

        // A crash causes neither of these: the seal is fsynced before the next segment gets its
        // header, and nothing is written after a seal.
        let is_torn = end == SegmentEnd::Torn;
        if !self.is_sealed && !is_final {
            let reason = "the segment is truncated, but a later segment exists";
            return Err(corruption_error(sequence, end_offset, reason));
        }
        if self.is_sealed && is_torn {
            return Err(corruption_error(sequence, end_offset, "trailing data after the seal"));
        }

        self.offset = end_offset;
        self.segments.push_back(segment);
        Ok(is_torn)
    }

    /// Replays the header of a segment. It repeats the log's metadata, such as the vote and the
    /// range of entries, as of the end of the previous segment.
    fn replay_header(&mut self, sequence: u64, header: &SegmentHeader) -> io::Result<()> {
        if header.sequence != sequence {
            let reason = "the segment's sequence number does not match its file name";
            return Err(corruption_error(sequence, 0, reason));
        }

        if self.segments.is_empty() {
            // The header of the oldest segment stands in for the records of the deleted ones.
            self.metadata = header.metadata;
            if let (Some(first), Some(last)) = (header.metadata.first, header.metadata.last) {
                // Older segments held these entries. They may be missing only if a purge follows.
                for index in first..=last.index {
                    self.entry_index.push_missing(index);
                }
            }
        } else if header.metadata != self.metadata {
            let reason = "the segment does not continue the previous segment";
            return Err(corruption_error(sequence, 0, reason));
        }
        Ok(())
    }

    /// Replays a record that follows the header of its segment.
    fn replay_record(&mut self, segment: &mut Segment, record: LocatedRecord) -> io::Result<()> {
        let LocatedRecord { content, offset, bytes, .. } = record;
        match content {
            RecordContent::SegmentHeader(_) => return Err(invalid("duplicate segment header")),
            RecordContent::Seal => self.is_sealed = true,
            RecordContent::Witness => {}
            RecordContent::Change(effect) => {
                self.metadata.apply(effect)?;
                // A truncation or a purge removes entries.
                self.entry_index.trim_to(&self.metadata);
            }
            RecordContent::Entry(entry) => {
                self.metadata.apply(RecordEffect::Entry(entry.log_id))?;
                let index = entry.log_id.index;
                segment.index_max = segment.index_max.max(Some(index));

                // The ticket identifies this entry, whose index can be reused after a truncation.
                let ticket = self.entry_index.push(Arc::new(entry), bytes);
                let file = Arc::clone(&segment.file);
                let location = EntryLocation { file, sequence: segment.sequence, offset, bytes };
                self.entry_index.set_location(index, ticket, location);
            }
        }
        Ok(())
    }

    /// Checks the invariants that span segments: no entry is missing, and a vote exists.
    fn check(&self) -> io::Result<()> {
        if let Some(index) = self.entry_index.missing() {
            let oldest = self.segments.front().map_or(1, |segment| segment.sequence);
            let reason = format!("this segment is missing; it held entry {index}");
            return Err(corruption_error(oldest.saturating_sub(1), 0, &reason));
        }

        // Only entry 0, which bootstraps the cluster, is written before the first vote.
        if self.metadata.vote.is_none()
            && let Some(last) = self.metadata.last
            && last.index > 0
        {
            let newest = self.segments.back().map_or(1, |segment| segment.sequence);
            let reason = format!("the log ends with entry {}, but contains no vote", last.index);
            return Err(corruption_error(newest, self.offset, &reason));
        }
        Ok(())
    }

    /// Handles a preallocated spare segment. If the previous segment is sealed, the spare is its
    /// required successor and is kept. Otherwise the spare is removed.
    ///
    /// The tail of the previous segment is synced in both cases, because it may exist only in the
    /// page cache.
    fn repair_spare(
        &mut self,
        files: &dyn Files,
        spare: &SegmentScan,
        is_tail_torn: bool,
    ) -> io::Result<()> {
        if self.is_sealed {
            debug_assert!(!is_tail_torn, "replay must reject a torn tail after a seal");
            self.sync_tail(is_tail_torn)?;
            let is_spare_torn = spare.end == SegmentEnd::Torn;
            if is_spare_torn {
                rewrite(&*spare.file, 0, 0, is_spare_torn)?;
            }
            let file = Arc::clone(&spare.file);
            // The writer expects a segment that is still being prepared. This one is ready.
            self.spare = Some(Box::new(move || Ok(file)));
            return Ok(());
        }

        self.sync_tail(is_tail_torn)?;
        // The spare may be incomplete. The writer creates a new one when it needs it.
        files.remove(&segment_name(spare.sequence))?;
        files.sync_dir()
    }

    /// Makes the tail of the last segment durable. The previous process may have exited between a
    /// write and its fsync, or because an fsync failed, so these records may exist only in the page
    /// cache.
    fn sync_tail(&self, is_torn: bool) -> io::Result<()> {
        match self.segments.back() {
            Some(segment) => rewrite(&*segment.file, self.durable_upto, self.offset, is_torn),
            None => Ok(()),
        }
    }
}

/// Rewrites and fsyncs the range `from..to`. An fsync alone is not enough: after a failed fsync,
/// Linux marks the pages as clean although they never reached the disk.
///
/// If the tail is torn, also fills the rest of the file with zeros. An intact record beyond the
/// tear could otherwise reappear as the successor of a newly written record.
fn rewrite(file: &dyn FileHandle, from: u64, to: u64, is_torn: bool) -> io::Result<()> {
    let end = if is_torn { file.size()? } else { to };
    let total_bytes = usize::try_from(end - from).map_err(io::Error::other)?;
    let kept_bytes = usize::try_from(to - from).map_err(io::Error::other)?;

    let mut bytes = vec![0; total_bytes];
    file.read_at(&mut bytes[..kept_bytes], from)?;
    file.write_at(&bytes, from)?;
    file.sync()
}
