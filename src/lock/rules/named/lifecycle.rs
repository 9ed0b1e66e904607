//! The life cycle of a named holder: its first lease creates it, and it ends with its last lease.
//!
//! A rule that changes a lease of a holder only records the change. [`Machine::reconcile_holders`]
//! applies the consequences after the command, and after each expiry. A holder therefore survives a
//! hand-over to itself, and no queue is served in the middle of serving another.
//!
//! A holder has at most as many leases as a session, and ends atomically, within the same work
//! limits. Bound leases that end with it are not counted, so a force release of many holders can
//! end more leases than its limit says.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::machine::{ApplyContext, Machine};
use crate::must_exist::MustExist;
use crate::state::lease::{Lease, LeaseState};
use crate::state::lock_table::Lock;
use crate::state::named_holder_table::{HolderLink, LeaseStatus};
use crate::state::quota_usage::QuotaItem;
use crate::types::command::named::{
    HolderId, HolderRole, NewHolderTtl, ReleaseHolder, RenewHolder,
};
use crate::types::command::{Acquire, Claim, Txn};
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
        self.add_holder(id);
        self.extend_holder_for(id, ttl, claims);
    }

    /// Records that a lease was created, granted, claimed or renewed, which is a use of the name.
    pub(crate) fn record_holder_use(&mut self, lease_id: LeaseId) {
        let Some(lease) = self.live_lease(lease_id) else { return };
        // Anonymous and bound leases do not keep a holder alive.
        let Some(id) = lease.holder().cloned() else { return };

        self.push_changed_holder(id.clone(), lease.name.clone());
        self.extend_holder(&id, NewHolderTtl::Keep);
    }

    /// Records that a lease of a holder has ended.
    pub(crate) fn record_holder_lease_end(
        &mut self,
        link: &HolderLink,
        lease: &Lease,
        end_reason: EndReason,
    ) {
        self.push_changed_holder(link.holder.clone(), lease.name.clone());
        if lease.held().is_some() {
            self.push_vacated_lock(link.holder.clone(), lease.name.clone());
        }

        // The TTL restarts after a use of the name, and after a lease that has suspended it.
        let is_use = end_reason == EndReason::Released && !link.role.is_bound();
        if is_use || link.role.keeps_alive(lease.status()) {
            self.extend_holder(&link.holder, NewHolderTtl::Keep);
        }
    }

    /// Applies the consequences of the changes that commands have recorded for named holders.
    /// Returns the number of bound leases that it ended, which count as work of an expiry.
    pub(crate) fn reconcile_holders(&mut self, ctx: &mut ApplyContext) -> usize {
        let mut ended_count = 0_usize;
        // This terminates: each iteration grants or ends a lease, or records no further change.
        while let Some((id, name)) = self.pop_changed_holder() {
            // Let the holder's waiters join its grant, and end all but its newest persistent lease
            // on this lock.
            self.follow_grant(&id, &name, ctx);
            self.end_older_persistent_leases(&id, &name, ctx);
            // Older feature levels skip this step. A freeze is stored as a lock, but has no queue.
            if self.rules().checks_joins() && name.frozen().is_none() {
                // A waiter may have left this queue because of a change at another lock.
                self.grant_waiters(&name, ctx);
            }
            self.drop_unused_ttl(&id);

            // Bound leases, such as a Terraform state lock, end with the holder or its commands.
            // They inherit the lock-delays of the holder, so those are recorded first.
            self.record_holder_delays();
            let orphans = self.orphans(&id);
            self.delay_bound(&orphans, self.holder_delay_until(&id));
            let ended = self.end_all(&orphans, |_| EndReason::Expired, ctx);
            ended_count = ended_count.saturating_add(ended.len());

            // A holder exists only while it has a lease.
            if self.named_holders().get(&id).is_some_and(|holder| holder.len() == 0) {
                self.remove_holder(&id);
            }
        }
        ended_count
    }

    /// The bound leases of a holder that have outlived what they were bound to.
    pub(crate) fn orphans(&self, id: &HolderId) -> Vec<LeaseId> {
        // The holder may have been removed after a change at another lock.
        let Some(holder) = self.named_holders().get(id) else { return Vec::new() };
        // A running command keeps all bound leases.
        if holder.running_count > 0 {
            return Vec::new();
        }

        let has_only_bound_leases = holder.leases().next().is_none();
        let orphans = holder.bound.iter().copied().filter(|lease_id| {
            let role = self.live_lease(*lease_id).and_then(|lease| lease.role());
            has_only_bound_leases || role == Some(HolderRole::Bound { ends_with_commands: true })
        });
        orphans.collect()
    }

    /// Stores with each holder the lock-delays of the locks that it has just left. Its bound leases
    /// may end in a later command, with another lock, while the lost work is still running.
    fn record_holder_delays(&mut self) {
        while let Some((id, name)) = self.pop_vacated_lock() {
            if let Some(until) = self.lock_delay_until(&name)
                && until > self.now()
            {
                self.store_holder_delay(&id, until);
            }
        }
    }

    fn holder_delay_until(&self, id: &HolderId) -> Option<LeaseTime> {
        self.named_holders().get(id)?.delay_until
    }

    /// Closes the locks of the bound leases among `leases`, which are about to end. Terraform works
    /// under the holder's other locks, so its state lock has to stay unavailable as long as those.
    fn delay_bound(&mut self, leases: &[LeaseId], until: Option<LeaseTime>) {
        if let Some(until) = until
            && until > self.now()
        {
            for &lease_id in leases {
                let is_bound =
                    self.group_member(lease_id).is_some_and(|lease| lease.holder().is_none());
                if is_bound {
                    self.close_behind(lease_id, until);
                }
            }
        }
    }

    /// Ends these leases, and then grants their locks to the next waiters. No queue is served
    /// earlier, so that none of the leases is granted in between.
    pub(crate) fn end_all(
        &mut self,
        leases: &[LeaseId],
        end_reason_of: impl Fn(&Lease) -> EndReason,
        ctx: &mut ApplyContext,
    ) -> Vec<LeaseEnd> {
        let mut ended = Vec::new();
        for &lease_id in leases {
            // The lease may be gone: the end of a grant also ends the requests that wait to join
            // it.
            let Some(lease) = self.leases().get(&lease_id) else { continue };
            let reason_text = None;
            let end = self.end_lease(lease_id, end_reason_of(lease), reason_text, ctx);
            ended.extend(end.must_exist());
        }

        // Ending the leases has taken some of the time that the command has for grants.
        ctx.grant_budget.reduce(ended.len() / self.limits().ends_per_grant.max(1));
        let affected: BTreeSet<&LockName> = ended.iter().map(|end| &end.name).collect();
        for name in affected {
            self.grant_waiters(name, ctx);
        }
        ended
    }

    /// Ends the leases to which the expired TTL of a holder applies.
    pub(crate) fn expire_holder(&mut self, id: &HolderId, ctx: &mut ApplyContext) {
        let Some(holder) = self.named_holders().get(id).must_exist() else { return };
        let mut leases: Vec<LeaseId> = holder.all().collect();

        // Pinned leases stay, and bound leases end afterwards, when the lock-delays are known.
        if self.rules().stores_lock_delays() {
            leases.retain(|lease_id| {
                let role = self.live_lease(*lease_id).and_then(|lease| lease.role());
                role.is_some_and(HolderRole::is_expiring)
            });
        }

        let end_reason_of = |lease: &Lease| match lease.status() {
            LeaseStatus::Holds => EndReason::Expired,
            LeaseStatus::Waits => EndReason::WaitTimeout,
        };
        self.end_all(&leases, end_reason_of, ctx);
    }

    /// Restarts the TTL of a holder. If the request names a lock, the holder must still have it.
    pub(super) fn renew_holder(&mut self, renew: &RenewHolder) -> CommandResult {
        // The holder has a lock if its next command could join it. That excludes a kept grant,
        // even while earlier commands still run under it.
        if let Some(name) = &renew.lock
            && self.own_lease(&renew.holder, HolderRole::CommandScoped, name).is_none()
        {
            return Err(self.not_held(name));
        }

        self.extend_holder(&renew.holder, renew.ttl);
        let view = self.named_holder(&renew.holder).ok_or(Rejection::HolderUnknown)?;
        Ok(Outcome::HolderRenewed(Box::new(view)))
    }

    /// The rejection for a holder that does not have a lock.
    pub(crate) fn not_held(&self, name: &LockName) -> Rejection {
        let lock = self.locks().get(name).unwrap_or(Lock::free());
        Rejection::NotHeld(Box::new(self.contention(name, lock)))
    }

    /// Ends the leases of a holder. A command running under one of them notices that only at its
    /// next renewal, and may work on until then (P10 in `docs/guarantees.md`). Its lock therefore
    /// stays closed until its lease would have expired.
    pub(super) fn release_holder(
        &mut self,
        release: &ReleaseHolder,
        ctx: &mut ApplyContext,
    ) -> Outcome {
        // A marked lease frees its lock only after a success. It has to leave its holder now, or a
        // rerun with the same name would join the grant of a job that may be dead.
        let is_marked = |id| self.live_lease(id).is_some_and(|lease| lease.is_kept_on_loss());
        for lease_id in self.leases_to_release(release, is_marked) {
            self.keep_lost_lease(lease_id, ctx);
        }

        let select_all = |_: LeaseId| true;
        let mut leases = self.leases_to_release(release, select_all);

        let mut running_locks = Vec::new();
        for &lease_id in &leases {
            let Some(lease) = self.group_member(lease_id) else { continue };
            if lease.is_command_scoped() && lease.held().is_some() {
                let delay_end = self.now().plus_ms(lease.lock_delay.ms());
                let until = self.in_use_until(lease_id, ctx.rules).max(delay_end);
                running_locks.push(lease.name.clone());
                self.close_behind(lease_id, until);
            }
        }

        // A bound lease, such as a Terraform state lock, ends with the holder and protects work
        // under its other locks. Close its lock for as long as any of those, including the locks
        // that the holder has left earlier (`holder_delay_until`).
        let held = self.group_members(&leases).filter(|lease| lease.held().is_some());
        let latest_delay = held.filter_map(|lease| self.lock_delay_until(&lease.name)).max();
        self.delay_bound(&leases, latest_delay.max(self.holder_delay_until(&release.holder)));

        // The last lease of a grant enters the history, and that should be the persistent
        // one, by which others know the grant.
        leases.sort_by_key(|lease_id| {
            self.group_member(*lease_id).map(|lease| lease.is_persistent())
        });
        let ended = self.end_all(&leases, |_| EndReason::Released, ctx);

        // Older feature levels store until when a lock is closed, but not that a lock-delay is the
        // reason. Clients would see only the minimum hold, which suggests that the work is done.
        // Removing that record does not reopen the lock.
        if !self.rules().stores_lock_delays() {
            for name in &running_locks {
                // The lock is gone if the command's lease had run out, so that nothing closed it.
                if let Some(lock_slot) = self.locks().find(name) {
                    self.clear_min_hold(lock_slot, name);
                }
            }
        }
        release_outcome(ended, running_locks.len())
    }

    /// Ends the persistent leases that a cancelled request has left behind, before their grace is
    /// over. A lease that any client still waits for, or has received, stays.
    pub(super) fn release_abandoned(
        &mut self,
        release: &ReleaseHolder,
        ctx: &mut ApplyContext,
    ) -> Outcome {
        let leases = self.leases_to_release(release, |lease_id| self.is_abandoned(lease_id));
        release_outcome(self.end_all(&leases, |_| EndReason::Abandoned, ctx), 0)
    }

    /// Whether a lease is a persistent one that waits without its client, or is held but unclaimed.
    fn is_abandoned(&self, lease_id: LeaseId) -> bool {
        // Only the first lease of a waiting group is attached or detached.
        let Some(lease) = self.group_member(self.representative(lease_id)) else { return false };
        let lacks_client = match &lease.state {
            LeaseState::Waiting(waiting) => waiting.grace_until.is_some(),
            LeaseState::Held(held) => held.claim_until.is_some(),
        };
        lease.is_persistent() && lacks_client
    }

    /// The selected leases that a release names, with all leases that wait together with them.
    fn leases_to_release(
        &self,
        release: &ReleaseHolder,
        is_selected: impl Fn(LeaseId) -> bool,
    ) -> Vec<LeaseId> {
        let mut leases = Vec::new();
        // The release of an unknown holder succeeds and ends nothing.
        let Some(holder) = self.named_holders().get(&release.holder) else { return leases };

        let mut seen = BTreeSet::new();
        for lease_id in holder.all() {
            let Some(lease) = self.live_lease(lease_id) else { continue };
            let is_on_other_lock = release.lock.as_ref().is_some_and(|name| *name != lease.name);
            if is_on_other_lock || !is_selected(lease_id) {
                continue;
            }

            // A waiting multi-lock request is granted all or nothing, so it ends as a whole. Its
            // leases are independent once they are held.
            let together = match lease.status() {
                LeaseStatus::Waits => self.leases_of_request(&lease_id),
                LeaseStatus::Holds => core::slice::from_ref(&lease_id),
            };
            leases.extend(together.iter().filter(|id| seen.insert(**id)));
        }
        leases
    }

    /// Closes the lock of a lease that is about to end while its client may still be working. The
    /// closed lock is charged to the account of the lease.
    pub(crate) fn close_behind(&mut self, lease_id: LeaseId, until: LeaseTime) {
        let Some(lease) = self.live_lease(lease_id) else { return };
        let name = lease.name.clone();
        self.close_lock(&name, until, self.charged_to(&QuotaItem::Lease(lease_id)));
        self.record_lock_delay(&name, until);
    }

    /// Returns the link that binds the new grants of a transaction to its named holder, if it has
    /// one. Rejects the transaction if that holder does not exist or has no capacity for them.
    pub(crate) fn link_for_bound_leases(&self, txn: &Txn) -> Result<Option<HolderLink>, Rejection> {
        let Some(id) = txn.holder.as_deref() else { return Ok(None) };
        let holder = self.named_holders().get(id).ok_or(Rejection::HolderUnknown)?;
        let put_count = txn.ops.iter().filter(|op| op.put().is_some()).count();
        self.check_holder_capacity(id, put_count)?;

        // The request does not say which command, if any, it comes from. A holder that keeps a lock
        // may run unrelated commands, so only one that keeps none binds the grants to its commands.
        let outlives_commands = self.rules().stores_lock_delays() && holder.has_persistent_grant();
        let ends_with_commands = holder.running_count > 0 && !outlives_commands;
        Ok(Some(HolderLink { holder: id.clone(), role: HolderRole::Bound { ends_with_commands } }))
    }
}

/// The outcome of a release by name, with one entry for each grant and each queue.
pub(crate) fn release_outcome(mut ended: Vec<LeaseEnd>, running_count: usize) -> Outcome {
    ended.sort_by(|one, other| (&one.name, one.token).cmp(&(&other.name, other.token)));
    ended.dedup_by(|one, other| one.name == other.name && one.token == other.token);
    Outcome::HolderReleased { ended, running_count: count(running_count) }
}
