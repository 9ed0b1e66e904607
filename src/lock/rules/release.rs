//! Renewing and ending leases. Release, force release, expiry and all other causes end a lease
//! through [`Machine::end_lease`].

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::machine::{ApplyContext, Machine};
use crate::must_exist::MustExist;
use crate::state::history::{PastEnd, PastGrant};
use crate::state::lease::{Lease, earlier};
use crate::state::quota_usage::QuotaItem;
use crate::state::tables::LeaseEntry;
use crate::state::tombstone::{Tombstone, TombstoneKind};
use crate::types::command::{ForceTarget, Mode};
use crate::types::event::EventKind;
use crate::types::ids::{AccountId, LeaseId, LockName, Reason, WaiterId};
use crate::types::level_rules::Rules;
use crate::types::outcome::{CommandResult, EndReason, LeaseEnd, Outcome, Rejection};
use crate::types::time::{LeaseTime, LockDelay};

impl Lease {
    /// Whether the lease is held, but its client has not received the grant yet.
    pub(crate) fn is_unclaimed(&self) -> bool {
        self.held().is_some_and(|held| held.claim_until.is_some())
    }

    /// Whether the lease is held, and its client has received the grant.
    pub(crate) fn is_claimed(&self) -> bool {
        self.held().is_some_and(|held| held.claim_until.is_none())
    }
}

impl Machine {
    /// Extends the deadline of a lease; it is never shortened (P3 in `docs/guarantees.md`). A
    /// renewal also proves that the client is alive, so it renews the lease's session or named
    /// holder too.
    pub(crate) fn renew(&mut self, lease_id: LeaseId, ctx: &mut ApplyContext) -> CommandResult {
        let lease_slot = self.leases().find(lease_id).ok_or_else(|| self.lease_gone(lease_id))?;
        let lease = self.leases().at(lease_slot).must_exist().ok_or(Rejection::LeaseUnknown)?;
        let held = lease.held().ok_or(Rejection::LeaseWaiting)?;
        let was_unclaimed = held.claim_until.is_some();
        let session_id = lease.session_id();
        let is_named = lease.holder().is_some();

        let deadline = earlier(lease.own_deadline(self.now()), self.renewal_limit(lease));
        self.extend_lease(lease_slot, lease_id, deadline);

        // A client that never receives its grant deploys nothing, so the build number is stored
        // only now.
        if was_unclaimed {
            self.record_claimed_build(lease_id, ctx);
        }
        if let Some(session_id) = session_id {
            self.extend_session(session_id);
        }
        if is_named {
            self.record_holder_use(lease_id);
        }
        Ok(self.report_grant(lease_id, Outcome::Renewed))
    }

    /// Releases a held lease or removes a waiter from its queue. This is idempotent without a
    /// request id: a retry finds the tombstone of the lease and returns the original outcome.
    pub(crate) fn release(&mut self, lease_id: LeaseId, ctx: &mut ApplyContext) -> CommandResult {
        let Some(lease) = self.leases().get(&lease_id) else {
            // Only a lease that was released makes this a retry. After any other end, the client
            // has to learn that it had lost the lock.
            return match self.dedup().lease_end(lease_id) {
                Some(ended) if ended.end_reason == EndReason::Released => {
                    Ok(Outcome::Released(ended))
                }
                Some(ended) => Err(Rejection::LeaseGone(ended)),
                None => Err(Rejection::LeaseUnknown),
            };
        };

        // A client that has not claimed the grants of its multi-lock request yet is cancelling the
        // whole request. Older feature levels end only this lease.
        let cancels_request = lease.membership().is_some()
            && lease.is_unclaimed()
            && ctx.rules.claims_groups_atomically();
        let other_grants = if cancels_request { self.unclaimed_with(lease_id) } else { Vec::new() };

        let reason_text = None;
        let Some(ended) = self.end_request(lease_id, EndReason::Released, reason_text, ctx) else {
            // The lease was found above, so this is reachable only if the state is corrupt.
            return Err(self.lease_gone(lease_id));
        };
        for other_id in other_grants {
            self.end_request(other_id, EndReason::Released, reason_text, ctx);
        }
        Ok(Outcome::Released(ended))
    }

