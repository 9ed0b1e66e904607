//! The files of the log, and the places of entries in them.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use crate::codec::invalid;
use crate::disk::FileHandle;
use crate::log::record;
use crate::types::LogEntry;

/// Where an entry's record is. It holds the file open, so that a read can outlive the file's name.
#[derive(Clone)]
pub(super) struct EntryLocation {
    pub(super) file: Arc<dyn FileHandle>,
    pub(super) sequence: u64,
    pub(super) offset: u64,
    pub(super) bytes: usize,
}

impl EntryLocation {
    pub(super) fn read(&self) -> io::Result<LogEntry> {
        let mut bytes = vec![0; self.bytes];
        self.file.read_at(&mut bytes, self.offset)?;
        record::read_entry(&bytes, self.sequence, self.offset).map_err(|error| {
            let name = segment_name(self.sequence);
            invalid(format!("read the log: {name} at byte {}: {error}", self.offset))
        })
    }
}

pub(super) struct Segment {
    pub(super) sequence: u64,
    pub(super) file: Arc<dyn FileHandle>,
    /// Bytes of the file.
    pub(super) size: u64,
    /// Highest entry index ever written to it. Entries are only removed with their segment.
    pub(super) index_max: Option<u64>,
}

/// Returns the number of some segments, and their bytes.
pub(super) fn sizes(segments: &VecDeque<Segment>) -> (usize, u64) {
    (segments.len(), segments.iter().map(|segment| segment.size).sum())
}

pub(super) fn segment_name(sequence: u64) -> String {
    format!("log-{sequence:016x}.seg")
}
