//! How the clients of one run behave.
//!
//! A run has only a few dozen requests for each lock. With the same proportions in every run, no run
//! would have a long series of similar requests.

use crate::random::Random;

#[derive(Clone, Copy)]
pub(super) struct Habits {
    /// The number of locks for anonymous clients. With few, every lock always has a queue, and
    /// hardly any acquire is granted immediately.
    pub(super) locks: u64,
    /// The share of TTLs that are so short that they can end during a slow commit.
    pub(super) short_ttl_per_mille: u64,
    /// The share of multi-lock acquires among the acquires of anonymous clients.
    pub(super) multi_lock_per_mille: u64,
    /// The share of deployments among the actions of named holders.
    pub(super) deployment_per_mille: u64,
    /// The longest time between two actions of a named holder.
    pub(super) pause_ms_max: u64,
    /// Whether there is only one anonymous client, and the log is often idle. In a busy cluster, the
    /// next request does the work of any task that has missed its wake-up.
    pub(super) is_sparse: bool,
}

impl Habits {
    pub(super) fn draw(random: &mut Random) -> Self {
        let (locks_min, locks_max) = *random.pick(&[(2, 8), (2, 8), (40, 56)]);
        Self {
            locks: random.within(locks_min, locks_max),
            short_ttl_per_mille: *random.pick(&[100, 500]),
            multi_lock_per_mille: *random.pick(&[150, 600]),
            deployment_per_mille: *random.pick(&[400, 400, 850]),
            pause_ms_max: *random.pick(&[150, 600]),
            is_sparse: random.per_mille(200),
        }
    }
}
