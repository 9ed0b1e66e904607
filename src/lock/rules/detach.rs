//! Detaching waiters.
//!
//! A waiter whose connection is lost keeps its queue position for a grace period, so that its
//! client can reconnect, for example after a leader change.

use crate::machine::{ApplyContext, Machine};
use crate::state::lease::LeaseState;
use crate::types::feature_level::LEVEL_OF_BOUNDED_STEPS;
use crate::types::ids::LeaseId;
use crate::types::outcome::Outcome;

impl Machine {
    pub(crate) fn detach(&mut self, lease_id: LeaseId) -> Outcome {
        let lease_id = self.representative(lease_id);
        if self.table.attached.remove(&lease_id) {
            self.start_grace(lease_id);
        }
        Outcome::Done
    }

    /// Detaches waiters up to the per-command limit. Returns `DetachedSome` if more remain.
    pub(crate) fn detach_all(&mut self, ctx: &ApplyContext) -> Outcome {
        let is_bounded = ctx.level >= LEVEL_OF_BOUNDED_STEPS;
        let limit = if is_bounded { self.limits.detached_per_command_max } else { usize::MAX };
        for _ in 0..limit.max(1) {
            let Some(lease_id) = self.table.attached.pop_first() else { return Outcome::Done };
            self.start_grace(lease_id);
        }
        if self.table.attached.is_empty() { Outcome::Done } else { Outcome::DetachedSome }
    }

    fn start_grace(&mut self, lease_id: LeaseId) {
        let Some(lease) = self.table.leases.get_mut(&lease_id) else { return };
        let grace_until = self.clock.plus_ms(lease.grace.ms());
        if let LeaseState::Waiting(waiting) = &mut lease.state {
            waiting.grace_until = Some(grace_until);
        }
        self.lease_changed(lease_id);
    }
}