    /// Returns the other unclaimed grants of a lease's request.
    fn unclaimed_with(&self, lease_id: LeaseId) -> Vec<LeaseId> {
        let mut unclaimed = Vec::new();
        for &member_id in self.leases_of_request(&lease_id) {
            let is_unclaimed =
                self.group_member(member_id).is_some_and(|lease| lease.is_unclaimed());
            if is_unclaimed && member_id != lease_id {
                unclaimed.push(member_id);
            }
        }
        unclaimed
    }

    /// Revokes one grant or all grants of a lock. The lock is then closed for `lock_delay` or, by
    /// default, for the remaining validity of the revoked leases. Waiters are granted only after
    /// all revocations, so that none is granted next to a holder that is about to be removed.
    ///
    /// With [`ForceTarget::All`], an explicit `lock_delay` replaces the time for which the lock is
    /// already closed, even if it has no holders; zero reopens it. The same applies to the latest
    /// token of a lock without holders, so the command has no effect if another client has acquired
    /// the lock in the meantime. A lock that is free and open stays open.
    ///
    /// One command revokes a bounded number of leases, lowest tokens first.
    ///
    /// With [`ForceTarget::Waiter`], the command only removes that waiter from the queue. It
    /// revokes no grant and starts no lock-delay.
    pub(crate) fn force_release(
        &mut self,
        name: &LockName,
        target: ForceTarget,
        reason: &Reason,
        lock_delay: Option<LockDelay>,
        ctx: &mut ApplyContext,
    ) -> Outcome {
        if let ForceTarget::Waiter(waiter) = target {
            let removed = self.remove_waiter(name, waiter, reason, ctx);
            return Outcome::ForceReleased(Vec::from_iter(removed));
        }

        // Decide how long the lock is closed, and at whose expense, while the leases still exist.
        let targets = self.force_targets(name, target, ctx.rules);
        let replaces_delay = lock_delay.is_some() && self.replaces_lock_delay(name, target, ctx);
        let closed_until = match lock_delay {
            Some(lock_delay) => self.now().plus_ms(lock_delay.ms()),
            None => self.last_use_of(&targets, ctx.rules).unwrap_or(self.now()),
        };
        // While the lock is closed, it counts against the quota of the account that loses it,
        // except at older feature levels.
        let account = if ctx.rules.charges_forced_delays() {
            targets.iter().find_map(|lease_id| self.charged_to(&QuotaItem::Lease(*lease_id)))
        } else {
            None
        };

        let mut ended = Vec::new();
        for lease_id in targets {
            ended.extend(self.end_lease(lease_id, EndReason::Forced, Some(reason), ctx));
        }
        // Leases with the same token are one grant.
        ended.dedup_by_key(|end| end.token);

        // Only this can shorten the time for which the lock is closed, and it has no effect on an
        // open lock. `close_lock` below closes an open one, but never shortens the time.
        if replaces_delay {
            self.set_reopen_time(name, closed_until, ctx);
        }
        // Without a revoked holder, no client can still be working.
        if !ended.is_empty() {
            self.close_lock(name, closed_until, account);
            // `close_lock` stores only the time. Also store the cause, so that clients can tell a
            // lock-delay, during which work may still be running, from a minimum hold.
            self.record_lock_delay(name, closed_until);
            self.grant_waiters(name, ctx);
        }
        Outcome::ForceReleased(ended)
    }

    /// Returns the latest time until which any of these held leases is [in
    /// use](Self::in_use_until).
    pub(crate) fn last_use_of(&self, leases: &[LeaseId], rules: Rules) -> Option<LeaseTime> {
        leases.iter().map(|lease_id| self.in_use_until(*lease_id, rules)).max()
    }

