//! An ordered index that does not store its keys.
//!
//! A `BTreeMap` from a request id to a position needs about 40 bytes per entry, mostly for a second
//! copy of the key and for half-empty nodes. This index stores only small *handles*, sorted by key
//! in blocks, and the caller supplies a function that returns the key of a handle. Unlike a hash
//! table, it has no worst case that a client could provoke by choosing keys.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::cmp::Reverse;

/// The size at which a block is split. A lookup reads the keys of at most seven of its handles.
const BLOCK_MAX: usize = 64;

/// A set of handles `H` with distinct keys `K`, ordered by key. `K::default()` must be the lowest
/// key. The `key_of` argument of each method must return the key of every handle in the index.
#[derive(Debug, Clone)]
pub(crate) struct SortedIndex<K, H> {
    /// Keyed by a lower bound on the block's keys, which is above all keys of earlier blocks. No
    /// block is empty.
    ///
    /// The order is reversed because a `BTreeMap` searches each of its nodes from the front, and
    /// request ids that start with the time belong to the latest block.
    blocks: BTreeMap<Reverse<K>, Vec<H>>,
    len: usize,
}

impl<K, H> Default for SortedIndex<K, H> {
    fn default() -> Self {
        Self { blocks: BTreeMap::new(), len: 0 }
    }
}

impl<K: Copy + Default + Ord, H: Copy + Eq> SortedIndex<K, H> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, key: K, key_of: impl Fn(H) -> K) -> Option<H> {
        let (_, block) = self.blocks.range(Reverse(key)..).next()?;
        let offset = block.binary_search_by_key(&key, |handle| key_of(*handle)).ok()?;
        block.get(offset).copied()
    }

    /// Inserts a handle whose key is not in the index.
    pub(crate) fn insert(&mut self, handle: H, key_of: impl Fn(H) -> K) {
        let key = key_of(handle);
        let block = match self.blocks.range_mut(Reverse(key)..).next() {
            Some((_, block)) => block,
            // The key is below all blocks, so it starts a new first block. Blocks are keyed by a
            // lower bound, and the default is the lowest key.
            None => self.blocks.entry(Reverse(K::default())).or_default(),
        };
        let offset = block.partition_point(|other| key_of(*other) < key);
        block.insert(offset, handle);
        self.len = self.len.saturating_add(1);

        if block.len() == BLOCK_MAX {
            // Copy both halves, so that neither keeps spare capacity. With increasing keys, the
            // lower half never grows again.
            let (lower, upper) = block.split_at(BLOCK_MAX / 2);
            let upper = upper.to_vec();
            *block = lower.to_vec();
            if let Some(first) = upper.first() {
                self.blocks.insert(Reverse(key_of(*first)), upper);
            }
        }
    }

    /// Removes a handle. Reads no keys, so the caller may already have dropped its item. Does
    /// nothing if the handle is not in the index.
    pub(crate) fn remove(&mut self, key: K, handle: H) {
        let Some((&lower_bound, block)) = self.blocks.range_mut(Reverse(key)..).next() else {
            return;
        };
        let Some(offset) = block.iter().position(|other| *other == handle) else { return };

        block.remove(offset);
        self.len = self.len.saturating_sub(1);
        if block.is_empty() {
            self.blocks.remove(&lower_bound);
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// An order of keys that differs from that of the handles.
    fn key_of(handle: u16) -> u16 {
        handle.wrapping_mul(40_503)
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn sorted_index_matches_btree_set(
            runs in prop::collection::vec((0..400_u16, 1..300_u16, any::<bool>()), 0..8),
        ) {
            let mut index = SortedIndex::default();
            let mut expected = BTreeSet::new();
            for (first, count, inserts) in runs {
                for handle in first..first + count {
                    if !inserts {
                        expected.remove(&handle);
                        index.remove(key_of(handle), handle);
                    } else if expected.insert(handle) {
                        index.insert(handle, key_of);
                    }
                }
                prop_assert_eq!(index.len(), expected.len());
                for handle in 0..700 {
                    let actual = index.get(key_of(handle), key_of);
                    prop_assert_eq!(actual, expected.get(&handle).copied());
                }
            }
        }
    }

    #[test]
    fn sorted_index_accepts_keys_below_removed_blocks() {
        let key_of = |handle: u16| handle;
        let mut index = SortedIndex::default();
        (0..1_000).for_each(|handle| index.insert(handle, key_of));
        (0..900).for_each(|handle| index.remove(handle, handle));
        assert!(index.blocks.len() <= 4, "empty blocks are removed");
        index.insert(7, key_of);
        assert_eq!([7, 8, 900].map(|key| index.get(key, key_of)), [Some(7), None, Some(900)]);
    }
}
