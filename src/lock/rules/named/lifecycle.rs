//! The life cycle of a named holder: its first lease creates it, and it ends with its last lease.
//!
//! A rule that changes a lease of a holder only records the change. [`Machine::reconcile_holders`]
//! applies the consequences after the command, and after each expiry. A holder therefore survives a
//! hand-over to itself, and no queue is served in the middle of serving another.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::machine::{ApplyContext, Machine};
use crate::state::deadlines::DeadlineKind;
use crate::state::lease::{Lease, LeaseState};
use crate::state::lock_table::Lock;
use crate::state::named_holder_table::{HolderLink, LeaseStatus, NamedHolder};
use crate::state::quota_usage::QuotaItem;
use crate::state::row_key::RowKey;
use crate::types::command::named::{
    HolderId, HolderRole, NewHolderTtl, ReleaseHolder, RenewHolder,
};
use crate::types::command::{Acquire, Claim, Txn};
use crate::types::feature_level::{LEVEL_OF_CHECKED_JOINS, LEVEL_OF_STORED_DELAYS};
use crate::types::ids::{LeaseId, LockName};
use crate::types::limits::count;
use crate::types::outcome::{CommandResult, EndReason, LeaseEnd, Outcome, Rejection};
use crate::types::time::LeaseTime;

impl Machine {
    /// Opens the named holder of an accepted request, if it has one.
    pub(crate) fn open_holder_of(&mut self, request: &Acquire) {
        if let Some(holder) = request.holder() {
            self.open_holder(&holder.id, holder.ttl(), request.claims());
        }
    }

    /// Creates a holder unless it exists, and applies the TTL of its request for `claims`.
    pub(crate) fn open_holder(&mut self, id: &HolderId, ttl: NewHolderTtl, claims: &[Claim]) {
        if !self.table.named.contains_key(id) {
            self.table.named.insert(id.clone(), NamedHolder::default());
            self.dirty.created(RowKey::Holder(id.clone().into()));
        }
        self.extend_holder_for(id, ttl, claims);
    }

    /// Records that a lease was created, granted, claimed or renewed, which is a use of the name.
    pub(crate) fn record_holder_use(&mut self, lease_id: LeaseId) {
        let Some(lease) = self.table.leases.get(&lease_id) else { return };
        let Some(id) = lease.holder().cloned() else { return };
        self.pending_holders.insert((id.clone(), lease.name.clone()));
        self.extend_holder(&id, NewHolderTtl::Keep);
    }

    /// Records that a lease of a holder has ended.
    pub(crate) fn record_holder_lease_end(
        &mut self,
        link: &HolderLink,
        lease: &Lease,
        end_reason: EndReason,
    ) {
        self.pending_holders.insert((link.holder.clone(), lease.name.clone()));
        if lease.held().is_some() {
            self.vacated.insert((link.holder.clone(), lease.name.clone()));
        }
        let is_use = end_reason == EndReason::Released && !link.role.is_bound();
        if is_use || link.role.keeps_alive(lease.status()) {
            self.extend_holder(&link.holder, NewHolderTtl::Keep);
        }
    }

    /// Applies the consequences of all recorded changes. Returns the number of leases that it
    /// ended.
    pub(crate) fn reconcile_holders(&mut self, ctx: &mut ApplyContext) -> usize {
        let mut ended = 0_usize;
        // This terminates: each iteration grants or ends a lease, or records no further change.
        while let Some((id, name)) = self.pending_holders.pop_first() {
            self.follow_grant(&id, &name, ctx);
            self.keep_one(&id, &name, ctx);
            if self.level >= LEVEL_OF_CHECKED_JOINS && name.frozen().is_none() {
                // A waiter may have left this queue because of a change at another lock.
                self.grant_waiters(&name, ctx);
            }
            self.drop_unused_ttl(&id);
            self.record_holder_delays();
            let orphans = self.orphans(&id);
            self.delay_bound(&orphans, self.holder_delay_until(&id));
            ended = ended.saturating_add(self.end_all(&orphans, |_| EndReason::Expired, ctx).len());
            if self.table.named.get(&id).is_some_and(|holder| holder.len() == 0) {
                self.remove_holder(&id);
            }
        }
        ended
    }

    /// The bound leases of a holder that have outlived what they were bound to.
    pub(crate) fn orphans(&self, id: &HolderId) -> Vec<LeaseId> {
        let Some(holder) = self.table.named.get(id).filter(|it| it.running_count == 0) else {
            return Vec::new();
        };
        let is_over = holder.leases().next().is_none();
        let is_orphan = |lease_id: &LeaseId| {
            let role = self.table.leases.get(lease_id).and_then(|lease| lease.role());
            is_over || role == Some(HolderRole::Bound { ends_with_inside: true })
        };
        holder.bound.iter().copied().filter(is_orphan).collect()
    }

