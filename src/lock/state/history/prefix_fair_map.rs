//! A map from lock names that knows where the names crowd.
//!
//! The names form a binary tree: each fork is the first bit in which the names below it differ. A walk from the root that always
//! takes the side with more names ends in the largest crowd. So names with one prefix displace others only while those others
//! are more, however many of them a client makes up.
//!
//! The tree follows from the names alone. It lies in two lists, in which each branch is a range.

use alloc::vec::Vec;

use crate::types::ids::LockName;

/// Values by lock name.
#[derive(Debug, Clone)]
pub(crate) struct PrefixFairMap<T> {
    /// In the order of the names.
    entries: Vec<(LockName, T)>,
    /// Each fork, then the forks of its low side, then those of its high side.
    forks: Vec<Fork>,
}

#[derive(Debug, Clone, Copy)]
struct Fork {
    /// Counted from the highest bit of the first byte.
    bit: usize,
    /// Names below the fork in which that bit is 0.
    low_len: usize,
}

/// `len` entries from `first` on. If they are several, they part at the fork with this index.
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
        let (found, value) = self.entries.get(self.nearest(name))?;
        (found == name).then_some(value)
    }

    pub(crate) fn get_mut(&mut self, name: &LockName) -> Option<&mut T> {
        let nearest = self.nearest(name);
        let (found, value) = self.entries.get_mut(nearest)?;
        (found == name).then_some(value)
    }

    /// Adds a name that the map lacks.
    pub(crate) fn insert(&mut self, name: LockName, value: T) {
        let mut at = 0;
        if let Some(bit) = self.branch_bit(&name) {
            let mut branch = self.root();
            while let Some(fork) = self.fork_of(branch).filter(|fork| fork.bit < bit) {
                let is_high = has_bit(&name, fork.bit);
                self.set_low_len(branch, fork.low_len.saturating_add(usize::from(!is_high)));
                branch = branch.side(fork, is_high);
            }
            let is_high = has_bit(&name, bit);
            let low_len = if is_high { branch.len } else { 1 };
            self.forks.insert(branch.fork, Fork { bit, low_len });
            at = branch.first.saturating_add(if is_high { branch.len } else { 0 });
        }
        self.entries.insert(at, (name, value));
    }

    /// Removes the name that has to yield to a new one, and returns it. Removes none if the new name belongs to the largest
    /// crowd itself. Of two equal sides the walk takes that of the new name, or else the low one.
    pub(crate) fn evict_for(&mut self, name: &LockName) -> Option<LockName> {
        let mut subtree = self.larger_subtree(name)?;
        while let Some(fork) = self.fork_of(subtree) {
            subtree = subtree.side(fork, subtree.len.saturating_sub(fork.low_len) > fork.low_len);
        }
        Some(self.remove(subtree.first))
    }

    /// The first branch beside the path to a new name that has more names than the path would have.
    fn larger_subtree(&self, name: &LockName) -> Option<Branch> {
        let bit = self.branch_bit(name)?;
        let mut branch = self.root();
        while let Some(fork) = self.fork_of(branch).filter(|fork| fork.bit < bit) {
            let is_high = has_bit(name, fork.bit);
            let other = branch.side(fork, !is_high);
            branch = branch.side(fork, is_high);
            if other.len > branch.len.saturating_add(1) {
                return Some(other);
            }
        }
        Some(branch).filter(|branch| branch.len > 1)
    }

    /// Removes the entry with this index, and the fork right above it.
    fn remove(&mut self, at: usize) -> LockName {
        let mut branch = self.root();
        let mut above = None;
        while let Some(fork) = self.fork_of(branch) {
            let is_high = at >= branch.first.saturating_add(fork.low_len);
            self.set_low_len(branch, fork.low_len.saturating_sub(usize::from(!is_high)));
            above = Some(branch.fork);
            branch = branch.side(fork, is_high);
        }
        if let Some(above) = above {
            self.forks.remove(above);
        }
        self.entries.remove(at).0
    }

    /// The index of an entry that begins with as many bits of this name as any other.
    fn nearest(&self, name: &LockName) -> usize {
        let mut branch = self.root();
        while let Some(fork) = self.fork_of(branch) {
            branch = branch.side(fork, has_bit(name, fork.bit));
        }
        branch.first
    }

    /// The bit at which a new name leaves the tree. `None` if the map is empty.
    fn branch_bit(&self, name: &LockName) -> Option<usize> {
        let (nearest, _) = self.entries.get(self.nearest(name))?;
        let pairs = name.as_str().bytes().zip(nearest.as_str().bytes());
        let equal = pairs.take_while(|(one, other)| one == other).count();
        let bits = (byte_at(name, equal) ^ byte_at(nearest, equal)).leading_zeros();
        Some(equal.saturating_mul(8).saturating_add(usize::try_from(bits).ok()?))
    }

    fn root(&self) -> Branch {
        Branch { fork: 0, first: 0, len: self.entries.len() }
    }

    fn fork_of(&self, branch: Branch) -> Option<Fork> {
        if branch.len > 1 { self.forks.get(branch.fork).copied() } else { None }
    }

    fn set_low_len(&mut self, branch: Branch, low_len: usize) {
        if let Some(fork) = self.forks.get_mut(branch.fork) {
            fork.low_len = low_len;
        }
    }
}

/// Zeros follow the end of a name. No name ends with a zero, so two names always differ in a bit.
fn byte_at(name: &LockName, at: usize) -> u8 {
    name.as_str().as_bytes().get(at).copied().unwrap_or(0)
}

fn has_bit(name: &LockName, bit: usize) -> bool {
    byte_at(name, bit / 8) & (0x80 >> (bit % 8)) != 0
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Splits all names bit by bit, and goes on with the larger part.
    fn naive_loser(kept: &[LockName], new: &LockName) -> LockName {
        let mut subtree: Vec<&LockName> = kept.iter().chain([new]).collect();
        for bit in 0..64 {
            let (high, low): (Vec<_>, Vec<_>) = subtree.iter().partition(|it| has_bit(it, bit));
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
                let name = LockName::new(&text).expect("a name");
                prop_assert_eq!(map.get(&name), kept.contains(&name).then_some(&text));
                if kept.contains(&name) {
                    continue;
                }
                if kept.len() == capacity {
                    let loser = naive_loser(&kept, &name);
                    prop_assert_eq!(&map.evict_for(&name).unwrap_or(name.clone()), &loser);
                    kept.retain(|it| *it != loser);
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
