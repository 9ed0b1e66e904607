//! How long a lock stays unavailable after a lease has ended (P4): lock-delay and minimum hold.

use oarlock_core::command::{Claim, LeaseLifetime, Mode};
use oarlock_core::event::EventKind;
use oarlock_core::ids::{AccountId, LeaseId, LockName, Metadata};
use oarlock_core::outcome::EndReason;
use oarlock_core::time::{LeaseTime, LockDelay};

use super::ReferenceModel;
use super::dedup::Subject;
use super::lease::{Kind, Lease};
use super::request::Request;

/// The longest time for which the client of a key, or an idle named holder, is assumed to work.
const ASSUMED_WORK_MS_MAX: u64 = 3_600_000;

/// The state of a closed lock.
#[derive(Default)]
pub(super) struct Closure {
    pub(super) until: LeaseTime,
    /// From level 7 on, the end of the lock-delay: work may be running until then.
    delay_until: Option<LeaseTime>,
    /// From level 6 on, the end of the minimum hold time: the work is done.
    min_hold_until: Option<LeaseTime>,
    pub(super) account: Option<AccountId>,
}

/// Whether the client may be unaware that its lease has ended.
pub(super) fn is_loss(how: EndReason) -> bool {
    matches!(how, EndReason::Expired | EndReason::SessionExpired)
}

impl ReferenceModel {
    pub(super) fn is_closed(&self, name: &LockName) -> bool {
        self.lock(name).closure.is_some()
    }

    pub(super) fn closed_until(&self, name: &LockName) -> Option<LeaseTime> {
        Some(self.lock(name).closure.as_ref()?.until)
    }

    pub(crate) fn lock_delay_until(&self, name: &LockName) -> Option<LeaseTime> {
        self.lock(name).closure.as_ref()?.delay_until
    }

    /// Whether only a minimum hold time keeps the lock closed.
    pub(crate) fn is_in_min_hold(&self, name: &LockName) -> bool {
        let Some(closure) = &self.lock(name).closure else { return false };
        closure.min_hold_until > Some(self.clock) && closure.delay_until.is_none()
    }

    fn closure_mut(&mut self, name: &LockName) -> Option<&mut Closure> {
        self.locks.get_mut(name)?.closure.as_mut()
    }

    /// Closes a lock, unless it is closed for longer. The first account that extends a closure is
    /// charged for it. A freeze is never closed.
    fn close(&mut self, name: &LockName, until: LeaseTime, account: Option<AccountId>) {
        if until <= self.clock || name.frozen().is_some() || self.closed_until(name) >= Some(until)
        {
            return;
        }
        let closure = self.lock_mut(name).closure.get_or_insert_default();
        closure.until = until;
        closure.account = closure.account.or(account);
    }

    /// Closes a lock because work under it may be running until `until`.
    pub(super) fn start_lock_delay(
        &mut self,
        name: &LockName,
        until: LeaseTime,
        account: Option<AccountId>,
    ) {
        self.close(name, until, account);
        if self.level >= 7
            && let Some(closure) = self.closure_mut(name)
        {
            closure.delay_until = closure.delay_until.max(Some(until.min(closure.until)));
        }
    }

    pub(super) fn forget_min_hold(&mut self, name: &LockName) {
        if let Some(closure) = self.closure_mut(name) {
            closure.min_hold_until = None;
        }
    }

    /// Changes when a closed lock reopens. Has no effect on an open lock.
    pub(super) fn set_reopen_time(&mut self, name: &LockName, until: LeaseTime) {
        let Some(closure) = &self.lock(name).closure else { return };
        if until <= self.clock {
            self.reopen(name);
            return;
        }

        let account = closure.account;
        self.lock_mut(name).closure = None;
        self.start_lock_delay(name, until, account);
    }

