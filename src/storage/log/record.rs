//! The on-disk format of log records, and scanning of a single segment.
//!
//! ```text
//!  segment: [header][record][record]…[seal or witness][zeros to the end]
//!  record:  frame(kind, seed = position, payload = [durable_upto u64 LE][body])
//! ```
//!
//! # Torn writes and corruption
//!
//! An unreadable record has two possible causes. A power loss may have torn the last write, which
//! was never acknowledged and can be discarded. Or the disk may have corrupted acknowledged data,
//! and discarding that would break Raft's guarantees.
//!
//! To distinguish the two, each record stores `durable_upto`: the offset up to which its segment
//! had been fsynced when the record was written. If any later record has a `durable_upto` beyond
//! the unreadable offset, the unreadable data was once durable and is corrupt. Otherwise it is
//! treated as a torn tail.
//!
//! This leaves the last group of records unprotected, because no record follows it. An idle writer
//! therefore appends a *witness*: an empty record that only carries `durable_upto`. It is not
//! fsynced separately, and the next group overwrites it. Corruption is mistaken for a torn tail
//! only if it hits a group that was written just before a power loss, or if the witness is lost
//! too.
//!
//! # Segment boundaries
//!
//! A *seal* is the last record of a full segment. It is fsynced before the header of the next
//! segment is written, and a header is fsynced before any record that follows it. Consequently,
//! only the last segment can have a torn tail, and a sealed segment must have a successor.

use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError};
use crate::log::metadata::{LogMetadata, RecordEffect};
use crate::types::{LogEntry, LogId, Vote};

const KIND_HEADER: u8 = 1;
const KIND_ENTRY: u8 = 2;
const KIND_VOTE: u8 = 3;
const KIND_TRUNCATE: u8 = 4;
const KIND_PURGE: u8 = 5;
const KIND_COMMITTED: u8 = 6;
const KIND_SEAL: u8 = 7;
const KIND_WITNESS: u8 = 8;

/// Overhead of a record: the frame and `durable_upto`.
pub(super) const RECORD_BYTES: usize = codec::FRAME_BYTES + 8;

/// Size of a seal or a witness. This much space is kept free at the end of every segment.
pub(super) const SEAL_BYTES: u64 = RECORD_BYTES as u64;

/// The first record of a segment. It repeats the log's metadata, such as the vote, so that older
/// segments can be deleted. Persisted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SegmentHeader {
    pub(super) sequence: u64,
    pub(super) metadata: LogMetadata,
}

/// An encoded record that is ready to be written, with its effect on the log's metadata.
#[derive(Debug, Clone)]
pub(super) struct LogRecord {
    kind: u8,
    body: Vec<u8>,
    pub(super) effect: RecordEffect,
    /// For an entry, the ticket from `EntryIndex::push`. Zero for other records.
    pub(super) ticket: u64,
}

impl LogRecord {
    fn of<T: Serialize>(kind: u8, value: &T, effect: RecordEffect) -> Self {
        Self { kind, body: codec::encode(value), effect, ticket: 0 }
    }

    pub(super) fn header(header: &SegmentHeader) -> Self {
        Self::of(KIND_HEADER, header, RecordEffect::Nothing)
    }

    pub(super) fn entry(entry: &LogEntry) -> Self {
        let mut body = Vec::with_capacity(codec::USUAL_BYTES);
        codec::encode_into(entry, &mut body);
        Self { kind: KIND_ENTRY, body, effect: RecordEffect::Entry(entry.log_id), ticket: 0 }
    }

    pub(super) fn vote(vote: Vote) -> Self {
        Self::of(KIND_VOTE, &vote, RecordEffect::Vote(vote))
    }

    pub(super) fn truncate_after(last: Option<LogId>) -> Self {
        Self::of(KIND_TRUNCATE, &last, RecordEffect::TruncateAfter(last))
    }

    pub(super) fn purge(upto: LogId) -> Self {
        Self::of(KIND_PURGE, &upto, RecordEffect::Purge(upto))
    }

    pub(super) fn committed(committed: LogId) -> Self {
        Self::of(KIND_COMMITTED, &committed, RecordEffect::Committed(committed))
    }

    pub(super) fn seal() -> Self {
        Self::of(KIND_SEAL, &(), RecordEffect::Nothing)
    }

    pub(super) fn witness() -> Self {
        Self::of(KIND_WITNESS, &(), RecordEffect::Nothing)
    }

    /// Returns the size of the record on disk.
    pub(super) fn bytes(&self) -> usize {
        self.body.len() + RECORD_BYTES
    }

    /// Appends the framed record to `out`. The frame is valid only at `offset` in segment
    /// `sequence`.
    pub(super) fn write(&self, sequence: u64, offset: u64, durable_upto: u64, out: &mut Vec<u8>) {
        codec::frame(self.kind, seed(sequence, offset), out, |payload| {
            payload.extend_from_slice(&durable_upto.to_le_bytes());
            payload.extend_from_slice(&self.body);
        });
    }
}

/// Derives the checksum seed from a record's position, so that bytes from another offset or segment
/// never parse as a valid record.
fn seed(sequence: u64, offset: u64) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&sequence.to_le_bytes()), &offset.to_le_bytes())
}

