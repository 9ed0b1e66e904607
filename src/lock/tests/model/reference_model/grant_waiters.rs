//! Grants locks to their waiters: single locks, all locks of a request, or some locks of a pool.
//! Grants beyond the budget of one command are deferred to the next `Advance`.

use std::mem::swap;

use oarlock_core::event::EventKind;
use oarlock_core::ids::{LeaseId, LockName};
use oarlock_core::outcome::EndReason;
use oarlock_core::time::LeaseTime;

use super::ReferenceModel;
use super::lease::Lease;

/// The least time that a connected client has to claim a grant through an attach.
pub(super) const CLAIM_MS_MIN: u64 = 5_000;

/// The number of waiters that the current command may still grant.
#[derive(Default)]
pub(super) struct GrantBudget {
    left: usize,
    /// The first request of an `Advance` always fits, so that every `Advance` makes progress.
    allows_oversized: bool,
    pub(super) is_exhausted: bool,
}

impl GrantBudget {
    fn take(&mut self, size: usize) -> bool {
        let fits = std::mem::take(&mut self.allows_oversized) || size <= self.left;
        if fits {
            self.left = self.left.saturating_sub(size);
        } else {
            self.is_exhausted = true;
        }
        fits
    }
}

impl ReferenceModel {
    pub(super) fn reset_budget(&mut self, is_advance: bool) {
        let left = if self.level < 5 {
            usize::MAX
        } else if is_advance {
            self.limits.grants_per_advance_max
        } else {
            self.limits.grants_per_command_max
        };
        self.budget = GrantBudget { left, allows_oversized: is_advance, is_exhausted: false };
    }

    /// Charges the leases that ended with a session or named holder against the budget.
    pub(super) fn charge_ends_to_budget(&mut self, ended: usize) {
        self.budget.left = self.budget.left.saturating_sub(ended / self.limits.ends_per_grant);
    }

    /// Resumes granting on deferred locks, oldest first.
    pub(super) fn grant_deferred(&mut self) {
        for _ in 0..self.limits.grants_per_advance_max {
            let deferred = self.locks.iter();
            let oldest =
                deferred.filter_map(|(name, lock)| Some((lock.deferred_since?, name))).min();
            let Some((_, name)) = oldest else { return };
            if self.budget.is_exhausted {
                return;
            }

            let name = name.clone();
            self.lock_mut(&name).deferred_since = None;
            self.grant_waiters(&name);
        }
    }

    /// Serves the queue of a lock, and then those of the locks that its grants have affected.
    pub(super) fn grant_waiters(&mut self, name: &LockName) {
        let mut pending = vec![name.clone()];
        while let Some(name) = pending.pop() {
            if self.locks.contains_key(&name) {
                pending.extend(self.thaw(&name));
                pending.extend(self.serve_queue(&name));
                self.remove_if_idle(&name);
            }
        }
    }

    /// Whether the lock is open and has waiters.
    pub(super) fn is_awaited(&self, name: &LockName) -> bool {
        !self.is_closed(name) && !self.queue_of(name).is_empty()
    }

    /// Grants one lock to its waiters. Returns the other locks whose queues have changed.
    fn serve_queue(&mut self, name: &LockName) -> Vec<LockName> {
        let mut others = Vec::new();
        let mut is_deferred = self.budget.is_exhausted && self.is_awaited(name);
        while !is_deferred && let Some(waiter) = self.next_to_grant(name).cloned() {
            // The budget is charged even if the request turns out to lack another lock.
            let size = waiter.with_waiting_group().len() + self.follower_count(&waiter);
            is_deferred = !self.budget.take(size);
            if is_deferred
                || self.ready_leases(&waiter).len() < waiter.needed
                || self.tokens_left() < waiter.needed
            {
                break;
            }

            others.extend(self.grant_request(waiter.id));
            if !waiter.group.is_empty() && !waiter.options.is_pool {
                others.retain(|other| other != name);
            }
        }

        let since = self.lock(name).deferred_since.unwrap_or(self.clock);
        self.lock_mut(name).deferred_since = is_deferred.then_some(since);
        others
    }

