//! Read-only access to the log of a stopped node, for restores.

use std::io;

use crate::disk::Files;
use crate::log::LogOptions;
use crate::log::index::{EntryIndex, StoredEntry};
use crate::log::metadata::LogMetadata;
use crate::log::recovery::read_all;
use crate::types::{LogEntry, LogId};

/// A log that has been replayed and validated without modifying its files.
pub(crate) struct OfflineLog {
    metadata: LogMetadata,
    entry_index: EntryIndex,
}

impl OfflineLog {
    /// Reads the log. Fails if durable data is corrupt. A torn tail is ignored but not repaired.
    pub(crate) fn read(files: &dyn Files) -> io::Result<Self> {
        let (recovered, _repairs) = read_all(files, LogOptions::default().cache_bytes)?;
        Ok(Self { metadata: recovered.metadata, entry_index: recovered.entry_index })
    }

    /// Returns the index of the oldest entry, or zero if there is none.
    pub(crate) fn first(&self) -> u64 {
        self.metadata.first.unwrap_or(0)
    }

    /// Returns the last id in the log, or the last purged one if there is no entry.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.metadata.last
    }

    /// Returns the id of the last purged entry.
    pub(crate) fn purged(&self) -> Option<LogId> {
        self.metadata.purged
    }

    /// Returns the entries from index `from` to the end. A missing entry yields an error.
    pub(crate) fn entries(
        &self,
        from: u64,
    ) -> impl DoubleEndedIterator<Item = io::Result<LogEntry>> {
        let end = self.metadata.last.map_or(0, |last| last.index + 1);
        (from..end).map(|index| {
            let entry = self.entry_index.find(index, index + 1, usize::MAX).pop();
            entry.unwrap_or(StoredEntry::Missing(index)).read()
        })
    }
}
