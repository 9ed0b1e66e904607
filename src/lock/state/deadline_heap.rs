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
    positions: BlockVec<SlotId>,
}

impl DeadlineHeap {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn first(&self) -> Option<(LeaseTime, SlotId)> {
        self.entries.get(0).copied()
    }

    fn position(&self, slot_id: SlotId) -> Option<usize> {
        let position = *self.positions.get(index(slot_id))?;
        if position == NO_SLOT { None } else { Some(index(position)) }
    }

    pub(crate) fn get(&self, slot_id: SlotId) -> Option<LeaseTime> {
        self.entries.get(self.position(slot_id)?).map(|(deadline, _)| *deadline)
    }

    /// Sets, changes or removes the deadline of a slot. `earlier` orders two slots with equal
    /// deadlines.
    pub(crate) fn set(
        &mut self,
        slot_id: SlotId,
        deadline: Option<LeaseTime>,
        earlier: impl Fn(SlotId, SlotId) -> bool,
    ) {
        let position = match (self.position(slot_id), deadline) {
            (None, None) => return,
            (None, Some(deadline)) => {
                self.positions.extend_to(index(slot_id), &NO_SLOT);
                self.entries.push((deadline, slot_id));
                self.entries.len().saturating_sub(1)
            }
            (Some(position), Some(deadline)) => {
                match self.entries.get_mut(position) {
                    Some(entry) if entry.0 != deadline => entry.0 = deadline,
                    // The deadline is unchanged, so the entry is already in order.
                    Some(_) | None => return,
                }
                position
            }
            (Some(position), None) => {
                self.positions.set(index(slot_id), NO_SLOT);
                // The last entry fills the gap, and is sorted below.
                self.entries.swap_remove(position);
                position
            }
        };

        // An entry that has moved up is already before its children.
        if self.sift_up(position, &earlier) == position {
            self.sift_down(position, &earlier);
        }
    }

    /// Stores an entry, and records its position for its slot.
    fn put(&mut self, position: usize, entry: (LeaseTime, SlotId)) {
        self.entries.set(position, entry);
        self.positions.set(index(entry.1), SlotId::try_from(position).unwrap_or(NO_SLOT));
    }

    /// Moves an entry up past all later ones. Returns its new index.
    fn sift_up(&mut self, mut position: usize, earlier: &impl Fn(SlotId, SlotId) -> bool) -> usize {
        // If the last entry was removed, nothing has filled its position.
        let Some(entry) = self.entries.get(position).copied() else { return position };

        while let Some(previous) = position.checked_sub(1) {
            let parent_position = previous / BRANCHES;
            let Some(parent) = self.entries.get(parent_position).copied() else { break };
            if !is_before(entry, parent, earlier) {
                break;
            }
            self.put(position, parent);
            position = parent_position;
        }

        // Even an entry that has not moved may be new here, so its position must be recorded.
        self.put(position, entry);
        position
    }

    /// Moves an entry down past all earlier ones. `earlier` orders entries with equal deadlines.
    fn sift_down(&mut self, mut position: usize, earlier: &impl Fn(SlotId, SlotId) -> bool) {
        // If the last entry was removed, nothing has filled its position.
        let Some(entry) = self.entries.get(position).copied() else { return };

        let mut has_moved = false;
        loop {
            let first_child = position.saturating_mul(BRANCHES).saturating_add(1);
            let mut earliest: Option<(usize, (LeaseTime, SlotId))> = None;
            for child_position in first_child..first_child.saturating_add(BRANCHES) {
                let Some(child) = self.entries.get(child_position).copied() else { break };
                if earliest.is_none_or(|(_, earliest)| is_before(child, earliest, earlier)) {
                    earliest = Some((child_position, child));
                }
            }

            // The entry is in order once it has no children, or precedes all of them.
            let Some((child_position, child)) = earliest else { break };
            if !is_before(child, entry, earlier) {
                break;
            }
            self.put(position, child);
            position = child_position;
            has_moved = true;
        }

        if has_moved {
            self.put(position, entry);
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
