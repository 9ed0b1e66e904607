//! Grants a lock to its next waiters after a lease has ended, or removes the lock if it is idle.
//!
//! One release can unblock any number of waiters, and a node serves no client while it applies a
//! command. Each command therefore has a small [`GrantBudget`](crate::machine::GrantBudget). When
//! the budget is exhausted, the lock is marked as *deferred*. The leader proposes `Advance`
//! commands while deferred locks exist, and each one resumes with the lock that has been deferred
//! longest.
//!
//! Deferral does not affect fairness (P8): the waiters keep their positions, and a new request
//! cannot overtake them because the queue is not empty.

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::collections::slab::SlotId;
use crate::machine::{ApplyContext, Machine};
use crate::must_exist::MustExist;
use crate::rules::acquire::GrantFlags;
use crate::state::lease::{GrantState, Lease, LeaseState};
use crate::types::ids::{LeaseId, LockName, Token};
use crate::types::limits::{GRACE_MS_DEFAULT, count};
use crate::types::time::LeaseTime;

impl Machine {
    /// Resumes granting on deferred locks, oldest first.
    pub(crate) fn grant_deferred(&mut self, ctx: &mut ApplyContext) {
        // Each iteration consumes budget unless the lock was closed in the meantime, so the loop
        // needs its own bound.
        for _ in 0..self.limits().grants_per_advance_max.max(1) {
            if ctx.grant_budget.is_exhausted() {
                break;
            }
            let Some((_, name)) = self.deadlines().deferred.first().cloned() else { break };
            let Some(lock_slot) = self.locks().find(&name).must_exist() else { break };

            // Clear the mark, so that a lock that is deferred again goes behind the others.
            self.clear_deferral(lock_slot, &name);
            self.grant_waiters_at(lock_slot, &name, ctx);
        }
    }

    /// Grants the lock to the next waiters while they are compatible with its holders, then removes
    /// the lock if it is idle.
    ///
    /// Must be called after every change that removes a lease from a lock or reopens it. If a
    /// multi-lock request is granted, the queues of its other locks are processed too.
    pub(crate) fn grant_waiters(&mut self, name: &LockName, ctx: &mut ApplyContext) {
        // An earlier step of the command may have removed the lock as idle.
        if let Some(lock_slot) = self.locks().find(name) {
            self.grant_waiters_at(lock_slot, name, ctx);
        }
    }

    /// Like [`Self::grant_waiters`], for a lock whose slot is known.
    pub(crate) fn grant_waiters_at(
        &mut self,
        lock_slot: SlotId,
        name: &LockName,
        ctx: &mut ApplyContext,
    ) {
        let mut affected = self.grant_waiters_of_lock(lock_slot, name, ctx);
        // No slot is reused during this loop, so a lock that was already removed is simply not
        // found.
        while let Some((lock_slot, name)) = affected.pop() {
            affected.extend(self.grant_waiters_of_lock(lock_slot, &name, ctx));
        }
    }

    /// Processes the queue of one lock. Returns the other locks that its grants affected, for the
    /// caller to process.
    fn grant_waiters_of_lock(
        &mut self,
        lock_slot: SlotId,
        name: &LockName,
        ctx: &mut ApplyContext,
    ) -> Vec<(SlotId, LockName)> {
        let mut affected = Vec::new();

        // The waiters that a freeze has blocked are in the queues of the locks that it covers.
        // `thaw` only has those queues checked again, which is harmless if the freeze still
        // applies.
        if self.has_freezes()
            && let Some(covered) = name.frozen()
        {
            affected.extend(self.thaw(covered));
        }

        // The most common case: nobody holds or awaits the lock. A changed permit limit would keep
        // it from being idle, so that is dropped first, once no claim has permits.
        self.drop_unused_permit_limit(lock_slot, name);
        if self.remove_if_idle(lock_slot, name) {
            return affected;
        }

        // One command may grant only so many waiters, and defers the rest to a later `Advance`.
        // With an exhausted budget, defer without even selecting the next waiter.
        let mut is_deferred = ctx.grant_budget.is_exhausted() && self.table().is_awaited(lock_slot);
        // No waiter has been checked against the freezes yet.
        let known_unblocked = None;
        while !is_deferred && let Some(lease_id) = self.next_in_line(lock_slot, known_unblocked) {
            let Some(lease) = self.live_lease(lease_id) else { break };
            let group = self.table().group(lease_id);

            // The cost is one for each lock of the request, and for each waiter of the same named
            // holder that will join the grant. An any-of request leaves its other queues, which
            // costs as much as being granted all of them.
            let cost = group.map_or(1, Vec::len).saturating_add(self.follower_count(lease));
            if !ctx.grant_budget.take(cost) {
                is_deferred = true;
                break;
            }

            // A waiter keeps its position if its other locks are unavailable, or if the range of
            // fencing tokens is exhausted. The queue is served in order, so no waiter behind it may
            // overtake it (P8 in `docs/guarantees.md`).
            let needed = if group.is_some() { self.table().needed_by(lease_id) } else { 1 };
            let lacks_locks = needed > 1 && !self.has_enough(lease_id);
            if lacks_locks || self.tokens_left() < count(needed) {
                break;
            }

            let needs_all_locks = group.is_some() && !lease.is_any();
            affected.extend(self.grant_request(lease_id, ctx));
            if needs_all_locks {
                // The request has left this queue too, but this loop already continues with it. An
                // any-of request reports only the locks that it did not get.
                affected.retain(|(other_slot, _)| *other_slot != lock_slot);
            }
        }

        if is_deferred {
            self.defer_grants(lock_slot, name, self.now());
        } else {
            self.clear_deferral(lock_slot, name);
        }
        self.remove_if_idle(lock_slot, name);
        affected
    }

