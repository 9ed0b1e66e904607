//! Build ordering: prevents an older build from being deployed over a newer one.
//!
//! A request may carry a build number. A newer build supersedes the older builds that wait for the
//! same lock and inherits the best of their queue positions. After it is granted, older builds are
//! rejected. Holders and requests without a build number are not affected.
//!
//! Run 3 of one workflow is not older than run 500 of another, so a build may name its pipeline.
//! Every rule in this module applies to the builds of one pipeline on one lock. The builds without
//! a pipeline form one more such sequence.
//!
//! An urgent fix may have any number, and must not be superseded by a build that a freeze blocks. A
//! request that overrides is therefore never superseded, and a request that bypasses one freeze is
//! superseded only by builds that bypass it too.
//!
//! A full table of build numbers evicts a number. An older build could then acquire that lock,
//! which does less harm than rejecting all builds on new locks.

use alloc::format;
use alloc::vec::Vec;

use crate::collections::slab::SlotId;
use crate::machine::{ApplyContext, Machine};
use crate::must_exist::MustExist;
use crate::state::builds::LatestBuild;
use crate::state::lease::Lease;
use crate::state::lock_table::{BuildSequence, Lock, LockLookup};
use crate::types::acquire_options::{AcquireOptions, FreezeBypass};
use crate::types::command::Acquire;
use crate::types::ids::{LeaseId, LockName, Pipeline, Reason};
use crate::types::level_rules::Rules;
use crate::types::limits::count;
use crate::types::outcome::{EndReason, Rejection};

impl Acquire {
    /// Returns the build number of the request, if it has one.
    pub(crate) fn build(&self) -> Option<u64> {
        self.options()?.build
    }

    /// Returns the pipeline of the request's build, if it names one.
    pub fn pipeline(&self) -> Option<&Pipeline> {
        self.options()?.pipeline.as_ref()
    }
}

impl AcquireOptions {
    /// Takes the build of a repeated request, if it has one. Older feature levels keep a higher
    /// build of the same pipeline.
    pub(crate) fn adopt_build(&mut self, repeated: &Self, rules: Rules) {
        if self.pipeline == repeated.pipeline && !rules.stores_requested_builds() {
            self.build = self.build.max(repeated.build);
        } else if repeated.build.is_some() {
            self.build = repeated.build;
            self.pipeline.clone_from(&repeated.pipeline);
        }
    }
}

impl Lease {
    /// Returns the build number of the lease's request, if it had one.
    pub(crate) fn build(&self) -> Option<u64> {
        self.options()?.build
    }
}

impl Machine {
    /// Returns the latest build of a pipeline that was granted the lock, while the lock stores it.
    pub fn newest_build_of(&self, name: &LockName, pipeline: Option<&Pipeline>) -> Option<u64> {
        Some(self.locks().get(name)?.newest_build(pipeline)?.build)
    }

    /// Returns the build that was granted the lock most recently, whatever its pipeline. For display
    /// only.
    pub fn newest_build(&self, name: &LockName) -> Option<u64> {
        let lock = self.locks().get(name)?;
        let pipeline = lock.extras().build_index.last_granted_pipeline();
        Some(lock.newest_build(pipeline)?.build)
    }

    /// Returns the highest waiting build that is newer than the last grant of its pipeline. For
    /// display only.
    pub fn waiting_build(&self, name: &LockName) -> Option<u64> {
        self.locks().get(name)?.extras().build_index.highest_waiting_build()
    }

    /// Returns the highest build of a pipeline that was granted the lock or is waiting for it,
    /// unless that is build 0. The lock rejects all lower numbers of that pipeline.
    pub fn highest_build(&self, name: &LockName, pipeline: Option<&Pipeline>) -> Option<u64> {
        let pipeline = pipeline.cloned();
        let oldest = AcquireOptions { build: Some(0), pipeline, ..AcquireOptions::default() };
        self.superseding_build(name, &oldest)
    }

