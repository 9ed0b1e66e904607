//! Build ordering: prevents an older build from being deployed over a newer one.
//!
//! A request may carry a build number. A newer build supersedes the older builds that wait for the
//! same lock and inherits the best of their queue positions. After it is granted, older builds are
//! rejected. Holders and requests without a build number are not affected.
//!
//! An urgent fix may have any number, and must not be superseded by a build that a freeze blocks. A
//! request that overrides is therefore never superseded, and a request that bypasses one freeze is
//! superseded only by builds that bypass it too.

use alloc::format;
use alloc::vec::Vec;

use crate::collections::slab::SlotId;
use crate::machine::{ApplyContext, Machine};
use crate::state::deadlines::DeadlineKind;
use crate::state::lock_table::{LatestBuild, Lock, LockBuilds, LockLookup};
use crate::state::quota_usage::QuotaItem;
use crate::state::row_key::RowKey;
use crate::types::acquire_options::{AcquireOptions, FreezeBypass};
use crate::types::command::Acquire;
use crate::types::feature_level::{
    LEVEL_OF_ACCOUNTS, LEVEL_OF_BUILD_EVICTION, LEVEL_OF_BUILD_ORDER, LEVEL_OF_CHECKED_JOINS,
    LEVEL_OF_INHERITED_OPTIONS,
};
use crate::types::ids::{LeaseId, LockName, Reason};
use crate::types::limits::count;
use crate::types::outcome::{EndReason, Rejection};

impl Machine {
    /// Returns the latest build that was granted the lock, while the lock still stores it.
    pub fn newest_build(&self, name: &LockName) -> Option<u64> {
        self.table.locks.get(name).and_then(Lock::newest_build).map(|newest| newest.build)
    }

    /// Returns the highest build that was granted the lock or is waiting for it, unless that is
    /// build 0. The lock rejects all lower build numbers.
    pub fn highest_build(&self, name: &LockName) -> Option<u64> {
        let oldest = AcquireOptions { build: Some(0), ..AcquireOptions::default() };
        match self.check_no_newer_build(name, self.table.locks.get(name)?, &oldest) {
            Err(Rejection::Superseded { build }) => Some(build),
            _ => None,
        }
    }

    /// Rejects a request if a newer build was granted the lock, or is waiting for it and would
    /// supersede the request.
    pub(crate) fn check_no_newer_build(
        &self,
        name: &LockName,
        lock: &Lock,
        options: &AcquireOptions,
    ) -> Result<(), Rejection> {
        let Some(build) = options.build else { return Ok(()) };
        let granted = lock.newest_build().map(|newest| newest.build);
        let waiting = lock.extras().builds.as_deref().into_iter().flat_map(|it| it.waiting.iter());
        let mut newer = waiting.rev().take_while(|(other, _)| *other > build);
        let waiting = newer.find(|(_, ticket)| {
            self.level < LEVEL_OF_BUILD_ORDER
                || self
                    .waiter_terms(lock, *ticket)
                    .is_some_and(|it| self.is_superseded_by(name, options, Some(it)))
        });
        let newer_granted = granted.filter(|granted| *granted > build);
        if let Some(newer) = newer_granted.max(waiting.map(|(newest, _)| *newest))
            && !options.overrides()
        {
            return Err(Rejection::Superseded { build: newer });
        }
        let limit = self.limits.values_max;
        if self.level < LEVEL_OF_BUILD_EVICTION
            && granted.is_none()
            && self.value_count.saturating_add(self.build_count) >= limit
        {
            return Err(Rejection::ValuesFull { limit: count(limit) });
        }
        Ok(())
    }

    /// Rejects a request that would join its holder's grant with an older build than the lock was
    /// granted. Waiting builds are ignored, because they never displace a holder.
    pub(crate) fn check_join_build_order(
        &self,
        request: &Acquire,
        name: &LockName,
    ) -> Result<(), Rejection> {
        if self.level < LEVEL_OF_CHECKED_JOINS {
            return Ok(());
        }
        let build = request
            .options()
            .filter(|options| !options.overrides())
            .and_then(|options| options.build);
        match build.and_then(|build| self.newest_build(name).filter(|newest| *newest > build)) {
            Some(build) => Err(Rejection::Superseded { build }),
            None => Ok(()),
        }
    }