    /// Stores with each holder the lock-delays of the locks that it has just left. Its bound leases
    /// may end in a later command, with another lock, while the lost work is still running.
    fn record_holder_delays(&mut self) {
        while let Some((id, name)) = self.vacated.pop_first() {
            let until = self.lock_delay_until(&name).filter(|until| *until > self.clock);
            if let Some(holder) = self.table.named.get_mut(&id)
                && until > holder.delay_until
            {
                holder.delay_until = until;
                self.dirty.changed(RowKey::HolderDelay(id.into()));
            }
        }
    }

    fn holder_delay_until(&self, id: &HolderId) -> Option<LeaseTime> {
        self.table.named.get(id)?.delay_until
    }

    /// The end of the longest lock-delay of these locks.
    fn latest_delay<'a>(&self, names: impl Iterator<Item = &'a LockName>) -> Option<LeaseTime> {
        names.filter_map(|name| self.lock_delay_until(name)).max()
    }

    /// Closes the locks of the bound leases among `leases`, which are about to end. Terraform works
    /// under the holder's other locks, so its state lock has to stay unavailable as long as those.
    fn delay_bound(&mut self, leases: &[LeaseId], until: Option<LeaseTime>) {
        let Some(until) = until.filter(|until| *until > self.clock) else { return };
        for lease_id in leases {
            if self.table.leases.get(lease_id).is_some_and(|lease| lease.holder().is_none()) {
                self.close_behind(*lease_id, until);
            }
        }
    }

    fn remove_holder(&mut self, id: &HolderId) {
        let Some(holder) = self.table.named.remove(id) else { return };
        if let Some(deadline) = holder.indexed {
            self.deadlines.remove(deadline, DeadlineKind::Holder(id.clone().into()));
        }
        if holder.delay_until.is_some() {
            self.dirty.deleted(RowKey::HolderDelay(id.clone().into()));
        }
        self.dirty.deleted(RowKey::Holder(id.clone().into()));
        self.discharge(&QuotaItem::Holder(id.clone().into()));
    }

    /// Ends all leases before it serves any queue, so that none of them is granted in between.
    fn end_all(
        &mut self,
        leases: &[LeaseId],
        end_reason: impl Fn(&Lease) -> EndReason,
        ctx: &mut ApplyContext,
    ) -> Vec<LeaseEnd> {
        let mut ended = Vec::new();
        for lease_id in leases {
            if let Some(end_reason) = self.table.leases.get(lease_id).map(|lease| end_reason(lease))
            {
                ended.extend(self.end_lease(*lease_id, end_reason, None, ctx));
            }
        }
        ctx.grant_budget.reduce(ended.len() / self.limits.ends_per_grant.max(1));
        let locks: BTreeSet<&LockName> = ended.iter().map(|ended| &ended.name).collect();
        for name in locks {
            self.grant_waiters(name, ctx);
        }
        ended
    }

    /// Ends the leases to which the expired TTL of a holder applies.
    pub(crate) fn expire_holder(&mut self, id: &HolderId, ctx: &mut ApplyContext) {
        // From this level on, bound leases end afterwards, when the lock-delays are known.
        let expires = |lease_id: &LeaseId| {
            let role = self.table.leases.get(lease_id).and_then(|lease| lease.role());
            self.level < LEVEL_OF_STORED_DELAYS || role.is_some_and(HolderRole::is_expiring)
        };
        let all = self.table.named.get(id).into_iter().flat_map(NamedHolder::all);
        let leases: Vec<LeaseId> = all.filter(expires).collect();
        let end_reason = |lease: &Lease| match lease.status() {
            LeaseStatus::Holds => EndReason::Expired,
            LeaseStatus::Waits => EndReason::WaitTimeout,
        };
        self.end_all(&leases, end_reason, ctx);
    }

    pub(super) fn renew_holder(&mut self, renew: &RenewHolder) -> CommandResult {
        if let Some(name) = &renew.lock
            && self.grant_of(&renew.holder, name).is_none()
        {
            return Err(self.not_held(name));
        }
        self.extend_holder(&renew.holder, renew.ttl);
        let view = self.named_holder(&renew.holder).ok_or(Rejection::HolderUnknown)?;
        Ok(Outcome::HolderRenewed(Box::new(view)))
    }

    /// The rejection for a holder that does not have a lock.
    pub(crate) fn not_held(&self, name: &LockName) -> Rejection {
        let lock = self.table.locks.get(name).unwrap_or(Lock::free());
        Rejection::NotHeld(Box::new(self.contention(name, lock)))
    }

    /// Ends the leases of a holder. A command running under one of them notices that only at its
    /// next renewal, so its lock stays closed until its lease would have expired (P10).
    pub(super) fn release_holder(
        &mut self,
        release: &ReleaseHolder,
        ctx: &mut ApplyContext,
    ) -> Outcome {
        let mut leases = self.leases_to_release(release, |_| true);
        let if_running = |lease_id: &LeaseId| {
            let lease = self.table.leases.get(lease_id)?;
            let delayed = self.clock.plus_ms(lease.lock_delay.ms());
            let until = self.in_use_until(*lease_id, ctx.level).max(delayed);
            let is_running = lease.is_inside() && lease.held().is_some();
            is_running.then(|| (*lease_id, lease.name.clone(), until))
        };
        let running: Vec<_> = leases.iter().filter_map(if_running).collect();
        for (lease_id, _, until) in &running {
            self.close_behind(*lease_id, *until);
        }
        let held = leases.iter().filter_map(|id| self.table.leases.get(id));
        let until = self.latest_delay(held.filter(|it| it.held().is_some()).map(|it| &it.name));
        self.delay_bound(&leases, until.max(self.holder_delay_until(&release.holder)));
        // The last lease of a grant enters the history, and that should be the kept one.
        leases.sort_by_key(|id| self.table.leases.get(id).map(|lease| lease.is_kept()));
        let ended = self.end_all(&leases, |_| EndReason::Released, ctx);
        if self.level < LEVEL_OF_STORED_DELAYS {
            // Without a stored lock-delay, the minimum hold would suggest that the work is done.
            for (_, name, _) in &running {
                self.clear_min_hold(name);
            }
        }
        released(ended, running.len())
    }

    /// Ends the kept leases that a cancelled request has left behind, before their grace is over. A
    /// lease that any client still waits for, or has received, stays.
    pub(super) fn release_abandoned(
        &mut self,
        release: &ReleaseHolder,
        ctx: &mut ApplyContext,
    ) -> Outcome {
        let leases = self.leases_to_release(release, |lease_id| {
            let Some(lease) = self.table.leases.get(&self.representative(lease_id)) else {
                return false;
            };
            lease.is_kept()
                && match &lease.state {
                    LeaseState::Waiting(waiting) => waiting.grace_until.is_some(),
                    LeaseState::Held(held) => held.claim_until.is_some(),
                }
        });
        released(self.end_all(&leases, |_| EndReason::Abandoned, ctx), 0)
    }

    /// The selected leases that a release names, with all leases that wait together with them.
    fn leases_to_release(
        &self,
        release: &ReleaseHolder,
        is_selected: impl Fn(LeaseId) -> bool,
    ) -> Vec<LeaseId> {
        let holder = self.table.named.get(&release.holder);
        let mut leases: Vec<LeaseId> = Vec::new();
        let mut seen = BTreeSet::new();
        for lease_id in holder.into_iter().flat_map(NamedHolder::all) {
            let Some(lease) = self.table.leases.get(&lease_id) else { continue };
            if release.lock.as_ref().is_none_or(|name| *name == lease.name) && is_selected(lease_id)
            {
                let single = [lease_id];
                let all = self.waiting_group(lease_id).map_or(single.as_slice(), Vec::as_slice);
                leases.extend(all.iter().filter(|id| seen.insert(**id)));
            }
        }
        leases
    }

    /// Closes the lock of a lease that is about to end while its client may still be working. The
    /// closed lock is charged to the account of the lease.
    fn close_behind(&mut self, lease_id: LeaseId, until: LeaseTime) {
        let Some(name) = self.table.leases.get(&lease_id).map(|it| it.name.clone()) else { return };
        let account = self.accounts.charged.get(&QuotaItem::Lease(lease_id)).copied();
        if self.close(&name, until)
            && let Some(account) = account
        {
            self.charge(QuotaItem::Closed(name.clone()), account);
        }
        self.record_lock_delay(&name, until);
    }

    /// Returns the link that binds the new grants of a transaction to its named holder, if it has
    /// one. Rejects the transaction if that holder does not exist or has no capacity for them.
    pub(crate) fn link_for_bound_leases(&self, txn: &Txn) -> Result<Option<HolderLink>, Rejection> {
        let Some(id) = txn.holder.as_deref() else { return Ok(None) };
        let holder = self.table.named.get(id).ok_or(Rejection::HolderUnknown)?;
        let put_count = txn.ops.iter().filter(|op| op.put().is_some()).count();
        self.check_holder_capacity(id, put_count)?;

        // The request does not say which command, if any, it comes from. A holder that keeps a lock
        // may run unrelated commands, so only one that keeps none binds the grants to its commands.
        let outlives_commands = self.level >= LEVEL_OF_STORED_DELAYS && holder.keeps_any();
        let ends_with_inside = holder.running_count > 0 && !outlives_commands;
        Ok(Some(HolderLink { holder: id.clone(), role: HolderRole::Bound { ends_with_inside } }))
    }
}

/// The outcome of a release by name, with one entry for each grant and each queue.
fn released(mut ended: Vec<LeaseEnd>, running: usize) -> Outcome {
    ended.sort_by(|one, other| (&one.name, one.token).cmp(&(&other.name, other.token)));
    ended.dedup_by(|one, other| one.name == other.name && one.token == other.token);
    Outcome::HolderReleased { ended, running_count: count(running) }
}
