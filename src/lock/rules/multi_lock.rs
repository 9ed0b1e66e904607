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
//! It holds them under its first lease ids, so that the client and its retries know the ids in
//! advance. It keeps its position at free locks until it is first in enough queues, because
//! requests for a single lock would otherwise starve it.

use alloc::vec::Vec;

use crate::collections::slab::SlotId;
use crate::machine::{ApplyContext, Machine};
use crate::must_exist::MustExist;
use crate::state::lease::Membership;
use crate::state::tables::LeaseEntry;
use crate::types::ids::{LeaseId, LockName};
use crate::types::outcome::{CommandResult, Outcome, PerLock};
use crate::types::time::LeaseTime;

impl Machine {
    /// Grants an any-of request as many locks as it needs and removes it from the other queues.
    /// `next_id` is one of its leases that is next in line, and `grace_until` is set if the request
    /// is detached.
    ///
    /// The client identifies the request by its first lease ids, so the granted locks are swapped
    /// to those leases. Returns the other locks, whose waiters the caller must grant.
    pub(crate) fn grant_any(
        &mut self,
        next_id: LeaseId,
        group: &[LeaseId],
        grace_until: Option<LeaseTime>,
        ctx: &mut ApplyContext,
    ) -> Vec<(SlotId, LockName)> {
        let needed = self.table().needed_by(next_id);
        let chosen = if needed == 1 { alloc::vec![next_id] } else { self.ready_of(group) };
        let (granted, spare) = group.split_at(needed.min(group.len()));

        // Both lists are in request order, so no swap moves a lease that is chosen later.
        for (&lease_id, chosen_id) in granted.iter().zip(chosen) {
            if lease_id != chosen_id {
                self.swap_locks(lease_id, chosen_id);
            }
        }

        // End the spare leases.
        let mut affected = Vec::new();
        for &lease_id in spare {
            let Some(lease) = self.group_member(lease_id) else { continue };
            let lock_slot = lease.lock;
            if let Some(ended) = self.end_spare_lease(lease_id, ctx).must_exist() {
                affected.push((lock_slot, ended.name));
            }
        }

        // The group shrinks to the granted leases. A single one is no group.
        let is_in_group = needed > 1;
        if let Some(&first_id) = granted.first() {
            let membership = if is_in_group {
                let any_count = Some(u8::try_from(needed).unwrap_or(u8::MAX));
                Some(Membership::First { all: granted.to_vec(), any_count })
            } else {
                None
            };
            self.shrink_group(first_id, membership);
        }

        for &lease_id in granted {
            self.grant_waiter(lease_id, grace_until, is_in_group, ctx);
        }
        affected
    }

    /// Returns the leases of a waiting any-of request that could be granted now, up to the number
    /// needed and in request order. Locks that its named holder already holds are preferred.
    pub(crate) fn ready_of(&self, group: &[LeaseId]) -> Vec<LeaseId> {
        let needed = group.first().map_or(0, |first_id| self.table().needed_by(*first_id));

        let mut ready = Vec::new();
        for (index, &lease_id) in group.iter().enumerate() {
            let Some(lease) = self.group_member(lease_id) else { continue };
            let needs_own_grant = !self.may_join(lease);
            if !needs_own_grant || self.next_in_line(lease.lock, None) == Some(lease_id) {
                ready.push((needs_own_grant, index, lease_id));
            }
        }

        // Choose those that join a grant first, and then restore the order of the request.
        ready.sort_unstable();
        ready.truncate(needed);
        ready.sort_unstable_by_key(|(_, index, _)| *index);
        ready.into_iter().map(|(_, _, lease_id)| lease_id).collect()
    }

    /// Returns all leases of the request that this lease belongs to: its group, or only itself.
    pub(crate) fn leases_of_request<'a>(&'a self, lease_id: &'a LeaseId) -> &'a [LeaseId] {
        match self.table().group(*lease_id) {
            Some(group) => group,
            None => core::slice::from_ref(lease_id),
        }
    }

    /// Returns those leases of a group that [still exist](Self::group_member).
    pub(crate) fn group_members(
        &self,
        group: &[LeaseId],
    ) -> impl Iterator<Item = &LeaseEntry> + Clone {
        group.iter().filter_map(|lease_id| self.group_member(*lease_id))
    }

    /// Returns all leases of the waiting multi-lock request that includes this lease. Returns
    /// `None` if the lease is held, waits on its own or does not exist.
    pub(crate) fn waiting_group(&self, lease_id: LeaseId) -> Option<&Vec<LeaseId>> {
        let is_waiting = self.leases().get(&lease_id)?.token().is_none();
        if is_waiting { self.table().group(lease_id) } else { None }
    }

    /// Returns the lease that represents a waiter: the first lease of its group, or the lease
    /// itself.
    pub(crate) fn representative(&self, lease_id: LeaseId) -> LeaseId {
        match self.waiting_group(lease_id).map(Vec::as_slice) {
            Some([first_id, ..]) => *first_id,
            Some([]) | None => lease_id,
        }
    }

    /// Handles a duplicate or an attach by returning the current state of all leases of the
    /// request. Returning a grant claims it, that is, records that its client knows of it. If any
    /// lease has ended, none of the others is claimed. `attaches` marks the waiter as connected.
    pub(crate) fn resume(
        &mut self,
        lease_id: LeaseId,
        attaches: bool,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        // Only a multi-lock request has a group of leases.
        let Some(group) = self.table().group(lease_id).cloned() else {
            return self.resume_one(lease_id, attaches, ctx);
        };

        // The client gets all locks or none, so fail first if a lease has ended. A grant that is
        // claimed before the attach fails would stay held although its client does not know of it.
        // Older feature levels lack this check.
        if ctx.rules.claims_groups_atomically() {
            for &member_id in &group {
                self.find_lease(member_id)?;
            }
        }

        let mut grants = Vec::new();
        let mut positions = Vec::new();
        for member_id in group {
            match self.resume_one(member_id, attaches, ctx)? {
                Outcome::Granted(grant) => grants.extend(grant.into_vec()),
                Outcome::Queued(position) => positions.extend(position.into_vec()),
                // `resume_one` has another outcome only if the state is corrupt.
                outcome => return Ok(outcome),
            }
        }

        // The locks are granted atomically, so the leases are either all held or all waiting.
        if positions.is_empty() {
            Ok(Outcome::Granted(PerLock::list(grants)))
        } else {
            Ok(Outcome::Queued(PerLock::list(positions)))
        }
    }
}
