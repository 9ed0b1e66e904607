//! Renews and ends leases: renew, release, force release, and the one function that ends a lease.

use alloc::vec::Vec;

use crate::command::{ForceTarget, Mode};
use crate::event::EventKind;
use crate::history::{PastEnd, PastGrant};
use crate::ids::{AccountId, LeaseId, LockName, Reason};
use crate::lease::{LeaseState, earlier};
use crate::level::{
    LEVEL_OF_ARCHIVE, LEVEL_OF_BOUNDED_STEPS, LEVEL_OF_CHECKED_JOINS, LEVEL_OF_CHOSEN_CLOSING,
    LEVEL_OF_FAIR_QUOTAS, LEVEL_OF_JOINT_CLAIMS, LEVEL_OF_LONG_MINIMUMS, LEVEL_OF_NAMED_OPENING,
    LEVEL_OF_PAST_EXCEPTIONS, LEVEL_OF_WHOLE_QUOTAS,
};
use crate::machine::{ApplyStep, Machine};
use crate::outcome::{EndReason, Ended, Outcome, Rejection, Ruling};
use crate::requests::{Answer, RememberedEnd};
use crate::table::Seat;
use crate::time::{LeaseTime, LockDelay};
use crate::usage::Counted;

impl Machine {
    /// Moves the deadline, never to an earlier moment (P3). A renewal also claims an unclaimed
    /// grant. It proves that the client is alive, so it renews the lease's session or named holder too.
    pub(crate) fn renew(&mut self, lease_id: LeaseId, step: &mut ApplyStep) -> Ruling {
        let clock = self.clock;
        let place = self.table.leases.find(lease_id).ok_or_else(|| self.gone(lease_id))?;
        let limit = self.table.leases.at(place).and_then(|lease| self.renewal_limit(lease));
        let Some(lease) = self.table.leases.at_mut(place) else {
            return Err(self.gone(lease_id));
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
        self.lease_changed_at(place, lease_id);
        if was_unclaimed {
            self.note_claimed_build(lease_id, step);
        }
        if let Some(session_id) = session_id {
            self.extend_session(session_id);
        }
        if is_named {
            self.note_use(lease_id);
        }
        Ok(self.grant(lease_id).map_or(Outcome::Done, Outcome::Renewed))
    }

    /// Ends a held lease, or leaves the queue. Needs no request id: the lease id is the key, and a
    /// repeat gets the answer of the first release.
    pub(crate) fn release(&mut self, lease_id: LeaseId, step: &mut ApplyStep) -> Ruling {
        // The client gives up a request for several locks, also if they were granted and it has not claimed them.
        let lease = self.table.leases.get(&lease_id);
        let others = match lease.and_then(|lease| lease.together()) {
            Some(_) if step.level >= LEVEL_OF_JOINT_CLAIMS => self.unclaimed_with(lease_id),
            Some(_) | None => Vec::new(),
        };
        if let Some(ended) = self.end_and_settle(lease_id, EndReason::Released, step) {
            for other in others {
                self.end_and_settle(other, EndReason::Released, step);
            }
            return Ok(Outcome::Released(ended));
        }
        match self.memory.lease_end(lease_id) {
            Some(ended) if ended.how == EndReason::Released => Ok(Outcome::Released(ended.clone())),
            Some(_) | None => Err(self.gone(lease_id)),
        }
    }

    /// The other grants of the request to which this unclaimed one belongs, as far as they are unclaimed, too.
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

    /// Ends one grant or all grants of the lock. Then the lock stays closed for the lock-delay that
    /// the caller chose, or else for what remained of the lease. The queue settles after all grants
    /// have ended, so that no waiter is granted beside a holder that is about to be removed.
    ///
    /// A lock-delay for all holders replaces the time for which the lock is already closed, even if
    /// the lock has no holders: zero opens it. So does one for the newest grant of a lock without
    /// holders; if another client got the lock meanwhile, nothing changes. A lock that is free and
    /// open stays open.
    ///
    /// One command ends a bounded number of leases, the grants with the lowest tokens first.
    pub(crate) fn force_release(
        &mut self,
        name: &LockName,
        target: ForceTarget,
        reason: &Reason,
        lock_delay: Option<LockDelay>,
        step: &mut ApplyStep,
    ) -> Outcome {
        let replaces = self.decides_alone(name, target, step);
        let taken = self.forced_out(name, target, step.level);
        let remained = taken.iter().map(|it| self.relied_on_until(*it, step.level)).max();
        let chosen = lock_delay.map(|delay| self.clock.plus_ms(delay.ms()));
        let closed_until = chosen.or(remained).unwrap_or(self.clock);
        let charged = |it: &LeaseId| self.accounts.charged.get(&Counted::Lease(*it)).copied();
        let account = taken.iter().find_map(charged);
        let end = |lease_id| self.end_lease(lease_id, EndReason::Forced, Some(reason), step);
        let mut ended: Vec<Ended> = taken.into_iter().filter_map(end).collect();
        // Several leases with one token are one grant.
        ended.dedup_by_key(|one| one.token);
        if replaces && let Some(until) = chosen {
            self.change_closing(name, until, step);
        }
        if !ended.is_empty() {
            let closes = self.close(name, closed_until) && step.level >= LEVEL_OF_FAIR_QUOTAS;
            if closes && let Some(account) = account {
                self.charge(Counted::Closed(name.clone()), account);
            }
            self.note_lock_delay(name, closed_until);
            self.settle(name, step);
        }
        Outcome::ForceReleased(ended)
    }

    /// Whether the lock-delay of a force release replaces the time for which the lock is closed.
    fn decides_alone(&self, name: &LockName, target: ForceTarget, step: &ApplyStep) -> bool {
        match target {
            ForceTarget::All => step.level >= LEVEL_OF_CHOSEN_CLOSING,
            ForceTarget::Token(token) => {
                let lock = self.table.locks.get(name);
                let is_left = lock.is_some_and(|lock| {
                    lock.holders.is_empty() && lock.last_token() == Some(token)
                });
                is_left && step.level >= LEVEL_OF_NAMED_OPENING
            }
        }
    }

    /// The leases that a force release ends, in token order.
    pub(crate) fn forced_out(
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
        }
        leases
    }