    /// Returns the newer build because of which a request with these options would be rejected.
    pub fn superseding_build(&self, name: &LockName, options: &AcquireOptions) -> Option<u64> {
        // A lock that is not in the table knows no builds.
        let lock = self.locks().get(name)?;
        match self.check_no_newer_build(name, lock, options) {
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

        let granted = lock.newest_build(options.pipeline.as_ref()).map(|latest| latest.build);
        let waiting = self.newest_superseding_waiter(name, lock, build, options);
        if let Some(newest) = granted.max(waiting)
            && newest > build
            && !options.overrides()
        {
            return Err(Rejection::Superseded { build: newest });
        }

        // Older feature levels never evict stored build numbers, and count them towards the limit
        // of values. Only the first build of a lock adds one.
        if granted.is_none() && !self.rules().evicts_builds() {
            let limit = self.limits().values_max;
            if self.value_count().saturating_add(self.build_count()) >= limit {
                return Err(Rejection::ValuesFull { limit: count(limit) });
            }
        }
        Ok(())
    }

    /// Returns the highest waiting build that supersedes a request with this build and options.
    fn newest_superseding_waiter(
        &self,
        name: &LockName,
        lock: &Lock,
        build: u64,
        options: &AcquireOptions,
    ) -> Option<u64> {
        let builds = lock.builds(options.pipeline.as_ref())?;
        for &(waiting_build, ticket) in builds.waiting.iter().rev() {
            // The builds are visited in descending order, so no newer one follows.
            if waiting_build <= build {
                break;
            }
            // At older feature levels, every newer build supersedes the request.
            if !self.rules().supersedes_only_older_builds() {
                return Some(waiting_build);
            }
            // A request that bypasses a freeze may be an urgent fix, which gives way only to a
            // build that the freeze does not block.
            if let Some(newer) = self.waiting_build_options(lock, ticket)
                && self.is_superseded_by(name, options, Some(newer))
            {
                return Some(waiting_build);
            }
        }
        None
    }

    /// Rejects a request that would join its holder's grant with an older build than the lock was
    /// granted. Waiting builds are ignored, because they never displace a holder.
    pub(crate) fn check_join_build_order(
        &self,
        request: &Acquire,
        name: &LockName,
    ) -> Result<(), Rejection> {
        let Some(build) = request.build() else { return Ok(()) };
        let overrides = request.options().is_some_and(AcquireOptions::overrides);
        if overrides || !self.rules().checks_joins() {
            return Ok(());
        }

        match self.newest_build_of(name, request.pipeline()) {
            Some(newest) if newest > build => Err(Rejection::Superseded { build: newest }),
            Some(_) | None => Ok(()),
        }
    }

    /// Rejects a request with a build number if too many builds of its pipeline would be waiting.
    pub(crate) fn check_build_capacity(
        &self,
        name: &LockName,
        lock: &Lock,
        options: &AcquireOptions,
    ) -> Result<(), Rejection> {
        let Some(build) = options.build else { return Ok(()) };
        let Some(builds) = lock.builds(options.pipeline.as_ref()) else { return Ok(()) };
        let limit = self.limits().builds_waiting_max;
        if builds.waiting.len() < limit {
            return Ok(());
        }

        // The lower builds that the request supersedes make room for it. A lower build may be an
        // urgent fix, and stays if it bypasses all freezes, or one that blocks a request with these
        // `options`.
        let remaining = if self.rules().supersedes_only_older_builds() {
            let sequence = BuildSequence::new(name, options.pipeline.as_ref());
            let superseded = self.superseded_waiters(&sequence, lock, build, Some(options));
            builds.waiting.len().saturating_sub(superseded.len())
        } else {
            // At older feature levels, a build supersedes all other builds, but only the lower ones
            // count as making room. The entries are (build, queue ticket), so this counts the equal
            // and higher builds.
            builds.waiting.range((build, 0)..).count()
        };
        if remaining >= limit {
            return Err(Rejection::QueueFull { limit: count(limit) });
        }
        Ok(())
    }

    /// Returns the options of a waiter that is among the lock's waiting builds.
    fn waiting_build_options(&self, lock: &Lock, ticket: u64) -> Option<&AcquireOptions> {
        let lease_id = lock.queue.get(ticket).must_exist()?;
        self.live_lease(lease_id)?.options().must_exist()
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
            // The older build may be an urgent fix, which must not give way to a build that the
            // freeze blocks.
            Some(FreezeBypass::Under(freeze_id)) => {
                let newer_bypasses_too =
                    newer.is_none_or(|newer| newer.overrides() || newer.bypass == older.bypass);
                newer_bypasses_too || !self.table().is_covered_by(*freeze_id, name)
            }
        }
    }

