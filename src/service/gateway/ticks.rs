//! Reads the ticks of scheduled jobs from the state of this node, to explain a rejection.

use oarlock_core::command::JobStart;
use oarlock_core::ids::LockName;
use oarlock_core::outcome::{Rejection, TickRun};

use crate::Service;
use crate::replicator::Replicator;

impl<R: Replicator> Service<R> {
    /// Returns the run of the lock's last tick.
    pub fn last_tick(&self, name: &LockName) -> Option<TickRun> {
        self.replicator.with_machine(|machine| machine.last_tick(name).cloned())
    }

    /// Rejects a start whose tick another start has taken.
    pub fn tick_is_new(&self, name: &LockName, start: JobStart) -> Result<(), Rejection> {
        self.replicator.with_machine(|machine| machine.tick_is_new(name, start))
    }

    /// Whether the holder of a lock is within its minimum hold time, with which clients of earlier
    /// releases run a tick.
    pub fn is_held_for_minimum(&self, name: &LockName) -> bool {
        self.replicator.with_machine(|machine| machine.is_held_for_minimum(name))
    }
}
