//! Finds a tombstone by its lease or session id.
//!
//! Every acquire checks that its id is not among millions of tombstones, and every release
//! adds one. A hash table rules out a new id by reading one control byte per entry, which mostly
//! stays in the CPU cache. Entries store part of the hash rather than the id, so the table can grow
//! without reading the tombstones, and the caller compares the id.
//!
//! The hash is unkeyed, so the index accepts only a [`Subject`], whose id a server has generated.
//!
//! The index is split into many small tables, so that no single command pays for a large resize. It
//! is never iterated, so hash order cannot affect the state.

use alloc::vec;
use alloc::vec::Vec;
use core::fmt;

use hashbrown::HashTable;

use crate::collections::id_map::SearchKey;
use crate::types::ids::Subject;

/// One table for each value of a byte.
const TABLES: usize = 1 << u8::BITS;

/// Selects one of the two tombstone logs: `Answers` for tombstones with a request id, `Recent` for
/// those without.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogKind {
    RequestTombstones,
    PlainTombstones,
}

/// The position of a tombstone in 32 bits. From the highest to the lowest, they hold its log, the
/// low [`CHUNK_BITS`] of its chunk number, and its offset in the chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TombstonePos(u32);

/// Enough to tell the chunks of one log apart, because a log never has 2^23 chunks at once.
const CHUNK_BITS: u32 = 23;
const CHUNK_MASK: u64 = (1 << CHUNK_BITS) - 1;

impl TombstonePos {
    pub(crate) fn new(kind: LogKind, chunk: u64, offset: u8) -> Self {
        let log = u32::from(kind == LogKind::PlainTombstones);
        let chunk = u32::try_from(chunk & CHUNK_MASK).unwrap_or_default();
        Self((log << CHUNK_BITS | chunk) << u8::BITS | u32::from(offset))
    }

    pub(crate) fn kind(self) -> LogKind {
        if self.0 >> (CHUNK_BITS + u8::BITS) == 0 {
            LogKind::RequestTombstones
        } else {
            LogKind::PlainTombstones
        }
    }

    /// Returns the chunk number, given that of the oldest chunk in the log.
    pub(crate) fn chunk(self, first: u64) -> u64 {
        let distance = u64::from(self.0 >> u8::BITS).wrapping_sub(first) & CHUNK_MASK;
        first.saturating_add(distance)
    }

    pub(crate) fn offset(self) -> usize {
        let [.., offset] = self.0.to_be_bytes();
        offset.into()
    }
}

/// One entry of the hash table that finds the tombstone of an ended lease or session by its ID. To
/// save memory, it stores part of the ID's hash instead of the ID.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Slot {
    hash: u32,
    tombstone_pos: TombstonePos,
}

impl Slot {
    #[expect(clippy::trivially_copy_pass_by_ref, reason = "the hash table passes a reference")]
    fn wide_hash(&self) -> u64 {
        widened(self.hash)
    }
}

/// A hash index from lease and session ids to the positions of their tombstones.
#[derive(Clone)]
pub(crate) struct TombstoneIndex {
    tables: Vec<HashTable<Slot>>,
}

impl Default for TombstoneIndex {
    fn default() -> Self {
        Self { tables: vec![HashTable::new(); TABLES] }
    }
}

impl fmt::Debug for TombstoneIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EndIndex").field("len", &self.len()).finish()
    }
}

/// Returns the table of an id and its hash within that table.
fn locate(key: SearchKey) -> (usize, u32) {
    let [table, hash @ .., _, _, _] = key.mixed().to_be_bytes();
    (usize::from(table), u32::from_be_bytes(hash))
}

