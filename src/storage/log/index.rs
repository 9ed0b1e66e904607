//! The in-memory index of log entries, which also caches the most recent ones.
//!
//! A new entry exists only in the cache. After the writer has fsynced it, it also has a location on
//! disk. When the cache exceeds its limit, the oldest entries are evicted and later read from their
//! locations. An entry that is not written yet is never evicted, so the cache can temporarily
//! exceed the limit.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use oarlock_core::command::Command;
use oarlock_core::time::LeaseTime;
use openraft::EntryPayload;

use crate::codec::invalid;
use crate::log::metadata::LogMetadata;
use crate::log::segment::EntryLocation;
use crate::types::{LogEntry, LogId};

/// The index slot of one entry. It has a cached `entry`, a `location`, or both. A slot with neither
/// represents an entry from a missing segment.
struct Slot {
    /// A unique number for this slot. After a truncation, a new entry can reuse the log index while
    /// the old entry is still being written. The ticket prevents the old entry's location from
    /// being assigned to the new one.
    ticket: u64,
    entry: Option<Arc<LogEntry>>,
    location: Option<EntryLocation>,
    /// Encoded size, which counts towards the limit of a read.
    bytes: usize,
    /// Encoded size of all earlier entries, counted from an arbitrary entry.
    bytes_before: u64,
    /// Decoded size, which counts towards the cache limit. Zero after eviction.
    memory_bytes: usize,
}

/// Estimates the memory usage of a decoded entry. Strings take as much space as in the encoding.
/// Each command takes the size of the largest enum variant, which is about ten times the encoded
/// size of most commands.
fn memory_of(entry: &LogEntry, bytes: usize) -> usize {
    let payload_bytes = match &entry.payload {
        EntryPayload::Normal(proposal) => {
            let commands = proposal.entry().commands.len();
            commands * size_of::<(LeaseTime, Command)>() + proposal.compact_bytes()
        }
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    };
    bytes + size_of::<LogEntry>() + payload_bytes
}

/// A reference to a cached or on-disk entry, which can be read after the log's mutex is released.
pub(super) enum StoredEntry {
    Memory(Arc<LogEntry>),
    Disk(EntryLocation),
    /// The entry is lost. Reading it must fail, because Raft would otherwise skip it and apply the
    /// next entry.
    Missing(u64),
}

impl StoredEntry {
    pub(super) fn read(self) -> io::Result<LogEntry> {
        match self {
            Self::Memory(entry) => Ok(Arc::unwrap_or_clone(entry)),
            Self::Disk(location) => location.read(),
            Self::Missing(index) => Err(invalid(format!("log entry {index} is missing"))),
        }
    }
}

/// Maps each log index to a cached entry, to a location on disk, or to both.
#[derive(Default)]
pub(super) struct EntryIndex {
    /// Index of the first slot; meaningless while there is none.
    first: u64,
    slots: VecDeque<Slot>,
    /// Slots below this index are evicted, the others are in memory.
    memory_from: u64,
    /// Approximate memory usage of the cached entries.
    pub(super) memory_bytes: usize,
    memory_bytes_max: usize,
    next_ticket: u64,
}

impl EntryIndex {
    pub(super) fn new(memory_bytes_max: usize) -> Self {
        Self { memory_bytes_max, ..Self::default() }
    }

    fn end(&self) -> u64 {
        self.first + self.slots.len() as u64
    }

    /// Returns whether the index is empty, or `last` has its last slot.
    pub(super) fn ends_at(&self, last: Option<LogId>) -> bool {
        self.slots.is_empty() || last.is_some_and(|last| last.index + 1 == self.end())
    }

    fn position(&self, index: u64) -> Option<usize> {
        let position = usize::try_from(index.checked_sub(self.first)?).ok()?;
        (position < self.slots.len()).then_some(position)
    }

    /// Appends an entry, and returns the ticket to pass to [`Self::set_location`].
    pub(super) fn push(&mut self, entry: Arc<LogEntry>, bytes: usize) -> u64 {
        self.push_slot(entry.log_id.index, Some(entry), bytes)
    }

    /// Appends a placeholder for an entry whose segment no longer exists. Recovery fails unless a
    /// later purge record removes the placeholder.
    pub(super) fn push_missing(&mut self, index: u64) {
        debug_assert_eq!(self.memory_bytes, 0, "missing entries must precede all cached ones");
        self.push_slot(index, None, 0);
        self.memory_from = index + 1;
    }

