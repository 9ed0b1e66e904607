//! Duplicates by name: a request for persistent leases that its holder already holds or waits for
//! updates those leases and creates none. A pipeline job can therefore be rerun.
//!
//! Such a duplicate has its own request id, which is recorded like any other (P7). A delayed
//! *retry* of it thus neither undoes a later update nor acquires the lock again after a release.

use alloc::vec::Vec;

use crate::machine::{ApplyContext, Machine};
use crate::must_exist::MustExist;
use crate::rules::acquire_request::FingerprintedAcquire;
use crate::state::lease::{Lease, LeaseState};
use crate::state::named_holder_table::LeaseStatus;
use crate::types::acquire_options::AcquireOptions;
use crate::types::command::Acquire;
use crate::types::command::named::{HolderRole, NewEnd, NewHolderTtl};
use crate::types::ids::{LeaseId, Metadata, Subject};
use crate::types::level_rules::Rules;
use crate::types::limits::GRACE_MS_DEFAULT;
use crate::types::outcome::{CommandResult, EndReason, Rejection};
use crate::types::time::{LeaseTime, LockDelay};

/// The persistent leases with which a named holder already holds or waits for the requested locks.
/// A duplicate acquire, as from a rerun CI job, updates them instead of creating new ones.
pub(super) enum ExistingLeases {
    /// These leases hold the locks, in the order of the request.
    Held(Vec<LeaseId>),
    /// These leases are waiting for the locks. The first one represents the group.
    Waiting(Vec<LeaseId>),
}

impl Machine {
    /// Returns the persistent leases that a request duplicates, or `None` if it needs new leases.
    ///
    /// Persistent leases belong to a named holder and outlive their client, so a later job may
    /// request them again.
    pub(super) fn existing_persistent_leases(&self, request: &Acquire) -> Option<ExistingLeases> {
        if !request.is_persistent() {
            return None;
        }
        let holder = self.holder_of(request)?;

        // The request is a duplicate if its holder has as many of the locks as it needs.
        let claims = request.claims();
        let persistent =
            claims.iter().filter_map(|claim| self.newest_persistent_lease(holder, &claim.name));
        let held: Vec<LeaseId> = persistent.take(request.needed()).collect();
        if held.len() == request.needed() {
            return Some(ExistingLeases::Held(held));
        }

        // A take-over must still revoke the holders, and a request that may only join must be
        // rejected. Neither can be satisfied by waiting with an earlier request.
        if request.take_over().is_some() || request.only_if_held() {
            return None;
        }

        // A waiter for the same locks is in all their queues, so it is enough to search one.
        let first = claims.first().must_exist()?;
        let mut waiters = holder.at(&first.name, LeaseStatus::Waits);
        let waiting = waiters.find_map(|lease_id| self.waits_for_same(lease_id, request))?;
        Some(ExistingLeases::Waiting(waiting))
    }

    /// Returns all leases of a persistent waiter's request, if that request is for the same locks
    /// and has the same queueing options.
    ///
    /// A foreground request does not replace a background request, which would then end with the
    /// connection. It is queued separately, and joins the grant when the background request is
    /// granted.
    fn waits_for_same(&self, lease_id: LeaseId, request: &Acquire) -> Option<Vec<LeaseId>> {
        let lease = self.live_lease(lease_id)?;
        // Only a persistent lease outlives its client. Any other belongs to one command.
        if !lease.is_persistent() {
            return None;
        }

        // A request that may not wait ends nothing: as the duplicate of a waiter, it is rejected.
        let ends_background_wait =
            lease.is_background() && !request.is_background() && request.may_wait();
        // Older feature levels do replace the background request.
        if ends_background_wait && self.rules().has_safe_duplicates() {
            return None;
        }
        // The waiter keeps its queue position, which other options might not have given it.
        if lease.options().map(queueing_options) != request.options().map(queueing_options) {
            return None;
        }

        let leases = self.leases_of_request(&lease_id);
        let is_for_same_locks = leases.len() == request.claims().len()
            && self.table().needed_by(lease_id) == request.needed()
            && leases.iter().all(|member_id| {
                let Some(member) = self.group_member(*member_id) else { return false };
                request.claims().iter().any(|claim| claim.name == member.name)
            });
        if is_for_same_locks { Some(leases.to_vec()) } else { None }
    }

