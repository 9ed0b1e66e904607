//! A hash map for random ids. A lookup takes two memory accesses regardless of the size of the map,
//! whereas a B-tree takes one per level.
//!
//! The hash function is fixed and unkeyed, so a client that chose the keys could make them all
//! collide. Only a [`GeneratedId`] can therefore be inserted; names and request ids belong in an
//! ordered map. Iteration is in id order, so the internal order is never observable.
//!
//! The map uses linear hashing: it adds one bucket at a time, so no single command pays for a
//! resize.

use alloc::vec::Vec;
use core::fmt;

use crate::collections::block_vec::BlockVec;
use crate::collections::slab::{NO_SLOT, Slab, SlotId};

/// An id that a server generates at random, such as a lease id. The state machine's unkeyed hash
/// tables store no other keys. Never implement this for a value that a client chooses.
pub(crate) trait GeneratedId: Copy + Ord {
    /// All bits of the id.
    fn bits(self) -> u128;
}

/// A value to search for in an unkeyed hash table. A search adds nothing to the table, so the value
/// may come from a client. It can be hashed and compared, but not inserted or turned into an id.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct SearchKey(u128);

impl SearchKey {
    pub(crate) fn new(bits: u128) -> Self {
        Self(bits)
    }

    pub(crate) fn of(id: impl GeneratedId) -> Self {
        Self(id.bits())
    }

    /// Hashes the key. The high bits are the best mixed.
    pub(crate) fn mixed(self) -> u64 {
        #[expect(clippy::cast_possible_truncation, reason = "the hash uses both halves")]
        let folded = (self.0 as u64) ^ ((self.0 >> 64) as u64);
        folded.wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }
}

/// One entry of `IdMap`, the state machine's hash map for random IDs. Entries in the same bucket
/// form a linked list.
#[derive(Debug, Clone)]
struct Node<K, V> {
    id: K,
    /// The next node in the same bucket.
    next: SlotId,
    value: V,
}

/// A hash map from random ids to values, in which each value keeps a stable slot id.
#[derive(Clone)]
pub(crate) struct IdMap<K, V> {
    /// The first node of each bucket. There are twice as many buckets as the peak number of nodes.
    buckets: BlockVec<SlotId>,
    nodes: Slab<Node<K, V>>,
}

impl<K, V> Default for IdMap<K, V> {
    fn default() -> Self {
        Self { buckets: BlockVec::default(), nodes: Slab::default() }
    }
}

impl<K: GeneratedId + fmt::Debug, V: fmt::Debug> fmt::Debug for IdMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

/// Returns the bucket of a key. Adding a bucket moves ids out of only one other bucket.
fn bucket(key: SearchKey, bucket_count: usize) -> usize {
    let hash = usize::try_from(key.mixed() >> 32).unwrap_or_default();
    let mask = bucket_count.next_power_of_two().saturating_sub(1);
    let bucket = hash & mask;

    // Until a bucket is added, its ids stay in the bucket from which it will be split.
    if bucket < bucket_count { bucket } else { hash & (mask >> 1) }
}

