//! Operations on leases. [`Tables`](crate::state::tables::Tables) keeps a lease consistent with its
//! lock; these operations add its session, its deadline, its account and its row.

use alloc::boxed::Box;
use core::mem::swap;

use crate::collections::slab::SlotId;
use crate::machine::Machine;
use crate::must_exist::MustExist;
use crate::state::lease::{GrantState, Lease, LeaseState, Membership};
use crate::state::lock_table::LockLookup;
use crate::state::quota_usage::QuotaItem;
use crate::state::tables::{LeaseEntry, Leases};
use crate::types::command::NewTtl;
use crate::types::ids::{AccountId, LeaseId, Payload, Token};
use crate::types::time::LeaseTime;

impl Machine {
    /// Adds a new lease to its lock, with which it must not conflict. Its session or named holder,
    /// if any, must already exist.
    pub(crate) fn add_lease(&mut self, lease_id: LeaseId, lookup: &LockLookup, lease: Lease) {
        if lookup.is_new {
            self.dirty.locks.created(lookup.lock, &lookup.name);
        }

        let lease_slot = self.index_lease(lease_id, LeaseEntry { lock: lookup.lock, lease });
        if let Some(lease_slot) = lease_slot.must_exist() {
            self.dirty.leases.created(lease_slot, &lease_id);
        }
    }

    /// Inserts a lease into all indexes, without marking its row. Returns its slot, or `None` if it
    /// conflicts with a holder or with an occupied queue position.
    #[inline]
    pub(super) fn index_lease(&mut self, lease_id: LeaseId, lease: LeaseEntry) -> Option<SlotId> {
        if let Some(session_id) = lease.session_id() {
            self.sessions.join(session_id, lease_id);
        }
        self.overview_index.record_change(&lease.name);
        let lease_slot = self.table.insert(lease_id, lease)?;
        self.deadlines.follow(&self.table.leases, lease_slot);
        Some(lease_slot)
    }

    /// Removes a lease from all indexes, and returns it with the account that it was charged to.
    /// Returns `None` if there is no such lease. Its lock stays even if it is idle then.
    #[inline]
    pub(crate) fn remove_lease(
        &mut self,
        lease_id: LeaseId,
    ) -> Option<(LeaseEntry, Option<AccountId>)> {
        let lease_slot = self.table.leases.find(lease_id)?;

        // The deadline heap and the account both read the lease, so the table comes last.
        self.deadlines.forget(&self.table.leases, lease_slot);
        self.dirty.leases.deleted(lease_slot, &lease_id);
        let account = self.discharge(&QuotaItem::Lease(lease_id));
        let lease = self.table.remove(lease_id, lease_slot).must_exist()?;
        self.overview_index.record_change(&lease.name);

        if let Some(session_id) = lease.session_id() {
            self.sessions.leave(session_id, lease_id);
        }
        Some((lease, account))
    }

    /// Modifies a lease and updates all indexes. `change` must not move the lease to another lock.
    pub(crate) fn rewrite_lease(&mut self, lease_id: LeaseId, change: impl FnOnce(&mut Lease)) {
        let Some(lease_slot) = self.table.leases.find(lease_id).must_exist() else { return };
        let Some(mut lease) = self.table.remove(lease_id, lease_slot).must_exist() else { return };
        change(&mut lease.lease);
        self.overview_index.record_change(&lease.name);

        // The insert reuses the slot that the removal has freed, so the lease's entries in the
        // deadline heap and the dirty set stay valid.
        if let Some(new_slot) = self.table.insert(lease_id, lease).must_exist() {
            debug_assert_eq!(new_slot, lease_slot, "the deadline of the lease would be lost");
            self.lease_changed(lease_slot, lease_id);
        }
    }

    /// Records the renewal of a held lease, which also claims it. Its own deadline moves to
    /// `deadline`, but is never shortened (P3).
    pub(crate) fn extend_lease(
        &mut self,
        lease_slot: SlotId,
        lease_id: LeaseId,
        deadline: Option<LeaseTime>,
    ) {
        let Some(held) = held_mut(&mut self.table.leases, lease_slot) else { return };
        held.claim_until = None;
        held.renewed_at = self.clock;
        held.expires_at = held.expires_at.max(deadline);
        self.lease_changed(lease_slot, lease_id);
    }

    /// Records that the client of a held lease has received its grant.
    pub(crate) fn claim_grant(&mut self, lease_id: LeaseId) {
        let Some(lease_slot) = self.table.leases.find(lease_id).must_exist() else { return };
        let Some(held) = held_mut(&mut self.table.leases, lease_slot) else { return };
        held.claim_until = None;
        self.lease_changed(lease_slot, lease_id);
    }