    /// Removes a waiter from the queue of `name`. A multi-lock request leaves all its queues, but
    /// only the lease on `name` is returned, because the operator may not see the other locks.
    fn remove_waiter(
        &mut self,
        name: &LockName,
        waiter: WaiterId,
        reason: &Reason,
        ctx: &mut ApplyContext,
    ) -> Option<LeaseEnd> {
        // The waiter may have been granted or have left since the operator saw it.
        let queue = &self.locks().get(name)?.queue;
        let (_, lease_id) = queue.iter().find(|(_, id)| WaiterId::of(*id) == waiter)?;
        self.end_request(lease_id, EndReason::Forced, Some(reason), ctx)
    }

    /// Whether the lock-delay of a force release replaces the time for which the lock is closed.
    fn replaces_lock_delay(
        &self,
        name: &LockName,
        target: ForceTarget,
        ctx: &ApplyContext,
    ) -> bool {
        match target {
            ForceTarget::All => ctx.rules.replaces_delay_of_lock(),
            ForceTarget::Token(token) => {
                // If the lock was granted again, its delay is not the one that the operator means.
                let Some(lock) = self.locks().get(name) else { return false };
                let was_last_grant = lock.holders.is_empty() && lock.last_token() == Some(token);
                was_last_grant && ctx.rules.replaces_delay_by_token()
            }
            ForceTarget::Waiter(_) => false,
        }
    }

    /// The held leases that a force release ends, in token order.
    pub(crate) fn force_targets(
        &self,
        name: &LockName,
        target: ForceTarget,
        rules: Rules,
    ) -> Vec<LeaseId> {
        let mut leases = Vec::new();
        let Some(lock) = self.locks().get(name) else { return leases };

        match target {
            ForceTarget::Token(token) => {
                if let Some(first_id) = self.table().holder(lock, token) {
                    leases.extend(self.leases_of_grant(token, first_id));
                }
            }
            ForceTarget::All => {
                // A shared lock can have very many holders, and one command must not delay the
                // others for long. Older feature levels have no limit.
                let limit = if rules.bounds_work() {
                    self.limits().forced_per_command_max
                } else {
                    usize::MAX
                };
                // A grant ends with all its leases, so the last one may exceed the limit. The
                // remaining grants need another force release. Even a limit of 0 ends one grant.
                for (token, first_id) in self.table().holders(lock) {
                    if leases.len() >= limit.max(1) {
                        break;
                    }
                    leases.extend(self.leases_of_grant(token, first_id));
                }
            }
            // A waiter holds nothing. The caller removes it separately.
            ForceTarget::Waiter(_) => {}
        }
        leases
    }

    /// Ends a lease, together with the rest of its waiting group, and grants the locks to the next
    /// waiters. `reason` appears in the events. Returns `None` if there is no such lease.
    pub(crate) fn end_request(
        &mut self,
        lease_id: LeaseId,
        end_reason: EndReason,
        reason: Option<&Reason>,
        ctx: &mut ApplyContext,
    ) -> Option<LeaseEnd> {
        let lease = self.leases().get(&lease_id)?;
        let lock_slot = lease.lock;
        // The test saves two lookups for a lease without a group.
        let group = if lease.membership().is_some() { self.waiting_group(lease_id) } else { None };

        let Some(group) = group.cloned() else {
            let ended = self.end_lease(lease_id, end_reason, reason, ctx).must_exist()?;
            self.grant_waiters_at(lock_slot, &ended.name, ctx);
            return Some(ended);
        };

        // The request leaves all its queues before any is served, so that no part of it is granted.
        let mut ended = Vec::new();
        for member_id in group {
            ended.extend(self.end_lease(member_id, end_reason, reason, ctx));
        }
        for end in &ended {
            self.grant_waiters(&end.name, ctx);
        }
        ended.into_iter().find(|end| end.lease_id == lease_id)
    }

