//! Grants a lock to the next waiters after a lease left it, or removes the lock if it is idle.
//!
//! One release can make room for any number of waiters, and every node does that work in one step. So
//! a step has [`Room`](crate::machine::Room) for a few of them. The lock of the next one is *put off*: the leader proposes
//! an `Advance` while there are such locks, and each continues with the one that waits longest. Its
//! waiters keep their places, and no request overtakes them, because the queue is not empty (P8).

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::acquire::HowGranted;
use crate::ids::{LeaseId, LockName, Token};
use crate::lease::{Held, LeaseState};
use crate::level::LEVEL_OF_JOINT_CLAIMS;
use crate::limits::{GRACE_MS_DEFAULT, count};
use crate::locks::Lock;
use crate::machine::{ApplyStep, Machine};
use crate::row_key::RowKey;
use crate::slab::Place;

impl Machine {
    /// Continues with locks whose next waiters were put off, the longest first.
    pub(crate) fn let_in_put_off(&mut self, step: &mut ApplyStep) {
        // Each look takes room, unless the lock was closed meanwhile.
        for _ in 0..self.limits.grants_per_advance_max.max(1) {
            if step.room.is_used_up {
                break;
            }
            let first = self.deadlines.put_off.first().cloned();
            let Some((_, name)) = first else { break };
            let Some(lock) = self.table.locks.find(&name) else { break };
            // If it is put off again, it stands behind the others.
            self.put_off(lock, &name, false);
            self.settle_at(lock, &name, step);
        }
    }

    /// Grants the lock to the next waiters while the holders leave room, then removes the lock if
    /// it is idle. Call it after every change that took a lease out of the lock or opened the lock.
    /// If a waiter gets several locks together, the queues of the other locks are settled too.
    pub(crate) fn settle(&mut self, name: &LockName, step: &mut ApplyStep) {
        if let Some(lock) = self.table.locks.find(name) {
            self.settle_at(lock, name, step);
        }
    }

    /// Settles a lock whose place is known.
    pub(crate) fn settle_at(&mut self, lock: Place, name: &LockName, step: &mut ApplyStep) {
        let mut others = self.settle_one(lock, name, step);
        // No place is reused during this loop, so a lock that is already removed is simply not
        // found.
        while let Some((lock, name)) = others.pop() {
            others.extend(self.settle_one(lock, &name, step));
        }
    }

    /// Settles one lock. Returns the other locks that its grants touched; the caller settles those.
    fn settle_one(
        &mut self,
        lock: Place,
        name: &LockName,
        step: &mut ApplyStep,
    ) -> Vec<(Place, LockName)> {
        let mut others = Vec::new();
        if self.table.locks.freezes > 0
            && let Some(covered) = name.frozen()
        {
            others.extend(self.thaw(covered));
        }
        self.forget_limit(lock, name);
        // The most frequent case.
        if self.forget_if_idle(lock, name) {
            return others;
        }
        // Once there is no room, the next waiter is not even looked at.
        let mut is_put_off = step.room.is_used_up && self.table.is_awaited(lock);
        while !is_put_off && let Some(lease_id) = self.next_in_line(lock, None) {
            let together = self.table.group(lease_id);
            let Some(lease) = self.table.leases.get(&lease_id) else { break };
            let is_any = lease.is_any();
            // A request for any of several locks leaves the other queues, which costs as much as to get all.
            let size = together.map_or(1, Vec::len);
            if !step.room.take(size.saturating_add(self.follower_count(lease))) {
                is_put_off = true;
                break;
            }
            // Without tokens nothing can be granted, so the waiter keeps its place.
            let needed = together.map_or(1, |_| self.table.needed_by(lease_id));
            if (needed > 1 && !self.has_enough(lease_id)) || self.tokens_left() < count(needed) {
                break;
            }
            let is_joint = together.is_some() && !is_any;
            others.extend(self.grant_request(lease_id, step));
            if is_joint {
                others.retain(|(other, _)| *other != lock);
            }
        }
        self.put_off(lock, name, is_put_off);
        self.forget_if_idle(lock, name);
        others
    }

    /// Grants a waiter its lock, and the others that its request needs. If the request is for several locks, returns those
    /// whose queues it has left; the caller settles them.
    pub(crate) fn grant_request(
        &mut self,
        lease_id: LeaseId,
        step: &mut ApplyStep,
    ) -> Vec<(Place, LockName)> {
        let Some(all) = self.table.group(lease_id).cloned() else {
            self.grant_waiter(lease_id, self.table.attached.contains(&lease_id), false, step);
            return Vec::new();
        };
        let attached = self.table.attached.contains(&self.stands_for(lease_id));
        if self.table.all_of(lease_id).is_none() {
            return self.grant_any(lease_id, &all, attached, step);
        }
        let mut left = Vec::new();
        for id in all {
            left.extend(self.table.leases.get(&id).map(|lease| (lease.lock, lease.name.clone())));
            self.grant_waiter(id, attached, true, step);
        }
        left
    }

    /// Notes whether the next waiters of the lock wait for an `Advance`.
    fn put_off(&mut self, lock: Place, name: &LockName, is_put_off: bool) {
        let Some(lock) = self.table.locks.at_mut(lock) else { return };
        match (lock.rare().put_off_at, is_put_off) {
            (None, false) | (Some(_), true) => {}
            (None, true) => {
                lock.change_rare(|rare| rare.put_off_at = Some(self.clock));
                self.deadlines.put_off.insert((self.clock, name.clone()));
                self.changes.created(RowKey::PutOff(name.clone()));
            }
            (Some(since), false) => {
                lock.change_rare(|rare| rare.put_off_at = None);
                self.deadlines.put_off.remove(&(since, name.clone()));
                self.changes.deleted(RowKey::PutOff(name.clone()));
            }
        }
    }

    /// Removes the lock if it is idle. Returns whether it did.
    pub(crate) fn forget_if_idle(&mut self, lock: Place, name: &LockName) -> bool {
        let idle = self.table.locks.at(lock).is_some_and(Lock::is_idle);
        if !idle {
            return false;
        }
        self.table.locks.remove(name);
        self.changes.locks.deleted(lock, name);
        true
    }

    pub(crate) fn grant_waiter(
        &mut self,
        lease_id: LeaseId,
        attached: bool,
        in_group: bool,
        step: &mut ApplyStep,
    ) {
        let Some(lease) = self.table.leases.get(&lease_id) else { return };
        let is_named = lease.holder().is_some();
        let is_background = lease.is_background();
        // The client of a request for several locks learns of its grants by an attach. Until then, a lock whose lease is all
        // that is left of them must not stay held.
        let grace_ms = match (attached, in_group && step.level >= LEVEL_OF_JOINT_CLAIMS) {
            _ if is_background => None,
            (false, _) => Some(lease.grace.ms()),
            (true, true) => Some(lease.grace.ms().max(GRACE_MS_DEFAULT)),
            (true, false) => None,
        };
        let held = Held {
            claim_until: grace_ms.map(|grace_ms| Box::new(self.clock.plus_ms(grace_ms))),
            ..self.fresh_hold(Token::default(), lease.term, lease.terms(), step)
        };
        if is_named && self.join_waiter(lease_id, step) {
            return;
        }
        let Some(token) = self.next_token() else { return };
        self.rewrite(lease_id, |lease| lease.state = LeaseState::Held(Held { token, ..held }));
        if is_named {
            self.note_use(lease_id);
        }
        let attached = attached || is_background;
        if let Some(grant) = self.grant(lease_id) {
            self.announce_grant(grant, HowGranted { attached, queued: true, in_group }, step);
        }
    }
}
