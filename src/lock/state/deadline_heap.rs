//! An indexed min-heap of lease deadlines.
//!
//! Most deadlines are later than all earlier ones, and are removed long before they expire. A heap
//! handles both cases cheaply. The caller supplies a tie-breaker for equal deadlines, so the heap's
//! internal order is never observable.

use crate::collections::block_vec::BlockVec;
use crate::collections::slab::{NO_SLOT, SlotId, index};
use crate::types::time::LeaseTime;

/// The number of children per entry. A flatter heap needs fewer memory accesses.
const BRANCHES: usize = 4;

/// A min-heap of deadlines that supports update and removal by slot id.
#[derive(Debug, Clone, Default)]
pub(crate) struct DeadlineHeap {
    entries: BlockVec<(LeaseTime, SlotId)>,
    /// Maps each slot to the index of its entry, or to `NO_SLOT`.
    numbers: BlockVec<SlotId>,
}

impl DeadlineHeap {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn first(&self) -> Option<(LeaseTime, SlotId)> {
        self.entries.get(0).copied()
    }

    fn number(&self, slot_id: SlotId) -> Option<usize> {
        let number = self.numbers.get(index(slot_id)).copied().filter(|it| *it != NO_SLOT)?;
        Some(index(number))
    }

    pub(crate) fn get(&self, slot_id: SlotId) -> Option<LeaseTime> {
        self.entries.get(self.number(slot_id)?).map(|(deadline, _)| *deadline)
    }

    /// Sets, changes or removes the deadline of a slot. `earlier` orders two slots with equal
    /// deadlines.
    pub(crate) fn set(
        &mut self,
        slot_id: SlotId,
        deadline: Option<LeaseTime>,
        earlier: impl Fn(SlotId, SlotId) -> bool,
    ) {
        let number = match (self.number(slot_id), deadline) {
            (None, None) => return,
            (None, Some(deadline)) => {
                self.numbers.extend_to(index(slot_id), &NO_SLOT);
                self.entries.push((deadline, slot_id));
                self.entries.len().saturating_sub(1)
            }
            (Some(number), Some(deadline)) => {
                match self.entries.get_mut(number) {
                    Some(entry) if entry.0 != deadline => entry.0 = deadline,
                    Some(_) | None => return,
                }
                number
            }
            (Some(number), None) => {
                self.numbers.set(index(slot_id), NO_SLOT);
                self.entries.swap_remove(number);
                number
            }
        };
        if self.sift_up(number, &earlier) == number {
            self.sift_down(number, &earlier);
        }
    }

    fn put(&mut self, number: usize, entry: (LeaseTime, SlotId)) {
        self.entries.set(number, entry);
        self.numbers.set(index(entry.1), SlotId::try_from(number).unwrap_or(NO_SLOT));
    }

    /// Moves an entry up past all later ones. Returns its new index.
    fn sift_up(&mut self, mut number: usize, earlier: &impl Fn(SlotId, SlotId) -> bool) -> usize {
        let Some(entry) = self.entries.get(number).copied() else { return number };
        while let Some(above) = number.checked_sub(1).map(|it| it / BRANCHES) {
            let Some(parent) = self.entries.get(above).copied() else { break };
            if !is_before(entry, parent, earlier) {
                break;
            }
            self.put(number, parent);
            number = above;
        }
        self.put(number, entry);
        number
    }

    /// Moves an entry down past all earlier ones.
    fn sift_down(&mut self, mut number: usize, earlier: &impl Fn(SlotId, SlotId) -> bool) {
        let Some(entry) = self.entries.get(number).copied() else { return };
        let mut moved = false;
        loop {
            let first = number.saturating_mul(BRANCHES).saturating_add(1);
            let mut best: Option<(usize, (LeaseTime, SlotId))> = None;
            for number in first..first.saturating_add(BRANCHES) {
                let Some(child) = self.entries.get(number).copied() else { break };
                if best.is_none_or(|(_, best)| is_before(child, best, earlier)) {
                    best = Some((number, child));
                }
            }
            let Some((child, below)) = best.filter(|(_, it)| is_before(*it, entry, earlier)) else {
                break;
            };
            self.put(number, below);
            number = child;
            moved = true;
        }
        if moved {
            self.put(number, entry);
        }
    }
}

fn is_before(
    one: (LeaseTime, SlotId),
    other: (LeaseTime, SlotId),
    earlier: &impl Fn(SlotId, SlotId) -> bool,
) -> bool {
    one.0 < other.0 || (one.0 == other.0 && earlier(one.1, other.1))
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// A tie-breaker that differs from slot order.
    fn rank(slot_id: SlotId) -> SlotId {
        slot_id.wrapping_mul(37) % 64
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn deadline_heap_matches_btree_set(
            steps in prop::collection::vec((0..64_u32, prop::option::of(0..20_u64)), 0..400),
        ) {
            let mut heap = DeadlineHeap::default();
            let mut ordered = BTreeSet::new();
            let earlier = |one, other| rank(one) < rank(other);
            for (slot_id, deadline) in steps {
                let deadline = deadline.map(LeaseTime);
                if let Some(before) = heap.get(slot_id) {
                    prop_assert!(ordered.remove(&(before, rank(slot_id), slot_id)));
                }
                heap.set(slot_id, deadline, earlier);
                ordered.extend(deadline.map(|deadline| (deadline, rank(slot_id), slot_id)));
                prop_assert_eq!(heap.get(slot_id), deadline);
                prop_assert_eq!(heap.len(), ordered.len());
                let first = ordered.first().map(|(deadline, _, slot_id)| (*deadline, *slot_id));
                prop_assert_eq!(heap.first(), first);
            }
            while let Some((deadline, slot_id)) = heap.first() {
                prop_assert_eq!(ordered.pop_first(), Some((deadline, rank(slot_id), slot_id)));
                heap.set(slot_id, None, earlier);
            }
            prop_assert!(ordered.is_empty());
        }
    }
}
