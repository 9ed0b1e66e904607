//! P1, as users see it: no client works under a lock beside an exclusive holder, or starts a step of
//! its work after its grant has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use oarlock_core::command::Mode;

use super::UserOracle;
use super::holds::HoldId;
use crate::trace::lock;

#[derive(Default)]
pub(super) struct Workers {
    working: BTreeSet<HoldId>,
    /// The time at which the last work under each lock has ended.
    ended_at: BTreeMap<String, u64>,
}

/// Work under a lock, which lasts until this value is dropped, except while its process is suspended.
pub(crate) struct Work {
    oracle: Arc<Mutex<UserOracle>>,
    hold: HoldId,
}

impl Work {
    pub(crate) fn start(shared: &Arc<Mutex<UserOracle>>, hold: HoldId) -> Self {
        lock(shared).enter(hold);
        Self { oracle: Arc::clone(shared), hold }
    }

    /// Starts another step of the work. After a suspension, another client may have the lock.
    pub(crate) fn step(&self) {
        let mut oracle = lock(&self.oracle);
        if !oracle.workers.working.contains(&self.hold) {
            oracle.coverage.reach("a job that continued after a suspension");
        }
        oracle.enter(self.hold);
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        let oracle = &mut *lock(&self.oracle);
        oracle.workers.working.remove(&self.hold);
        oracle.workers.ended_at.insert(oracle.holds[self.hold].lock.clone(), oracle.now.ms());
    }
}

impl UserOracle {
    fn enter(&mut self, id: HoldId) {
        let hold = &self.holds[id];
        let is_harmed = |id: &HoldId| self.beliefs[id].is_harmed;
        if hold.end.is_some() && !is_harmed(&id) {
            self.report(format!("belief: a client works after the end of {hold:?}"));
        }
        if !self.workers.working.insert(id) {
            return;
        }

        self.trace.note_text("work", &format!("{} {}", hold.lock, hold.holder));
        for other_id in &self.workers.working {
            let other = &self.holds[*other_id];
            if *other_id == id || other.lock != hold.lock {
                continue;
            }
            // The checks of the log count the permits.
            if hold.grant.mode != Mode::Exclusive && hold.grant.mode == other.grant.mode {
                self.coverage.reach("two jobs that shared a lock");
            } else if !is_harmed(&id) && !is_harmed(other_id) {
                self.report(format!("overlap: a client works under {hold:?} beside {other:?}"));
            }
        }
    }

    /// Interrupts the work of the clients whose names have this prefix. No client can stop the step
    /// in which it is suspended, but it must not start another step without its lock.
    pub(crate) fn record_suspension(&mut self, prefix: &str) {
        self.workers.working.retain(|id| !self.holds[*id].holder.starts_with(prefix));
    }

    /// Returns since when no client has worked under the lock.
    pub(super) fn idle_since(&self, lock: &str) -> Option<u64> {
        let is_in_use = self.workers.working.iter().any(|id| self.holds[*id].lock == lock);
        (!is_in_use).then(|| self.workers.ended_at.get(lock).copied().unwrap_or(0))
    }
}
