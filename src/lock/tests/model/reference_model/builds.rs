//! Build order: an older build is never granted a lock after a newer one (P8).

use std::cmp::Reverse;

use oarlock_core::ids::{AccountId, LeaseId, LockName, Reason};
use oarlock_core::outcome::{EndReason, Rejection};
use oarlock_core::time::LeaseTime;

use super::ReferenceModel;
use super::lease::Lease;
use super::queue::Ticket;
use super::request::Options;

/// The latest build that was granted a lock.
pub(super) struct StoredBuild {
    number: u64,
    pub(super) kept_until: LeaseTime,
    pub(super) account: Option<AccountId>,
}

impl ReferenceModel {
    pub(crate) fn newest_build(&self, name: &LockName) -> Option<u64> {
        Some(self.lock(name).build.as_ref()?.number)
    }

    pub(super) fn stored_builds(&self) -> impl Iterator<Item = (&LockName, &StoredBuild)> {
        self.locks.iter().filter_map(|(name, lock)| Some((name, lock.build.as_ref()?)))
    }

    /// Rejects a request if a newer build was granted the lock, or waits and would supersede it.
    pub(super) fn check_build(&self, name: &LockName, options: &Options) -> Result<(), Rejection> {
        if options.build.is_none() {
            return Ok(());
        }

        let mut newest = self.newest_build(name);
        for waiter in self.queue_of(name) {
            if self.can_supersede(name, Some(&waiter.options), options) {
                newest = newest.max(waiter.options.build);
            }
        }
        check_not_older(options, newest)?;

        // Below level 6, stored builds share the limit of values.
        let limit = self.limits.values_max;
        if self.level < 6
            && self.newest_build(name).is_none()
            && self.value_count() + self.stored_builds().count() >= limit
        {
            return Err(Rejection::ValuesFull { limit: limit as u64 });
        }
        Ok(())
    }

    /// A join ignores waiting builds, because those never displace a holder.
    pub(super) fn check_build_of_join(
        &self,
        name: &LockName,
        options: &Options,
    ) -> Result<(), Rejection> {
        if self.level < 7 { Ok(()) } else { check_not_older(options, self.newest_build(name)) }
    }

    /// Rejects a build if too many builds would remain in the queue beside it.
    pub(super) fn check_waiting_builds(
        &self,
        name: &LockName,
        options: &Options,
    ) -> Result<(), Rejection> {
        if options.build.is_none() {
            return Ok(());
        }

        let mut remaining = self.queue_of(name);
        remaining.retain(|waiter| {
            let is_superseded = waiter.options.build < options.build
                && self.can_supersede(name, Some(options), &waiter.options);
            waiter.options.build.is_some() && !is_superseded
        });
        if remaining.len() >= self.limits.builds_waiting_max {
            return Err(Rejection::QueueFull { limit: self.limits.builds_waiting_max as u64 });
        }
        Ok(())
    }

    /// Whether a newer build may supersede an older one. `newer` is `None` if it holds the lock.
    ///
    /// From level 6 on, an override is never superseded, and every freeze that blocks the newer
    /// build must also block the older one.
    fn can_supersede(&self, name: &LockName, newer: Option<&Options>, older: &Options) -> bool {
        if self.level < 6 {
            return true;
        }
        let blocking_older = self.blocking_freezes(name, older);
        let blocking_newer = newer.map(|newer| self.blocking_freezes(name, newer));
        !older.overrides() && blocking_newer.iter().flatten().all(|id| blocking_older.contains(id))
    }

    /// Ends the waiters that a new request supersedes, and returns their tickets.
    pub(super) fn supersede_for_request(
        &mut self,
        name: &LockName,
        options: &Options,
    ) -> Vec<Ticket> {
        match options.build {
            Some(build) => self.supersede(name, build, Some(options)),
            None => Vec::new(),
        }
    }

    fn supersede(&mut self, name: &LockName, build: u64, newer: Option<&Options>) -> Vec<Ticket> {
        let mut waiters: Vec<Lease> = self.queue_of(name).into_iter().cloned().collect();
        waiters.retain(|waiter| match waiter.options.build {
            // At level 5, an override also replaces newer builds.
            Some(other) if self.level < 6 => other != build,
            Some(other) => other < build && self.can_supersede(name, newer, &waiter.options),
            None => false,
        });
        waiters.sort_by_key(|waiter| waiter.options.build);

        let reason = Reason::new(&format!("build {build} took its place")).expect("a reason");
        for waiter in &waiters {
            self.end_lease(waiter.id, EndReason::Superseded, Some(&reason));
        }
        waiters.iter().map(|waiter| waiter.waiting().ticket).collect()
    }

    /// Stores the build of a held lease. From level 6 on, only an override lowers the number.
    pub(super) fn record_build(&mut self, id: LeaseId) {
        let lease = self.lease(id);
        let Some(build) = lease.options.build else { return };
        if self.level < 6
            || lease.options.overrides()
            || Some(build) >= self.newest_build(&lease.name)
        {
            self.store_build(id, build);
        }
    }

    /// Stores a build number on behalf of a lease, and ends the older builds that still wait.
    pub(super) fn store_build(&mut self, id: LeaseId, number: u64) {
        let name = self.lease(id).name.clone();
        let account = if self.level >= 7 { self.account_of(id) } else { None };
        let kept_until = self.clock.plus_ms(self.limits.build_retention_ms);
        self.lock_mut(&name).build = Some(StoredBuild { number, kept_until, account });

        self.evict_surplus_builds();
        if self.level >= 6 {
            self.supersede(&name, number, None);
        }
    }

    /// Beyond the limit, the account with the most stored builds loses its oldest.
    pub(super) fn evict_surplus_builds(&mut self) {
        while self.level >= 6 && self.stored_builds().count() > self.limits.builds_max {
            let evicted = self.stored_builds().min_by_key(|(name, build)| {
                let of_account =
                    self.stored_builds().filter(|(_, other)| other.account == build.account);
                (Reverse(of_account.count()), build.kept_until, *name)
            });
            let name = evicted.expect("a build is stored").0.clone();
            self.evict_build(&name);
        }
    }

    pub(super) fn evict_build(&mut self, name: &LockName) {
        self.lock_mut(name).build = None;
        self.remove_if_idle(name);
    }
}

fn check_not_older(options: &Options, newest: Option<u64>) -> Result<(), Rejection> {
    match (options.build, newest) {
        (Some(own), Some(build)) if own < build && !options.overrides() => {
            Err(Rejection::Superseded { build })
        }
        _ => Ok(()),
    }
}