    /// Ends one lease, with all consequences except for the waiters: the caller must call
    /// `grant_waiters` for its lock.
    ///
    /// Returns `None` if there is no such lease. That can happen in a loop over leases, because the
    /// end of a grant also ends the requests that wait to join it.
    pub(crate) fn end_lease(
        &mut self,
        lease_id: LeaseId,
        end_reason: EndReason,
        reason: Option<&Reason>,
        ctx: &mut ApplyContext,
    ) -> Option<LeaseEnd> {
        let is_spare = false;
        self.end_lease_as(lease_id, end_reason, reason, is_spare, ctx)
    }

    /// Ends a lease that an any-of request does not need, because it gets its other locks.
    pub(crate) fn end_spare_lease(
        &mut self,
        lease_id: LeaseId,
        ctx: &mut ApplyContext,
    ) -> Option<LeaseEnd> {
        let is_spare = true;
        self.end_lease_as(lease_id, EndReason::Released, None, is_spare, ctx)
    }

    fn end_lease_as(
        &mut self,
        lease_id: LeaseId,
        end_reason: EndReason,
        reason: Option<&Reason>,
        is_spare: bool,
        ctx: &mut ApplyContext,
    ) -> Option<LeaseEnd> {
        let (lease, account) = self.remove_lease(lease_id)?;
        if let Some(holder_link) = lease.link() {
            self.record_holder_lease_end(holder_link, &lease, end_reason);
        }

        let grant_continues = self.grant_continues(&lease);
        let placeholder_until =
            self.close_after(lease_id, &lease, end_reason, grant_continues, account, ctx);

        let ended = LeaseEnd {
            lease_id,
            name: lease.name.clone(),
            token: lease.token(),
            end_reason,
            ended_at: self.now(),
        };
        self.store_tombstone(Tombstone {
            request_id: lease.request_id(),
            fingerprint: lease.fingerprint,
            end: TombstoneKind::Lease(ended.clone()),
        });

        // Other clients see grants, not leases. For them nothing ends until the last lease does.
        if grant_continues {
            // A kept lease has no named holder, through which `leave_grant` finds the remaining
            // leases.
            if lease.is_kept() {
                self.leave_kept_grant(lease_id, &lease, ctx);
            } else {
                self.leave_grant(lease_id, &lease, end_reason, ctx);
            }
            return Some(ended);
        }

        // A release while a command may still be running gets a remark that says so.
        let remark = self.remark_on_release(&lease, end_reason);
        self.emit_end(&lease, &ended, reason.or(remark.as_ref()), is_spare, ctx);
        // The grant may have been the run of a scheduled job. Waiters that may only join it have
        // nothing left to join.
        if lease.held().is_some() {
            self.end_tick(&lease, end_reason);
            self.end_stranded_joins(&lease, ctx);
        }
        // Others may use the rest of a shared lock, so it is not closed for the minimum hold. A
        // grant without a client occupies the lease's part instead.
        if let Some(until) = placeholder_until {
            self.grant_placeholder(lease_id, &lease, account, until, ctx);
        }
        Some(ended)
    }

    /// Whether other leases still hold the grant of a lease that has just been removed.
    fn grant_continues(&self, ended: &LeaseEntry) -> bool {
        // Only the leases of a session or a named holder share grants, and those that were kept.
        if ended.session_id().is_none() && ended.holder().is_none() && !ended.is_kept() {
            return false;
        }
        // A waiter has no grant.
        let Some(token) = ended.token() else { return false };

        let lock = self.locks().at(ended.lock).must_exist();
        lock.is_some_and(|lock| lock.holders.get(token).is_some())
    }

