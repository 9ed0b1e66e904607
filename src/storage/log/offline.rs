//! The log of a stopped node, read without a change to its files.

use std::io;

use crate::codec::invalid;
use crate::disk::Files;
use crate::log::LogOptions;
use crate::log::index::{EntryIndex, StoredEntry};
use crate::log::metadata::LogMetadata;
use crate::log::recovery::read_all;
use crate::types::{LogEntry, LogId};

/// A log that is read and checked as a whole.
pub(crate) struct OfflineLog {
    metadata: LogMetadata,
    table: EntryIndex,
}

impl OfflineLog {
    /// Reads the log. Fails if anything durable is damaged. Does not repair what a crash left behind.
    pub(crate) fn read(files: &dyn Files) -> io::Result<Self> {
        let (recovered, _to_repair) = read_all(files, LogOptions::default().cache_bytes)?;
        Ok(Self { metadata: recovered.metadata, table: recovered.table })
    }

    /// Returns the index of the oldest entry, or zero if there is none.
    pub(crate) fn first(&self) -> u64 {
        self.metadata.first.unwrap_or(0)
    }

    /// Returns the last id in the log, or the last purged one if there is no entry.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.metadata.last
    }

    /// Returns the newest entry that was purged.
    pub(crate) fn purged(&self) -> Option<LogId> {
        self.metadata.purged
    }

    /// Returns all entries from this index to the last one. An index without an entry is an error.
    pub(crate) fn entries(
        &self,
        from: u64,
    ) -> impl DoubleEndedIterator<Item = io::Result<LogEntry>> {
        let end = self.metadata.last.map_or(0, |last| last.index + 1);
        (from..end).map(|index| {
            let found = self.table.find(index, index + 1, usize::MAX).pop();
            found.map_or_else(
                || Err(invalid(format!("entry {index} of the log is missing"))),
                StoredEntry::read,
            )
        })
    }
}