    /// Grants a waiter all locks that its request needs. For a multi-lock request, returns the
    /// locks whose queues it has left, for the caller to process.
    pub(crate) fn grant_request(
        &mut self,
        lease_id: LeaseId,
        ctx: &mut ApplyContext,
    ) -> Vec<(SlotId, LockName)> {
        // The grants end unless a disconnected client returns in time to receive them. Only the
        // first lease of a group has `grace_until`.
        let representative = self.group_member(self.representative(lease_id));
        let grace_until = representative.and_then(|lease| lease.grace_until());

        // A waiter without a group needs only this lock. The grants of a group are marked, because
        // their client fetches them together with a separate attach command.
        let group = self.table().group(lease_id).cloned();
        let is_in_group = group.is_some();
        let Some(group) = group else {
            self.grant_waiter(lease_id, grace_until, is_in_group, ctx);
            return Vec::new();
        };

        let needs_all_locks = self.table().all_of(lease_id).is_some();
        // The request needs only some of its locks, which have to be chosen first.
        if !needs_all_locks {
            return self.grant_any(lease_id, &group, grace_until, ctx);
        }

        let mut affected = Vec::new();
        for member_id in group {
            if let Some(member) = self.group_member(member_id) {
                affected.push((member.lock, member.name.clone()));
            }
            self.grant_waiter(member_id, grace_until, is_in_group, ctx);
        }
        affected
    }

    /// Turns one waiting lease into a held one. `grace_until` is set if its request is detached,
    /// which means that no client connection waits for it. `is_in_group` marks a lease of a
    /// multi-lock request.
    pub(crate) fn grant_waiter(
        &mut self,
        lease_id: LeaseId,
        grace_until: Option<LeaseTime>,
        is_in_group: bool,
        ctx: &mut ApplyContext,
    ) {
        let Some(lease) = self.group_member(lease_id) else { return };
        let is_named = lease.holder().is_some();
        // A background waiter has no connection, and its grant counts as received.
        let is_attached = grace_until.is_none() || lease.is_background();

        // The state is built now, because the borrow of `lease` must end before the join below. Its
        // token is a dummy until it is certain that the waiter needs a new one.
        let held = GrantState {
            claim_until: self.claim_deadline(lease, grace_until, is_in_group, ctx).map(Box::new),
            ..self.new_grant_state(Token::default(), lease.lifetime, lease.options(), ctx)
        };

        // A waiter whose named holder has the lock joins that grant, and needs no token.
        if is_named && self.join_waiter(lease_id, grace_until, ctx) {
            return;
        }

        // If tokens are exhausted, the waiter keeps its position.
        let Some(token) = self.next_token() else { return };
        self.rewrite_lease(lease_id, |lease| {
            lease.state = LeaseState::Held(GrantState { token, ..held });
        });
        if is_named {
            self.record_holder_use(lease_id);
        }

        let Some(grant) = self.grant(lease_id).must_exist() else { return };
        self.emit_grant(grant, GrantFlags { is_attached, was_queued: true, is_in_group }, ctx);
    }

    /// Returns the time by which the client must claim the grant of a waiter, or `None` if it need
    /// not. A grant that its client may never learn of would otherwise block the lock for its TTL.
    fn claim_deadline(
        &self,
        waiter: &Lease,
        grace_until: Option<LeaseTime>,
        is_in_group: bool,
        ctx: &ApplyContext,
    ) -> Option<LeaseTime> {
        // A background waiter is queued without a connection, so no client awaits this grant.
        if waiter.is_background() {
            return None;
        }

        // Older feature levels give a disconnected client a second grace period.
        if grace_until.is_some() {
            let restarted = self.now().plus_ms(waiter.grace.ms());
            return if ctx.rules.continues_grace() { grace_until } else { Some(restarted) };
        }

        // The client of a multi-lock request receives its grants through an attach, which fails if
        // one of them has ended. The grants are unclaimed until then, so that the remaining locks
        // do not stay held. Even a client without a grace period needs time for that attach.
        if is_in_group && ctx.rules.claims_groups_atomically() {
            return Some(self.now().plus_ms(waiter.grace.ms().max(GRACE_MS_DEFAULT)));
        }
        None
    }
}