    /// Closes the lock of a lease that has just ended, for its lock-delay or the rest of its
    /// minimum hold time. Returns the end of the minimum hold instead if a placeholder has to keep
    /// it. `grant_continues` is set if other leases still hold the same grant, and `account` is the
    /// one whose quota paid for the lease.
    fn close_after(
        &mut self,
        lease_id: LeaseId,
        lease: &LeaseEntry,
        end_reason: EndReason,
        grant_continues: bool,
        account: Option<AccountId>,
        ctx: &ApplyContext,
    ) -> Option<LeaseTime> {
        // If the grant continues, the minimum hold is left to its remaining leases. Those of a
        // session each have a copy already, and others inherit it. Closing the lock now would keep
        // a named holder's next commands from joining the grant, at the feature levels at which a
        // join must wait for a closed lock.
        let is_inherited =
            grant_continues && lease.session_id().is_none() && self.rules().checks_joins();

        // The rest of a minimum hold that is not inherited closes the whole lock, unless the lease
        // had only a share of it. A placeholder then occupies that share.
        let mut placeholder_until = None;
        let mut min_hold_end = None;
        if let Some(end) = lease.minimum_end(end_reason, ctx.rules)
            && end > self.now()
            && !is_inherited
        {
            if self.gets_placeholder(lease_id, lease, ctx) {
                placeholder_until = Some(end);
            } else {
                min_hold_end = Some(end);
            }
        }

        // A grant that continues closes its lock only if a lost client may still be working. After
        // a release, `min_hold_end` is ignored until the last lease of the grant ends.
        let delay_end = lease.delay_end(end_reason, self.now(), ctx.rules);
        if let Some(closed_until) = delay_end.max(min_hold_end)
            && (!grant_continues || end_reason.is_holder_loss())
        {
            // The closed lock is charged in place of the lease that was lost or released early,
            // except at older feature levels.
            let account = if ctx.rules.charges_closed_locks() { account } else { None };
            self.close_lock(&lease.name, closed_until, account);

            // Also store each cause, so that clients can be told why the lock is closed.
            if let Some(end) = min_hold_end
                && ctx.rules.stores_min_holds()
            {
                self.store_min_hold(lease.lock, &lease.name, end);
            }
            if let Some(end) = delay_end {
                self.record_lock_delay(&lease.name, end);
            }
        }
        placeholder_until
    }

    /// The reason that the history shows if a holder releases a lock during its lock-delay. A plain
    /// release would suggest that all work under the grant has finished.
    fn remark_on_release(&self, lease: &LeaseEntry, end_reason: EndReason) -> Option<Reason> {
        let is_release_by_holder = end_reason == EndReason::Released
            && lease.holder().is_some()
            && lease.held().is_some()
            && lease.mode == Mode::Exclusive;
        if is_release_by_holder && self.lock_delay_until(&lease.name) > Some(self.now()) {
            return Reason::new("a command may still be running").ok();
        }
        None
    }

    /// Emits the event for an ended grant or wait, and adds it to the history.
    fn emit_end(
        &mut self,
        lease: &LeaseEntry,
        ended: &LeaseEnd,
        reason: Option<&Reason>,
        is_spare: bool,
        ctx: &mut ApplyContext,
    ) {
        let mut waits = Box::default();
        if let Some(held) = lease.held() {
            let end = PastEnd {
                end_reason: ended.end_reason,
                wall_ms: ctx.wall_ms,
                reason: reason.cloned().map(Box::new),
            };
            let grant = PastGrant::new(lease, held, self.now(), Some(end), ctx.rules);

            // Only a freeze has exceptions, which are the locks that it leaves unfrozen. Older
            // feature levels do not record them.
            if lease.except().is_empty() || !ctx.rules.records_past_exceptions() {
                self.store_past_grant(grant);
            } else {
                // Each exception of a freeze is a separate entry, directly after the freeze.
                let exceptions: Vec<PastGrant> =
                    lease.except().iter().map(|name| grant.exception(name)).collect();
                for entry in core::iter::once(grant).chain(exceptions) {
                    self.store_past_grant(entry);
                }
            }
        } else if !is_spare {
            waits = self.record_wait(lease, ended, reason, ctx);
        }

        let event = EventKind::Ended {
            ended: ended.clone(),
            owner: lease.owner.clone(),
            metadata: lease.metadata.clone(),
            held_ms: lease.held_for_ms(self.now()),
            reason: reason.cloned(),
            waits,
        };
        self.emit_for_lock(lease.lock, &ended.name, event, ctx);
    }
}