    fn push_slot(&mut self, index: u64, entry: Option<Arc<LogEntry>>, bytes: usize) -> u64 {
        if self.slots.is_empty() {
            self.first = index;
            self.memory_from = index;
        }
        debug_assert_eq!(index, self.end(), "log entries must be consecutive");

        self.next_ticket += 1;
        let ticket = self.next_ticket;
        let memory_bytes = entry.as_ref().map_or(0, |entry| memory_of(entry, bytes));
        let bytes_before = self.bytes_before(index);
        let location = None;
        self.slots.push_back(Slot { ticket, entry, location, bytes, bytes_before, memory_bytes });
        self.memory_bytes += memory_bytes;
        ticket
    }

    /// Records where an entry was written, which makes it eligible for eviction. Ignores an entry
    /// that has been truncated, purged or replaced since it was pushed.
    pub(super) fn set_location(&mut self, index: u64, ticket: u64, location: EntryLocation) {
        if let Some(position) = self.position(index)
            && self.slots[position].ticket == ticket
        {
            debug_assert!(self.slots[position].location.is_none(), "an entry must be written once");
            self.slots[position].location = Some(location);
        }
        self.evict();
    }

    /// Evicts the oldest cached entries until the cache is within its limit.
    fn evict(&mut self) {
        while self.memory_bytes > self.memory_bytes_max {
            let Some(position) = self.position(self.memory_from) else { return };
            let slot = &mut self.slots[position];
            // The cache has the only copy of an entry that is not written yet.
            if slot.location.is_none() {
                return;
            }
            debug_assert!(slot.entry.is_some(), "slots from `memory_from` on must be cached");
            slot.entry = None;
            self.memory_bytes -= std::mem::take(&mut slot.memory_bytes);
            self.memory_from += 1;
        }
    }

    /// Removes the slots outside the range of entries in `metadata`.
    pub(super) fn trim_to(&mut self, metadata: &LogMetadata) {
        if let (Some(first), Some(last)) = (metadata.first, metadata.last) {
            self.purge_before(first);
            self.truncate_from(last.index + 1);
        } else {
            self.truncate_from(0);
            debug_assert_eq!(self.memory_bytes, 0, "an empty index must count no memory");
        }
    }

    fn truncate_from(&mut self, index: u64) {
        while self.end() > index {
            let Some(slot) = self.slots.pop_back() else { return };
            self.memory_bytes -= slot.memory_bytes;
        }
        self.memory_from = self.memory_from.min(self.end());
    }

    fn purge_before(&mut self, index: u64) {
        while self.first < index {
            let Some(slot) = self.slots.pop_front() else { return };
            self.first += 1;
            self.memory_bytes -= slot.memory_bytes;
        }
        self.memory_from = self.memory_from.max(self.first);
    }

    /// Returns the existing entries in `start..end`. Stops before their total size exceeds
    /// `bytes_max`, but always includes the first entry.
    pub(super) fn find(&self, start: u64, end: u64, bytes_max: usize) -> Vec<StoredEntry> {
        let start = start.max(self.first);
        let end = end.min(self.end());

        let mut entries = Vec::new();
        let mut bytes = 0;
        for index in start..end {
            let Some(position) = self.position(index) else { break };
            let slot = &self.slots[position];
            bytes += slot.bytes;
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(match (&slot.entry, &slot.location) {
                (Some(entry), _) => StoredEntry::Memory(Arc::clone(entry)),
                (None, Some(location)) => StoredEntry::Disk(location.clone()),
                (None, None) => StoredEntry::Missing(index),
            });
        }
        entries
    }

    /// Returns the encoded size of the existing entries in `start..end`.
    pub(super) fn bytes_in(&self, start: u64, end: u64) -> u64 {
        self.bytes_before(end).saturating_sub(self.bytes_before(start))
    }

    /// Returns [`Slot::bytes_before`] for any index, also one outside the log.
    fn bytes_before(&self, index: u64) -> u64 {
        match self.position(index.max(self.first)) {
            Some(position) => self.slots[position].bytes_before,
            None => self.slots.back().map_or(0, |last| last.bytes_before + last.bytes as u64),
        }
    }

    /// Returns the first entry that is neither in memory nor in a segment.
    pub(super) fn missing(&self) -> Option<u64> {
        let position =
            self.slots.iter().position(|slot| slot.entry.is_none() && slot.location.is_none())?;
        Some(self.first + position as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_missing_entry_fails() {
        let mut table = EntryIndex::new(usize::MAX);
        table.push_missing(7);
        let read: Vec<_> =
            table.find(7, 8, usize::MAX).into_iter().map(StoredEntry::read).collect();
        assert!(matches!(&read[..], [Err(error)] if error.to_string().contains("entry 7")));
    }
}