    /// Returns the leases of a waiter's request that can be granted now, in the order of the
    /// request, and at most as many as it needs. Locks of its named holder are preferred.
    fn ready_leases(&self, waiter: &Lease) -> Vec<LeaseId> {
        if waiter.needed == 1 {
            return vec![waiter.id];
        }

        let mut ready = waiter.group.clone();
        ready.retain(|id| {
            let lease = self.lease(*id);
            self.may_join(lease)
                || self.next_to_grant(&lease.name).is_some_and(|next| next.id == *id)
        });
        ready.sort_by_key(|id| !self.may_join(self.lease(*id)));
        ready.truncate(waiter.needed);
        waiter.group.iter().copied().filter(|id| ready.contains(id)).collect()
    }

    /// Grants a waiter all locks that it needs. Returns the locks whose queues a group has left.
    pub(super) fn grant_request(&mut self, id: LeaseId) -> Vec<LockName> {
        let waiter = self.lease(id).clone();
        let grace_until = self.lease(waiter.first_of_request()).waiting().grace_until;
        if waiter.group.is_empty() {
            self.grant_waiter(id, grace_until, false);
            return Vec::new();
        }
        if waiter.options.is_pool {
            return self.grant_from_pool(&waiter, grace_until);
        }

        let mut names = Vec::new();
        for id in waiter.group {
            names.push(self.lease(id).name.clone());
            self.grant_waiter(id, grace_until, true);
        }
        names
    }

    /// Moves the chosen locks to the first leases of the request, and ends its other leases.
    fn grant_from_pool(&mut self, waiter: &Lease, grace_until: Option<LeaseTime>) -> Vec<LockName> {
        let (granted, spare) = waiter.group.split_at(waiter.needed);
        for (id, chosen) in granted.iter().zip(self.ready_leases(waiter)) {
            self.swap_locks(*id, chosen);
        }

        let mut names = Vec::new();
        self.is_ending_spares = true;
        for id in spare {
            names.push(self.end_lease(*id, EndReason::Released, None).name);
        }
        self.is_ending_spares = false;

        let in_group = granted.len() > 1;
        for id in granted {
            self.lease_mut(*id).group = if in_group { granted.to_vec() } else { Vec::new() };
        }
        for id in granted {
            self.grant_waiter(*id, grace_until, in_group);
        }
        names
    }

    fn swap_locks(&mut self, one_id: LeaseId, other_id: LeaseId) {
        let mut one = self.lease(one_id).clone();
        let mut other = self.lease(other_id).clone();
        swap(&mut one.name, &mut other.name);
        swap(&mut one.lock_delay, &mut other.lock_delay);
        swap(&mut one.waiting_mut().ticket, &mut other.waiting_mut().ticket);
        *self.lease_mut(one_id) = one;
        *self.lease_mut(other_id) = other;
    }

    /// `grace_until` is set if the client of the request is disconnected.
    fn grant_waiter(&mut self, id: LeaseId, grace_until: Option<LeaseTime>, in_group: bool) {
        let waiter = self.lease(id).clone();
        if self.anchor_of(&waiter).is_some() {
            self.join_from_queue(id, grace_until);
            return;
        }

        // The grant ends unless the client claims it in time. From level 6 on, even a connected
        // client claims the grants of a group, so that it gets all of them or none. From level 8
        // on, a disconnected client has only the rest of its grace period.
        let is_background = waiter.kind.is_background();
        let claim_until = if is_background {
            None
        } else if grace_until.is_some() && self.level >= 8 {
            self.reach(if in_group { "group continued its grace" } else { "continued its grace" });
            grace_until
        } else if grace_until.is_some() {
            self.reach("restarted its grace");
            Some(self.clock.plus_ms(waiter.grace_ms))
        } else if in_group && self.level >= 6 {
            Some(self.clock.plus_ms(waiter.grace_ms.max(CLAIM_MS_MIN)))
        } else {
            None
        };

        let token = self.next_token();
        let mut lease = self.with_new_grant(waiter, token);
        lease.held_mut().claim_until = claim_until;
        *self.lease_mut(id) = lease;
        self.record_use_of_name(id);

        let attached = grace_until.is_none() || is_background;
        let grant = Box::new(self.grant(id));
        let event = EventKind::Granted {
            grant,
            is_attached: attached,
            was_queued: true,
            is_in_group: in_group,
        };
        self.announce_grant(id, event, attached);
    }
}
