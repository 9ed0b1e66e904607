//! A slab allocator: stores items of one type under small integer slot ids.
//!
//! Items are stored in blocks that never move, so a million items need neither an allocation each
//! nor a pause for copying. Free slots are reused before the slab grows, and blocks are never
//! freed. Slot ids depend on the history of the process rather than on the replicated state, so
//! they must not appear in an outcome, an event or a row.

use crate::collections::block_vec::BlockVec;

/// The index of an item in a [`Slab`].
pub(crate) type SlotId = u32;

/// The null slot id. The limits of the state machine keep the number of items far below it.
pub(crate) const NO_SLOT: SlotId = SlotId::MAX;

/// A collection of items addressed by slot id. The most recently freed slot is reused first.
#[derive(Debug, Clone)]
pub(crate) struct Slab<T> {
    /// Uses small blocks, so that a small state needs little memory.
    items: BlockVec<Option<T>, 8>,
    free_slots: BlockVec<SlotId>,
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self { items: BlockVec::default(), free_slots: BlockVec::default() }
    }
}

/// Converts a slot id to a `usize` index.
pub(crate) fn index(slot_id: SlotId) -> usize {
    usize::try_from(slot_id).unwrap_or(usize::MAX)
}

impl<T> Slab<T> {
    pub(crate) fn len(&self) -> usize {
        self.items.len().saturating_sub(self.free_slots.len())
    }

    /// Returns the slot id after the highest one ever used.
    pub(crate) fn end(&self) -> SlotId {
        SlotId::try_from(self.items.len()).unwrap_or(NO_SLOT)
    }

    #[inline]
    pub(crate) fn get(&self, slot_id: SlotId) -> Option<&T> {
        self.items.get(index(slot_id))?.as_ref()
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, slot_id: SlotId) -> Option<&mut T> {
        self.items.get_mut(index(slot_id))?.as_mut()
    }

    pub(crate) fn insert(&mut self, item: T) -> SlotId {
        if let Some(slot_id) = self.free_slots.pop() {
            self.items.set(index(slot_id), Some(item));
            return slot_id;
        }

        let slot_id = self.end();
        self.items.push(Some(item));
        slot_id
    }

    pub(crate) fn remove(&mut self, slot_id: SlotId) -> Option<T> {
        let slot = self.items.get_mut(index(slot_id))?;
        if slot.is_some() {
            self.free_slots.push(slot_id);
        }
        slot.take()
    }

    /// Iterates in slot order, which is not deterministic across nodes.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.items.iter().filter_map(Option::as_ref)
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    #[test]
    fn slab_reuses_most_recently_freed_slot() {
        let mut slab = Slab::default();
        let slot_ids: Vec<SlotId> = (0..1_000).map(|number| slab.insert(number)).collect();
        for freed in [3, 700, 255, 256] {
            assert_eq!(slab.remove(slot_ids[freed]), Some(freed));
            assert_eq!(slab.remove(slot_ids[freed]), None, "the slot is already free");
        }
        assert_eq!(slab.len(), 996);
        for reused in [256, 255, 700, 3, 1_000] {
            assert_eq!(slab.get(slot_ids.get(reused).copied().unwrap_or(1_000)), None);
            let slot_id = slab.insert(reused);
            assert_eq!(slot_id, slot_ids.get(reused).copied().unwrap_or(1_000));
        }
        assert!(slab.iter().copied().eq(0..=1_000));
    }
}
