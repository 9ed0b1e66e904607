//! Tracks which rows changed since the store last took them.
//!
//! The rules only mark rows here; a row is built when the store takes it. A row that is created and
//! deleted between two calls leaves no trace, so a lock that is taken and released in that time
//! costs no write. Locks and leases change with every command, so they are marked by their places,
//! which needs no search. All other rows are marked by their keys.

use alloc::collections::btree_map::Entry;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::collections::block_deque::BlockDeque;
use crate::collections::block_vec::BlockVec;
use crate::collections::slab::{NO_SLOT, SlotId, index};
use crate::state::row_key::{Meta, RowKey};
use crate::types::ids::{LeaseId, LockName};

/// Whether the store may have a row under a marked key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    HandedOut,
    Fresh,
}

/// The marked rows, and the last `Meta` that the store took.
#[derive(Debug, Clone, Default)]
pub(crate) struct DirtyRows {
    pub(crate) locks: DirtySlots<LockName>,
    pub(crate) leases: DirtySlots<LeaseId>,
    others: BTreeMap<RowKey, Origin>,
    pub(crate) meta: Option<Meta>,
}

impl DirtyRows {
    pub(crate) fn created(&mut self, key: RowKey) {
        self.others.entry(key).or_insert(Origin::Fresh);
    }

    pub(crate) fn changed(&mut self, key: RowKey) {
        self.others.entry(key).or_insert(Origin::HandedOut);
    }

    pub(crate) fn deleted(&mut self, key: RowKey) {
        match self.others.entry(key) {
            Entry::Occupied(mark) if *mark.get() == Origin::Fresh => {
                mark.remove();
            }
            mark => {
                mark.or_insert(Origin::HandedOut);
            }
        }
    }

    pub(crate) fn len(&self) -> usize {
        let placed = self.locks.len().saturating_add(self.leases.len());
        placed.saturating_add(self.others.len())
    }

    /// Takes at most `at_most` marked keys in key order, without those of locks and leases.
    pub(crate) fn take(&mut self, at_most: usize) -> Vec<RowKey> {
        if at_most >= self.others.len() {
            return core::mem::take(&mut self.others).into_keys().collect();
        }
        core::iter::from_fn(|| self.others.pop_first()).take(at_most).map(|(key, _)| key).collect()
    }
}

#[derive(Debug, Clone)]
struct DirtySlot<K> {
    slot_id: SlotId,
    origin: Origin,
    key: K,
}

/// Marks of rows that belong to a place in a slab.
#[derive(Debug, Clone)]
pub(crate) struct DirtySlots<K> {
    /// Marks of existing items, roughly in the order in which they were set.
    there: BlockDeque<DirtySlot<K>>,
    /// The number of the first mark in `there`. The others follow without gaps.
    first: SlotId,
    /// For each place the number of its mark, or `NO_SLOT`.
    numbers: BlockVec<SlotId>,
    /// Keys of deleted items whose rows the store may have.
    gone: BTreeSet<K>,
}

impl<K> Default for DirtySlots<K> {
    fn default() -> Self {
        Self {
            there: BlockDeque::default(),
            first: 0,
            numbers: BlockVec::default(),
            gone: BTreeSet::new(),
        }
    }
}

impl<K: Ord + Clone> DirtySlots<K> {
    /// Marks a new item. The store may still have the row of an earlier item with the same key.
    pub(crate) fn created(&mut self, slot_id: SlotId, key: &K) {
        let before = !self.gone.is_empty() && self.gone.remove(key);
        self.mark(slot_id, if before { Origin::HandedOut } else { Origin::Fresh }, key);
    }

    pub(crate) fn changed(&mut self, slot_id: SlotId, key: &K) {
        self.mark(slot_id, Origin::HandedOut, key);
    }

