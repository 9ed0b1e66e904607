//! Renewing and ending leases. Release, force release, expiry and all other causes end a lease
//! through [`Machine::end_lease`].

use alloc::vec::Vec;

use crate::machine::{ApplyContext, Machine};
use crate::state::history::{PastEnd, PastGrant};
use crate::state::lease::{LeaseState, earlier};
use crate::state::quota_usage::QuotaItem;
use crate::state::tables::LeaseEntry;
use crate::state::tombstone::{Tombstone, TombstoneKind};
use crate::types::command::{ForceTarget, Mode};
use crate::types::event::EventKind;
use crate::types::feature_level::{
    LEVEL_OF_ARCHIVE, LEVEL_OF_BOUNDED_STEPS, LEVEL_OF_CHECKED_JOINS, LEVEL_OF_DELAY_OVERRIDE,
    LEVEL_OF_FAIR_QUOTAS, LEVEL_OF_JOINT_CLAIMS, LEVEL_OF_LONG_MINIMUMS, LEVEL_OF_NAMED_OPENING,
    LEVEL_OF_PAST_EXCEPTIONS, LEVEL_OF_WHOLE_QUOTAS,
};
use crate::types::ids::{AccountId, LeaseId, LockName, Reason, WaiterId};
use crate::types::outcome::{CommandResult, EndReason, LeaseEnd, Outcome, Rejection};
use crate::types::time::{LeaseTime, LockDelay};

impl Machine {
    /// Extends the deadline of a lease; it is never shortened (P3). A renewal also claims an
    /// unclaimed grant. It proves that the client is alive, so it renews the lease's session or
    /// named holder too.
    pub(crate) fn renew(&mut self, lease_id: LeaseId, ctx: &mut ApplyContext) -> CommandResult {
        let clock = self.clock;
        let slot_id = self.table.leases.find(lease_id).ok_or_else(|| self.lease_gone(lease_id))?;
        let limit = self.table.leases.at(slot_id).and_then(|lease| self.renewal_limit(lease));
        let Some(lease) = self.table.leases.at_mut(slot_id) else {
            return Err(self.lease_gone(lease_id));
        };
        let own_deadline = earlier(lease.own_deadline(clock), limit);
        let session_id = lease.session_id();
        let is_named = lease.holder().is_some();
        let LeaseState::Held(held) = &mut lease.state else {
            return Err(Rejection::LeaseWaiting);
        };
        let was_unclaimed = held.claim_until.take().is_some();
        held.renewed_at = clock;
        held.expires_at = held.expires_at.max(own_deadline);
        self.lease_changed_at(slot_id, lease_id);
        if was_unclaimed {
            self.record_claimed_build(lease_id, ctx);
        }
        if let Some(session_id) = session_id {
            self.extend_session(session_id);
        }
        if is_named {
            self.record_holder_use(lease_id);
        }
        Ok(self.grant(lease_id).map_or(Outcome::Done, Outcome::Renewed))
    }

    /// Releases a held lease or removes a waiter from its queue. This is idempotent without a
    /// request id: a retry finds the tombstone of the lease and returns the original outcome.
    pub(crate) fn release(&mut self, lease_id: LeaseId, ctx: &mut ApplyContext) -> CommandResult {
        // If a multi-lock request was granted but not yet claimed, the client is cancelling the
        // whole request.
        let lease = self.table.leases.get(&lease_id);
        let others = match lease.and_then(|lease| lease.membership()) {
            Some(_) if ctx.level >= LEVEL_OF_JOINT_CLAIMS => self.unclaimed_with(lease_id),
            Some(_) | None => Vec::new(),
        };
        if let Some(ended) = self.end_and_grant_waiters(lease_id, EndReason::Released, ctx) {
            for other in others {
                self.end_and_grant_waiters(other, EndReason::Released, ctx);
            }
            return Ok(Outcome::Released(ended));
        }
        match self.dedup.lease_end(lease_id) {
            Some(ended) if ended.end_reason == EndReason::Released => Ok(Outcome::Released(ended)),
            Some(_) | None => Err(self.lease_gone(lease_id)),
        }
    }

