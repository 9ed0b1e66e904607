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
use crate::rules::acquire::GrantFlags;
use crate::state::lease::{GrantState, LeaseState};
use crate::state::lock_table::Lock;
use crate::state::row_key::RowKey;
use crate::types::feature_level::LEVEL_OF_JOINT_CLAIMS;
use crate::types::ids::{LeaseId, LockName, Token};
use crate::types::limits::{GRACE_MS_DEFAULT, count};

impl Machine {
    /// Resumes granting on deferred locks, oldest first.
    pub(crate) fn grant_deferred(&mut self, ctx: &mut ApplyContext) {
        // Each iteration consumes budget unless the lock was closed in the meantime, so the loop
        // needs its own bound.
        for _ in 0..self.limits.grants_per_advance_max.max(1) {
            if ctx.grant_budget.is_exhausted {
                break;
            }
            let first = self.deadlines.deferred.first().cloned();
            let Some((_, name)) = first else { break };
            let Some(lock) = self.table.locks.find(&name) else { break };
            // Clear the mark, so that a lock that is deferred again goes behind the others.
            self.set_deferred(lock, &name, false);
            self.grant_waiters_at(lock, &name, ctx);
        }
    }

    /// Grants the lock to the next waiters while they are compatible with its holders, then removes
    /// the lock if it is idle.
    ///
    /// Must be called after every change that removes a lease from a lock or reopens it. If a
    /// multi-lock request is granted, the queues of its other locks are processed too.
    pub(crate) fn grant_waiters(&mut self, name: &LockName, ctx: &mut ApplyContext) {
        if let Some(lock) = self.table.locks.find(name) {
            self.grant_waiters_at(lock, name, ctx);
        }
    }

    /// Like [`Self::grant_waiters`], for a lock whose slot is known.
    pub(crate) fn grant_waiters_at(
        &mut self,
        lock: SlotId,
        name: &LockName,
        ctx: &mut ApplyContext,
    ) {
        let mut others = self.grant_waiters_of_lock(lock, name, ctx);
        // No slot is reused during this loop, so a lock that was already removed is simply not
        // found.
        while let Some((lock, name)) = others.pop() {
            others.extend(self.grant_waiters_of_lock(lock, &name, ctx));
        }
    }

    /// Processes the queue of one lock. Returns the other locks that its grants affected, for the
    /// caller to process.
    fn grant_waiters_of_lock(
        &mut self,
        lock: SlotId,
        name: &LockName,
        ctx: &mut ApplyContext,
    ) -> Vec<(SlotId, LockName)> {
        let mut others = Vec::new();
        if self.table.locks.freezes > 0
            && let Some(covered) = name.frozen()
        {
            others.extend(self.thaw(covered));
        }
        self.clear_permit_limit(lock, name);
        // The most common case: nobody is waiting.
        if self.remove_if_idle(lock, name) {
            return others;
        }
        // With an exhausted budget, defer without even selecting the next waiter.
        let mut is_deferred = ctx.grant_budget.is_exhausted && self.table.is_awaited(lock);
        while !is_deferred && let Some(lease_id) = self.next_in_line(lock, None) {
            let membership = self.table.group(lease_id);
            let Some(lease) = self.table.leases.get(&lease_id) else { break };
            let is_any = lease.is_any();
            // An any-of request leaves its other queues, which costs as much as being granted all
            // of them.
            let size = membership.map_or(1, Vec::len);
            if !ctx.grant_budget.take(size.saturating_add(self.follower_count(lease))) {
                is_deferred = true;
                break;
            }
            // If tokens are exhausted, the waiter keeps its position.
            let needed = membership.map_or(1, |_| self.table.needed_by(lease_id));
            if (needed > 1 && !self.has_enough(lease_id)) || self.tokens_left() < count(needed) {
                break;
            }
            let is_joint = membership.is_some() && !is_any;
            others.extend(self.grant_request(lease_id, ctx));
            if is_joint {
                others.retain(|(other, _)| *other != lock);
            }
        }
        self.set_deferred(lock, name, is_deferred);
        self.remove_if_idle(lock, name);
        others
    }

