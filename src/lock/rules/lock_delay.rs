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
use crate::state::deadlines::DeadlineKind;
use crate::state::quota_usage::QuotaItem;
use crate::state::row_key::RowKey;
use crate::types::command::LeaseLifetime;
use crate::types::event::EventKind;
use crate::types::feature_level::{LEVEL_OF_CAPPED_DELAYS, LEVEL_OF_STORED_DELAYS};
use crate::types::ids::{LeaseId, LockName};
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
    /// Closes the lock until `until`, unless it is already closed for longer. Returns whether
    /// anything changed. The caller must call `grant_waiters` next.
    pub(crate) fn close(&mut self, name: &LockName, until: LeaseTime) -> bool {
        // Freezes have no lock-delay: the covered locks become available immediately.
        if until <= self.clock || name.frozen().is_some() {
            return false;
        }
        let Some(slot_id) = self.table.locks.find(name) else { return false };
        let Some(lock) = self.table.locks.at_mut(slot_id) else { return false };
        let before = lock.extras().closed_until;
        if before >= Some(until) {
            return false;
        }
        lock.update_extras(|extras| extras.closed_until = Some(until));
        match before {
            Some(before) => self.deadlines.remove(before, DeadlineKind::Lock(name.clone())),
            None => self.closed_count = self.closed_count.saturating_add(1),
        }
        self.deadlines.add(until, DeadlineKind::Lock(name.clone()));
        self.dirty.locks.changed(slot_id, name);
        true
    }

    /// Changes when a closed lock reopens, and reopens it now if `until` has passed. Has no effect
    /// on an open lock.
    pub(crate) fn set_reopen_time(
        &mut self,
        name: &LockName,
        until: LeaseTime,
        ctx: &mut ApplyContext,
    ) {
        self.clear_min_hold(name);
        self.clear_lock_delay(name);
        let Some(lock) = self.table.locks.get_mut(name) else { return };
        let Some(before) = lock.extras().closed_until else { return };
        self.deadlines.remove(before, DeadlineKind::Lock(name.clone()));
        if until <= self.clock {
            self.reopen(name, ctx);
            return;
        }
        lock.update_extras(|extras| extras.closed_until = None);
        self.closed_count = self.closed_count.saturating_sub(1);
        self.close(name, until);
        self.record_lock_delay(name, until);
    }

    /// Returns the end of the lock-delay of a closed lock, if a holder expired or was
    /// force-released. The result is in the past if only a minimum hold still keeps the lock
    /// closed.
    pub fn lock_delay_until(&self, name: &LockName) -> Option<LeaseTime> {
        self.table.locks.get(name)?.extras().delay_until
    }

    /// Records that a lost holder may be working until `until`. Has no effect on an open lock.
    pub(crate) fn record_lock_delay(&mut self, name: &LockName, until: LeaseTime) {
        if self.level >= LEVEL_OF_STORED_DELAYS
            && let Some(lock) = self.table.locks.get_mut(name)
            && let Some(closed_until) = lock.extras().closed_until
        {
            let until = Some(until.min(closed_until));
            lock.update_extras(|extras| extras.delay_until = extras.delay_until.max(until));
            self.dirty.changed(RowKey::LockDelay(name.clone()));
        }
    }

    fn clear_lock_delay(&mut self, name: &LockName) {
        if let Some(lock) = self.table.locks.get_mut(name)
            && lock.update_extras(|extras| extras.delay_until.take()).is_some()
        {
            self.dirty.deleted(RowKey::LockDelay(name.clone()));
        }
    }

    pub(crate) fn reopen(&mut self, name: &LockName, ctx: &mut ApplyContext) {
        self.clear_min_hold(name);
        self.clear_lock_delay(name);
        let Some(lock) = self.table.locks.get_mut(name) else { return };
        if lock.update_extras(|extras| extras.closed_until.take()).is_some() {
            self.closed_count = self.closed_count.saturating_sub(1);
            self.discharge(&QuotaItem::Closed(name.clone()));
        }
        let revision = self.emit(EventKind::Reopened { name: name.clone() }, ctx);
        self.touch_lock(name, revision);
        self.resume_joins(name);
        self.grant_waiters(name, ctx);
    }

    /// Returns how long the lock must stay closed if this lease is force-released now: for as long
    /// as its client may be working, and at least for its lock-delay.
    pub(crate) fn in_use_until(&self, lease_id: LeaseId, level: u16) -> LeaseTime {
        let trusted = self.client_deadline(lease_id, level);
        if level < LEVEL_OF_STORED_DELAYS {
            return trusted;
        }
        let Some(lease) = self.table.leases.get(&lease_id) else { return trusted };
        let active =
            self.ttl_holder(lease).map_or(trusted, |holder| holder.active_until(self.clock));
        trusted.min(active).max(self.clock.plus_ms(lease.lock_delay.ms()))
    }

    /// Returns the time until which the client may assume that it holds the lock. A lease without a
    /// TTL has no such time, so its lock-delay is used. A payload may have a TTL of years, which is
    /// capped at the maximum lock-delay.
    fn client_deadline(&self, lease_id: LeaseId, level: u16) -> LeaseTime {
        let Some(lease) = self.table.leases.get(&lease_id) else { return self.clock };
        let delayed = self.clock.plus_ms(lease.lock_delay.ms());
        let deadline = self.grant(lease_id).and_then(|grant| grant.deadline).unwrap_or(delayed);
        let has_ttl = lease.lifetime != LeaseLifetime::Forever || self.holder_ttl(lease).is_some();
        if level < LEVEL_OF_CAPPED_DELAYS || has_ttl {
            return deadline;
        }
        if lease.attached().is_none() {
            return delayed;
        }
        deadline.min(self.clock.plus_ms(LOCK_DELAY_MS_MAX))
    }

    /// Rejects new leases beyond the cluster-wide limit. A closed lock counts as a lease. Otherwise
    /// a client could grow the state without bound by acquiring and losing locks with new names.
    pub(crate) fn check_lease_capacity(&self, more: usize) -> Result<(), Rejection> {
        let taken = self.table.leases.len().saturating_add(self.closed_count);
        if taken.saturating_add(more) > self.limits.leases_max {
            return Err(Rejection::LeasesFull { limit: count(self.limits.leases_max) });
        }
        Ok(())
    }
}
