//! Operations on locks: their creation and removal, and the times for which they are closed.

use crate::collections::slab::SlotId;
use crate::machine::{ApplyContext, Machine};
use crate::must_exist::MustExist;
use crate::state::deadlines::DeadlineKind;
use crate::state::lock_table::{Lock, LockLookup};
use crate::state::quota_usage::QuotaItem;
use crate::state::row_key::RowKey;
use crate::state::thaw_queue::PendingThaw;
use crate::types::event::EventKind;
use crate::types::ids::{AccountId, LockName, Revision};
use crate::types::time::LeaseTime;

impl Machine {
    /// Finds a lock, or inserts an idle one. The caller must give a new lock some state, or pass it
    /// to [`Self::discard_if_new`].
    pub(crate) fn find_or_insert_lock(&mut self, name: &LockName) -> LockLookup {
        let lookup = self.table.locks.find_or_insert(name);
        if lookup.is_new {
            self.overview_index.record_change(name);
        }
        lookup
    }

    /// Undoes [`Self::find_or_insert_lock`] for a request that was rejected.
    pub(crate) fn discard_if_new(&mut self, lookup: &LockLookup) {
        if lookup.is_new {
            self.table.locks.remove(&lookup.name);
        }
    }

    /// Removes the lock if it is idle. Returns whether it did.
    pub(crate) fn remove_if_idle(&mut self, lock_slot: SlotId, name: &LockName) -> bool {
        // An earlier step of the command may have removed the lock already.
        if !self.table.locks.at(lock_slot).is_some_and(Lock::is_idle) {
            return false;
        }

        self.table.locks.remove(name);
        self.dirty.locks.deleted(lock_slot, name);
        self.overview_index.record_change(name);
        true
    }

    /// Emits an event about a lock, whose revision becomes that of the event. If the change may
    /// leave the lock idle, the caller must call `grant_waiters` next, which removes it.
    pub(crate) fn emit_for_lock(
        &mut self,
        lock_slot: SlotId,
        name: &LockName,
        kind: EventKind,
        ctx: &mut ApplyContext,
    ) -> Revision {
        let revision = self.emit(kind, ctx);
        if let Some(lock) = self.lock_mut(lock_slot) {
            lock.revision = revision;
            // An idle lock is about to be removed, so its row is not marked dirty.
            if !lock.is_idle() {
                self.dirty.locks.changed(lock_slot, name);
            }
        }
        revision
    }

    /// Closes a lock until `until`, unless it is already closed for longer. Returns whether
    /// anything changed. In that case the lock counts against the quota of `account`, unless it is
    /// already charged to an account.
    ///
    /// A closed lock cannot be granted.
    pub(crate) fn close_lock(
        &mut self,
        name: &LockName,
        until: LeaseTime,
        account: Option<AccountId>,
    ) -> bool {
        // Freezes have no lock-delay: the covered locks become available immediately.
        if until <= self.clock || name.frozen().is_some() {
            return false;
        }

        // A lock whose last lease has just ended stays in the table until its waiters are granted.
        let Some(lock_slot) = self.table.locks.find(name).must_exist() else { return false };
        let Some(lock) = self.table.locks.at(lock_slot).must_exist() else { return false };
        if lock.extras().closed_until >= Some(until) {
            return false;
        }

        self.set_closed_until(lock_slot, name, until);
        if let Some(account) = account {
            self.charge(QuotaItem::Closed(name.clone()), account);
        }
        true
    }

    /// Closes a lock until exactly `until`, even if that reopens it earlier.
    pub(crate) fn set_closed_until(
        &mut self,
        lock_slot: SlotId,
        name: &LockName,
        until: LeaseTime,
    ) {
        let Some(lock) = self.lock_mut(lock_slot) else { return };
        match lock.update_extras(|extras| extras.closed_until.replace(until)) {
            Some(previous) => self.deadlines.remove(previous, DeadlineKind::Lock(name.clone())),
            None => self.closed_count = self.closed_count.saturating_add(1),
        }
        self.deadlines.add(until, DeadlineKind::Lock(name.clone()));
        self.overview_index.record_change(name);
        self.dirty.locks.changed(lock_slot, name);
    }

    /// Reopens a closed lock and emits the event. The caller must call `grant_waiters` next.
    pub(crate) fn open_lock(&mut self, lock_slot: SlotId, name: &LockName, ctx: &mut ApplyContext) {
        self.clear_min_hold(lock_slot, name);
        self.clear_lock_delay(lock_slot, name);

        let Some(lock) = self.lock_mut(lock_slot) else { return };
        if let Some(until) = lock.update_extras(|extras| extras.closed_until.take()).must_exist() {
            self.deadlines.remove(until, DeadlineKind::Lock(name.clone()));
            self.closed_count = self.closed_count.saturating_sub(1);
            self.discharge(&QuotaItem::Closed(name.clone()));
            self.overview_index.record_change(name);
        }
        self.emit_for_lock(lock_slot, name, EventKind::Reopened { name: name.clone() }, ctx);
    }

