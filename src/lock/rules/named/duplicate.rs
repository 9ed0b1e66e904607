//! Duplicates by name: a request for kept leases that its holder already holds or waits for updates
//! those leases and creates none. A pipeline job can therefore be rerun.
//!
//! Such a duplicate has its own request id, which is recorded like any other (P7). A delayed
//! *retry* of it thus neither undoes a later update nor acquires the lock again after a release.

use alloc::vec::Vec;

use crate::machine::{ApplyContext, Machine};
use crate::rules::lock_request::LockRequest;
use crate::state::lease::{Lease, LeaseState};
use crate::state::named_holder_table::LeaseStatus;
use crate::types::acquire_options::AcquireOptions;
use crate::types::command::Acquire;
use crate::types::command::named::{HolderRole, NewEnd, NewHolderTtl};
use crate::types::feature_level::LEVEL_OF_SAFE_DUPLICATES;
use crate::types::ids::{LeaseId, Metadata, Subject};
use crate::types::limits::GRACE_MS_DEFAULT;
use crate::types::outcome::{CommandResult, EndReason, Rejection};
use crate::types::time::LockDelay;

/// The persistent leases with which a named holder already holds or waits for the requested locks.
/// A duplicate acquire, as from a rerun CI job, updates them instead of creating new ones.
pub(super) enum ExistingLeases {
    /// These leases hold the locks, in the order of the request.
    Held(Vec<LeaseId>),
    /// These leases are waiting for the locks. The first one represents the group.
    Waiting(Vec<LeaseId>),
}

impl Machine {
    pub(super) fn existing_kept_leases(&self, request: &Acquire) -> Option<ExistingLeases> {
        if !request.is_kept() {
            return None;
        }
        let holder = self.holder_of(request)?;
        let claims = request.claims();
        let kept = claims.iter().filter_map(|claim| self.newest_kept(holder, &claim.name));
        let held: Vec<LeaseId> = kept.take(request.needed()).collect();
        if held.len() == request.needed() {
            return Some(ExistingLeases::Held(held));
        }
        if request.take_over().is_some() || request.only_if_held() {
            return None;
        }
        let mut waiters = holder.at(&claims.first()?.name, LeaseStatus::Waits);
        waiters
            .find_map(|lease_id| self.waits_for_same(lease_id, request))
            .map(ExistingLeases::Waiting)
    }

    /// Returns all leases of a kept waiter's request, if that request is for the same locks and has
    /// the same queueing options.
    ///
    /// A foreground request does not replace a background request, which would then end with the
    /// connection. It is queued separately, and joins the grant when the background request is
    /// granted.
    fn waits_for_same(&self, lease_id: LeaseId, request: &Acquire) -> Option<Vec<LeaseId>> {
        let lease = self.table.leases.get(&lease_id)?;
        let in_line = |options: &AcquireOptions| AcquireOptions {
            max_hold: None,
            min_hold: None,
            ..options.clone()
        };
        let all = self.table.group(lease_id).cloned().unwrap_or_else(|| alloc::vec![lease_id]);
        let is_claimed = |id: &LeaseId| {
            let name = self.table.leases.get(id).map(|lease| &lease.name);
            request.claims().iter().any(|claim| Some(&claim.name) == name)
        };
        let would_replace = lease.is_background() && !request.is_background() && request.may_wait();
        let is_same = lease.is_kept()
            && !(would_replace && self.level >= LEVEL_OF_SAFE_DUPLICATES)
            && lease.options().map(in_line) == request.options().map(in_line)
            && all.len() == request.claims().len()
            && self.table.needed_by(lease_id) == request.needed()
            && all.iter().all(is_claimed);
        is_same.then_some(all)
    }

    pub(super) fn update_kept_leases(
        &mut self,
        request: &LockRequest<'_>,
        kept: &ExistingLeases,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let claim = request.claims().first().ok_or(Rejection::ClaimsInvalid)?;
        let own = Subject::Lease(claim.lease_id);
        let is_retry = self.find_original(request.request_id, own, request.fingerprint)?.is_some();
        if !is_retry {
            if matches!(kept, ExistingLeases::Waiting(_)) && !request.may_wait() {
                return Err(self.rejection_for_missing_lock(request));
            }
            if matches!(kept, ExistingLeases::Held(_)) {
                self.check_duplicate_build_order(request)?;
            }
            self.check_dedup_capacity(request.request_id)?;
            self.record_without_lease(request, claim, EndReason::Released);
            let holder_ttl = match request.holder_ttl() {
                NewHolderTtl::Default => NewHolderTtl::Keep,
                ttl => ttl,
            };
            if let Some(holder) = request.holder() {
                self.extend_holder_for(&holder.id, holder_ttl, request.claims());
            }
        }
        match kept {
            ExistingLeases::Held(leases) => self.update_held(request, leases, is_retry, ctx),
            ExistingLeases::Waiting(leases) => self.update_waiting(request, leases, is_retry, ctx),
        }
    }

    /// Rejects a duplicate with an older build than the lock was granted.
    pub(super) fn check_duplicate_build_order(&self, request: &Acquire) -> Result<(), Rejection> {
        request
            .claims()
            .iter()
            .try_for_each(|claim| self.check_join_build_order(request, &claim.name))
    }