    /// Grants a waiter all locks that its request needs. For a multi-lock request, returns the
    /// locks whose queues it has left, for the caller to process.
    pub(crate) fn grant_request(
        &mut self,
        lease_id: LeaseId,
        ctx: &mut ApplyContext,
    ) -> Vec<(SlotId, LockName)> {
        let Some(all) = self.table.group(lease_id).cloned() else {
            self.grant_waiter(lease_id, self.table.attached.contains(&lease_id), false, ctx);
            return Vec::new();
        };
        let attached = self.table.attached.contains(&self.representative(lease_id));
        if self.table.all_of(lease_id).is_none() {
            return self.grant_any(lease_id, &all, attached, ctx);
        }
        let mut left = Vec::new();
        for id in all {
            left.extend(self.table.leases.get(&id).map(|lease| (lease.lock, lease.name.clone())));
            self.grant_waiter(id, attached, true, ctx);
        }
        left
    }

    /// Marks or unmarks the lock as having grants deferred to an `Advance`.
    fn set_deferred(&mut self, lock: SlotId, name: &LockName, is_deferred: bool) {
        let Some(lock) = self.table.locks.at_mut(lock) else { return };
        match (lock.extras().deferred_at, is_deferred) {
            (None, false) | (Some(_), true) => {}
            (None, true) => {
                lock.update_extras(|extras| extras.deferred_at = Some(self.clock));
                self.deadlines.deferred.insert((self.clock, name.clone()));
                self.dirty.created(RowKey::PutOff(name.clone()));
            }
            (Some(since), false) => {
                lock.update_extras(|extras| extras.deferred_at = None);
                self.deadlines.deferred.remove(&(since, name.clone()));
                self.dirty.deleted(RowKey::PutOff(name.clone()));
            }
        }
    }

    /// Removes the lock if it is idle. Returns whether it did.
    pub(crate) fn remove_if_idle(&mut self, lock: SlotId, name: &LockName) -> bool {
        let idle = self.table.locks.at(lock).is_some_and(Lock::is_idle);
        if !idle {
            return false;
        }
        self.table.locks.remove(name);
        self.dirty.locks.deleted(lock, name);
        true
    }

    pub(crate) fn grant_waiter(
        &mut self,
        lease_id: LeaseId,
        attached: bool,
        in_group: bool,
        ctx: &mut ApplyContext,
    ) {
        let Some(lease) = self.table.leases.get(&lease_id) else { return };
        let is_named = lease.holder().is_some();
        let is_background = lease.is_background();
        // The client of a multi-lock request receives its grants through an attach, which fails if
        // one of them has ended. The grants are unclaimed until then, so that the remaining locks
        // do not stay held.
        let grace_ms = match (attached, in_group && ctx.level >= LEVEL_OF_JOINT_CLAIMS) {
            _ if is_background => None,
            (false, _) => Some(lease.grace.ms()),
            (true, true) => Some(lease.grace.ms().max(GRACE_MS_DEFAULT)),
            (true, false) => None,
        };
        let held = GrantState {
            claim_until: grace_ms.map(|grace_ms| Box::new(self.clock.plus_ms(grace_ms))),
            ..self.new_grant_state(Token::default(), lease.lifetime, lease.options(), ctx)
        };
        if is_named && self.join_waiter(lease_id, ctx) {
            return;
        }
        let Some(token) = self.next_token() else { return };
        self.rewrite(lease_id, |lease| {
            lease.state = LeaseState::Held(GrantState { token, ..held });
        });
        if is_named {
            self.record_holder_use(lease_id);
        }
        let attached = attached || is_background;
        if let Some(grant) = self.grant(lease_id) {
            self.emit_grant(grant, GrantFlags { attached, queued: true, in_group }, ctx);
        }
    }
}
