//! Take-over: atomically force-releases the holders of a lock and puts the request at the front of
//! the queue.
//!
//! All checks run first, so a rejected take-over revokes nothing.
//!
//! With a separate force release and acquire, a waiter could get the lock in between, and the
//! acquire could be rejected after the holder was already revoked.

use alloc::boxed::Box;

use crate::machine::{ApplyContext, Machine};
use crate::must_exist::MustExist;
use crate::rules::acquire_request::FingerprintedAcquire;
use crate::rules::decision::Decision;
use crate::state::lock_table::{Lock, LockLookup};
use crate::types::command::named::TakeOver;
use crate::types::command::{Acquire, Claim, ForceTarget};
use crate::types::limits::WAIT_MS_MAX;
use crate::types::outcome::{CommandResult, Contention, EndReason, Rejection};

impl Machine {
    /// Decides whether a take-over is granted immediately, or waits until the previous holders can
    /// no longer be working.
    pub(crate) fn decide_take_over(
        &self,
        request: &Acquire,
        take_over: &TakeOver,
        claim: &Claim,
        lock: &Lock,
    ) -> Result<Decision, Rejection> {
        self.check_limit_and_build(request, claim, lock)?;

        // One command revokes a bounded number of grants. If holders would remain, or a freeze
        // blocks the request, the take-over is rejected and revokes nobody.
        let targets = self.force_targets(&claim.name, ForceTarget::All, self.rules());
        let last_holder = self.table().holders(lock).next_back();
        let revokes_all = last_holder.is_none_or(|(_, lease_id)| targets.contains(&lease_id));
        if !revokes_all || self.table().is_frozen(&claim.name, request.options()) {
            return Err(self.unavailable(request, claim, lock));
        }

        // A revoked holder may work on until its lease would have expired. The client can choose
        // not to wait for that.
        let in_use_until = self.last_use_of(&targets, self.rules());
        let closed_until = in_use_until.max(lock.extras().closed_until);
        if take_over.reopens_immediately || closed_until <= Some(self.now()) {
            return Ok(Decision::TakeOver { is_open: true });
        }

        // Do not revoke the holders for a request that would time out before the lock reopens. A
        // wait of exactly `WAIT_MS_MAX`, one hour, is exempt, because clients of earlier releases
        // split a long wait into such requests.
        let outlasts_delay = Some(request.wait_until(self.now())) > closed_until;
        if !outlasts_delay && request.wait.ms() != WAIT_MS_MAX {
            let contention = Contention { closed_until, ..self.contention(&claim.name, lock) };
            return Err(Rejection::LockHeld(Box::new(contention)));
        }

        self.check_queue_capacity(request, claim, lock)?;
        Ok(Decision::TakeOver { is_open: false })
    }

    /// Revokes the holders of the lock, then grants or queues the request.
    ///
    /// `is_open` is false if the request must wait, because the old holders may still be working.
    /// `only_lock` is the lock as the caller has looked it up, which saves a second lookup.
    pub(crate) fn take_over(
        &mut self,
        request: &FingerprintedAcquire<'_>,
        only_lock: Option<LockLookup>,
        is_open: bool,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        // `decide` has checked that this is a take-over of exactly one lock.
        let take_over = request.take_over().must_exist().ok_or(Rejection::ClaimsInvalid)?;
        let claim = request.single().must_exist().ok_or(Rejection::ClaimsInvalid)?;

        // Without an explicit delay (`None`), the force release closes the lock for as long as the
        // holders may be working. No waiter gets it before the request is queued at the front.
        if !is_open {
            self.force_release(&claim.name, ForceTarget::All, &take_over.reason, None, ctx);
            return Ok(self.enqueue(request, only_lock, ctx));
        }

        for lease_id in self.force_targets(&claim.name, ForceTarget::All, ctx.rules) {
            self.end_lease(lease_id, EndReason::Forced, Some(&take_over.reason), ctx);
        }

        // The lock may be in a lock-delay or a minimum hold, which the take-over ends. Grant before
        // reopening the lock, so that no waiter gets it first.
        let outcome = self.grant_immediately(request, only_lock, ctx);
        self.set_reopen_time(&claim.name, self.now(), ctx);
        self.grant_waiters(&claim.name, ctx);
        Ok(outcome)
    }
}