    /// Applies a duplicate to the persistent leases that it repeats.
    ///
    /// A duplicate is a new request for them, whereas a retry has the ids of an earlier one.
    pub(super) fn update_persistent_leases(
        &mut self,
        request: &FingerprintedAcquire<'_>,
        existing: &ExistingLeases,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let first = request.claims().first().must_exist().ok_or(Rejection::ClaimsInvalid)?;
        let subject = Subject::Lease(first.lease_id);
        let is_retry =
            self.find_original(request.request_id, subject, request.fingerprint)?.is_some();

        // A retry has passed these checks before, and must not undo a later change of the TTL.
        if !is_retry {
            match existing {
                // Having the lock does not exempt the request from the order of builds.
                ExistingLeases::Held(_) => self.check_duplicate_build_order(request)?,
                ExistingLeases::Waiting(_) if request.may_queue(ctx.rules) => {}
                // The holder does not have the locks yet, and this request does not wait.
                ExistingLeases::Waiting(_) => return Err(self.rejection_for_missing_lock(request)),
            }
            self.check_dedup_capacity(request.request_id)?;
            // The request creates no lease. A tombstone for its unused lease id, as if that had
            // been released at once, lets its retry be recognized.
            self.record_without_lease(request, first, EndReason::Released);

            // The default TTL is only for new leases.
            let holder_ttl = match request.holder_ttl() {
                NewHolderTtl::Default => NewHolderTtl::Keep,
                ttl => ttl,
            };
            if let Some(holder) = request.holder().must_exist() {
                self.extend_holder_for(&holder.id, holder_ttl, request.claims());
            }
        }

        match existing {
            ExistingLeases::Held(leases) => self.update_held(request, leases, is_retry, ctx),
            ExistingLeases::Waiting(leases) => self.update_waiting(request, leases, is_retry, ctx),
        }
    }

    /// Rejects a duplicate with an older build than the lock was granted.
    pub(super) fn check_duplicate_build_order(&self, request: &Acquire) -> Result<(), Rejection> {
        for claim in request.claims() {
            self.check_join_build_order(request, &claim.name)?;
        }
        Ok(())
    }

    /// Renews held persistent leases, and marks their grants as received by a client. Unless the
    /// request is a retry, also replaces their owner, metadata and maximum hold time.
    fn update_held(
        &mut self,
        request: &Acquire,
        leases: &[LeaseId],
        is_retry: bool,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let options = request.options().must_exist().ok_or(Rejection::ClaimsInvalid)?;
        let now = self.now();
        let rules = self.rules();

        // A request restates the lifetime of the leases, so omitting the maximum hold time removes
        // it. The maximum stays if the request only uses locks that its holder already has, or if
        // it specifies no TTL either, and thus says nothing about the lifetime.
        let keeps_end = request.only_if_held() || request.holder_ttl() == NewHolderTtl::Default;
        let end = match options.max_hold {
            Some(max_hold) => NewEnd::After(max_hold),
            None if keeps_end => NewEnd::Keep,
            None => NewEnd::Never,
        };

        for &lease_id in leases {
            // A retry must not undo what a later request has changed.
            if !is_retry {
                self.edit_lease(lease_id, ctx, |lease| {
                    lease.restate(request, rules);
                    lease.set_latest_end(end, now);
                    lease.change_options(|own| {
                        own.except.clone_from(&options.except);
                        own.covers_below = options.covers_below;
                        own.adopt_build(options, rules);
                    });
                });
            }
            // The renewal also marks the grant as received.
            self.renew(lease_id, ctx)?;

            // `adopt_build` has copied the request's build number to the lease. Store it on the
            // lock too, which then rejects older builds. Older feature levels store the lease's
            // number instead, even for a retry.
            if !rules.stores_requested_builds() {
                self.record_build(lease_id, ctx);
            } else if !is_retry {
                self.record_requested_build(lease_id, options, ctx);
            }
        }

        // A client adds the reported wait to its local lease deadline, and this request did not
        // wait (P3 in `docs/guarantees.md`).
        let grants = leases.iter().filter_map(|lease_id| {
            let mut grant = self.grant(*lease_id).must_exist()?;
            grant.waited_ms = 0;
            Some(grant)
        });
        Ok(request.granted(grants))
    }

    /// Updates waiting persistent leases, which keep their queue positions. An earlier client of
    /// the same named holder may still wait for them, so they keep the later of their own deadline
    /// and the request's.
    fn update_waiting(
        &mut self,
        request: &Acquire,
        leases: &[LeaseId],
        is_retry: bool,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let first_id = *leases.first().must_exist().ok_or(Rejection::ClaimsInvalid)?;
        let now = self.now();
        let rules = self.rules();

        // The leader attaches this waiter next. If the request ends before that, the wait ends
        // after the grace period, which is at least the default so that it covers a failover.
        let is_detached = !request.is_background() && !self.table().attached.contains(&first_id);
        let grace_end = now.plus_ms(request.grace.ms().max(GRACE_MS_DEFAULT));

        for &lease_id in leases {
            // Only the first lease of a group is attached or detached.
            let grace_until =
                if is_detached && lease_id == first_id { Some(grace_end) } else { None };
            self.edit_lease(lease_id, ctx, |lease| {
                // A retry must not undo what a later request has changed.
                if is_retry {
                    lease.extend_wait(request, now);
                } else {
                    lease.restate_wait(request, grace_until, now, rules);
                }
            });
        }

        // Only report the queue positions. Attaching here would cancel the grace period set above.
        let attaches = false;
        self.resume(first_id, attaches, ctx)
    }