    pub(super) fn reopen(&mut self, name: &LockName) {
        self.lock_mut(name).closure = None;
        self.emit_for_lock(name, EventKind::Reopened { name: name.clone() });
        self.resume_joins(name);
        self.grant_waiters(name);
    }

    /// Closes the lock of a lease that has just ended. If the lease had only a part of the lock,
    /// returns the end of its minimum hold time, which a placeholder has to enforce.
    pub(super) fn close_after(
        &mut self,
        lease: &Lease,
        how: EndReason,
        grant_continues: bool,
    ) -> Option<LeaseTime> {
        // No client has worked under a grant that was never claimed.
        if !lease.holds() || (lease.is_unclaimed() && self.level >= 5) {
            return None;
        }
        let is_voluntary = matches!(how, EndReason::Released | EndReason::SessionClosed);
        if !is_loss(how) && (!is_voluntary || grant_continues) {
            return None;
        }

        // Except in a session, the remaining leases of the grant inherit the minimum hold time.
        let is_inherited = grant_continues && lease.session_id().is_none() && self.level >= 7;
        let min_hold_end = lease.options.min_hold_ms.map(|ms| lease.held().granted_at.plus_ms(ms));
        let min_hold_end = min_hold_end.filter(|end| *end > self.clock && !is_inherited);
        let gets_placeholder = self.level >= 6
            && lease.mode != Mode::Exclusive
            && self.tokens_left() > 0
            && !self.is_known(Subject::Lease(placeholder_id(lease)));

        let account = if self.level >= 5 { lease.account } else { None };
        if let Some(end) = min_hold_end
            && !gets_placeholder
        {
            self.close(&lease.name, end, account);
            if self.level >= 6
                && let Some(closure) = self.closure_mut(&lease.name)
            {
                closure.min_hold_until = closure.min_hold_until.max(Some(end));
            }
        }
        if is_loss(how) {
            self.start_lock_delay(&lease.name, self.clock.plus_ms(lease.lock_delay.ms()), account);
        }

        if gets_placeholder { min_hold_end } else { None }
    }

    /// Reserves the share or the permits of an ended lease for the rest of its minimum hold time.
    pub(super) fn grant_placeholder(&mut self, ended: &Lease, until: LeaseTime) {
        let metadata = Metadata::default().with("reason", "the rest of its minimum hold");
        let claim = Claim { lock_delay: LockDelay::NONE, ..ended.claim_for(placeholder_id(ended)) };
        let request = Request {
            kind: Kind::Placeholder,
            ..Request::plain(vec![claim], &ended.owner, &metadata.expect("the metadata is valid"))
        };

        let token = self.next_token();
        let mut lease = self.with_new_grant(self.new_lease(&request, &request.claims[0]), token);
        lease.held_mut().expires_at = Some(until);
        lease.account = ended.account;
        self.insert_grant(&request, lease, false);
    }

    /// Returns the time until which the client may keep working if its lease is revoked now.
    pub(super) fn in_use_until(&self, lease: &Lease) -> LeaseTime {
        let delay_end = self.clock.plus_ms(lease.lock_delay.ms());
        let mut until = self.effective_deadline(lease).unwrap_or(delay_end);

        // A client that never renews does not rely on a deadline, so only its lock-delay counts.
        let has_ttl =
            lease.lifetime != LeaseLifetime::Forever || self.holder_ttl_ms(lease).is_some();
        if self.level >= 6 && !has_ttl {
            until = match lease.key {
                Some(_) => until.min(self.clock.plus_ms(ASSUMED_WORK_MS_MAX)),
                None => delay_end,
            };
        }
        if self.level < 7 {
            return until;
        }

        if let Some(id) = lease.expiring_holder() {
            until = until.min(self.last_use_of(id).plus_ms(ASSUMED_WORK_MS_MAX));
        }
        until.max(delay_end)
    }
}

fn placeholder_id(ended: &Lease) -> LeaseId {
    LeaseId(u128::MAX - ended.id.0)
}