    /// Updates a lease's payload, if one is given, and its TTL, and returns its token. Returns
    /// `None` and changes nothing unless the lease is held with a payload.
    pub(crate) fn write_payload(
        &mut self,
        lease_id: LeaseId,
        payload: Option<&Payload>,
        ttl: NewTtl,
    ) -> Option<Token> {
        let lease_slot = self.table.leases.find(lease_id)?;
        let lease = &mut self.table.leases.at_mut(lease_slot).must_exist()?.lease;
        let stored = lease.extras.as_mut()?.payload.as_mut()?;
        let LeaseState::Held(held) = &mut lease.state else { return None };

        // `Keep` must not restart the deadline. `replacing` uses the old TTL only for `Keep`, so
        // here it merely converts the new one.
        if ttl != NewTtl::Keep {
            stored.ttl = ttl.replacing(stored.ttl);
            held.expires_at = stored.ttl.map(|ttl| self.clock.plus_ms(ttl.ms()));
            held.renewed_at = self.clock;
        }

        if let Some(payload) = payload {
            let old_bytes = stored.payload.as_bytes().len();
            let new_bytes = payload.as_bytes().len();
            let total = &mut self.table.payload_bytes;
            *total = total.saturating_sub(old_bytes).saturating_add(new_bytes);
            self.accounts.resize_payload(lease_id, old_bytes, new_bytes);
            stored.payload = payload.clone();
        }

        // The version lets a transaction detect this write, which keeps the token. Version 0 means
        // a grant without a payload, so the version wraps to 1.
        stored.version = stored.version.checked_add(1).unwrap_or(1);
        let token = held.token;
        self.lease_changed(lease_slot, lease_id);
        Some(token)
    }

    /// Marks a detached waiter as connected, which ends its grace period.
    pub(crate) fn attach_waiter(&mut self, lease_id: LeaseId) {
        self.table.attached.insert(lease_id);
        self.set_grace_until(lease_id, |_| None);
    }

    /// Starts the grace period of an attached waiter, which lasts at most `grace_ms_max`. Has no
    /// effect on any other id.
    pub(crate) fn detach_waiter(&mut self, lease_id: LeaseId, grace_ms_max: u64) {
        if self.table.attached.remove(&lease_id) {
            let now = self.clock;
            self.set_grace_until(lease_id, |lease| {
                Some(now.plus_ms(lease.grace.ms().min(grace_ms_max)))
            });
        }
    }

    fn set_grace_until(
        &mut self,
        lease_id: LeaseId,
        deadline_of: impl FnOnce(&Lease) -> Option<LeaseTime>,
    ) {
        let Some(lease_slot) = self.table.leases.find(lease_id).must_exist() else { return };
        let Some(lease) = self.table.leases.at_mut(lease_slot).must_exist() else { return };
        let grace_until = deadline_of(lease);
        if let LeaseState::Waiting(waiting) = &mut lease.state {
            waiting.grace_until = grace_until;
        }
        self.lease_changed(lease_slot, lease_id);
    }

    /// Swaps the locks and queue positions of two waiting leases of one request.
    /// This moves the locks chosen for an any-of request to its first lease ids, by which its
    /// client identifies the grants.
    pub(crate) fn swap_locks(&mut self, one_id: LeaseId, other_id: LeaseId) {
        // The ids come from the list of the request's leases, which the import of a snapshot does
        // not verify. A lease can be missing only if that snapshot was corrupt. The other lease is
        // then dropped too, without an event.
        let one = self.take_for_swap(one_id);
        let other = self.take_for_swap(other_id);
        let (Some(mut one), Some(mut other)) = (one, other) else { return };

        swap(&mut one.lock, &mut other.lock);
        swap(&mut one.lease.name, &mut other.lease.name);
        swap(&mut one.lease.lock_delay, &mut other.lease.lock_delay);
        if let LeaseState::Waiting(one) = &mut one.lease.state
            && let LeaseState::Waiting(other) = &mut other.lease.state
        {
            swap(&mut one.ticket, &mut other.ticket);
        }

        // Each lease takes the queue position that the other has just freed.
        for (lease_id, lease) in [(one_id, one), (other_id, other)] {
            if let Some(lease_slot) = self.index_lease(lease_id, lease).must_exist() {
                self.dirty.leases.created(lease_slot, &lease_id);
            }
        }
    }

    /// Takes a lease out of its lock and its slot. It stays charged to its account.
    fn take_for_swap(&mut self, lease_id: LeaseId) -> Option<LeaseEntry> {
        let lease_slot = self.table.leases.find(lease_id)?;
        self.deadlines.forget(&self.table.leases, lease_slot);
        self.dirty.leases.deleted(lease_slot, &lease_id);

        let lease = self.table.remove(lease_id, lease_slot).must_exist()?;
        if let Some(session_id) = lease.session_id() {
            self.sessions.leave(session_id, lease_id);
        }
        Some(lease)
    }

    /// Replaces the group that the first lease of an any-of request stores. The caller must grant
    /// that lease next, which marks its row.
    pub(crate) fn shrink_group(&mut self, first_id: LeaseId, membership: Option<Membership>) {
        // The id is one that a group lists, which the import of a snapshot does not verify.
        if let Some(first) = self.table.leases.get_mut(&first_id)
            && first.is_any()
            && let Some(extras) = &mut first.lease.extras
        {
            extras.membership = membership.map(Box::new);
        }
    }

    /// Updates the deadline index and marks the row dirty after a lease has changed.
    fn lease_changed(&mut self, lease_slot: SlotId, lease_id: LeaseId) {
        self.deadlines.follow(&self.table.leases, lease_slot);
        self.dirty.leases.changed(lease_slot, &lease_id);
    }
}

/// Returns the grant of the lease in a slot, which must be held.
fn held_mut(leases: &mut Leases, lease_slot: SlotId) -> Option<&mut GrantState> {
    let held = match &mut leases.at_mut(lease_slot).must_exist()?.state {
        LeaseState::Held(held) => Some(held),
        LeaseState::Waiting(_) => None,
    };
    held.must_exist()
}