impl<K: GeneratedId, V> IdMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.nodes.len()
    }

    fn first_node(&self, bucket: usize) -> SlotId {
        self.buckets.get(bucket).copied().unwrap_or(NO_SLOT)
    }

    /// Returns the slot of the value with this id. The slot is stable until the value is removed.
    #[inline]
    pub(crate) fn find(&self, id: K) -> Option<SlotId> {
        self.search(SearchKey::of(id))
    }

    /// Returns the slot of the value whose id has the bits of `key`.
    #[inline]
    pub(crate) fn search(&self, key: SearchKey) -> Option<SlotId> {
        let mut slot_id = self.first_node(bucket(key, self.buckets.len()));
        loop {
            // The list of a bucket ends with `NO_SLOT`, which has no node.
            let node = self.nodes.get(slot_id)?;
            if SearchKey::of(node.id) == key {
                return Some(slot_id);
            }
            slot_id = node.next;
        }
    }

    pub(crate) fn at(&self, slot_id: SlotId) -> Option<&V> {
        self.nodes.get(slot_id).map(|node| &node.value)
    }

    pub(crate) fn id_at(&self, slot_id: SlotId) -> Option<K> {
        self.nodes.get(slot_id).map(|node| node.id)
    }

    pub(crate) fn contains_key(&self, id: &K) -> bool {
        self.find(*id).is_some()
    }

    #[inline]
    pub(crate) fn get(&self, id: &K) -> Option<&V> {
        let mut slot_id = self.first_node(bucket(SearchKey::of(*id), self.buckets.len()));
        loop {
            // The list of a bucket ends with `NO_SLOT`, which has no node.
            let node = self.nodes.get(slot_id)?;
            if node.id == *id {
                return Some(&node.value);
            }
            slot_id = node.next;
        }
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, id: &K) -> Option<&mut V> {
        self.at_mut(self.find(*id)?)
    }

    pub(crate) fn at_mut(&mut self, slot_id: SlotId) -> Option<&mut V> {
        self.nodes.get_mut(slot_id).map(|node| &mut node.value)
    }

    /// Inserts or replaces a value, and returns its slot.
    pub(crate) fn insert(&mut self, id: K, value: V) -> SlotId {
        if let Some(slot_id) = self.find(id)
            && let Some(existing) = self.at_mut(slot_id)
        {
            *existing = value;
            return slot_id;
        }

        // Keep twice as many buckets as nodes: most lookups are for new ids, and should hit an
        // empty bucket.
        while self.buckets.len() <= self.nodes.len().saturating_mul(2) {
            self.grow();
        }

        let bucket = bucket(SearchKey::of(id), self.buckets.len());
        let slot_id = self.nodes.insert(Node { id, next: self.first_node(bucket), value });
        self.buckets.set(bucket, slot_id);
        slot_id
    }

    /// Adds a bucket by splitting an existing one (linear hashing), so that no insertion has to
    /// rehash the whole map.
    fn grow(&mut self) {
        let new_bucket = self.buckets.len();
        self.buckets.push(NO_SLOT);
        let bucket_count = self.buckets.len();

        // The bucket to split has the number of the new one without its highest bit. The very first
        // bucket splits none.
        let old_bucket = new_bucket & (bucket_count.next_power_of_two() >> 1).saturating_sub(1);
        let mut slot_id =
            if old_bucket == new_bucket { NO_SLOT } else { self.first_node(old_bucket) };

        // Prepend each of its nodes to one of two new lists.
        let mut old_head = NO_SLOT;
        let mut new_head = NO_SLOT;
        while let Some(node) = self.nodes.get_mut(slot_id) {
            let next = node.next;
            let must_move = bucket(SearchKey::of(node.id), bucket_count) == new_bucket;
            let head = if must_move { &mut new_head } else { &mut old_head };
            node.next = core::mem::replace(head, slot_id);
            slot_id = next;
        }

        if old_bucket != new_bucket {
            self.buckets.set(old_bucket, old_head);
        }
        self.buckets.set(new_bucket, new_head);
    }

    /// Removes an entry and returns its value. Each bucket is a linked list of nodes.
    pub(crate) fn remove(&mut self, id: &K) -> Option<V> {
        let bucket = bucket(SearchKey::of(*id), self.buckets.len());

        // Find the node and its predecessor. If the list ends first, the id is not in the map.
        let mut previous = None;
        let mut slot_id = self.first_node(bucket);
        let mut node = self.nodes.get(slot_id)?;
        while node.id != *id {
            previous = Some(slot_id);
            slot_id = node.next;
            node = self.nodes.get(slot_id)?;
        }

        // Unlink the node. Without a predecessor, it was the head of the list.
        let next = node.next;
        match previous.and_then(|previous| self.nodes.get_mut(previous)) {
            Some(previous) => previous.next = next,
            None => self.buckets.set(bucket, next),
        }
        self.nodes.remove(slot_id).map(|node| node.value)
    }

    /// Iterates in id order, which requires sorting all entries first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (K, &V)> + Clone {
        let mut entries: Vec<(K, &V)> =
            self.nodes.iter().map(|node| (node.id, &node.value)).collect();
        entries.sort_unstable_by_key(|(id, _)| *id);
        entries.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;

    impl GeneratedId for u128 {
        fn bits(self) -> u128 {
            self
        }
    }

    /// Some ids that share a bucket, some consecutive ones, and some spread ones.
    fn any_id() -> impl Strategy<Value = u128> {
        prop_oneof![
            (0..40_u128).prop_map(|half| (half << 64) | half),
            0..200_u128,
            (0..100_u128)
                .prop_map(|number| number.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835)),
        ]
    }

    #[test]
    fn consecutive_ids_reach_every_bucket() {
        for buckets in 1..=9 {
            let used: BTreeSet<usize> =
                (0..200).map(|id| bucket(SearchKey::new(id), buckets)).collect();
            assert_eq!(used, (0..buckets).collect());
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn id_map_matches_btree_map(
            steps in prop::collection::vec((any_id(), 0..5_u8), 0..600),
        ) {
            let mut map = IdMap::default();
            let mut ordered = BTreeMap::new();
            for (number, (id, operation)) in steps.into_iter().enumerate() {
                match operation {
                    0 | 1 => {
                        let slot_id = map.insert(id, number);
                        ordered.insert(id, number);
                        prop_assert_eq!(map.find(id), Some(slot_id));
                    }
                    2 | 3 => prop_assert_eq!(map.remove(&id), ordered.remove(&id)),
                    _ => prop_assert_eq!(map.get_mut(&id), ordered.get_mut(&id)),
                }
                prop_assert_eq!(map.get(&id), ordered.get(&id));
                prop_assert_eq!(map.len(), ordered.len());
            }
            prop_assert!(map.iter().eq(ordered.iter().map(|(id, value)| (*id, value))));
            for id in ordered.keys() {
                prop_assert!(map.contains_key(id));
            }
        }
    }
}
