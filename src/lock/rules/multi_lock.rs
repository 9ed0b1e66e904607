//! Multi-lock requests: all locks are granted atomically, or none.
//!
//! A request that has to wait joins all its queues at one log position, and never holds some locks
//! while it waits for others. Two requests for the same locks in opposite orders therefore cannot
//! deadlock. In each queue the request keeps its position, and blocks the waiters behind it, until
//! it is first in all of them.
//!
//! While the request waits, its leases act as a unit: a detach, release or expiry of one applies to
//! all. After the grant they are independent.
//!
//! An *any-of* request waits in the same way, but needs only one or a given number of its locks.

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::collections::slab::SlotId;
use crate::machine::{ApplyContext, Machine};
use crate::state::lease::{LeaseState, Membership};
use crate::types::feature_level::LEVEL_OF_JOINT_CLAIMS;
use crate::types::ids::{LeaseId, LockName};
use crate::types::outcome::{CommandResult, EndReason, Grant, Outcome, QueuePosition};

impl Machine {
    /// Grants an any-of request as many locks as it needs and removes it from the other queues.
    /// `next` is one of its leases that is next in line.
    ///
    /// The client identifies the request by its first lease ids, so the granted locks are swapped
    /// to those leases. Returns the other locks, whose waiters the caller must grant.
    pub(crate) fn grant_any(
        &mut self,
        next: LeaseId,
        all: &[LeaseId],
        attached: bool,
        ctx: &mut ApplyContext,
    ) -> Vec<(SlotId, LockName)> {
        let needed = self.table.needed_by(next);
        let chosen: Vec<LeaseId> = if needed == 1 { alloc::vec![next] } else { self.ready_of(all) };
        let (kept, spare) = all.split_at(needed.min(all.len()));
        // Both lists are in request order, so no swap moves a lease that is chosen later.
        for (one, other) in kept.iter().zip(chosen).filter(|(one, other)| *one != other) {
            self.swap_locks(*one, other);
        }
        let mut left = Vec::new();
        for lease_id in spare {
            let lock = self.table.leases.get(lease_id).map(|lease| lease.lock);
            let ended = self.end_lease(*lease_id, EndReason::Released, None, ctx);
            left.extend(lock.zip(ended).map(|(lock, ended)| (lock, ended.name)));
        }
        if let Some(first) = kept.first().and_then(|first| self.table.leases.get_mut(first))
            && first.is_any()
            && let Some(extras) = &mut first.lease.extras
        {
            // The group shrinks to the granted leases. A single one is no group.
            extras.membership = if needed > 1 {
                let any_count = Some(u8::try_from(needed).unwrap_or(u8::MAX));
                Some(Box::new(Membership::First { all: kept.to_vec(), any_count }))
            } else {
                None
            };
        }
        for lease_id in kept {
            self.grant_waiter(*lease_id, attached, needed > 1, ctx);
        }
        left
    }

    /// Returns the leases of a waiting any-of request that could be granted now, up to the number
    /// needed and in request order. Locks that its named holder already holds are preferred.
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

    /// Swaps the locks and queue positions of two waiting leases of one request.
    fn swap_locks(&mut self, one: LeaseId, other: LeaseId) {
        let [Some(mut first), Some(mut second)] = [one, other].map(|lease_id| {
            let slot_id = self.table.leases.find(lease_id)?;
            self.deadlines.forget(&self.table.leases, slot_id);
            self.dirty.leases.deleted(slot_id, &lease_id);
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
        for (lease_id, lease_entry) in [(one, first), (other, second)] {
            let inserted = self.table.insert(lease_id, lease_entry);
            debug_assert!(inserted, "the swapped queue positions must be free");
            if let Some(slot_id) = self.table.leases.find(lease_id) {
                self.deadlines.follow(&self.table.leases, slot_id);
                self.dirty.leases.created(slot_id, &lease_id);
            }
        }
    }

    /// Returns all leases of the waiting multi-lock request that includes this lease. Returns
    /// `None` if the lease is held or waits on its own.
    pub(crate) fn waiting_group(&self, lease_id: LeaseId) -> Option<&Vec<LeaseId>> {
        let waits = self.table.leases.get(&lease_id)?.token().is_none();
        if waits { self.table.group(lease_id) } else { None }
    }

    /// Returns the lease that represents a waiter: the first lease of its group, or the lease
    /// itself.
    pub(crate) fn representative(&self, lease_id: LeaseId) -> LeaseId {
        let first = self.waiting_group(lease_id).and_then(|all| all.first());
        first.copied().unwrap_or(lease_id)
    }

    /// Handles a duplicate or an attach by returning the current state of all leases of the
    /// request. If any of them has ended, none of the others is claimed. `attaches` marks the
    /// waiter as connected.
    pub(crate) fn resume(
        &mut self,
        lease_id: LeaseId,
        attaches: bool,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let Some(all) = self.table.group(lease_id).cloned() else {
            return self.resume_one(lease_id, attaches, ctx);
        };
        if ctx.level >= LEVEL_OF_JOINT_CLAIMS
            && let Some(ended) = all.iter().find(|id| !self.table.leases.contains_key(id))
        {
            return Err(self.lease_gone(*ended));
        }
        let mut grants: Vec<Grant> = Vec::new();
        let mut positions: Vec<QueuePosition> = Vec::new();
        for lease_id in all {
            match self.resume_one(lease_id, attaches, ctx)? {
                Outcome::Granted(grant) => grants.push(*grant),
                Outcome::Queued(queued) => positions.push(queued),
                other => return Ok(other),
            }
        }
        if positions.is_empty() {
            return Ok(Outcome::GrantedMany(grants));
        }
        Ok(Outcome::QueuedMany(positions))
    }
}
