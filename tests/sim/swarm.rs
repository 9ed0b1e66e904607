//! Swarm testing: each seed turns on only a part of the clients and the faults.
//!
//! A mix of everything rarely reaches a rare case. A late release, for example, ends the next
//! holder's lock only if the rest of the cluster works well enough for a retry and another grant.
//! Other faults prevent that, and other clients only cost time. Most seeds are therefore narrow.
//! The wide seeds find what needs several features at once.

use crate::random::Random;

/// Of this many consecutive seeds, two are wide: one for each workload.
const SEEDS_PER_WIDE_PAIR: u64 = 8;

/// Whether the seed has users and [ordinary conditions](crate::faults::ordinary) instead of faults.
pub(crate) fn is_ordinary(seed: u64) -> bool {
    seed % SEEDS_PER_WIDE_PAIR == 4
}

/// How much a seed turns on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Breadth {
    /// All kinds of client, and up to half of the kinds of fault.
    Wide,
    /// One or two kinds of client, and one or two kinds of fault.
    Narrow,
}

impl Breadth {
    /// The breadth is not drawn, so that every short range of seeds has both. Seeds 1 and 2, which
    /// are the first tier, are wide.
    pub(crate) fn of(seed: u64) -> Self {
        if matches!(seed % SEEDS_PER_WIDE_PAIR, 1 | 2) { Self::Wide } else { Self::Narrow }
    }

    /// Returns all kinds for a wide seed, and one or two for a narrow seed.
    pub(crate) fn choose<T: Copy>(self, random: &mut Random, kinds: &[T]) -> Vec<T> {
        let mut chosen = kinds.to_vec();
        if self == Self::Narrow {
            let count = random.within(1, 3) as usize;
            while chosen.len() > count {
                chosen.remove(random.within(0, chosen.len() as u64) as usize);
            }
        }
        chosen
    }
}