    /// If this lease is an unclaimed grant, returns the other unclaimed grants of its request.
    fn unclaimed_with(&self, lease_id: LeaseId) -> Vec<LeaseId> {
        let is_unclaimed = |id: &LeaseId| {
            let state = self.table.leases.get(id).map(|lease| &lease.state);
            matches!(state, Some(LeaseState::Held(held)) if held.claim_until.is_some())
        };
        if !is_unclaimed(&lease_id) {
            return Vec::new();
        }
        let all = self.table.group(lease_id);
        let others = all.into_iter().flatten().filter(|id| **id != lease_id && is_unclaimed(id));
        others.copied().collect()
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
        let replaces = self.replaces_lock_delay(name, target, ctx);
        let taken = self.force_targets(name, target, ctx.level);
        let remained = taken.iter().map(|it| self.in_use_until(*it, ctx.level)).max();
        let chosen = lock_delay.map(|delay| self.clock.plus_ms(delay.ms()));
        let closed_until = chosen.or(remained).unwrap_or(self.clock);
        let charged = |it: &LeaseId| self.accounts.charged.get(&QuotaItem::Lease(*it)).copied();
        let account = taken.iter().find_map(charged);
        let end = |lease_id| self.end_lease(lease_id, EndReason::Forced, Some(reason), ctx);
        let mut ended: Vec<LeaseEnd> = taken.into_iter().filter_map(end).collect();
        // Leases with the same token are one grant.
        ended.dedup_by_key(|one| one.token);
        if replaces && let Some(until) = chosen {
            self.set_reopen_time(name, until, ctx);
        }
        if !ended.is_empty() {
            let closes = self.close(name, closed_until) && ctx.level >= LEVEL_OF_FAIR_QUOTAS;
            if closes && let Some(account) = account {
                self.charge(QuotaItem::Closed(name.clone()), account);
            }
            self.record_lock_delay(name, closed_until);
            self.grant_waiters(name, ctx);
        }
        Outcome::ForceReleased(ended)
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
        let queue = &self.table.locks.get(name)?.queue;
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
            ForceTarget::All => ctx.level >= LEVEL_OF_DELAY_OVERRIDE,
            ForceTarget::Token(token) => {
                let lock = self.table.locks.get(name);
                let is_left = lock.is_some_and(|lock| {
                    lock.holders.is_empty() && lock.last_token() == Some(token)
                });
                is_left && ctx.level >= LEVEL_OF_NAMED_OPENING
            }
            ForceTarget::Waiter(_) => false,
        }
    }

    /// The held leases that a force release ends, in token order.
    pub(crate) fn force_targets(
        &self,
        name: &LockName,
        target: ForceTarget,
        level: u16,
    ) -> Vec<LeaseId> {
        let Some(lock) = self.table.locks.get(name) else { return Vec::new() };
        let mut leases: Vec<LeaseId> = Vec::new();
        match target {
            ForceTarget::Token(token) => {
                let first = self.table.holder(lock, token);
                leases.extend(first.into_iter().flat_map(|id| self.leases_of_grant(token, id)));
            }
            ForceTarget::All => {
                let is_bounded = level >= LEVEL_OF_BOUNDED_STEPS;
                let limit =
                    if is_bounded { self.limits.forced_per_command_max } else { usize::MAX };
                for (token, id) in self.table.holders(lock) {
                    if leases.len() >= limit.max(1) {
                        break;
                    }
                    leases.extend(self.leases_of_grant(token, id));
                }
            }
            ForceTarget::Waiter(_) => {}
        }
        leases
    }

    /// Ends a lease, together with the rest of its waiting group, and grants the locks to the next
    /// waiters.
    pub(crate) fn end_and_grant_waiters(
        &mut self,
        lease_id: LeaseId,
        end_reason: EndReason,
        ctx: &mut ApplyContext,
    ) -> Option<LeaseEnd> {
        self.end_request(lease_id, end_reason, None, ctx)
    }

    /// As [`Self::end_and_grant_waiters`], with a reason for the events.
    fn end_request(
        &mut self,
        lease_id: LeaseId,
        end_reason: EndReason,
        reason: Option<&Reason>,
        ctx: &mut ApplyContext,
    ) -> Option<LeaseEnd> {
        let lease = self.table.leases.get(&lease_id)?;
        let lock = lease.lock;
        let group = lease.membership().and_then(|_| self.waiting_group(lease_id).cloned());
        let Some(membership) = group else {
            let ended = self.end_lease(lease_id, end_reason, reason, ctx)?;
            self.grant_waiters_at(lock, &ended.name, ctx);
            return Some(ended);
        };
        let end = |id: &LeaseId| self.end_lease(*id, end_reason, reason, ctx);
        let ended: Vec<LeaseEnd> = membership.iter().filter_map(end).collect();
        for one in &ended {
            self.grant_waiters(&one.name, ctx);
        }
        ended.into_iter().find(|one| one.lease_id == lease_id)
    }

    /// Removes a lease from all indexes and stores its tombstone. The caller must call
    /// `grant_waiters` for its lock.
    pub(crate) fn end_lease(
        &mut self,
        lease_id: LeaseId,
        end_reason: EndReason,
        reason: Option<&Reason>,
        ctx: &mut ApplyContext,
    ) -> Option<LeaseEnd> {
        let slot_id = self.table.leases.find(lease_id)?;
        self.deadlines.forget(&self.table.leases, slot_id);
        self.dirty.leases.deleted(slot_id, &lease_id);
        let account = self.discharge(&QuotaItem::Lease(lease_id));
        let lease = self.table.remove(lease_id)?;
        if let Some(session_id) = lease.session_id() {
            self.sessions.leave(session_id, lease_id);
        }
        let token = lease.token();
        if let Some(link) = lease.link() {
            self.record_holder_lease_end(link, &lease, end_reason);
        }
        let may_share = lease.session_id().is_some() || lease.holder().is_some();
        let is_still_held = may_share
            && token.is_some_and(|token| {
                let lock = self.table.locks.at(lease.lock);
                lock.is_some_and(|lock| lock.holders.get(token).is_some())
            });
        let placeholder_until =
            self.close_after(lease_id, &lease, end_reason, is_still_held, account, ctx);
        let ended = LeaseEnd {
            lease_id,
            name: lease.name.clone(),
            token,
            end_reason,
            ended_at: self.clock,
        };
        let tombstone = Tombstone {
            request_id: lease.request_id(),
            fingerprint: lease.fingerprint,
            end: TombstoneKind::Lease(ended.clone()),
        };
        self.dedup.insert_tombstone(tombstone, &self.limits, &mut self.dirty);
        if is_still_held {
            self.leave_grant(lease_id, &lease, end_reason, ctx);
        } else {
            let remark = self.remark_on_release(&lease, end_reason);
            self.emit_end(&lease, &ended, reason.or(remark.as_ref()), ctx);
            if token.is_some() {
                self.end_tick(&lease, end_reason);
                self.end_stranded_joins(&lease, ctx);
            }
            if let Some(until) = placeholder_until {
                self.grant_placeholder(lease_id, &lease, account, until, ctx);
            }
        }
        Some(ended)
    }

    /// Closes the lock of a lease that has just ended, for its lock-delay or the rest of its
    /// minimum hold time. Returns the end of the minimum hold instead if a placeholder has to keep
    /// it.
    fn close_after(
        &mut self,
        lease_id: LeaseId,
        lease: &LeaseEntry,
        end_reason: EndReason,
        grant_continues: bool,
        account: Option<AccountId>,
        ctx: &ApplyContext,
    ) -> Option<LeaseTime> {
        // The holder's remaining leases inherit the minimum hold, which must not block their joins.
        let is_inherited =
            grant_continues && lease.holder().is_some() && self.level >= LEVEL_OF_CHECKED_JOINS;
        let minimum_end = lease.minimum_end(end_reason, ctx.level);
        let (placeholder_until, minimum_until) = match minimum_end {
            Some(end) if end <= self.clock || is_inherited => (None, None),
            Some(end) if self.gets_placeholder(lease_id, lease, ctx) => (Some(end), None),
            end => (None, end),
        };
        let delay_end = lease.delay_end(end_reason, self.clock, ctx.level);
        if let Some(until) = delay_end.max(minimum_until)
            && (!grant_continues || end_reason.is_holder_loss())
        {
            let closes = self.close(&lease.name, until);
            if ctx.level >= LEVEL_OF_LONG_MINIMUMS {
                self.record_min_hold(lease, minimum_until);
            }
            if let Some(delay_end) = delay_end {
                self.record_lock_delay(&lease.name, delay_end);
            }
            // The closed lock is charged in place of the lease that was lost or released early.
            if closes
                && ctx.level >= LEVEL_OF_WHOLE_QUOTAS
                && let Some(account) = account
            {
                self.charge(QuotaItem::Closed(lease.name.clone()), account);
            }
        }
        placeholder_until
    }

    /// The reason that the history shows if a holder releases a lock during its lock-delay. A plain
    /// release would suggest that all work under the grant has finished.
    fn remark_on_release(&self, lease: &LeaseEntry, end_reason: EndReason) -> Option<Reason> {
        let is_release = end_reason == EndReason::Released
            && lease.holder().is_some()
            && lease.held().is_some()
            && lease.mode == Mode::Exclusive;
        if !is_release || self.lock_delay_until(&lease.name) <= Some(self.clock) {
            return None;
        }
        Reason::new("a command may still be running").ok()
    }

    fn record_past(&mut self, grant: PastGrant) {
        let token_last = (self.level >= LEVEL_OF_ARCHIVE).then_some(self.token_last);
        self.history.record(grant, token_last, &self.limits, &mut self.dirty);
    }

    /// Emits the event for an ended grant or wait, and adds an ended grant to the history.
    fn emit_end(
        &mut self,
        lease: &LeaseEntry,
        ended: &LeaseEnd,
        reason: Option<&Reason>,
        ctx: &mut ApplyContext,
    ) {
        let held_ms = match &lease.state {
            LeaseState::Waiting(_) => 0,
            LeaseState::Held(held) => {
                let end = PastEnd {
                    end_reason: ended.end_reason,
                    wall_ms: ctx.wall_ms,
                    reason: reason.cloned(),
                };
                let grant = PastGrant::new(lease, held, self.clock, Some(end), ctx.level);
                if lease.except().is_empty() || ctx.level < LEVEL_OF_PAST_EXCEPTIONS {
                    self.record_past(grant);
                } else {
                    let exceptions: Vec<_> =
                        lease.except().iter().map(|open| grant.exception(open)).collect();
                    for past in core::iter::once(grant).chain(exceptions) {
                        self.record_past(past);
                    }
                }
                self.clock.ms_since(held.granted_at)
            }
        };
        let kind = EventKind::Ended {
            ended: ended.clone(),
            owner: lease.owner.clone(),
            metadata: lease.metadata.clone(),
            held_ms,
            reason: reason.cloned(),
        };
        let revision = self.emit(kind, ctx);
        self.touch(lease.lock, &ended.name, revision);
    }
}