    /// Stores the end of a lock-delay, unless the lock stores a later one.
    pub(crate) fn store_lock_delay(
        &mut self,
        lock_slot: SlotId,
        name: &LockName,
        until: LeaseTime,
    ) {
        let Some(lock) = self.lock_mut(lock_slot) else { return };
        lock.update_extras(|extras| extras.delay_until = extras.delay_until.max(Some(until)));
        self.dirty.changed(RowKey::LockDelay(name.clone()));
    }

    /// Removes the stored end of the lock-delay, if any. The lock stays closed.
    pub(crate) fn clear_lock_delay(&mut self, lock_slot: SlotId, name: &LockName) {
        let Some(lock) = self.lock_mut(lock_slot) else { return };
        if lock.update_extras(|extras| extras.delay_until.take()).is_some() {
            self.dirty.deleted(RowKey::LockDelay(name.clone()));
        }
    }

    /// Stores the end of a minimum hold, unless the lock stores a later one.
    pub(crate) fn store_min_hold(&mut self, lock_slot: SlotId, name: &LockName, until: LeaseTime) {
        let Some(lock) = self.lock_mut(lock_slot) else { return };
        if Some(until) > lock.extras().minimum_until {
            lock.update_extras(|extras| extras.minimum_until = Some(until));
            self.dirty.changed(RowKey::MinHold(name.clone()));
        }
    }

    /// Removes the stored end of the minimum hold, if any. The lock stays closed.
    pub(crate) fn clear_min_hold(&mut self, lock_slot: SlotId, name: &LockName) {
        let Some(lock) = self.lock_mut(lock_slot) else { return };
        if lock.update_extras(|extras| extras.minimum_until.take()).is_some() {
            self.dirty.deleted(RowKey::MinHold(name.clone()));
        }
    }

    /// Marks the lock as having grants deferred to an `Advance`. A lock that is already marked
    /// keeps its place among the deferred locks.
    pub(crate) fn defer_grants(&mut self, lock_slot: SlotId, name: &LockName, since: LeaseTime) {
        let Some(lock) = self.lock_mut(lock_slot) else { return };
        if lock.extras().deferred_at.is_some() {
            return;
        }

        lock.update_extras(|extras| extras.deferred_at = Some(since));
        self.deadlines.deferred.insert((since, name.clone()));
        self.dirty.created(RowKey::DeferredGrants(name.clone()));
    }

    /// Removes the mark of [`Self::defer_grants`], if the lock has one.
    pub(crate) fn clear_deferral(&mut self, lock_slot: SlotId, name: &LockName) {
        // An earlier step of the command may have removed the lock.
        let Some(lock) = self.table.locks.at_mut(lock_slot) else { return };
        let Some(since) = lock.extras().deferred_at else { return };

        lock.update_extras(|extras| extras.deferred_at = None);
        self.deadlines.deferred.remove(&(since, name.clone()));
        self.dirty.deleted(RowKey::DeferredGrants(name.clone()));
    }

    /// Stores a permit limit that replaces those of the lock's claims.
    pub(crate) fn store_permit_limit(&mut self, lock_slot: SlotId, name: &LockName, limit: u32) {
        let Some(lock) = self.lock_mut(lock_slot) else { return };
        lock.update_extras(|extras| extras.new_limit = Some(limit));
        self.dirty.changed(RowKey::PermitLimit(name.clone()));
    }

    /// Removes the limit of [`Self::store_permit_limit`].
    pub(crate) fn clear_permit_limit(&mut self, lock_slot: SlotId, name: &LockName) {
        let Some(lock) = self.lock_mut(lock_slot) else { return };
        lock.update_extras(|extras| extras.new_limit = None);
        self.dirty.deleted(RowKey::PermitLimit(name.clone()));
    }

    /// Queues the thaw of a prefix, or replaces its progress.
    pub(crate) fn store_thaw(&mut self, prefix: LockName, thaw: PendingThaw) {
        let key = RowKey::Thaw(prefix.clone());
        let is_new = self.thaws.insert(prefix, thaw);
        if is_new {
            self.dirty.created(key);
        } else {
            self.dirty.changed(key);
        }
    }

    /// Removes a thaw that is complete.
    pub(crate) fn remove_thaw(&mut self, prefix: LockName) {
        self.thaws.remove(&prefix);
        self.dirty.deleted(RowKey::Thaw(prefix));
    }

    /// Returns the lock in a slot, which must exist.
    #[cfg_attr(debug_assertions, track_caller)]
    pub(super) fn lock_mut(&mut self, lock_slot: SlotId) -> Option<&mut Lock> {
        self.table.locks.at_mut(lock_slot).must_exist()
    }
}