    /// Ends the lease and all leases that wait together with it, then grants the locks to the next
    /// waiters.
    pub(crate) fn end_and_settle(
        &mut self,
        lease_id: LeaseId,
        how: EndReason,
        step: &mut ApplyStep,
    ) -> Option<Ended> {
        let lease = self.table.leases.get(&lease_id)?;
        let lock = lease.lock;
        let group = lease.together().and_then(|_| self.waiting_group(lease_id).cloned());
        let Some(together) = group else {
            let ended = self.end_lease(lease_id, how, None, step)?;
            self.settle_at(lock, &ended.name, step);
            return Some(ended);
        };
        let end = |id: &LeaseId| self.end_lease(*id, how, None, step);
        let ended: Vec<Ended> = together.iter().filter_map(end).collect();
        for one in &ended {
            self.settle(&one.name, step);
        }
        ended.into_iter().find(|one| one.lease_id == lease_id)
    }

    /// Removes the lease from all indexes and remembers how it ended. The caller settles its lock.
    pub(crate) fn end_lease(
        &mut self,
        lease_id: LeaseId,
        how: EndReason,
        reason: Option<&Reason>,
        step: &mut ApplyStep,
    ) -> Option<Ended> {
        let place = self.table.leases.find(lease_id)?;
        self.deadlines.forget(&self.table.leases, place);
        self.changes.leases.deleted(place, &lease_id);
        let lease = self.table.remove(lease_id)?;
        let account = self.discharge(&Counted::Lease(lease_id));
        if let Some(session_id) = lease.session_id() {
            self.sessions.leave(session_id, lease_id);
        }
        let token = lease.token();
        if let Some(link) = lease.link() {
            self.note_end(link, &lease, how);
        }
        let may_share = lease.session_id().is_some() || lease.holder().is_some();
        let goes_on = may_share
            && token.is_some_and(|token| {
                let lock = self.table.locks.at(lease.lock);
                lock.is_some_and(|lock| lock.holders.get(token).is_some())
            });
        let placeholder_until = self.close_after(lease_id, &lease, how, goes_on, account, step);
        let ended = Ended { lease_id, name: lease.name.clone(), token, how, ended_at: self.clock };
        let answer = Answer {
            request_id: lease.request_id(),
            fingerprint: lease.fingerprint,
            end: RememberedEnd::Lease(ended.clone()),
        };
        self.memory.remember(answer, &self.limits, &mut self.changes);
        if goes_on {
            self.leave_grant(lease_id, &lease, how, step);
        } else {
            let remark = self.remark_on_release(&lease, how);
            self.announce_end(&lease, &ended, reason.or(remark.as_ref()), step);
            if token.is_some() {
                self.end_tick(&lease, how);
                self.end_stranded_joins(&lease, step);
            }
            if let Some(until) = placeholder_until {
                self.grant_placeholder(lease_id, &lease, account, until, step);
            }
        }
        Some(ended)
    }

