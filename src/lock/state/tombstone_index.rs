//! Finds a remembered end by the id of its lease or session.
//!
//! Every acquire looks for a new id among up to two million ends, and every release adds one. A
//! hash table answers the first from one byte per end, which mostly stays in the cache. It keeps a
//! part of each hash and no id, so it grows without reading the ends, and the caller compares the
//! id. There are many small tables, so that no single command pays for a large resize. Nothing
//! iterates over them.

use alloc::vec;
use alloc::vec::Vec;
use core::fmt;

use hashbrown::HashTable;

use crate::collections::id_map::mixed;
use crate::types::ids::Subject;

/// One table for each value of a byte.
const TABLES: usize = 1 << u8::BITS;

/// One of the two logs of ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogKind {
    Answers,
    Recent,
}

/// The position of an end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
// Aligned like a u32, so that a slot has 16 bytes.
#[repr(Rust, packed(4))]
pub(crate) struct TombstonePos {
    pub(crate) kind: LogKind,
    pub(crate) chunk: u64,
    pub(crate) offset: u16,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Slot {
    hash: u32,
    tombstone_pos: TombstonePos,
}

impl Slot {
    fn wide_hash(&self) -> u64 {
        widened(self.hash)
    }
}

/// The positions of all remembered ends.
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

/// The table of an id, and its hash there.
fn locate(subject: Subject) -> (usize, u32) {
    let [table, hash @ .., _, _, _] = mixed(subject).to_be_bytes();
    (usize::from(table), u32::from_be_bytes(hash))
}

/// A table uses the highest and the lowest bits of 64.
fn widened(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

impl TombstoneIndex {
    pub(crate) fn len(&self) -> usize {
        self.tables.iter().map(HashTable::len).sum()
    }

    /// The positions of ends with the hash of this id, in no order.
    pub(crate) fn candidates(&self, subject: Subject) -> impl Iterator<Item = TombstonePos> {
        let (table, hash) = locate(subject);
        let slots =
            self.tables.get(table).into_iter().flat_map(move |it| it.iter_hash(widened(hash)));
        slots.filter(move |slot| slot.hash == hash).map(|slot| slot.tombstone_pos)
    }

    pub(crate) fn insert(&mut self, subject: Subject, tombstone_pos: TombstonePos) {
        let (table, hash) = locate(subject);
        let Some(table) = self.tables.get_mut(table) else { return };
        table.insert_unique(widened(hash), Slot { hash, tombstone_pos }, Slot::wide_hash);
    }

    /// Removes an end, and gives back the memory of a burst.
    pub(crate) fn remove(&mut self, subject: Subject, tombstone_pos: TombstonePos) {
        let (table, hash) = locate(subject);
        let Some(table) = self.tables.get_mut(table) else { return };
        if let Ok(found) =
            table.find_entry(widened(hash), |slot| slot.tombstone_pos == tombstone_pos)
        {
            found.remove();
        }
        if table.len() < table.capacity() / 8 {
            table.shrink_to(table.len().saturating_mul(2), Slot::wide_hash);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::{LeaseId, SessionId};

    fn tombstone_pos(chunk: u64) -> TombstonePos {
        TombstonePos { kind: LogKind::Answers, chunk, offset: 0 }
    }

    #[test]
    fn colliding_tombstones_are_removed_independently() {
        let (lease, session) = (Subject::Lease(LeaseId(7)), Subject::Session(SessionId(7)));
        let mut index = TombstoneIndex::default();
        index.insert(lease, tombstone_pos(1));
        index.insert(session, tombstone_pos(2));
        assert_eq!(index.candidates(lease).count(), 2);
        index.remove(session, tombstone_pos(2));
        assert!(index.candidates(lease).eq([tombstone_pos(1)]));
    }

    #[test]
    fn tombstone_index_shrinks_after_burst() {
        let subject = |number: u64| Subject::Lease(LeaseId(number.into()));
        let bytes = |index: &TombstoneIndex| {
            index.tables.iter().map(HashTable::allocation_size).sum::<usize>()
        };
        let mut index = TombstoneIndex::default();
        (0..100_000).for_each(|number| index.insert(subject(number), tombstone_pos(number)));
        assert!(bytes(&index) < 40 * 100_000, "{}", bytes(&index));
        (0..99_000).for_each(|number| index.remove(subject(number), tombstone_pos(number)));
        assert!(bytes(&index) < 300 * 1_000, "{}", bytes(&index));
        assert_eq!(index.len(), 1_000);
        assert!(
            (99_000..100_000)
                .all(|number| index.candidates(subject(number)).eq([tombstone_pos(number)]))
        );
    }
}
