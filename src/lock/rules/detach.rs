//! Detaching waiters.
//!
//! A waiter whose connection is lost keeps its queue position for a grace period, so that its
//! client can reconnect, for example after a leader change. Clients ask for a long period, to
//! outlast a node that hangs. A client that has closed its connection has more likely exited, and
//! gets only a short one, because its grant would block the next waiter until the period ends.
//!
//! A grant does not restart the period. Otherwise, a client that has exited could keep its position
//! for one period, and then block the lock for another.

use crate::machine::{ApplyContext, Machine};
use crate::types::ids::LeaseId;
use crate::types::limits::{GRACE_MS_AFTER_CLOSE_MAX, GRACE_MS_MAX};
use crate::types::outcome::Outcome;

impl Machine {
    /// Detaches the request that a lease belongs to. The request may have been granted or have
    /// ended since its client disconnected, in which case nothing changes.
    pub(crate) fn detach(&mut self, lease_id: LeaseId) -> Outcome {
        self.detach_waiter(self.representative(lease_id), GRACE_MS_MAX);
        Outcome::Done
    }

    /// Like [`Self::detach`], with the short grace period.
    pub(crate) fn detach_closed(&mut self, lease_id: LeaseId) -> Outcome {
        self.detach_waiter(self.representative(lease_id), GRACE_MS_AFTER_CLOSE_MAX);
        Outcome::Done
    }

    /// Detaches waiters up to the per-command limit. Returns `DetachedSome` if more remain.
    pub(crate) fn detach_all(&mut self, ctx: &ApplyContext) -> Outcome {
        let limit = if ctx.rules.bounds_work() {
            self.limits().detached_per_command_max
        } else {
            usize::MAX
        };

        for _ in 0..limit.max(1) {
            let Some(&lease_id) = self.table().attached.first() else { break };
            self.detach_waiter(lease_id, GRACE_MS_MAX);
        }
        if self.table().attached.is_empty() { Outcome::Done } else { Outcome::DetachedSome }
    }
}
