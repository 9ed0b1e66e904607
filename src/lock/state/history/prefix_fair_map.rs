//! A map of lock names with fair eviction: the most crowded prefix loses an entry first.
//!
//! With FIFO eviction, one client that generates unique names would evict everybody else. Here the
//! names form a binary radix tree, in which each fork is the first bit at which the names below it
//! differ. Eviction walks from the root and always takes the larger side. Names with one prefix
//! therefore displace other names only while those are more numerous.
//!
//! The shape of the tree depends only on the set of names, so it is the same on all nodes. It is
//! stored in two vectors, in which each subtree is a contiguous range.

use alloc::vec::Vec;

use crate::types::ids::LockName;

/// A map keyed by lock name that evicts from the prefix with the most entries.
#[derive(Debug, Clone)]
pub(crate) struct PrefixFairMap<T> {
    /// In the order of the names.
    entries: Vec<(LockName, T)>,
    /// In preorder: each fork, then the forks of its low side, then those of its high side.
    forks: Vec<Fork>,
}

/// An inner node of the radix tree of lock names in the history archive: the first bit at which the
/// names below it differ. Eviction uses its count to descend into the more crowded side.
#[derive(Debug, Clone, Copy)]
struct Fork {
    /// Counted from the highest bit of the first byte.
    bit: usize,
    /// Names below the fork in which that bit is 0.
    low_len: usize,
}

/// A subtree: `len` entries starting at `first`. If there is more than one, `fork` is the index of
/// its root.
#[derive(Debug, Clone, Copy)]
struct Branch {
    fork: usize,
    first: usize,
    len: usize,
}

impl Branch {
    fn side(self, fork: Fork, is_high: bool) -> Self {
        if !is_high {
            return Self { fork: self.fork.saturating_add(1), len: fork.low_len, ..self };
        }
        Self {
            fork: self.fork.saturating_add(fork.low_len),
            first: self.first.saturating_add(fork.low_len),
            len: self.len.saturating_sub(fork.low_len),
        }
    }
}

impl<T> Default for PrefixFairMap<T> {
    fn default() -> Self {
        Self { entries: Vec::new(), forks: Vec::new() }
    }
}

impl<T> PrefixFairMap<T> {
    /// All entries, in the order of their names.
    pub(crate) fn entries(&self) -> &[(LockName, T)] {
        &self.entries
    }

    pub(crate) fn get(&self, name: &LockName) -> Option<&T> {
        let (nearest_name, value) = self.entries.get(self.nearest(bytes(name)))?;
        (nearest_name == name).then_some(value)
    }

    pub(crate) fn get_mut(&mut self, name: &LockName) -> Option<&mut T> {
        let nearest = self.nearest(bytes(name));
        let (nearest_name, value) = self.entries.get_mut(nearest)?;
        (nearest_name == name).then_some(value)
    }

    /// Inserts a name that is not in the map yet.
    ///
    /// The names form a binary radix tree. A fork is the first bit at which the names below it
    /// differ, and counts those on its low side, where that bit is 0.
    pub(crate) fn insert(&mut self, name: LockName, value: T) {
        // The only entry of a map needs no fork.
        let mut index = 0;
        if let Some(bit) = self.branch_bit(bytes(&name)) {
            // Descend to the subtree from which the name branches off, and count the name in each
            // fork on the way.
            let mut branch = self.root();
            while let Some(fork) = self.fork_of(branch)
                && fork.bit < bit
            {
                let is_high = has_bit(bytes(&name), fork.bit);
                self.set_low_len(branch, fork.low_len.saturating_add(usize::from(!is_high)));
                branch = branch.side(fork, is_high);
            }

            // A new fork has that subtree on one side, and only the name on the other. `forks` is
            // in preorder, so it goes before the subtree's root. `entries` is in name order.
            let is_high = has_bit(bytes(&name), bit);
            let low_len = if is_high { branch.len } else { 1 };
            self.forks.insert(branch.fork, Fork { bit, low_len });
            index = branch.first.saturating_add(if is_high { branch.len } else { 0 });
        }
        self.entries.insert(index, (name, value));
    }

    /// Evicts a name to make room for `name`, and returns it. Evicts nothing if the new name would
    /// itself be the victim. On a tie the walk takes the side of the new name, or otherwise the low
    /// side.
    pub(crate) fn evict_for(&mut self, name: &LockName) -> Option<LockName> {
        let mut subtree = self.larger_subtree(bytes(name))?;
        while let Some(fork) = self.fork_of(subtree) {
            let high_len = subtree.len.saturating_sub(fork.low_len);
            subtree = subtree.side(fork, high_len > fork.low_len);
        }
        Some(self.remove(subtree.first))
    }