    /// The rejection of a request that does not wait, for the first lock that its holder lacks.
    fn rejection_for_missing_lock(&self, request: &Acquire) -> Rejection {
        // A waiter that could join all its locks violates invariant 21, which no import checks.
        let missing =
            request.claims().iter().find(|claim| self.joined_by(request, claim).is_none());
        let Some(claim) = missing else { return Rejection::ClaimsInvalid };
        self.unavailable(request, claim, self.lock_of(claim, None))
    }
}

impl Lease {
    /// Lets a waiter wait at least as long as the retry of a duplicate does.
    fn extend_wait(&mut self, request: &Acquire, now: LeaseTime) {
        if let LeaseState::Waiting(waiting) = &mut self.state
            && !request.is_background()
        {
            waiting.wait_until = waiting.wait_until.max(request.wait_until(now));
        }
    }

    /// Copies the deadlines and the options of a duplicate to a waiter.
    fn restate_wait(
        &mut self,
        request: &Acquire,
        grace_until: Option<LeaseTime>,
        now: LeaseTime,
        rules: Rules,
    ) {
        // Only a corrupt snapshot can list a held lease as part of a waiting request.
        let LeaseState::Waiting(waiting) = &mut self.state else { return };
        let wait_until = request.wait_until(now);
        // Another job may still be waiting, so the wait is not shortened, except at older feature
        // levels.
        waiting.wait_until = if rules.has_safe_duplicates() {
            waiting.wait_until.max(wait_until)
        } else {
            wait_until
        };
        waiting.grace_until = grace_until;

        // A client adds the reported wait to its local lease deadline, so the grant must not report
        // a longer wait than the latest of its clients had (P3 in `docs/guarantees.md`).
        // The history shows the whole wait.
        let earlier_wait_ms = if rules.records_waits() { self.queued_ms(now) } else { 0 };
        self.acquired_at = now;
        self.restate(request, rules);

        // The request's options replace the waiter's. But if it specifies neither a TTL nor a
        // maximum hold time, it says nothing about its lifetime, so the previous maximum stays.
        self.change_options(|own| {
            let old_max_hold = own.max_hold;
            *own = request.options().cloned().unwrap_or_default();
            own.earlier_wait_ms = earlier_wait_ms;
            if request.holder_ttl() == NewHolderTtl::Default {
                own.max_hold = own.max_hold.or(old_max_hold);
            }
        });
    }

    /// Copies from a duplicate all fields that do not affect the grant decision.
    fn restate(&mut self, request: &Acquire, rules: Rules) {
        self.owner = request.owner.clone();
        self.metadata = self.metadata_after(request);
        self.grace = request.grace;

        // Another job may rely on the lock-delay, so a request that only joins or that specifies
        // none does not shorten it. At older feature levels, specifying none removes it.
        if let Some(claim) = request.claims().iter().find(|claim| claim.name == self.name) {
            let is_unspecified = claim.lock_delay == LockDelay::NONE && rules.has_safe_duplicates();
            self.lock_delay = if request.only_if_held() || is_unspecified {
                self.lock_delay.max(claim.lock_delay)
            } else {
                claim.lock_delay
            };
        }

        // A pinned lease is exempt from its holder's TTL. A request without a TTL leaves that as
        // is.
        let is_pinned = match request.holder_ttl() {
            NewHolderTtl::Keep | NewHolderTtl::Default => {
                self.role().is_some_and(HolderRole::is_pinned)
            }
            ttl => ttl == NewHolderTtl::Exempt,
        };
        self.set_role(HolderRole::persistent(is_pinned, request.is_background()));
    }

    /// Returns the metadata after a duplicate. A user who extends a reservation does not need to
    /// restate its reason.
    fn metadata_after(&self, request: &Acquire) -> Metadata {
        let keeps_reason = request.holder_ttl() == NewHolderTtl::Exempt
            && request.metadata.get("reason").is_none();

        // The old reason is dropped if it does not fit into the new metadata.
        if keeps_reason
            && let Some(reason) = self.reason()
            && let Ok(with_reason) = request.metadata.with("reason", reason)
        {
            return with_reason;
        }
        request.metadata.clone()
    }

    /// The entry `reason` of its metadata.
    pub(crate) fn reason(&self) -> Option<&str> {
        self.metadata.get("reason")
    }
}

/// Returns the options that affect a request while it waits.
fn queueing_options(options: &AcquireOptions) -> AcquireOptions {
    AcquireOptions { max_hold: None, min_hold: None, earlier_wait_ms: 0, ..options.clone() }
}
