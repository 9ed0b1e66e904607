//! Where each entry of the log is: in memory, in a segment, or both.
//!
//! Recent entries stay in memory up to a limit, and beyond it as long as they are not written. An
//! evicted entry is found by its location.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use oarlock_core::command::Command;
use oarlock_core::time::LeaseTime;
use openraft::EntryPayload;

use crate::codec::invalid;
use crate::log::metadata::LogMetadata;
use crate::log::segment::EntryLocation;
use crate::types::LogEntry;

/// One entry. It has an `entry`, a `location` or both, unless it is missing.
struct Slot {
    /// Distinguishes two entries that had the same index one after the other.
    ticket: u64,
    entry: Option<Arc<LogEntry>>,
    location: Option<EntryLocation>,
    /// Encoded size, which limits reads.
    bytes: usize,
    /// Decoded size, which limits memory; zero without an entry.
    memory_bytes: usize,
}

/// Estimates the memory of a decoded entry. Its texts are as long as encoded. Every command takes
/// as much as the largest, which for most is ten times their encoding.
fn memory_of(entry: &LogEntry, bytes: usize) -> usize {
    let commands = match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.0.commands.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    };
    bytes + size_of::<LogEntry>() + commands * size_of::<(LeaseTime, Command)>()
}

/// An entry in memory, or the location of one on disk. It can be read without the table.
pub(super) enum StoredEntry {
    Memory(Arc<LogEntry>),
    Disk(EntryLocation),
    /// Reading it fails: Raft would apply the next entry without this one.
    Missing(u64),
}

impl StoredEntry {
    pub(super) fn read(self) -> io::Result<LogEntry> {
        match self {
            Self::Memory(entry) => Ok(Arc::unwrap_or_clone(entry)),
            Self::Disk(location) => location.read(),
            Self::Missing(index) => Err(invalid(format!("entry {index} of the log is missing"))),
        }
    }
}

#[derive(Default)]
pub(super) struct EntryIndex {
    /// Index of the first slot; meaningless while there is none.
    first: u64,
    slots: VecDeque<Slot>,
    /// Slots below this index are evicted, the others are in memory.
    memory_from: u64,
    /// Approximate memory of the entries that are kept.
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

    fn position(&self, index: u64) -> Option<usize> {
        let position = usize::try_from(index.checked_sub(self.first)?).ok()?;
        (position < self.slots.len()).then_some(position)
    }

    /// Adds the entry after the last one and returns the ticket to place it with.
    pub(super) fn push(&mut self, entry: Arc<LogEntry>, bytes: usize) -> u64 {
        self.push_slot(entry.log_id.index, Some(entry), bytes)
    }

    /// Adds an entry that older segments should hold. It is missing until a purge covers it.
    pub(super) fn push_missing(&mut self, index: u64) {
        self.push_slot(index, None, 0);
        self.memory_from = index + 1;
    }

    fn push_slot(&mut self, index: u64, entry: Option<Arc<LogEntry>>, bytes: usize) -> u64 {
        if self.slots.is_empty() {
            self.first = index;
            self.memory_from = index;
        }
        debug_assert_eq!(index, self.end(), "the caller checked that entries follow each other");
        self.next_ticket += 1;
        let ticket = self.next_ticket;
        let memory_bytes = entry.as_ref().map_or(0, |entry| memory_of(entry, bytes));
        self.slots.push_back(Slot { ticket, entry, location: None, bytes, memory_bytes });
        self.memory_bytes += memory_bytes;
        ticket
    }

    /// Notes where an entry was written. From now on it may be evicted. Ignores an entry that was
    /// truncated, purged or replaced meanwhile.
    pub(super) fn set_location(&mut self, index: u64, ticket: u64, location: EntryLocation) {
        if let Some(slot) = self.position(index).and_then(|position| self.slots.get_mut(position))
            && slot.ticket == ticket
        {
            slot.location = Some(location);
        }
        self.evict();
    }

    fn evict(&mut self) {
        while self.memory_bytes > self.memory_bytes_max {
            let Some(position) = self.position(self.memory_from) else { return };
            let slot = &mut self.slots[position];
            if slot.location.is_none() {
                return;
            }
            slot.entry = None;
            self.memory_bytes -= std::mem::take(&mut slot.memory_bytes);
            self.memory_from += 1;
        }
    }

    /// Removes the entries that the log no longer has.
    pub(super) fn trim_to(&mut self, metadata: &LogMetadata) {
        if let (Some(first), Some(last)) = (metadata.first, metadata.last) {
            self.purge_before(first);
            self.truncate_from(last.index + 1);
        } else {
            self.truncate_from(0);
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

    /// Returns the entries of `start..end` that the log has. Stops once they exceed `bytes_max`,
    /// but not before the first.
    pub(super) fn find(&self, start: u64, end: u64, bytes_max: usize) -> Vec<StoredEntry> {
        let start = start.max(self.first);
        let end = end.min(self.end());
        let mut found = Vec::new();
        let mut bytes = 0;
        for index in start..end {
            let Some(slot) = self.position(index).map(|position| &self.slots[position]) else {
                break;
            };
            bytes += slot.bytes;
            if bytes > bytes_max && !found.is_empty() {
                break;
            }
            match (&slot.entry, &slot.location) {
                (Some(entry), _) => found.push(StoredEntry::Memory(Arc::clone(entry))),
                (None, Some(location)) => found.push(StoredEntry::Disk(location.clone())),
                (None, None) => found.push(StoredEntry::Missing(index)),
            }
        }
        found
    }

    /// Returns the first entry that is neither in memory nor in a segment.
    pub(super) fn missing(&self) -> Option<u64> {
        let lost = |slot: &Slot| slot.entry.is_none() && slot.location.is_none();
        self.slots.iter().zip(self.first..).find(|(slot, _)| lost(slot)).map(|(_, index)| index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_entry_is_an_error_and_no_end_of_the_log() {
        let mut table = EntryIndex::new(usize::MAX);
        table.push_missing(7);
        let read: Vec<_> =
            table.find(7, 8, usize::MAX).into_iter().map(StoredEntry::read).collect();
        assert!(matches!(&read[..], [Err(error)] if error.to_string().contains("entry 7")));
    }
}
