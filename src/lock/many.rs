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
    /// Gives a request for any of several locks the one at which it is next, and takes it out of the other queues. The
    /// lease that holds is the first of the request, by which its client knows it. Returns the other locks; the caller
    /// settles those.
    pub(crate) fn grant_any(
        &mut self,
        chosen: LeaseId,
        all: &[LeaseId],
        attached: bool,
        step: &mut ApplyStep,
    ) -> Vec<(Place, LockName)> {
        let Some(first) = all.first().copied() else { return Vec::new() };
        if chosen != first {
            self.swap_places(first, chosen);
        }
        let mut left = Vec::new();
        for lease_id in all.iter().filter(|lease_id| **lease_id != first) {
            let lock = self.table.leases.get(lease_id).map(|lease| lease.lock);
            let ended = self.end_lease(*lease_id, EndReason::Released, None, step);
            left.extend(lock.zip(ended).map(|(lock, ended)| (lock, ended.name)));
        }
        if let Some(lease) = self.table.leases.get_mut(&first)
            && let Some(More::Terms(with)) = lease.more.as_deref_mut().and_then(More::unlinked)
        {
            with.together = None;
        }
        self.grant_waiter(first, attached, false, step);
        left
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
