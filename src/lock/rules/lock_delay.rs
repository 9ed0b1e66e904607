//! Lock-delay: a lock stays closed for a while after its holder was lost or forced out, because
//! that client may still be at work and not know it (P10).
//!
//! While a lock is closed it is granted to no client. Waiters keep their places; a request that
//! does not wait is rejected. A grant that was never claimed closes nothing, because no client is at work then. A
//! release and a closed session close it only for what is left of a [minimum hold](crate::minimum). A release by the
//! name of a holder also closes the locks under which its commands run.
//!
//! A lock-delay and a minimum hold both close the lock, but mean opposite things to a client: work
//! may still be running, or the work is done. So the lock stores the end of each.

use crate::command::LeaseTerm;
use crate::deadlines::Due;
use crate::event::EventKind;
use crate::ids::{LeaseId, LockName};
use crate::level::{LEVEL_OF_SHORT_CLOSINGS, LEVEL_OF_STORED_DELAYS};
use crate::limits::{LOCK_DELAY_MS_MAX, count};
use crate::machine::{ApplyStep, Machine};
use crate::outcome::{EndReason, Rejection};
use crate::row_key::RowKey;
use crate::time::LeaseTime;
use crate::usage::Counted;

impl EndReason {
    /// Whether the holder may not know that it has lost the lock.
    pub(crate) fn loses_the_holder(self) -> bool {
        // Not `Forced`: `force_release` closes the lock itself.
        matches!(self, Self::Expired | Self::SessionExpired)
    }
}

impl Machine {
    /// Closes the lock until that moment, unless it is already closed for longer. Returns whether it
    /// did. The caller settles the lock next.
    pub(crate) fn close(&mut self, name: &LockName, until: LeaseTime) -> bool {
        // A freeze that ends opens what it covered.
        if until <= self.clock || name.frozen().is_some() {
            return false;
        }
        let Some(place) = self.table.locks.find(name) else { return false };
        let Some(lock) = self.table.locks.at_mut(place) else { return false };
        let before = lock.rare().closed_until;
        if before >= Some(until) {
            return false;
        }
        lock.change_rare(|rare| rare.closed_until = Some(until));
        match before {
            Some(before) => self.deadlines.remove(before, Due::Lock(name.clone())),
            None => self.closed_count = self.closed_count.saturating_add(1),
        }
        self.deadlines.add(until, Due::Lock(name.clone()));
        self.changes.locks.changed(place, name);
        true
    }

    /// Changes when a closed lock reopens; it reopens at once if that moment has come. Has no
    /// effect on an open lock.
    pub(crate) fn change_closing(
        &mut self,
        name: &LockName,
        until: LeaseTime,
        step: &mut ApplyStep,
    ) {
        self.forget_minimum(name);
        self.forget_lock_delay(name);
        let Some(lock) = self.table.locks.get_mut(name) else { return };
        let Some(before) = lock.rare().closed_until else { return };
        self.deadlines.remove(before, Due::Lock(name.clone()));
        if until <= self.clock {
            self.reopen(name, step);
            return;
        }
        lock.change_rare(|rare| rare.closed_until = None);
        self.closed_count = self.closed_count.saturating_sub(1);
        self.close(name, until);
        self.note_lock_delay(name, until);
    }

    /// The end of the lock-delay of a closed lock, if a holder was lost or forced out. It is in the
    /// past if only a minimum hold still keeps the lock closed.
    pub fn lock_delay_until(&self, name: &LockName) -> Option<LeaseTime> {
        self.table.locks.get(name)?.rare().delay_until
    }

    /// Records that a lost holder may be working until then. Has no effect on an open lock.
    pub(crate) fn note_lock_delay(&mut self, name: &LockName, until: LeaseTime) {
        if self.level >= LEVEL_OF_STORED_DELAYS
            && let Some(lock) = self.table.locks.get_mut(name)
            && let Some(closed_until) = lock.rare().closed_until
        {
            let until = Some(until.min(closed_until));
            lock.change_rare(|rare| rare.delay_until = rare.delay_until.max(until));
            self.changes.changed(RowKey::LockDelay(name.clone()));
        }
    }

    fn forget_lock_delay(&mut self, name: &LockName) {
        if let Some(lock) = self.table.locks.get_mut(name)
            && lock.change_rare(|rare| rare.delay_until.take()).is_some()
        {
            self.changes.deleted(RowKey::LockDelay(name.clone()));
        }
    }

    pub(crate) fn reopen(&mut self, name: &LockName, step: &mut ApplyStep) {
        self.forget_minimum(name);
        self.forget_lock_delay(name);
        let Some(lock) = self.table.locks.get_mut(name) else { return };
        if lock.change_rare(|rare| rare.closed_until.take()).is_some() {
            self.closed_count = self.closed_count.saturating_sub(1);
            self.discharge(&Counted::Closed(name.clone()));
        }
        let revision = self.emit(EventKind::Reopened { name: name.clone() }, step);
        self.touch_lock(name, revision);
        self.resume_joins(name);
        self.settle(name, step);
    }

    /// Until when the lock of a lease stays closed if the lease is forced out now: for as long as its
    /// client may be working, and at least for its lock-delay.
    pub(crate) fn relied_on_until(&self, lease_id: LeaseId, level: u16) -> LeaseTime {
        let trusted = self.trusted_until(lease_id, level);
        if level < LEVEL_OF_STORED_DELAYS {
            return trusted;
        }
        let Some(lease) = self.table.leases.get(&lease_id) else { return trusted };
        let active = self.keeper(lease).map_or(trusted, |holder| holder.active_until(self.clock));
        trusted.min(active).max(self.clock.plus_ms(lease.lock_delay.ms()))
    }

    /// Until when the client of a lease assumes that it holds the lock. Without a TTL it relies on
    /// no moment, and its lock-delay counts. A payload may have a TTL of years, which counts up to
    /// the longest lock-delay.
    fn trusted_until(&self, lease_id: LeaseId, level: u16) -> LeaseTime {
        let Some(lease) = self.table.leases.get(&lease_id) else { return self.clock };
        let delayed = self.clock.plus_ms(lease.lock_delay.ms());
        let deadline = self.grant(lease_id).and_then(|grant| grant.deadline).unwrap_or(delayed);
        let has_ttl = lease.term != LeaseTerm::Forever || self.holder_ttl(lease).is_some();
        if level < LEVEL_OF_SHORT_CLOSINGS || has_ttl {
            return deadline;
        }
        if lease.attached().is_none() {
            return delayed;
        }
        deadline.min(self.clock.plus_ms(LOCK_DELAY_MS_MAX))
    }

    /// Rejects leases beyond the limit of the cluster. A closed lock counts for the lease that was
    /// lost. Otherwise a client could take and lose locks under ever new names without any limit.
    pub(crate) fn leases_have_room(&self, more: usize) -> Result<(), Rejection> {
        let taken = self.table.leases.len().saturating_add(self.closed_count);
        if taken.saturating_add(more) > self.limits.leases_max {
            return Err(Rejection::LeasesFull { limit: count(self.limits.leases_max) });
        }
        Ok(())
    }
}
