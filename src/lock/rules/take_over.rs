//! Take-over: in one step a request goes to the front of a queue, and the holders of the lock end as by a force release.
//!
//! All checks come first, so a request that is rejected ends no grant.

use alloc::boxed::Box;

use crate::command::named::TakeOver;
use crate::command::{Claim, ForceTarget};
use crate::decide::Decision;
use crate::limits::WAIT_MS_MAX;
use crate::lock_request::LockRequest;
use crate::locks::{Lock, Named};
use crate::machine::{ApplyStep, Machine};
use crate::outcome::{Contention, EndReason, Rejection, Ruling};

impl Machine {
    /// Decides whether a take-over gets its lock at once, or waits until the former holders can no longer be at work.
    pub(crate) fn decide_take_over(
        &self,
        request: &LockRequest<'_>,
        take_over: &TakeOver,
        claim: &Claim,
        lock: &Lock,
    ) -> Result<Decision, Rejection> {
        self.admits(request, claim, lock)?;
        let taken = self.forced_out(&claim.name, ForceTarget::All, self.level);
        let last = self.table.holders(lock).next_back().map(|(_, lease_id)| lease_id);
        // One command ends a bounded number of grants.
        let ends_all = last.is_none_or(|last| taken.contains(&last));
        if !ends_all || self.table.is_frozen(&claim.name, request.terms) {
            return Err(self.not_free(request, claim, lock));
        }
        let relied_on = taken.iter().map(|id| self.relied_on_until(*id, self.level)).max();
        let closed_until = relied_on.max(lock.rare().closed_until);
        if take_over.is_now || closed_until <= Some(self.clock) {
            return Ok(Decision::TakeOver { is_open: true });
        }
        // The holders must not end for a request that cannot get the lock. Clients of earlier
        // releases split a long wait into requests of exactly one hour.
        let outwaits = Some(request.wait_until(self.clock)) > closed_until;
        if !outwaits && request.wait.ms() != WAIT_MS_MAX {
            let found = Contention { closed_until, ..self.contention(&claim.name, lock) };
            return Err(Rejection::LockHeld(Box::new(found)));
        }
        self.queue_has_room(request, claim, lock)?;
        Ok(Decision::TakeOver { is_open: false })
    }

    /// Ends the holders of the lock, and grants it or queues the request.
    pub(crate) fn take_over(
        &mut self,
        request: &LockRequest<'_>,
        named: Option<Named>,
        is_open: bool,
        step: &mut ApplyStep,
    ) -> Ruling {
        let (Some(take_over), Some(claim)) = (request.take_over, request.alone()) else {
            return Err(Rejection::ClaimsInvalid);
        };
        if !is_open {
            self.force_release(&claim.name, ForceTarget::All, &take_over.reason, None, step);
            return Ok(self.enqueue(request, named, step));
        }
        for lease_id in self.forced_out(&claim.name, ForceTarget::All, step.level) {
            self.end_lease(lease_id, EndReason::Forced, Some(&take_over.reason), step);
        }
        // The grant comes before the lock opens and settles, so no waiter gets in between.
        let outcome = self.grant_at_once(request, named, step);
        self.change_closing(&claim.name, self.clock, step);
        self.settle(&claim.name, step);
        Ok(outcome)
    }
}