    /// Marks the row for deletion if the store may have it.
    pub(crate) fn deleted(&mut self, slot_id: SlotId, key: &K) {
        if self.unmark(slot_id) != Some(Origin::Fresh) {
            self.gone.insert(key.clone());
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.there.len().saturating_add(self.gone.len())
    }

    /// Takes at most `at_most` marks and returns them in key order, with the places of items that
    /// still exist. Takes the oldest marks first: a new item is often deleted soon and then costs
    /// no row.
    pub(crate) fn take(&mut self, at_most: usize) -> Vec<(K, Option<SlotId>)> {
        let count = self.there.len().min(at_most);
        let mut taken = Vec::with_capacity(at_most.min(self.len()));
        for _ in 0..count {
            let Some(mark) = self.there.pop_front() else { break };
            self.numbers.set(index(mark.slot_id), NO_SLOT);
            taken.push((mark.key, Some(mark.slot_id)));
        }
        // There are no more marks than places, so the count fits.
        let count = SlotId::try_from(count).unwrap_or(NO_SLOT);
        self.first = if self.there.is_empty() { 0 } else { self.first.saturating_add(count) };
        while taken.len() < at_most {
            let Some(key) = self.gone.pop_first() else { break };
            taken.push((key, None));
        }
        taken.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        taken
    }

    fn mark(&mut self, slot_id: SlotId, origin: Origin, key: &K) {
        let at = index(slot_id);
        self.numbers.extend_to(at, &NO_SLOT);
        if self.next() == NO_SLOT {
            self.renumber();
        }
        let next = self.next();
        match self.numbers.get_mut(at) {
            Some(number) if *number == NO_SLOT => *number = next,
            Some(_) | None => return,
        }
        self.there.push_back(DirtySlot { slot_id, origin, key: key.clone() });
    }

    /// The number of the next mark, or `NO_SLOT` when the numbers ran out.
    fn next(&self) -> SlotId {
        let len = SlotId::try_from(self.there.len()).unwrap_or(NO_SLOT);
        self.first.saturating_add(len)
    }

    /// Restarts the numbering at zero, once in four billion marks.
    fn renumber(&mut self) {
        self.first = 0;
        for (number, mark) in (0..).zip(self.there.iter()) {
            self.numbers.set(index(mark.slot_id), number);
        }
    }

    fn unmark(&mut self, slot_id: SlotId) -> Option<Origin> {
        let number = core::mem::replace(self.numbers.get_mut(index(slot_id))?, NO_SLOT);
        let at = index(number.checked_sub(self.first)?);
        let mark = self.there.swap_remove_back(at)?;
        // The last mark moved into the gap and takes over the number.
        if let Some(moved) = self.there.get(at) {
            self.numbers.set(index(moved.slot_id), number);
        }
        Some(mark.origin)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Reference model: one ordered map from key to mark.
    #[derive(Default)]
    struct ReferenceModel(BTreeMap<u8, Origin>);

    impl ReferenceModel {
        fn deleted(&mut self, key: u8) {
            if self.0.get(&key) == Some(&Origin::Fresh) {
                self.0.remove(&key);
            } else {
                self.0.insert(key, Origin::HandedOut);
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn dirty_slots_match_reference_model(
            steps in prop::collection::vec((0..12_u8, 0..9_u8), 0..300),
        ) {
            // Starts so high that the numbers run out during the test.
            let mut marks = DirtySlots { first: NO_SLOT - 5, ..DirtySlots::default() };
            let mut naive = ReferenceModel::default();
            // The places of existing items. The place that was freed last is reused first.
            let mut slot_ids: BTreeMap<u8, SlotId> = BTreeMap::new();
            let mut left: Vec<SlotId> = (0..12).collect();
            for (key, what) in steps {
                match (what, slot_ids.get(&key).copied()) {
                    (0..5, None) => {
                        let slot_id = left.pop().expect("as many places as keys");
                        slot_ids.insert(key, slot_id);
                        marks.created(slot_id, &key);
                        naive.0.entry(key).or_insert(Origin::Fresh);
                    }
                    (0..3, Some(slot_id)) => {
                        marks.changed(slot_id, &key);
                        naive.0.entry(key).or_insert(Origin::HandedOut);
                    }
                    (3..8, Some(slot_id)) => {
                        slot_ids.remove(&key);
                        left.push(slot_id);
                        marks.deleted(slot_id, &key);
                        naive.deleted(key);
                    }
                    (8, _) => {
                        let taken = marks.take(usize::from(key));
                        prop_assert!(taken.len() == usize::from(key) || marks.len() == 0);
                        prop_assert!(taken.is_sorted());
                        for (key, slot_id) in taken {
                            prop_assert_eq!(slot_id, slot_ids.get(&key).copied());
                            prop_assert!(naive.0.remove(&key).is_some());
                        }
                    }
                    _ => {}
                }
                prop_assert_eq!(marks.len(), naive.0.len());
            }
            let all: Vec<u8> = marks.take(usize::MAX).into_iter().map(|(key, _)| key).collect();
            prop_assert!(all.iter().eq(naive.0.keys()));
        }
    }
}