    /// Renews and claims held kept leases. Unless the request is a retry, also replaces their
    /// owner, metadata and maximum hold time.
    fn update_held(
        &mut self,
        request: &Acquire,
        leases: &[LeaseId],
        is_retry: bool,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let options = request.options().ok_or(Rejection::ClaimsInvalid)?;
        let keeps_end = request.only_if_held() || request.holder_ttl() == NewHolderTtl::Default;
        let unnamed = if keeps_end { NewEnd::Keep } else { NewEnd::Never };
        let end = options.max_hold.map_or(unnamed, NewEnd::After);
        let Self { clock, level, .. } = *self;
        for lease_id in leases {
            if !is_retry {
                self.edit_lease(*lease_id, ctx, |lease| {
                    lease.restate(request, level);
                    lease.set_latest_end(end, clock);
                    lease.change_options(|own| {
                        own.except.clone_from(&options.except);
                        own.build = own.build.max(options.build);
                    });
                });
            }
            self.renew(*lease_id, ctx)?;
            self.record_build(*lease_id, ctx);
        }
        // A client adds the reported wait to its local lease deadline, and this request did not
        // wait (P3).
        let grants = leases.iter().filter_map(|lease_id| self.grant(*lease_id));
        Ok(request.granted(grants.map(|mut grant| {
            grant.waited_ms = 0;
            grant
        })))
    }

    /// Updates waiting kept leases, which keep their queue positions. Another job may still wait
    /// for them, so they keep the later of the two deadlines.
    fn update_waiting(
        &mut self,
        request: &Acquire,
        leases: &[LeaseId],
        is_retry: bool,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let first = *leases.first().ok_or(Rejection::ClaimsInvalid)?;
        let Self { clock, level, .. } = *self;
        let wait_until = request.wait_until(clock);
        // The leader attaches the waiter next. If the request ends before that, the wait ends after
        // the grace period.
        let is_detached = !request.is_background() && !self.table.attached.contains(&first);
        let grace_until = clock.plus_ms(request.grace.ms().max(GRACE_MS_DEFAULT));
        for lease_id in leases {
            self.edit_lease(*lease_id, ctx, |lease| {
                let LeaseState::Waiting(waiting) = &mut lease.state else { return };
                if is_retry {
                    if !request.is_background() {
                        waiting.wait_until = waiting.wait_until.max(wait_until);
                    }
                    return;
                }
                let is_safe = level >= LEVEL_OF_SAFE_DUPLICATES;
                waiting.wait_until =
                    if is_safe { waiting.wait_until.max(wait_until) } else { wait_until };
                waiting.grace_until = (is_detached && *lease_id == first).then_some(grace_until);
                // The grant must not report a longer wait than the latest of its clients had (P3).
                lease.acquired_at = clock;
                lease.restate(request, level);
                lease.change_options(|own| {
                    let before =
                        core::mem::replace(own, request.options().cloned().unwrap_or_default());
                    if request.holder_ttl() == NewHolderTtl::Default {
                        own.max_hold = own.max_hold.or(before.max_hold);
                    }
                });
            });
        }
        self.resume(first, false, ctx)
    }

    /// The rejection of a request that does not wait, for the first lock that its holder lacks.
    fn rejection_for_missing_lock(&self, request: &Acquire) -> Rejection {
        let mut lacking =
            request.claims().iter().filter(|it| self.joined_by(request, it).is_none());
        let Some(claim) = lacking.next() else { return Rejection::ClaimsInvalid };
        self.unavailable(request, claim, self.lock_of(claim, None))
    }
}

impl Lease {
    /// Copies from a duplicate all fields that do not affect the grant decision.
    fn restate(&mut self, request: &Acquire, level: u16) {
        self.owner = request.owner.clone();
        self.metadata = self.metadata_after(request);
        self.grace = request.grace;
        if let Some(claim) = request.claims().iter().find(|claim| claim.name == self.name) {
            let names_none =
                claim.lock_delay == LockDelay::NONE && level >= LEVEL_OF_SAFE_DUPLICATES;
            let keeps_own = request.only_if_held() || names_none;
            let least = if keeps_own { self.lock_delay } else { LockDelay::NONE };
            self.lock_delay = claim.lock_delay.max(least);
        }
        let is_pinned = match request.holder_ttl() {
            NewHolderTtl::Keep | NewHolderTtl::Default => {
                self.role().is_some_and(HolderRole::is_pinned)
            }
            ttl => ttl == NewHolderTtl::Exempt,
        };
        self.set_role(HolderRole::kept(is_pinned, request.is_background()));
    }

    /// Returns the metadata after a duplicate. A user who extends a reservation does not need to
    /// restate its reason.
    fn metadata_after(&self, request: &Acquire) -> Metadata {
        let keeps_reason =
            request.holder_ttl() == NewHolderTtl::Exempt && reason_in(&request.metadata).is_none();
        let reason = if keeps_reason { self.reason() } else { None };
        let with_reason = reason.and_then(|reason| request.metadata.with("reason", reason).ok());
        with_reason.unwrap_or_else(|| request.metadata.clone())
    }

    /// The entry `reason` of its metadata.
    pub(crate) fn reason(&self) -> Option<&str> {
        reason_in(&self.metadata)
    }
}

fn reason_in(metadata: &Metadata) -> Option<&str> {
    metadata.entries().find(|(key, _)| *key == "reason").map(|(_, text)| text)
}
