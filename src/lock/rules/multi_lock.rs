//! The leases of a request for several locks: all are granted in the same step, or none.
//!
//! A request that has to wait joins all queues at one position of the log and never holds some of
//! its locks while it waits for others. So two requests for the same locks in opposite orders
//! cannot block each other. In each queue the request keeps its place, and blocks the waiters
//! behind it, until it is first in all of them. While it waits, its leases act as one: a detach, a
//! release or an expiry in one queue applies to all. Once granted, they are independent leases.

use alloc::vec::Vec;

use crate::ids::{LeaseId, LockName};
use crate::lease::{LeaseState, More};
use crate::level::LEVEL_OF_JOINT_CLAIMS;
use crate::machine::{ApplyStep, Machine};
use crate::outcome::{EndReason, Grant, Outcome, Queued, Ruling};
use crate::slab::Place;

impl Machine {
    /// Gives a request for any of several locks as many as it needs, and takes it out of the other queues. `next` is a lease
    /// whose turn it is. The leases that hold are the first ones of the request, by which its client knows it. Returns the
    /// other locks; the caller settles those.
    pub(crate) fn grant_any(
        &mut self,
        next: LeaseId,
        all: &[LeaseId],
        attached: bool,
        step: &mut ApplyStep,
    ) -> Vec<(Place, LockName)> {
        let needed = self.table.needed_by(next);
        let chosen: Vec<LeaseId> = if needed == 1 { alloc::vec![next] } else { self.ready_of(all) };
        let (kept, spare) = all.split_at(needed.min(all.len()));
        // Both are in the order of the request, so no swap moves a lease that is chosen later.
        for (one, other) in kept.iter().zip(chosen).filter(|(one, other)| *one != other) {
            self.swap_places(*one, other);
        }
        let mut left = Vec::new();
        for lease_id in spare {
            let lock = self.table.leases.get(lease_id).map(|lease| lease.lock);
            let ended = self.end_lease(*lease_id, EndReason::Released, None, step);
            left.extend(lock.zip(ended).map(|(lock, ended)| (lock, ended.name)));
        }
        if let Some(first) = kept.first().and_then(|first| self.table.leases.get_mut(first))
            && let Some(More::Terms(with)) =
                first.lease.more.as_deref_mut().and_then(More::unlinked)
        {
            let count = u8::try_from(needed).unwrap_or(u8::MAX);
            with.together = (needed > 1).then(|| More::FirstOfAny { all: kept.to_vec(), count });
        }
        for lease_id in kept {
            self.grant_waiter(*lease_id, attached, needed > 1, step);
        }
        left
    }

    /// The leases of a waiting request for a number of locks that could hold now, at most that many and in the order of the
    /// request. Locks that its holder has count first.
    pub(crate) fn ready_of(&self, all: &[LeaseId]) -> Vec<LeaseId> {
        let needed = all.first().map_or(0, |first| self.table.needed_by(*first));
        let mut ready: Vec<(bool, usize, LeaseId)> = Vec::new();
        for (index, lease_id) in all.iter().enumerate() {
            let Some(lease) = self.table.leases.get(lease_id) else { continue };
            let joins = self.may_join(lease);
            if joins || self.next_in_line(lease.lock, None) == Some(*lease_id) {
                ready.push((!joins, index, *lease_id));
            }
        }
        ready.sort_unstable();
        ready.truncate(needed);
        ready.sort_unstable_by_key(|(_, index, _)| *index);
        ready.into_iter().map(|(_, _, lease_id)| lease_id).collect()
    }

    /// Exchanges the locks for which two leases of a request wait.
    fn swap_places(&mut self, one: LeaseId, other: LeaseId) {
        let [Some(mut first), Some(mut second)] = [one, other].map(|lease_id| {
            let place = self.table.leases.find(lease_id)?;
            self.deadlines.forget(&self.table.leases, place);
            self.changes.leases.deleted(place, &lease_id);
            self.table.remove(lease_id)
        }) else {
            return;
        };
        core::mem::swap(&mut first.lock, &mut second.lock);
        core::mem::swap(&mut first.lease.name, &mut second.lease.name);
        core::mem::swap(&mut first.lease.lock_delay, &mut second.lease.lock_delay);
        if let (LeaseState::Waiting(first), LeaseState::Waiting(second)) =
            (&mut first.lease.state, &mut second.lease.state)
        {
            core::mem::swap(&mut first.ticket, &mut second.ticket);
        }
        for (lease_id, seat) in [(one, first), (other, second)] {
            let entered = self.table.insert(lease_id, seat);
            debug_assert!(entered, "the places were free");
            if let Some(place) = self.table.leases.find(lease_id) {
                self.deadlines.follow(&self.table.leases, place);
                self.changes.leases.created(place, &lease_id);
            }
        }
    }

    /// All leases that wait together with this one, itself included; `None` if it waits alone or
    /// holds.
    pub(crate) fn waiting_group(&self, lease_id: LeaseId) -> Option<&Vec<LeaseId>> {
        let waits = self.table.leases.get(&lease_id)?.token().is_none();
        if waits { self.table.group(lease_id) } else { None }
    }

    /// The lease that represents this one while it waits: itself, or the first of its request.
    pub(crate) fn stands_for(&self, lease_id: LeaseId) -> LeaseId {
        let first = self.waiting_group(lease_id).and_then(|all| all.first());
        first.copied().unwrap_or(lease_id)
    }

    /// Answers a repeat or an attach from the present state of the lease and of all that were requested with it. If one of
    /// these has ended, it claims none of the others. `attaches` records that the waiter's connection is there.
    pub(crate) fn resume(
        &mut self,
        lease_id: LeaseId,
        attaches: bool,
        step: &mut ApplyStep,
    ) -> Ruling {
        let Some(all) = self.table.group(lease_id).cloned() else {
            return self.resume_one(lease_id, attaches, step);
        };
        if step.level >= LEVEL_OF_JOINT_CLAIMS
            && let Some(ended) = all.iter().find(|id| !self.table.leases.contains_key(id))
        {
            return Err(self.gone(*ended));
        }
        let mut grants: Vec<Grant> = Vec::new();
        let mut places: Vec<Queued> = Vec::new();
        for lease_id in all {
            match self.resume_one(lease_id, attaches, step)? {
                Outcome::Granted(grant) => grants.push(*grant),
                Outcome::Queued(queued) => places.push(queued),
                other => return Ok(other),
            }
        }
        if places.is_empty() {
            return Ok(Outcome::GrantedMany(grants));
        }
        Ok(Outcome::QueuedMany(places))
    }
}
