//! Repeats: a request for kept leases that its holder already has or awaits updates those leases
//! and creates none. A pipeline job can therefore be run again.
//!
//! A repeat has its own request id, which is recorded like any other (P7). A delayed *copy* of it
//! thus neither undoes a newer repeat, nor acquires the lock anew after a release.

use alloc::vec::Vec;

use crate::command::named::{NewEnd, NewHolderTtl, Role};
use crate::holder_table::Standing;
use crate::ids::{LeaseId, Metadata, Subject};
use crate::lease::{Lease, LeaseState};
use crate::level::LEVEL_OF_SAFE_REPEATS;
use crate::limits::GRACE_MS_DEFAULT;
use crate::lock_request::LockRequest;
use crate::machine::{ApplyStep, Machine};
use crate::outcome::{EndReason, Rejection, Ruling};
use crate::terms::Terms;
use crate::time::LockDelay;

/// What the holder has already of a request for kept leases.
pub(super) enum Kept {
    /// These leases hold the locks, in the order of the request.
    Held(Vec<LeaseId>),
    /// These leases wait for them. The first one stands for all.
    Waiting(Vec<LeaseId>),
}

impl Machine {
    pub(super) fn kept_before(&self, request: &LockRequest<'_>) -> Option<Kept> {
        if !request.link.as_ref()?.role.is_kept() {
            return None;
        }
        let holder = self.holder_of(request)?;
        let claims = request.claims();
        let kept = claims.iter().filter_map(|claim| self.newest_kept(holder, &claim.name));
        let held: Vec<LeaseId> = kept.take(request.needed()).collect();
        if held.len() == request.needed() {
            return Some(Kept::Held(held));
        }
        if request.take_over.is_some() || request.only_if_held {
            return None;
        }
        let mut waiters = holder.at(&claims.first()?.name, Standing::Waits);
        waiters.find_map(|lease_id| self.waits_for_same(lease_id, request)).map(Kept::Waiting)
    }

    /// All leases of a kept waiter's request, if that is for the same locks and is queued by the
    /// same terms.
    ///
    /// A foreground request does not replace a background one, which would then end with its
    /// connection. It waits beside it, and joins when that is granted.
    fn waits_for_same(&self, lease_id: LeaseId, request: &LockRequest<'_>) -> Option<Vec<LeaseId>> {
        let lease = self.table.leases.get(&lease_id)?;
        let in_line = |terms: &Terms| Terms { max_hold: None, min_hold: None, ..terms.clone() };
        let all = self.table.group(lease_id).cloned().unwrap_or_else(|| alloc::vec![lease_id]);
        let is_claimed = |id: &LeaseId| {
            let name = self.table.leases.get(id).map(|lease| &lease.name);
            request.claims().iter().any(|claim| Some(&claim.name) == name)
        };
        let would_replace = lease.is_background() && !request.is_background() && request.may_wait();
        let is_same = lease.is_kept()
            && !(would_replace && self.level >= LEVEL_OF_SAFE_REPEATS)
            && lease.terms().map(in_line) == request.terms.map(in_line)
            && all.len() == request.claims().len()
            && self.table.needed_by(lease_id) == request.needed()
            && all.iter().all(is_claimed);
        is_same.then_some(all)
    }

    pub(super) fn repeat_kept(
        &mut self,
        request: &LockRequest<'_>,
        kept: &Kept,
        step: &mut ApplyStep,
    ) -> Ruling {
        let claim = request.claims().first().ok_or(Rejection::ClaimsInvalid)?;
        let own = Subject::Lease(claim.lease_id);
        let is_copy = self.made_before(request.request_id, own, request.fingerprint)?.is_some();
        if !is_copy {
            if matches!(kept, Kept::Waiting(_)) && !request.may_wait() {
                return Err(self.in_the_way_of(request));
            }
            if matches!(kept, Kept::Held(_)) {
                self.repeat_is_in_order(request)?;
            }
            self.may_remember(request.request_id)?;
            self.remember_without_lease(request, claim, EndReason::Released);
            let holder_ttl = match request.holder_ttl {
                NewHolderTtl::Default => NewHolderTtl::Keep,
                ttl => ttl,
            };
            if let Some(link) = &request.link {
                self.extend_holder_for(&link.holder, holder_ttl, request.claims());
            }
        }
        match kept {
            Kept::Held(leases) => self.repeat_held(request, leases, is_copy, step),
            Kept::Waiting(leases) => self.repeat_waiting(request, leases, is_copy, step),
        }
    }

    /// Rejects a repeat with an older build than its lock was granted.
    pub(super) fn repeat_is_in_order(&self, request: &LockRequest<'_>) -> Result<(), Rejection> {
        request.claims().iter().try_for_each(|claim| self.join_is_in_order(request, &claim.name))
    }