/// Duplicates the hash into both halves, because `HashTable` uses the highest and the lowest bits.
fn widened(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

/// Moves the entries to the smallest table that has capacity for 12.5 % more.
///
/// Removed entries leave markers that use up the capacity of a `HashTable`. It would then double
/// unless it is half empty, so under a steady load it would end up twice as large as necessary.
fn rebuild(table: &mut HashTable<Slot>) {
    let smallest = HashTable::with_capacity(table.len().saturating_add(table.len() / 8));
    for slot in core::mem::replace(table, smallest) {
        table.insert_unique(slot.wide_hash(), slot, Slot::wide_hash);
    }
}

impl TombstoneIndex {
    pub(crate) fn len(&self) -> usize {
        self.tables.iter().map(HashTable::len).sum()
    }

    /// Returns the positions of the tombstones whose hash matches this key, in arbitrary order.
    pub(crate) fn candidates(&self, key: SearchKey) -> impl Iterator<Item = TombstonePos> {
        let (table, hash) = locate(key);
        let slots = self
            .tables
            .get(table)
            .into_iter()
            .flat_map(move |table| table.iter_hash(widened(hash)));
        slots.filter(move |slot| slot.hash == hash).map(|slot| slot.tombstone_pos)
    }

    pub(crate) fn insert(&mut self, subject: Subject, tombstone_pos: TombstonePos) {
        let (table, hash) = locate(SearchKey::of(subject));
        let Some(table) = self.tables.get_mut(table) else { return };

        // A full table would double by itself, which is often more than it needs.
        if table.len() == table.capacity() {
            rebuild(table);
        }
        table.insert_unique(widened(hash), Slot { hash, tombstone_pos }, Slot::wide_hash);
    }

    /// Removes an entry, and shrinks the table after a burst.
    pub(crate) fn remove(&mut self, subject: Subject, tombstone_pos: TombstonePos) {
        let (table, hash) = locate(SearchKey::of(subject));
        let Some(table) = self.tables.get_mut(table) else { return };
        if let Ok(entry) =
            table.find_entry(widened(hash), |slot| slot.tombstone_pos == tombstone_pos)
        {
            entry.remove();
        }
        if table.len() < table.capacity() / 8 {
            rebuild(table);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::{LeaseId, SessionId};

    fn tombstone_pos(chunk: u64) -> TombstonePos {
        TombstonePos::new(LogKind::RequestTombstones, chunk, 0)
    }

    fn subject(number: u64) -> Subject {
        Subject::Lease(LeaseId(number.into()))
    }

    fn bytes(index: &TombstoneIndex) -> usize {
        index.tables.iter().map(HashTable::allocation_size).sum()
    }

    #[test]
    fn position_survives_wraparound_of_chunk_bits() {
        let first = (5 << CHUNK_BITS) - 2;
        for kind in [LogKind::RequestTombstones, LogKind::PlainTombstones] {
            for chunk in first..first + 4 {
                let pos = TombstonePos::new(kind, chunk, u8::MAX);
                assert_eq!((pos.kind(), pos.chunk(first), pos.offset()), (kind, chunk, 255));
            }
        }
    }

    #[test]
    fn tombstone_index_does_not_grow_under_steady_load() {
        const RETAINED: u64 = 190_000;
        let mut index = TombstoneIndex::default();
        for number in 0..10 * RETAINED {
            index.insert(subject(number), tombstone_pos(number));
            if let Some(oldest) = number.checked_sub(RETAINED) {
                index.remove(subject(oldest), tombstone_pos(oldest));
            }
        }
        assert!(bytes(&index) < 16 * index.len(), "{}", bytes(&index));
    }

    #[test]
    fn colliding_tombstones_are_removed_independently() {
        let (lease, session) = (Subject::Lease(LeaseId(7)), Subject::Session(SessionId(7)));
        let mut index = TombstoneIndex::default();
        index.insert(lease, tombstone_pos(1));
        index.insert(session, tombstone_pos(2));
        assert_eq!(index.candidates(SearchKey::of(lease)).count(), 2);
        index.remove(session, tombstone_pos(2));
        assert!(index.candidates(SearchKey::of(lease)).eq([tombstone_pos(1)]));
    }

    #[test]
    fn tombstone_index_shrinks_after_burst() {
        let mut index = TombstoneIndex::default();
        (0..100_000).for_each(|number| index.insert(subject(number), tombstone_pos(number)));
        assert!(bytes(&index) < 24 * 100_000, "{}", bytes(&index));
        (0..99_000).for_each(|number| index.remove(subject(number), tombstone_pos(number)));
        assert!(bytes(&index) < 300 * 1_000, "{}", bytes(&index));
        assert_eq!(index.len(), 1_000);
        for number in 99_000..100_000 {
            assert!(index.candidates(SearchKey::of(subject(number))).eq([tombstone_pos(number)]));
        }
    }
}
