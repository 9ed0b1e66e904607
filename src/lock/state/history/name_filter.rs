//! A counting Bloom filter of the archive's lock names.
//!
//! Every grant looks for its lock in the archive twice: when it enters the ring, and when it leaves. In
//! a full archive, each search has about twenty cache misses, and finds nothing for a name that is used
//! once. The filter rules out about 96 % of such names with one or two reads.
//!
//! Clients choose the names, and could make them collide in a hash table. Here, a collision costs
//! only the search. The filter is not part of the replicated state.

use alloc::vec;
use alloc::vec::Vec;
use core::fmt;

use super::bloom::hash;
use crate::types::ids::LockName;

/// The filter has 2^20 counters, which is eight for each lock of a full archive.
const INDEX_BITS: u32 = 20;
const COUNTERS: usize = 1 << INDEX_BITS;

/// A set of lock names that may also seem to contain others.
#[derive(Clone, Default)]
pub(super) struct NameFilter {
    /// Empty until the first name is inserted.
    counters: Vec<u8>,
}

impl fmt::Debug for NameFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NameFilter").finish_non_exhaustive()
    }
}

impl NameFilter {
    pub(super) fn may_contain(&self, name: &LockName) -> bool {
        indexes(name).iter().all(|index| self.counters.get(*index).is_some_and(|count| *count > 0))
    }

    pub(super) fn insert(&mut self, name: &LockName) {
        if self.counters.is_empty() {
            self.counters = vec![0; COUNTERS];
        }
        for index in indexes(name) {
            if let Some(count) = self.counters.get_mut(index) {
                *count = count.saturating_add(1);
            }
        }
    }

    /// Removes a name that was inserted.
    pub(super) fn remove(&mut self, name: &LockName) {
        for index in indexes(name) {
            // A counter at its maximum may have missed names, so it stays there.
            if let Some(count) = self.counters.get_mut(index)
                && *count < u8::MAX
            {
                *count = count.saturating_sub(1);
            }
        }
    }
}

/// Returns the two counters of a name. They come from the high bits of its hash, which are mixed best.
fn indexes(name: &LockName) -> [usize; 2] {
    let hash = hash(name.as_str(), |_prefix| {});
    [hash, hash.rotate_left(INDEX_BITS)]
        .map(|bits| usize::try_from(bits >> (u64::BITS - INDEX_BITS)).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use alloc::format;

    use super::*;

    fn name(number: u32) -> LockName {
        LockName::new(&format!("orders/{}/{number}", number % 256)).expect("the name is valid")
    }

    #[test]
    fn full_filter_has_all_its_names_and_few_removed_ones() {
        let mut filter = NameFilter::default();
        for number in 0..240_000 {
            filter.insert(&name(number));
        }
        for number in 0..120_000 {
            filter.remove(&name(number));
        }

        assert!((120_000..240_000).all(|number| filter.may_contain(&name(number))));
        let false_positives = (0..120_000).filter(|number| filter.may_contain(&name(*number)));
        assert!(false_positives.count() < 6_000);
    }

    #[test]
    fn saturated_counter_loses_no_name() {
        let mut filter = NameFilter::default();
        for _ in 0..300 {
            filter.insert(&name(1));
        }
        for _ in 0..299 {
            filter.remove(&name(1));
        }
        assert!(filter.may_contain(&name(1)));
    }
}