/// The decoded contents of one record in a segment file of the Raft log, such as a log entry or a
/// vote.
#[derive(Debug)]
pub(super) enum RecordContent {
    SegmentHeader(SegmentHeader),
    Entry(LogEntry),
    /// A vote, a truncation, a purge or a committed id.
    Change(RecordEffect),
    Seal,
    Witness,
}

/// A decoded record with its position and size in the segment.
#[derive(Debug)]
pub(super) struct LocatedRecord {
    pub(super) content: RecordContent,
    pub(super) offset: u64,
    pub(super) bytes: usize,
    pub(super) durable_upto: u64,
}

/// Reads the record at `offset` of the segment whose number is `sequence`.
pub(super) fn read(
    segment: &[u8],
    sequence: u64,
    offset: usize,
) -> Result<LocatedRecord, CodecError> {
    let bytes = segment.get(offset..).ok_or(CodecError::Short)?;
    // The checksum is seeded with the position, so that a record from elsewhere is invalid here.
    let frame = codec::parse(bytes, seed(sequence, offset as u64))?;
    // The payload starts with the offset up to which the segment was synced when it was written.
    let (durable_upto, body) = frame.payload.split_first_chunk::<8>().ok_or(CodecError::Short)?;
    let durable_upto = u64::from_le_bytes(*durable_upto);
    let content = match frame.kind {
        KIND_HEADER => RecordContent::SegmentHeader(codec::decode(body)?),
        KIND_ENTRY => RecordContent::Entry(codec::decode(body)?),
        KIND_VOTE => RecordContent::Change(RecordEffect::Vote(codec::decode(body)?)),
        KIND_TRUNCATE => RecordContent::Change(RecordEffect::TruncateAfter(codec::decode(body)?)),
        KIND_PURGE => RecordContent::Change(RecordEffect::Purge(codec::decode(body)?)),
        KIND_COMMITTED => RecordContent::Change(RecordEffect::Committed(codec::decode(body)?)),
        KIND_SEAL => RecordContent::Seal,
        KIND_WITNESS => RecordContent::Witness,
        kind => return Err(CodecError::Payload(format!("unknown record kind {kind}"))),
    };
    Ok(LocatedRecord { content, offset: offset as u64, bytes: frame.bytes, durable_upto })
}

/// Decodes the entry in `record`, which holds the bytes at `offset` of segment `sequence`.
pub(super) fn read_entry(
    record: &[u8],
    sequence: u64,
    offset: u64,
) -> Result<LogEntry, CodecError> {
    let frame = codec::parse(record, seed(sequence, offset))?;
    let body = frame.payload.get(8..).ok_or(CodecError::Short)?;
    codec::decode(body)
}

/// Classifies the bytes that follow the last valid record of a segment.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SegmentEnd {
    /// Zeros, or the end of the file.
    Clean,
    /// Unreadable data that was never acknowledged.
    Torn,
    /// Unreadable data that was once durable, or an intact record from a newer release.
    Corrupt(CodecError),
}

/// Reads a segment up to the first unreadable byte, and classifies the remainder.
///
/// Returns the records without witnesses, an offset, and the classification. For a corrupt segment,
/// the offset is that of the corruption. Otherwise it is where the next record must be written,
/// overwriting any witness.
///
/// A witness is an empty record that proves that the records before it were synced. A torn tail is
/// a write that a crash interrupted, and that was never acknowledged.
pub(super) fn scan(segment: &[u8], sequence: u64) -> (Vec<LocatedRecord>, usize, SegmentEnd) {
    let mut records = Vec::new();
    let mut offset = 0;
    let mut append_offset = 0;
    let error = loop {
        // Segments are preallocated with zeros, so this is the unused rest.
        if segment[offset..].iter().all(|byte| *byte == 0) {
            return (records, append_offset, SegmentEnd::Clean);
        }
        match read(segment, sequence, offset) {
            Ok(LocatedRecord { content: RecordContent::Witness, bytes, .. }) => offset += bytes,
            Ok(record) => {
                offset += record.bytes;
                append_offset = offset;
                records.push(record);
            }
            Err(error) => break error,
        }
    };

    let is_corrupt = match error {
        // The checksum matches, so the record was written completely.
        CodecError::Version(_) | CodecError::Payload(_) => true,
        // This is a torn write, unless a later record shows that these bytes had been synced.
        CodecError::Short | CodecError::Checksum => was_durable(segment, sequence, offset),
    };
    if is_corrupt {
        (records, offset, SegmentEnd::Corrupt(error))
    } else {
        (records, append_offset, SegmentEnd::Torn)
    }
}

/// Returns whether a later record proves that the unreadable bytes at `offset` were once fsynced.
fn was_durable(segment: &[u8], sequence: u64, offset: usize) -> bool {
    // The length of the unreadable record cannot be trusted, so a record may start at any byte.
    (offset + 1..segment.len()).any(|later| {
        segment[later] == codec::VERSION
            && read(segment, sequence, later)
                .is_ok_and(|record| record.durable_upto > offset as u64)
    })
}
