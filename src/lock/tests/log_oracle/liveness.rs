//! Checks for the random runs, which decide when time advances. In the simulation, a leader may
//! not have proposed the grant of a waiter yet.

use std::collections::BTreeMap;

use oarlock_core::ids::{LeaseId, LockName};
use oarlock_core::machine::Machine;

use super::LogOracle;

impl LogOracle {
    /// Returns the first lease of each grant.
    pub(crate) fn held_leases(&self) -> impl Iterator<Item = LeaseId> {
        self.held.values().map(|held| held.grant.lease_id)
    }

    /// Panics if a request is left waiting although its locks are available, no freeze blocks it,
    /// and all waiters ahead of it are blocked by freezes.
    pub(crate) fn assert_no_stuck_waiter(&self, machine: &Machine, locks: &[LockName]) {
        let queues: BTreeMap<&LockName, Vec<LeaseId>> =
            locks.iter().map(|lock| (lock, machine.queue(lock))).collect();
        let lock_of = |id: &LeaseId| {
            let found = queues.iter().find(|(_, queue)| queue.contains(id));
            *found.expect("the request is queued").0
        };
        let needed = |id: &LeaseId| {
            let request = &self.requests[id];
            let group = request.claims.iter().map(|claim| claim.lease_id);
            if request.options.is_any { vec![*id] } else { group.collect() }
        };
        let is_blocked = |id: &LeaseId| {
            needed(id).iter().any(|one| self.is_frozen(lock_of(one), &self.requests[id]))
        };
        for id in queues.values().flatten() {
            let is_next = needed(id).iter().all(|one| {
                let lock = lock_of(one);
                let view = machine.lock(lock, 0, 0);
                let mut before = queues[lock].iter().take_while(|other| *other != one);
                view.holder_count == 0 && view.closed_until.is_none() && before.all(is_blocked)
            });
            assert!(!is_next || is_blocked(id), "{id:?} waits for the free {}", lock_of(id));
        }
    }
}