    /// Returns the queue tickets and leases of the waiters that must leave the queue because the
    /// build number `build` supersedes theirs. `options` is `None` if that build already holds the
    /// lock.
    fn superseded_waiters(
        &self,
        sequence: &BuildSequence,
        lock: &Lock,
        build: u64,
        options: Option<&AcquireOptions>,
    ) -> Vec<(u64, LeaseId)> {
        let mut superseded = Vec::new();
        let Some(builds) = lock.builds(sequence.pipeline.as_ref()) else { return superseded };

        for &(waiting_build, ticket) in &builds.waiting {
            // An older build that bypasses a freeze may be an urgent fix, so `is_superseded_by` may
            // let it stay. At older feature levels, a build supersedes all others, even newer ones.
            let is_superseded = if self.rules().supersedes_only_older_builds() {
                waiting_build < build
                    && self
                        .waiting_build_options(lock, ticket)
                        .is_some_and(|older| self.is_superseded_by(&sequence.name, older, options))
            } else {
                waiting_build != build
            };
            if is_superseded && let Some(lease_id) = lock.queue.get(ticket).must_exist() {
                superseded.push((ticket, lease_id));
            }
        }
        superseded
    }

    /// Ends the waiting builds that a new request supersedes, and returns their tickets.
    pub(crate) fn supersede_older_builds(
        &mut self,
        name: &LockName,
        options: Option<&AcquireOptions>,
        ctx: &mut ApplyContext,
    ) -> Vec<u64> {
        let Some(options) = options else { return Vec::new() };
        let Some(build) = options.build else { return Vec::new() };
        let sequence = BuildSequence::new(name, options.pipeline.as_ref());
        self.end_superseded(&sequence, build, Some(options), ctx)
    }

    /// Ends the [`Self::superseded_waiters`], and returns their tickets.
    fn end_superseded(
        &mut self,
        sequence: &BuildSequence,
        build: u64,
        options: Option<&AcquireOptions>,
        ctx: &mut ApplyContext,
    ) -> Vec<u64> {
        let Some(lock) = self.locks().get(&sequence.name).must_exist() else { return Vec::new() };
        let superseded = self.superseded_waiters(sequence, lock, build, options);
        if superseded.is_empty() {
            return Vec::new();
        }

        let reason = Reason::new(&format!("build {build} took its place")).ok();
        for (_, lease_id) in &superseded {
            self.end_lease(*lease_id, EndReason::Superseded, reason.as_ref(), ctx);
        }
        superseded.into_iter().map(|(ticket, _)| ticket).collect()
    }

    /// Stores the build number of a grant, if it has one, and supersedes the older builds that are
    /// still waiting.
    ///
    /// The stored number can be higher than the grant's if its session re-acquired the lock with a
    /// newer build in the meantime. Only an override lowers the stored number. The lock stays held,
    /// so the caller does not need to grant waiters.
    pub(crate) fn record_build(&mut self, lease_id: LeaseId, ctx: &mut ApplyContext) {
        let Some(lease) = self.live_lease(lease_id) else { return };
        if let Some(options) = lease.options().filter(|options| options.build.is_some()).cloned() {
            self.record_requested_build(lease_id, &options, ctx);
        }
    }

