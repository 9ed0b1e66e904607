//! Swarm testing: each seed turns on only a part of the clients and the faults.
//!
//! A mix of everything rarely reaches a rare case. A late release, for example, ends the next
//! holder's lock only if the rest of the cluster works well enough for a retry and another grant.
//! Other faults prevent that, and other clients only cost time. Most seeds are therefore narrow.
//! The wide seeds find what needs several features at once.

use crate::random::Random;

/// The clients and the faults of a seed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scenario {
    /// The `clients`, which call the service, and faults.
    Service(Breadth),
    /// The `users`, which connect over the network, and faults.
    Users(Breadth),
    /// The `users`, and [ordinary conditions](crate::faults::ordinary).
    Ordinary,
    /// The episodes of `users/directed`, in a cluster with this many nodes.
    Directed { nodes: u64 },
}

impl Scenario {
    /// The scenario is not drawn, so that every short range of seeds has all. Seed 2 is the
    /// first tier. Users get the most seeds, because only they run the protocols and the Rust client.
    pub(crate) fn of(seed: u64) -> Self {
        match seed % 16 {
            1 | 9 => Self::Service(Breadth::Wide),
            2 | 10 => Self::Users(Breadth::Wide),
            3 | 5 | 11 => Self::Service(Breadth::Narrow),
            4 | 12 => Self::Ordinary,
            8 => Self::Directed { nodes: 3 },
            13 => Self::Directed { nodes: 5 },
            _ => Self::Users(Breadth::Narrow),
        }
    }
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