    /// Returns the first subtree next to the path of a new name that has more entries than the new
    /// name's side would have.
    fn larger_subtree(&self, name: &[u8]) -> Option<Branch> {
        let bit = self.branch_bit(name)?;
        let mut branch = self.root();
        while let Some(fork) = self.fork_of(branch)
            && fork.bit < bit
        {
            let is_high = has_bit(name, fork.bit);
            let other = branch.side(fork, !is_high);
            branch = branch.side(fork, is_high);
            if other.len > branch.len.saturating_add(1) {
                return Some(other);
            }
        }

        // At its own fork, the new name would be alone on its side.
        if branch.len > 1 { Some(branch) } else { None }
    }

    /// Removes the entry at this index, and its parent fork.
    fn remove(&mut self, index: usize) -> LockName {
        let mut branch = self.root();
        let mut parent = None;
        while let Some(fork) = self.fork_of(branch) {
            let is_high = index >= branch.first.saturating_add(fork.low_len);
            self.set_low_len(branch, fork.low_len.saturating_sub(usize::from(!is_high)));
            parent = Some(branch.fork);
            branch = branch.side(fork, is_high);
        }

        // The only entry of a map has no parent.
        if let Some(parent) = parent {
            self.forks.remove(parent);
        }
        self.entries.remove(index).0
    }

    /// Returns the index of an entry that shares the longest bit prefix with `name`.
    fn nearest(&self, name: &[u8]) -> usize {
        let mut branch = self.root();
        while let Some(fork) = self.fork_of(branch) {
            branch = branch.side(fork, has_bit(name, fork.bit));
        }
        branch.first
    }

    /// Returns the bit at which a new name branches off the tree, or `None` if the map is empty.
    fn branch_bit(&self, name: &[u8]) -> Option<usize> {
        let (nearest, _) = self.entries.get(self.nearest(name))?;
        let nearest = bytes(nearest);
        let pairs = name.iter().zip(nearest);
        let equal_bytes = pairs.take_while(|(one, other)| one == other).count();
        let equal_bits =
            (byte_at(name, equal_bytes) ^ byte_at(nearest, equal_bytes)).leading_zeros();
        Some(equal_bytes.saturating_mul(8).saturating_add(usize::try_from(equal_bits).ok()?))
    }

    fn root(&self) -> Branch {
        Branch { fork: 0, first: 0, len: self.entries.len() }
    }

    /// Returns the root of a subtree, or `None` if it has at most one entry.
    fn fork_of(&self, branch: Branch) -> Option<Fork> {
        if branch.len > 1 { self.forks.get(branch.fork).copied() } else { None }
    }

    fn set_low_len(&mut self, branch: Branch, low_len: usize) {
        if let Some(fork) = self.forks.get_mut(branch.fork) {
            fork.low_len = low_len;
        }
    }
}

fn bytes(name: &LockName) -> &[u8] {
    name.as_str().as_bytes()
}

/// Names are padded with zeros. No name ends with a zero byte, so any two names differ in some bit.
fn byte_at(name: &[u8], index: usize) -> u8 {
    name.get(index).copied().unwrap_or(0)
}

fn has_bit(name: &[u8], bit: usize) -> bool {
    byte_at(name, bit / 8) & (0x80 >> (bit % 8)) != 0
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Reference model: partitions all names bit by bit, and always continues with the larger part.
    fn reference_victim(kept: &[LockName], new: &LockName) -> LockName {
        let mut subtree: Vec<&LockName> = kept.iter().chain([new]).collect();
        for bit in 0..64 {
            let (high, low): (Vec<_>, Vec<_>) =
                subtree.iter().partition(|name| has_bit(bytes(name), bit));
            let rank = |side: &[&LockName]| (side.len(), side.contains(&new));
            subtree = if rank(&high) > rank(&low) { high } else { low };
        }
        subtree[0].clone()
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn eviction_picks_name_from_largest_subtree(
            texts in prop::collection::vec("[a-d0]{1,4}", 0..60),
            capacity in 1..12_usize,
        ) {
            let mut map = PrefixFairMap::default();
            let mut kept: Vec<LockName> = Vec::new();
            for text in texts {
                let name = LockName::new(&text).expect("the name is valid");
                prop_assert_eq!(map.get(&name), kept.contains(&name).then_some(&text));
                if kept.contains(&name) {
                    continue;
                }
                if kept.len() == capacity {
                    let victim = reference_victim(&kept, &name);
                    prop_assert_eq!(&map.evict_for(&name).unwrap_or(name.clone()), &victim);
                    kept.retain(|name| *name != victim);
                }
                if kept.len() < capacity {
                    map.insert(name.clone(), text);
                    kept.push(name);
                }
                kept.sort();
                prop_assert!(map.entries().iter().map(|(name, _)| name).eq(&kept));
            }
        }
    }
}