    /// Like [`Self::record_build`], with the build and the override of a request for that lease.
    /// That is, stores the number as the lock's latest build, and ends the older builds that wait.
    pub(crate) fn record_requested_build(
        &mut self,
        lease_id: LeaseId,
        options: &AcquireOptions,
        ctx: &mut ApplyContext,
    ) {
        let Some(build) = options.build else { return };
        let Some(lease) = self.live_lease(lease_id) else { return };
        let lock_slot = lease.lock;
        let pipeline = options.pipeline.as_ref();
        let sequence = BuildSequence::new(&lease.name, pipeline);

        // The stored number rejects older builds, so only a request that overrides the build order
        // may lower it. Older feature levels store the number of every grant, even a lower one.
        let is_older = self.newest_build_of(&lease.name, pipeline) > Some(build);
        if is_older && !options.overrides() && ctx.rules.stores_builds_on_claim() {
            return;
        }

        self.keep_build(lock_slot, &sequence, build, lease_id, ctx);
        // Older feature levels end no waiters here. `None` says that this build holds the lock
        // already, so no freeze blocks it.
        if ctx.rules.supersedes_only_older_builds() {
            self.end_superseded(&sequence, build, None, ctx);
        }
    }

    /// Raises the stored build number when a session re-acquires its lock with a newer build.
    pub(crate) fn raise_build(
        &mut self,
        request: &Acquire,
        lookup: &LockLookup,
        lease_id: LeaseId,
        ctx: &mut ApplyContext,
    ) {
        let Some(build) = request.build() else { return };
        let is_newer = self.newest_build_of(&lookup.name, request.pipeline()) < Some(build);
        if is_newer && ctx.rules.reacquires_in_any_form() {
            let sequence = BuildSequence::new(&lookup.name, request.pipeline());
            self.keep_build(lookup.lock, &sequence, build, lease_id, ctx);
            self.end_superseded(&sequence, build, None, ctx);
        }
    }

    /// Stores the build number of a grant that has just been claimed.
    pub(crate) fn record_claimed_build(&mut self, lease_id: LeaseId, ctx: &mut ApplyContext) {
        // Otherwise the number was stored at the time of the grant.
        if ctx.rules.stores_builds_on_claim() {
            self.record_build(lease_id, ctx);
        }
    }

    /// Keeps a build number for its retention time, at the expense of the lease that brought it.
    fn keep_build(
        &mut self,
        lock_slot: SlotId,
        sequence: &BuildSequence,
        build: u64,
        lease_id: LeaseId,
        ctx: &ApplyContext,
    ) {
        let retained_until = self.now().plus_ms(self.limits().build_retention_ms);
        let account =
            if ctx.rules.charges_builds() { self.account_of(lease_id, ctx) } else { None };
        self.store_build(lock_slot, sequence, LatestBuild { build, retained_until }, account);
        self.evict_surplus_builds();
    }

    /// Evicts stored build numbers beyond the cluster-wide limit, from the account that has the
    /// most. An older build could then acquire such a lock, which is preferable to rejecting builds
    /// on new locks.
    pub(crate) fn evict_surplus_builds(&mut self) {
        if !self.rules().evicts_builds() {
            return;
        }
        while self.build_count() > self.limits().builds_max
            && let Some((_, sequence)) =
                self.accounts().builds.next_to_evict().must_exist().cloned()
        {
            self.evict_build(&sequence);
        }
    }

    /// Removes a stored build number, and its lock if that has no other state.
    pub(crate) fn evict_build(&mut self, sequence: &BuildSequence) {
        let Some(lock_slot) = self.locks().find(&sequence.name).must_exist() else { return };
        self.remove_build(lock_slot, sequence);
        self.remove_if_idle(lock_slot, &sequence.name);
    }
}