    /// Closes the lock of a lease that has just ended, for its lock-delay or the rest of its minimum
    /// hold time. Returns the end of the minimum hold instead if a placeholder has to keep it.
    fn close_after(
        &mut self,
        lease_id: LeaseId,
        lease: &Seat,
        how: EndReason,
        grant_continues: bool,
        account: Option<AccountId>,
        step: &ApplyStep,
    ) -> Option<LeaseTime> {
        // The remaining leases of the holder inherit the minimum, which must not block their joins.
        let is_inherited =
            grant_continues && lease.holder().is_some() && self.level >= LEVEL_OF_CHECKED_JOINS;
        let minimum_end = lease.minimum_end(how, step.level);
        let (placeholder_until, minimum_until) = match minimum_end {
            Some(end) if end <= self.clock || is_inherited => (None, None),
            Some(end) if self.gets_placeholder(lease_id, lease, step) => (Some(end), None),
            end => (None, end),
        };
        let delay_end = lease.delay_end(how, self.clock, step.level);
        if let Some(until) = delay_end.max(minimum_until)
            && (!grant_continues || how.loses_the_holder())
        {
            let closes = self.close(&lease.name, until);
            if step.level >= LEVEL_OF_LONG_MINIMUMS {
                self.note_minimum(lease, minimum_until);
            }
            if let Some(delay_end) = delay_end {
                self.note_lock_delay(&lease.name, delay_end);
            }
            // The closed lock counts for the lease that was lost or released early.
            if closes
                && step.level >= LEVEL_OF_WHOLE_QUOTAS
                && let Some(account) = account
            {
                self.charge(Counted::Closed(lease.name.clone()), account);
            }
        }
        placeholder_until
    }

    /// The reason that the history shows if a holder releases a lock during its lock-delay. A
    /// plain release would suggest that all work under the grant has finished.
    fn remark_on_release(&self, lease: &Seat, how: EndReason) -> Option<Reason> {
        let is_release = how == EndReason::Released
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
        self.history.record(grant, token_last, &self.limits, &mut self.changes);
    }

    /// Emits the event that a grant or a wait has ended, and enters a grant in the history.
    fn announce_end(
        &mut self,
        lease: &Seat,
        ended: &Ended,
        reason: Option<&Reason>,
        step: &mut ApplyStep,
    ) {
        let held_ms = match &lease.state {
            LeaseState::Waiting(_) => 0,
            LeaseState::Held(held) => {
                let end =
                    PastEnd { how: ended.how, wall_ms: step.wall_ms, reason: reason.cloned() };
                let grant = PastGrant::new(lease, held, self.clock, Some(end), step.level);
                if lease.except().is_empty() || step.level < LEVEL_OF_PAST_EXCEPTIONS {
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
        let revision = self.emit(kind, step);
        self.touch(lease.lock, &ended.name, revision);
    }
}
