//! Waiters whose connection is gone: they keep their places for their grace.

use crate::ids::LeaseId;
use crate::lease::LeaseState;
use crate::level::LEVEL_OF_BOUNDED_STEPS;
use crate::machine::{ApplyStep, Machine};
use crate::outcome::Outcome;

impl Machine {
    pub(crate) fn detach(&mut self, lease_id: LeaseId) -> Outcome {
        let lease_id = self.stands_for(lease_id);
        if self.table.attached.remove(&lease_id) {
            self.begin_grace(lease_id);
        }
        Outcome::Done
    }

    /// Detaches all waiters, or as many as one step may. The outcome says whether others are left.
    pub(crate) fn detach_all(&mut self, step: &ApplyStep) -> Outcome {
        let is_bounded = step.level >= LEVEL_OF_BOUNDED_STEPS;
        let limit = if is_bounded { self.limits.detached_per_command_max } else { usize::MAX };
        for _ in 0..limit.max(1) {
            let Some(lease_id) = self.table.attached.pop_first() else { return Outcome::Done };
            self.begin_grace(lease_id);
        }
        if self.table.attached.is_empty() { Outcome::Done } else { Outcome::DetachedSome }
    }

    fn begin_grace(&mut self, lease_id: LeaseId) {
        let Some(lease) = self.table.leases.get_mut(&lease_id) else { return };
        let grace_until = self.clock.plus_ms(lease.grace.ms());
        if let LeaseState::Waiting(waiting) = &mut lease.state {
            waiting.grace_until = Some(grace_until);
        }
        self.lease_changed(lease_id);
    }
}
