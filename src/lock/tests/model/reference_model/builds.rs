//! Build order: an older build is never granted a lock after a newer one (P8).
//!
//! Only the builds of one pipeline are compared. Those without a pipeline count as one more.

use std::cmp::Reverse;

use oarlock_core::ids::{AccountId, LeaseId, LockName, Pipeline, Reason};
use oarlock_core::outcome::{EndReason, Rejection};
use oarlock_core::time::LeaseTime;

use super::ReferenceModel;
use super::lease::Lease;
use super::queue::Ticket;
use super::request::Options;

/// The latest build of a pipeline that was granted a lock.
pub(super) struct StoredBuild {
    pub(super) pipeline: Option<Pipeline>,
    number: u64,
    pub(super) retained_until: LeaseTime,
    pub(super) account: Option<AccountId>,
}

impl ReferenceModel {
    pub(crate) fn newest_build_of(
        &self,
        name: &LockName,
        pipeline: Option<&Pipeline>,
    ) -> Option<u64> {
        let mut builds = self.lock(name).builds.iter();
        Some(builds.find(|build| build.pipeline.as_ref() == pipeline)?.number)
    }

    /// Returns the most recently granted build of any pipeline. The last pipeline wins a tie.
    pub(crate) fn newest_build(&self, name: &LockName) -> Option<u64> {
        let builds = self.lock(name).builds.iter();
        Some(builds.max_by_key(|build| (build.retained_until, &build.pipeline))?.number)
    }

    /// Returns the highest waiting build that is newer than the last grant of its pipeline.
    pub(crate) fn waiting_build(&self, name: &LockName) -> Option<u64> {
        let mut queue = self.queue_of(name);
        queue.retain(|waiter| {
            waiter.options.build > self.newest_build_of(name, waiter.options.pipeline.as_ref())
        });
        queue.iter().filter_map(|waiter| waiter.options.build).max()
    }

    /// Returns the build for which build 0 of a pipeline would be rejected.
    pub(crate) fn highest_build(
        &self,
        name: &LockName,
        pipeline: Option<&Pipeline>,
    ) -> Option<u64> {
        let oldest = Options { build: Some(0), pipeline: pipeline.cloned(), ..Options::default() };
        match self.check_build(name, &oldest) {
            Err(Rejection::Superseded { build }) => Some(build),
            _ => None,
        }
    }

    pub(super) fn stored_builds(&self) -> impl Iterator<Item = (&LockName, &StoredBuild)> {
        let locks = self.locks.iter();
        locks.flat_map(|(name, lock)| lock.builds.iter().map(move |build| (name, build)))
    }

    /// Returns the waiting builds that are compared with a request: those of the same pipeline.
    pub(super) fn rival_builds(&self, name: &LockName, options: &Options) -> Vec<&Lease> {
        let mut queue = self.queue_of(name);
        queue.retain(|waiter| {
            waiter.options.build.is_some() && waiter.options.pipeline == options.pipeline
        });
        queue
    }

    /// Rejects a request if a newer build was granted the lock, or waits and would supersede it.
    pub(super) fn check_build(&self, name: &LockName, options: &Options) -> Result<(), Rejection> {
        if options.build.is_none() {
            return Ok(());
        }

        let mut newest = self.newest_build_of(name, options.pipeline.as_ref());
        for waiter in self.rival_builds(name, options) {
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
        if self.level < 7 {
            return Ok(());
        }
        check_not_older(options, self.newest_build_of(name, options.pipeline.as_ref()))
    }

    /// Rejects a build if too many builds of its pipeline would remain in the queue beside it.
    pub(super) fn check_waiting_builds(
        &self,
        name: &LockName,
        options: &Options,
    ) -> Result<(), Rejection> {
        if options.build.is_none() {
            return Ok(());
        }

        let mut remaining = self.rival_builds(name, options);
        remaining.retain(|waiter| {
            let is_superseded = waiter.options.build < options.build
                && self.can_supersede(name, Some(options), &waiter.options);
            !is_superseded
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
        self.supersede(name, options, false)
    }

    fn supersede(&mut self, name: &LockName, options: &Options, holds: bool) -> Vec<Ticket> {
        let Some(build) = options.build else { return Vec::new() };
        let newer = (!holds).then_some(options);

        let mut waiters: Vec<Lease> =
            self.rival_builds(name, options).into_iter().cloned().collect();
        waiters.retain(|waiter| {
            // At level 5, an override also replaces newer builds.
            if self.level < 6 {
                return waiter.options.build != options.build;
            }
            waiter.options.build < options.build && self.can_supersede(name, newer, &waiter.options)
        });
        waiters.sort_by_key(|waiter| waiter.options.build);

        let reason =
            Reason::new(&format!("build {build} took its place")).expect("the reason is valid");
        for waiter in &waiters {
            self.end_lease(waiter.id, EndReason::Superseded, Some(&reason));
        }

        let spares_older = self.queue_of(name).iter().any(|waiter| {
            waiter.options.pipeline != options.pipeline
                && waiter.options.build.is_some_and(|other| other < build)
        });
        self.reach_if(spares_older, "spared a build of another pipeline");
        waiters.iter().map(|waiter| waiter.waiting().ticket).collect()
    }

    /// Stores the build of a held lease. From level 6 on, only an override lowers the number.
    pub(super) fn record_build(&mut self, id: LeaseId) {
        let options = self.lease(id).options.clone();
        self.record_build_in(id, &options);
    }

    /// Like `record_build`, for the build in the options of a request for that lease.
    pub(super) fn record_build_in(&mut self, id: LeaseId, options: &Options) {
        let newest = self.newest_build_of(&self.lease(id).name, options.pipeline.as_ref());
        if self.level < 6 || options.overrides() || options.build >= newest {
            self.store_build(id, options);
        }
    }

    /// Stores the build in `options` on behalf of a lease, and ends the older builds that still
    /// wait.
    pub(super) fn store_build(&mut self, id: LeaseId, options: &Options) {
        let Some(number) = options.build else { return };
        let name = self.lease(id).name.clone();
        let account = if self.level >= 7 { self.account_of(id) } else { None };
        let retained_until = self.clock.plus_ms(self.limits.build_retention_ms);

        let builds = &mut self.lock_mut(&name).builds;
        builds.retain(|build| build.pipeline != options.pipeline);
        let follows_higher = builds.iter().any(|build| build.number > number);
        builds.push(StoredBuild {
            pipeline: options.pipeline.clone(),
            number,
            retained_until,
            account,
        });
        self.reach_if(follows_higher, "followed a higher build of another pipeline");

        self.evict_surplus_builds();
        if self.level >= 6 {
            self.supersede(&name, options, true);
        }
    }

    /// Beyond the limit, the account with the most stored builds loses its oldest.
    pub(super) fn evict_surplus_builds(&mut self) {
        while self.level >= 6 && self.stored_builds().count() > self.limits.builds_max {
            let evicted = self.stored_builds().min_by_key(|(name, build)| {
                let of_account =
                    self.stored_builds().filter(|(_, other)| other.account == build.account);
                (Reverse(of_account.count()), build.retained_until, *name, &build.pipeline)
            });
            let (name, build) = evicted.expect("a build is stored");
            let (name, pipeline) = (name.clone(), build.pipeline.clone());

            self.reach_if(self.lock(&name).builds.len() > 1, "evicted one pipeline of a lock");
            self.evict_build(&name, pipeline.as_ref());
        }
    }

    pub(super) fn evict_build(&mut self, name: &LockName, pipeline: Option<&Pipeline>) {
        self.lock_mut(name).builds.retain(|build| build.pipeline.as_ref() != pipeline);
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
