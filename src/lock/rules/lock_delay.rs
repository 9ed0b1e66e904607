//! Lock-delay: keeps a lock unavailable after its holder was lost.
//!
//! A client whose lease expired or was force-released may not have noticed, and may still be
//! working (P10). The lock is therefore *closed* for a time: it is granted to nobody, waiters keep
//! their positions, and a request that does not wait is rejected.
//!
//! A grant that was never claimed causes no lock-delay, because no client worked under it.
//! Releasing a lease or closing a session closes the lock only for the remainder of a [minimum
//! hold](super::min_hold). Releasing a named holder also closes the locks under which its commands
//! are running.
//!
//! A lock-delay and a minimum hold both close the lock, but have opposite meanings for a client:
//! work may still be running, or the work is done. The lock therefore stores the end of each
//! separately.

use crate::machine::{ApplyContext, Machine};
use crate::must_exist::MustExist;
use crate::state::lease::Lease;
use crate::types::command::LeaseLifetime;
use crate::types::ids::{LeaseId, LockName};
use crate::types::level_rules::Rules;
use crate::types::limits::{LOCK_DELAY_MS_MAX, count};
use crate::types::outcome::{EndReason, Rejection};
use crate::types::time::LeaseTime;

impl EndReason {
    /// Whether the holder may be unaware that it has lost the lock.
    pub(crate) fn is_holder_loss(self) -> bool {
        // Not `Forced`: `force_release` closes the lock itself.
        matches!(self, Self::Expired | Self::SessionExpired)
    }
}

impl Machine {
    /// Changes when a closed lock reopens, and reopens it now if `until` has passed. Has no effect
    /// on an open lock.
    ///
    /// A lock is closed, and cannot be granted, during a lock-delay or the rest of a minimum hold.
    pub(crate) fn set_reopen_time(
        &mut self,
        name: &LockName,
        until: LeaseTime,
        ctx: &mut ApplyContext,
    ) {
        // A lock that is not in the table is open.
        let Some(lock_slot) = self.locks().find(name) else { return };

        // The new time replaces both reasons for which the lock may be closed. These calls remove
        // only the records of those reasons, which an open lock does not have. They change neither
        // `closed_until` nor the minimum hold of a current holder, which is in its lease.
        self.clear_min_hold(lock_slot, name);
        self.clear_lock_delay(lock_slot, name);

        let Some(lock) = self.locks().at(lock_slot).must_exist() else { return };
        if lock.extras().closed_until.is_none() {
            return;
        }
        if until <= self.now() {
            self.reopen(name, ctx);
        } else {
            // A time in the future is the lock-delay that a force release has requested.
            self.set_closed_until(lock_slot, name, until);
            self.record_lock_delay(name, until);
        }
    }

    /// Returns the end of the lock-delay of a closed lock, if a holder expired or was
    /// force-released. The result is in the past if only a minimum hold still keeps the lock
    /// closed.
    pub fn lock_delay_until(&self, name: &LockName) -> Option<LeaseTime> {
        self.locks().get(name)?.extras().delay_until
    }

    /// Records that a lost holder may be working until `until`. Has no effect on an open lock.
    pub(crate) fn record_lock_delay(&mut self, name: &LockName, until: LeaseTime) {
        if !self.rules().stores_lock_delays() {
            return;
        }

        // A force release that reopens a lock may also have removed it as idle.
        if let Some(lock_slot) = self.locks().find(name)
            && let Some(lock) = self.locks().at(lock_slot).must_exist()
            && let Some(closed_until) = lock.extras().closed_until
        {
            self.store_lock_delay(lock_slot, name, until.min(closed_until));
        }
    }

    /// Reopens a closed lock and serves the requests that have waited for that.
    pub(crate) fn reopen(&mut self, name: &LockName, ctx: &mut ApplyContext) {
        let Some(lock_slot) = self.locks().find(name).must_exist() else { return };
        self.open_lock(lock_slot, name, ctx);
        self.resume_joins(lock_slot, name);
        self.grant_waiters_at(lock_slot, name, ctx);
    }

    /// Returns how long the lock must stay closed if this lease is force-released now: for as long
    /// as its client may be working, and at least for its lock-delay.
    pub(crate) fn in_use_until(&self, lease_id: LeaseId, rules: Rules) -> LeaseTime {
        let now = self.now();
        let Some(lease) = self.live_lease(lease_id) else { return now };
        let mut until = self.client_deadline(lease_id, lease, rules);
        if !rules.stores_lock_delays() {
            return until;
        }

        // The TTL of a named holder may be far longer than any of its jobs works without a use of
        // the name.
        if let Some(holder) = self.ttl_holder(lease) {
            until = until.min(holder.active_until(now));
        }
        until.max(now.plus_ms(lease.lock_delay.ms()))
    }

    /// Returns the time until which the client may assume that it holds the lock. A lease without a
    /// TTL has no such time, so its lock-delay is used. A payload may have a TTL of years, which is
    /// capped at the maximum lock-delay.
    fn client_deadline(&self, lease_id: LeaseId, lease: &Lease, rules: Rules) -> LeaseTime {
        let delay_end = self.now().plus_ms(lease.lock_delay.ms());
        let grant = self.grant_of_lease(lease_id, lease);
        let deadline = grant.and_then(|grant| grant.deadline).unwrap_or(delay_end);

        let has_ttl = lease.lifetime != LeaseLifetime::Forever || self.holder_ttl(lease).is_some();
        if has_ttl || !rules.caps_forced_delays() {
            deadline
        } else if lease.attached().is_some() {
            deadline.min(self.now().plus_ms(LOCK_DELAY_MS_MAX))
        } else {
            delay_end
        }
    }

    /// Rejects new leases beyond the cluster-wide limit. A closed lock counts as a lease. Otherwise
    /// a client could grow the state without bound by acquiring and losing locks with new names.
    pub(crate) fn check_lease_capacity(&self, new_leases: usize) -> Result<(), Rejection> {
        let limit = self.limits().leases_max;
        let used = self.leases().len().saturating_add(self.closed_count());
        if used.saturating_add(new_leases) > limit {
            return Err(Rejection::LeasesFull { limit: count(limit) });
        }
        Ok(())
    }
}
