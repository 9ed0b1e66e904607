//! Operations on the data that a lock keeps between its grants: a value, a build number and a tick.
//!
//! A removal may leave the lock idle, so the caller must call `remove_if_idle` unless it is held.

use alloc::boxed::Box;

use crate::collections::slab::SlotId;
use crate::machine::Machine;
use crate::must_exist::MustExist;
use crate::state::builds::LatestBuild;
use crate::state::deadlines::DeadlineKind;
use crate::state::lock_table::BuildSequence;
use crate::state::quota_usage::QuotaItem;
use crate::state::row_key::RowKey;
use crate::types::ids::{AccountId, LockName};
use crate::types::outcome::{TickRun, ValueInfo};

impl Machine {
    /// Stores or replaces the value of a lock.
    pub(crate) fn store_value(
        &mut self,
        lock_slot: SlotId,
        name: &LockName,
        value: Box<ValueInfo>,
    ) {
        let Some(lock) = self.lock_mut(lock_slot) else { return };
        let previous = lock.update_extras(|extras| extras.value.replace(value));
        if previous.is_some() {
            self.dirty.changed(RowKey::Value(name.clone()));
        } else {
            self.value_count = self.value_count.saturating_add(1);
            self.dirty.created(RowKey::Value(name.clone()));
        }
    }

    /// Removes the value of a lock. Returns whether it had one.
    pub(crate) fn remove_value(&mut self, lock_slot: SlotId, name: &LockName) -> bool {
        let Some(lock) = self.lock_mut(lock_slot) else { return false };
        if lock.update_extras(|extras| extras.value.take()).is_none() {
            return false;
        }

        self.value_count = self.value_count.saturating_sub(1);
        self.dirty.deleted(RowKey::Value(name.clone()));
        self.discharge(&QuotaItem::Value(name.clone()));
        true
    }

    /// Stores or replaces the latest build number of a lock and pipeline, and charges it to
    /// `account`.
    pub(crate) fn store_build(
        &mut self,
        lock_slot: SlotId,
        sequence: &BuildSequence,
        latest: LatestBuild,
        account: Option<AccountId>,
    ) {
        let Some(lock) = self.lock_mut(lock_slot) else { return };
        let pipeline = sequence.pipeline.as_ref();
        if let Some(previous) = lock.change_builds(pipeline, |builds| builds.newest.replace(latest))
        {
            self.unindex_build(sequence, previous);
            self.dirty.changed(RowKey::of_build(sequence.clone()));
        } else {
            self.build_count = self.build_count.saturating_add(1);
            self.dirty.created(RowKey::of_build(sequence.clone()));
        }

        self.deadlines.add(latest.retained_until, DeadlineKind::Build(sequence.clone().into()));
        // This index orders the builds for eviction, and includes those without an account.
        self.accounts.builds.insert(account, latest.retained_until, sequence);
        // Not every lease has an account, and older feature levels charge no build.
        if let Some(account) = account {
            self.charge(QuotaItem::Build(sequence.clone().into()), account);
        }
    }

    /// Removes the build number of a lock and pipeline that has one.
    pub(crate) fn remove_build(&mut self, lock_slot: SlotId, sequence: &BuildSequence) {
        let Some(lock) = self.lock_mut(lock_slot) else { return };
        let removed = lock.change_builds(sequence.pipeline.as_ref(), |builds| builds.newest.take());
        let Some(removed) = removed.must_exist() else { return };

        self.unindex_build(sequence, removed);
        self.build_count = self.build_count.saturating_sub(1);
        self.dirty.deleted(RowKey::of_build(sequence.clone()));
    }

    /// Removes a build number from the deadlines and from its account.
    fn unindex_build(&mut self, sequence: &BuildSequence, build: LatestBuild) {
        self.deadlines.remove(build.retained_until, DeadlineKind::Build(sequence.clone().into()));
        let account = self.discharge(&QuotaItem::Build(sequence.clone().into()));
        self.accounts.builds.remove(account, build.retained_until, sequence);
    }

    /// Stores or replaces the run of a lock's last tick.
    pub(crate) fn store_tick(&mut self, lock_slot: SlotId, name: &LockName, run: Box<TickRun>) {
        let retained_until = run.retained_until;
        let Some(lock) = self.lock_mut(lock_slot) else { return };
        match lock.update_extras(|extras| extras.tick.replace(run)) {
            Some(previous) => {
                self.deadlines.remove(previous.retained_until, DeadlineKind::Tick(name.clone()));
            }
            None => self.tick_count = self.tick_count.saturating_add(1),
        }
        self.deadlines.add(retained_until, DeadlineKind::Tick(name.clone()));
        self.dirty.changed(RowKey::Tick(name.clone()));
    }

    /// Records whether the run of a lock's last tick took the tick of the period after its start.
    pub(crate) fn set_tick_early(&mut self, lock_slot: SlotId, name: &LockName, is_early: bool) {
        let Some(lock) = self.lock_mut(lock_slot) else { return };
        if lock.extras().is_tick_early == is_early {
            return;
        }

        lock.update_extras(|extras| extras.is_tick_early = is_early);
        if is_early {
            self.dirty.created(RowKey::EarlyTick(name.clone()));
        } else {
            self.dirty.deleted(RowKey::EarlyTick(name.clone()));
        }
    }

    /// Modifies the tick of a lock, which is its record of the last run of a scheduled job. The
    /// lock must have one.
    pub(crate) fn update_tick(
        &mut self,
        lock_slot: SlotId,
        name: &LockName,
        change: impl FnOnce(&mut TickRun),
    ) {
        let Some(lock) = self.lock_mut(lock_slot) else { return };
        let retention = lock.update_extras(|extras| {
            let run = extras.tick.as_deref_mut().must_exist()?;
            let previous = run.retained_until;
            change(run);
            Some((previous, run.retained_until))
        });

        // The deadline index removes the record at `retained_until`, so it has to follow a change.
        // It is added even if unchanged, because the caller may be handling its expiry, which has
        // already removed it from the index.
        if let Some((previous, retained_until)) = retention {
            self.deadlines.remove(previous, DeadlineKind::Tick(name.clone()));
            self.deadlines.add(retained_until, DeadlineKind::Tick(name.clone()));
        }
        self.dirty.changed(RowKey::Tick(name.clone()));
    }

    /// Removes the tick of a lock that stores one.
    pub(crate) fn remove_tick(&mut self, lock_slot: SlotId, name: &LockName) {
        self.set_tick_early(lock_slot, name, false);
        let Some(lock) = self.lock_mut(lock_slot) else { return };
        let Some(run) = lock.update_extras(|extras| extras.tick.take()).must_exist() else {
            return;
        };

        self.deadlines.remove(run.retained_until, DeadlineKind::Tick(name.clone()));
        self.tick_count = self.tick_count.saturating_sub(1);
        self.dirty.deleted(RowKey::Tick(name.clone()));
        self.discharge(&QuotaItem::Tick(name.clone()));
    }
}
