//! The records of the log's stream, and reading one segment back.
//!
//! ```text
//!  segment: [header][record][record]…[seal or witness][zeros to the end]
//!  record:  frame(kind, seed = place, payload = [durable_upto u64 LE][body])
//! ```
//!
//! `durable_upto` is the offset up to which the segment was known to be synced when the record was
//! written. That tells the two kinds of damage apart: an unreadable spot beyond every such offset
//! was never acknowledged and is a torn tail; one before it was durable once and is damage that
//! must not be cut away. What no later record vouches for cannot be told apart from a torn tail. So
//! an idle writer leaves a witness behind the last group: a record without effect and without a
//! sync of its own, which the next group overwrites. Only what was written in the moment of a power
//! cut, or is lost together with its witness, is left without one.
//!
//! A header is synced alone, and a seal before the header of the next segment is written: so only
//! the last segment can have a torn tail, and a sealed one must have a successor.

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

/// Bytes of a record around its body.
pub(super) const RECORD_BYTES: usize = codec::FRAME_BYTES + 8;

/// Bytes of a seal, and of a witness: kept free at the end of every segment.
pub(super) const SEAL_BYTES: u64 = RECORD_BYTES as u64;

/// First record of a segment: all that must outlive the segments before it. Persisted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SegmentHeader {
    pub(super) sequence: u64,
    pub(super) metadata: LogMetadata,
}

/// A record to be written: its kind, encoded body and effect.
#[derive(Debug, Clone)]
pub(super) struct LogRecord {
    kind: u8,
    body: Vec<u8>,
    pub(super) effect: RecordEffect,
    /// An entry's ticket in the table; zero for other records.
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

    /// Bytes of the record in a segment.
    pub(super) fn bytes(&self) -> usize {
        self.body.len() + RECORD_BYTES
    }

    /// Appends the record to a segment's pending bytes, for its place there.
    pub(super) fn write(&self, sequence: u64, offset: u64, durable_upto: u64, out: &mut Vec<u8>) {
        codec::frame(self.kind, seed(sequence, offset), out, |payload| {
            payload.extend_from_slice(&durable_upto.to_le_bytes());
            payload.extend_from_slice(&self.body);
        });
    }
}

/// Ties a record to its place, so that bytes of another place or segment never read as a record.
fn seed(sequence: u64, offset: u64) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&sequence.to_le_bytes()), &offset.to_le_bytes())
}

/// A record as read back.
#[derive(Debug)]
pub(super) enum RecordContent {
    SegmentHeader(SegmentHeader),
    Entry(LogEntry),
    /// A vote, a truncation, a purge or a committed id.
    Change(RecordEffect),
    Seal,
    Witness,
}

/// A record and the place it came from.
#[derive(Debug)]
pub(super) struct LocatedRecord {
    pub(super) content: RecordContent,
    pub(super) offset: u64,
    pub(super) bytes: usize,
    pub(super) durable_upto: u64,
}

/// Reads the record at `offset` of a segment.
pub(super) fn read(
    segment: &[u8],
    sequence: u64,
    offset: usize,
) -> Result<LocatedRecord, CodecError> {
    let bytes = segment.get(offset..).ok_or(CodecError::Short)?;
    let frame = codec::parse(bytes, seed(sequence, offset as u64))?;
    let (durable, body) = frame.payload.split_first_chunk::<8>().ok_or(CodecError::Short)?;
    let content = match frame.kind {
        KIND_HEADER => RecordContent::SegmentHeader(codec::decode(body)?),
        KIND_ENTRY => RecordContent::Entry(codec::decode(body)?),
        KIND_VOTE => RecordContent::Change(RecordEffect::Vote(codec::decode(body)?)),
        KIND_TRUNCATE => RecordContent::Change(RecordEffect::TruncateAfter(codec::decode(body)?)),
        KIND_PURGE => RecordContent::Change(RecordEffect::Purge(codec::decode(body)?)),
        KIND_COMMITTED => RecordContent::Change(RecordEffect::Committed(codec::decode(body)?)),
        KIND_SEAL => RecordContent::Seal,
        KIND_WITNESS => RecordContent::Witness,
        kind => return Err(CodecError::Payload(format!("record kind {kind} is not known"))),
    };
    let durable_upto = u64::from_le_bytes(*durable);
    Ok(LocatedRecord { content, offset: offset as u64, bytes: frame.bytes, durable_upto })
}

pub(super) fn read_entry(
    record: &[u8],
    sequence: u64,
    offset: u64,
) -> Result<LogEntry, CodecError> {
    let frame = codec::parse(record, seed(sequence, offset))?;
    let body = frame.payload.get(8..).ok_or(CodecError::Short)?;
    codec::decode(body)
}

/// How the readable part of a segment ends.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SegmentEnd {
    /// Zeros, or the end of the file.
    Clean,
    /// Something unreadable that was never acknowledged.
    Torn,
    /// Something unreadable that was durable once.
    Corrupt(CodecError),
}

/// Reads the records of a segment up to the first unreadable spot, and says what that spot is. The
/// returned offset is that of the damage, or else the place of the next record, which overwrites a
/// witness.
pub(super) fn scan(segment: &[u8], sequence: u64) -> (Vec<LocatedRecord>, usize, SegmentEnd) {
    let mut records = Vec::new();
    let mut offset = 0;
    let mut end_at = 0;
    let error = loop {
        if segment[offset..].iter().all(|byte| *byte == 0) {
            return (records, end_at, SegmentEnd::Clean);
        }
        match read(segment, sequence, offset) {
            Ok(LocatedRecord { content: RecordContent::Witness, bytes, .. }) => offset += bytes,
            Ok(record) => {
                offset += record.bytes;
                end_at = offset;
                records.push(record);
            }
            Err(error) => break error,
        }
    };
    let is_corrupt = match error {
        CodecError::Version(_) | CodecError::Payload(_) => true,
        CodecError::Short | CodecError::Checksum => (offset + 1..segment.len()).any(|later| {
            segment[later] == codec::VERSION
                && read(segment, sequence, later)
                    .is_ok_and(|record| record.durable_upto > offset as u64)
        }),
    };
    if is_corrupt {
        (records, offset, SegmentEnd::Corrupt(error))
    } else {
        (records, end_at, SegmentEnd::Torn)
    }
}