    /// Renews and claims held kept leases. Unless the request is a copy, it also replaces their
    /// owner, metadata and end.
    fn repeat_held(
        &mut self,
        request: &LockRequest<'_>,
        leases: &[LeaseId],
        is_copy: bool,
        step: &mut ApplyStep,
    ) -> Ruling {
        let terms = request.terms.ok_or(Rejection::ClaimsInvalid)?;
        let keeps_end = request.only_if_held || request.holder_ttl == NewHolderTtl::Default;
        let unnamed = if keeps_end { NewEnd::Keep } else { NewEnd::Never };
        let end = terms.max_hold.map_or(unnamed, NewEnd::After);
        let Self { clock, level, .. } = *self;
        for lease_id in leases {
            if !is_copy {
                self.edit_lease(*lease_id, step, |lease| {
                    lease.restate(request, level);
                    lease.end_anew(end, clock);
                    lease.change_terms(|own| {
                        own.except.clone_from(&terms.except);
                        own.build = own.build.max(terms.build);
                    });
                });
            }
            self.renew(*lease_id, step)?;
            self.note_build(*lease_id, step);
        }
        // A client adds its wait to the time for which it trusts the lease, and this one has not waited (P3).
        let grants = leases.iter().filter_map(|lease_id| self.grant(*lease_id));
        Ok(request.granted(grants.map(|mut grant| {
            grant.waited_ms = 0;
            grant
        })))
    }

    /// Updates waiting kept leases, which keep their queue positions. Another job may still wait
    /// for them, so they keep the later of the two deadlines.
    fn repeat_waiting(
        &mut self,
        request: &LockRequest<'_>,
        leases: &[LeaseId],
        is_copy: bool,
        step: &mut ApplyStep,
    ) -> Ruling {
        let first = *leases.first().ok_or(Rejection::ClaimsInvalid)?;
        let Self { clock, level, .. } = *self;
        let wait_until = request.wait_until(clock);
        // The leader attaches the waiter next. If the call ends before that, the grace ends the wait.
        let is_detached = !request.is_background() && !self.table.attached.contains(&first);
        let grace_until = clock.plus_ms(request.grace.ms().max(GRACE_MS_DEFAULT));
        for lease_id in leases {
            self.edit_lease(*lease_id, step, |lease| {
                let LeaseState::Waiting(waiting) = &mut lease.state else { return };
                if is_copy {
                    if !request.is_background() {
                        waiting.wait_until = waiting.wait_until.max(wait_until);
                    }
                    return;
                }
                let is_safe = level >= LEVEL_OF_SAFE_REPEATS;
                waiting.wait_until =
                    if is_safe { waiting.wait_until.max(wait_until) } else { wait_until };
                waiting.grace_until = (is_detached && *lease_id == first).then_some(grace_until);
                // The grant must not report a longer wait than the newest of its clients had (P3).
                lease.acquired_at = clock;
                lease.restate(request, level);
                lease.change_terms(|own| {
                    let before =
                        core::mem::replace(own, request.terms.cloned().unwrap_or_default());
                    if request.holder_ttl == NewHolderTtl::Default {
                        own.max_hold = own.max_hold.or(before.max_hold);
                    }
                });
            });
        }
        self.resume(first, false, step)
    }

    /// The rejection of a request that does not wait, for the first lock that its holder lacks.
    fn in_the_way_of(&self, request: &LockRequest<'_>) -> Rejection {
        let mut lacking =
            request.claims().iter().filter(|it| self.joined_by(request, it).is_none());
        let Some(claim) = lacking.next() else { return Rejection::ClaimsInvalid };
        self.not_free(request, claim, self.lock_of(claim, None))
    }
}

impl Lease {
    /// Takes from a repeat everything that does not decide about the grant.
    fn restate(&mut self, request: &LockRequest<'_>, level: u16) {
        self.owner = request.owner.clone();
        self.metadata = self.metadata_after(request);
        self.grace = request.grace;
        if let Some(claim) = request.claims().iter().find(|claim| claim.name == self.name) {
            let names_none = claim.lock_delay == LockDelay::NONE && level >= LEVEL_OF_SAFE_REPEATS;
            let keeps_own = request.only_if_held || names_none;
            let least = if keeps_own { self.lock_delay } else { LockDelay::NONE };
            self.lock_delay = claim.lock_delay.max(least);
        }
        let is_pinned = match request.holder_ttl {
            NewHolderTtl::Keep | NewHolderTtl::Default => self.role().is_some_and(Role::is_pinned),
            ttl => ttl == NewHolderTtl::Exempt,
        };
        self.set_role(Role::kept(is_pinned, request.is_background()));
    }

    /// The metadata after a repeat. A person who extends a reservation need not restate its reason.
    fn metadata_after(&self, request: &LockRequest<'_>) -> Metadata {
        let keeps_reason =
            request.holder_ttl == NewHolderTtl::Exempt && reason_in(request.metadata).is_none();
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