    /// Rejects a request with a build number if too many builds would be waiting for the lock.
    pub(crate) fn check_build_capacity(
        &self,
        name: &LockName,
        lock: &Lock,
        options: &AcquireOptions,
    ) -> Result<(), Rejection> {
        let (Some(build), Some(builds)) = (options.build, lock.extras().builds.as_deref()) else {
            return Ok(());
        };
        let limit = self.limits.builds_waiting_max;
        let left = || {
            if self.level < LEVEL_OF_BUILD_ORDER {
                return builds.waiting.range((build, 0)..).count();
            }
            let replaced = self.replaced(name, lock, builds, build, Some(options)).count();
            builds.waiting.len().saturating_sub(replaced)
        };
        if builds.waiting.len() >= limit && left() >= limit {
            return Err(Rejection::QueueFull { limit: count(limit) });
        }
        Ok(())
    }

    fn waiter_terms(&self, lock: &Lock, ticket: u64) -> Option<&AcquireOptions> {
        self.table.leases.get(&lock.queue.get(ticket)?)?.lease.options()
    }

    /// Whether a request with the options `older` is superseded by a newer build. `newer` is `None`
    /// if that build already holds the lock.
    fn is_superseded_by(
        &self,
        name: &LockName,
        older: &AcquireOptions,
        newer: Option<&AcquireOptions>,
    ) -> bool {
        match older.bypass.as_deref() {
            None => true,
            Some(FreezeBypass::All(_)) => false,
            Some(FreezeBypass::Under(freeze)) => {
                newer.is_none_or(|newer| newer.overrides() || newer.bypass == older.bypass)
                    || !self.table.is_covered_by(*freeze, name)
            }
        }
    }

    /// Returns the tickets and leases of the waiting builds that `build` supersedes.
    fn replaced<'a>(
        &'a self,
        name: &'a LockName,
        lock: &'a Lock,
        builds: &'a LockBuilds,
        build: u64,
        options: Option<&'a AcquireOptions>,
    ) -> impl Iterator<Item = (u64, LeaseId)> + 'a {
        let is_replaced = move |(other, ticket): &&(u64, u64)| {
            if self.level < LEVEL_OF_BUILD_ORDER {
                return *other != build;
            }
            *other < build
                && self
                    .waiter_terms(lock, *ticket)
                    .is_some_and(|it| self.is_superseded_by(name, it, options))
        };
        let replaced = builds.waiting.iter().filter(is_replaced);
        replaced.filter_map(|(_, ticket)| Some((*ticket, lock.queue.get(*ticket)?)))
    }

    /// Ends the waiting builds that a new request supersedes, and returns their tickets.
    pub(crate) fn replace_builds(
        &mut self,
        name: &LockName,
        options: Option<&AcquireOptions>,
        ctx: &mut ApplyContext,
    ) -> Vec<u64> {
        let Some(build) = options.and_then(|options| options.build) else { return Vec::new() };
        self.end_replaced(name, build, options, ctx)
    }

    fn end_replaced(
        &mut self,
        name: &LockName,
        build: u64,
        options: Option<&AcquireOptions>,
        ctx: &mut ApplyContext,
    ) -> Vec<u64> {
        let Some(lock) = self.table.locks.get(name) else { return Vec::new() };
        let Some(builds) = lock.extras().builds.as_deref() else { return Vec::new() };
        let replaced: Vec<_> = self.replaced(name, lock, builds, build, options).collect();
        let reason = Reason::new(&format!("build {build} took its place")).ok();
        for (_, lease_id) in &replaced {
            self.end_lease(*lease_id, EndReason::Superseded, reason.as_ref(), ctx);
        }
        replaced.into_iter().map(|(ticket, _)| ticket).collect()
    }

    /// Stores the build number of a grant, if it has one, and supersedes the older builds that are
    /// still waiting.
    ///
    /// The stored number can be higher than the grant's if its session re-acquired the lock with a
    /// newer build in the meantime. Only an override lowers the stored number. The lock stays held,
    /// so the caller does not need to grant waiters.
    pub(crate) fn record_build(&mut self, lease_id: LeaseId, ctx: &mut ApplyContext) {
        let Some(lease_entry) = self.table.leases.get(&lease_id) else { return };
        let Some(build) = lease_entry.options().and_then(|options| options.build) else { return };
        let lock = lease_entry.lock;
        let name = lease_entry.name.clone();
        let overrides = lease_entry.options().is_some_and(AcquireOptions::overrides);
        let is_older = self.newest_build(&name) > Some(build);
        if is_older && !overrides && ctx.level >= LEVEL_OF_BUILD_ORDER {
            return;
        }
        self.store_build(lock, &name, build, lease_id, ctx);
        if ctx.level >= LEVEL_OF_BUILD_ORDER {
            self.end_replaced(&name, build, None, ctx);
        }
    }

    /// Raises the stored build number when a session re-acquires its lock with a newer build.
    pub(crate) fn raise_build(
        &mut self,
        lookup: &LockLookup,
        build: u64,
        lease_id: LeaseId,
        ctx: &mut ApplyContext,
    ) {
        let newest = self.newest_build(&lookup.name);
        if ctx.level >= LEVEL_OF_INHERITED_OPTIONS && newest < Some(build) {
            self.store_build(lookup.lock, &lookup.name, build, lease_id, ctx);
            self.end_replaced(&lookup.name, build, None, ctx);
        }
    }

    /// Stores the build number of a grant that has just been claimed.
    pub(crate) fn record_claimed_build(&mut self, lease_id: LeaseId, ctx: &mut ApplyContext) {
        // Below this level, it was stored at the time of the grant.
        if ctx.level >= LEVEL_OF_BUILD_ORDER {
            self.record_build(lease_id, ctx);
        }
    }

    /// Stores a build number, and charges it to the account of the lease that brought it.
    fn store_build(
        &mut self,
        lock: SlotId,
        name: &LockName,
        build: u64,
        lease_id: LeaseId,
        ctx: &ApplyContext,
    ) {
        let kept_until = self.clock.plus_ms(self.limits.build_retention_ms);
        let Some(lock) = self.table.locks.at_mut(lock) else { return };
        let newest = LatestBuild { build, kept_until };
        if let Some(before) = lock.change_builds(|builds| builds.newest.replace(newest)) {
            self.deadlines.remove(before.kept_until, DeadlineKind::Build(name.clone()));
            self.discharge_build(name, before);
            self.dirty.changed(RowKey::Build(name.clone()));
        } else {
            self.build_count = self.build_count.saturating_add(1);
            self.dirty.created(RowKey::Build(name.clone()));
        }
        self.deadlines.add(kept_until, DeadlineKind::Build(name.clone()));
        let owner =
            if ctx.level >= LEVEL_OF_ACCOUNTS { self.account_of(lease_id, ctx) } else { None };
        self.accounts.builds.insert(owner, kept_until, name);
        if let Some(owner) = owner {
            self.charge(QuotaItem::Build(name.clone()), owner);
        }
        self.evict_surplus_builds();
    }

    fn discharge_build(&mut self, name: &LockName, build: LatestBuild) {
        let owner = self.discharge(&QuotaItem::Build(name.clone()));
        self.accounts.builds.remove(owner, build.kept_until, name);
    }

    /// Evicts stored build numbers beyond the cluster-wide limit, from the account that has the
    /// most. An older build could then acquire such a lock, which is preferable to rejecting builds
    /// on new locks.
    pub(crate) fn evict_surplus_builds(&mut self) {
        while self.level >= LEVEL_OF_BUILD_EVICTION
            && self.build_count > self.limits.builds_max
            && let Some((kept_until, name)) = self.accounts.builds.next_to_evict().cloned()
        {
            self.deadlines.remove(kept_until, DeadlineKind::Build(name.clone()));
            self.evict_build(&name);
        }
    }

    /// Removes the stored build number of a lock. The caller has removed its deadline.
    pub(crate) fn evict_build(&mut self, name: &LockName) {
        let Some(slot_id) = self.table.locks.find(name) else { return };
        let Some(lock) = self.table.locks.at_mut(slot_id) else { return };
        if let Some(evicted) = lock.change_builds(|builds| builds.newest.take()) {
            self.build_count = self.build_count.saturating_sub(1);
            self.discharge_build(name, evicted);
            self.dirty.deleted(RowKey::Build(name.clone()));
        }
        self.remove_if_idle(slot_id, name);
    }
}
