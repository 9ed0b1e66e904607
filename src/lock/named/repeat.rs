//! Repeats by name: a request for kept leases that its holder has, or waits for, changes these and makes no others.
//!
//! The id of a repeat is remembered as that of any request (P7). So a late copy neither undoes a newer repeat, nor takes the
//! lock anew after a release.

use alloc::vec::Vec;

use crate::command::named::NewEnd;
use crate::holder_table::{NamedHolder, Standing};
use crate::ids::{LeaseId, LockName, Subject};
use crate::lease::{Lease, LeaseState};
use crate::limits::GRACE_MS_DEFAULT;
use crate::lock_request::LockRequest;
use crate::machine::{ApplyStep, Machine};
use crate::outcome::{EndReason, Ended, Rejection, Ruling};
use crate::requests::{Answer, RememberedEnd};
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

    /// The kept lease with which a holder has a lock.
    pub(crate) fn newest_kept(&self, holder: &NamedHolder, name: &LockName) -> Option<LeaseId> {
        let leases = holder.at(name, Standing::Holds);
        let newest = leases.filter_map(|lease_id| {
            let lease = self.table.leases.get(&lease_id)?;
            lease.role()?.is_kept().then_some((lease.acquired_at, lease_id))
        });
        newest.max().map(|(_, lease_id)| lease_id)
    }

    /// All leases of a kept waiter's request, if that is for the same locks and stands in line by the same terms.
    fn waits_for_same(&self, lease_id: LeaseId, request: &LockRequest<'_>) -> Option<Vec<LeaseId>> {
        let lease = self.table.leases.get(&lease_id)?;
        let in_line = |terms: &Terms| Terms { max_hold: None, min_hold: None, ..terms.clone() };
        let all = self.table.group(lease_id).cloned().unwrap_or_else(|| alloc::vec![lease_id]);
        let is_claimed = |id: &LeaseId| {
            let name = self.table.leases.get(id).map(|lease| &lease.name);
            request.claims().iter().any(|claim| Some(&claim.name) == name)
        };
        let is_same = lease.role()?.is_kept()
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
            self.may_remember(request.request_id)?;
            // The request makes no lease, so its own lease id is remembered as one that has ended.
            let ended = Ended {
                lease_id: claim.lease_id,
                name: claim.name.clone(),
                token: None,
                how: EndReason::Released,
                ended_at: self.clock,
            };
            let LockRequest { request_id, fingerprint, .. } = *request;
            self.memory.begin(request_id, own);
            let answer = Answer { request_id, fingerprint, end: RememberedEnd::Lease(ended) };
            self.memory.remember(answer, &self.limits, &mut self.changes);
            self.open_holder(request);
        }
        match kept {
            Kept::Held(leases) => self.repeat_held(request, leases, is_copy, step),
            Kept::Waiting(leases) => self.repeat_waiting(request, leases, is_copy, step),
        }
    }

    /// Renews and claims held kept leases. A new request gives them its texts and its end.
    fn repeat_held(
        &mut self,
        request: &LockRequest<'_>,
        leases: &[LeaseId],
        is_copy: bool,
        step: &mut ApplyStep,
    ) -> Ruling {
        let terms = request.terms.ok_or(Rejection::ClaimsInvalid)?;
        let unnamed = if request.only_if_held { NewEnd::Keep } else { NewEnd::Never };
        let end = terms.max_hold.map_or(unnamed, NewEnd::After);
        let clock = self.clock;
        for lease_id in leases {
            if !is_copy {
                self.edit_lease(*lease_id, step, |lease| {
                    lease.restate(request);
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

    /// Gives waiting kept leases the texts and the wait of a new request. A copy can only make the wait longer. The leases keep
    /// their places.
    fn repeat_waiting(
        &mut self,
        request: &LockRequest<'_>,
        leases: &[LeaseId],
        is_copy: bool,
        step: &mut ApplyStep,
    ) -> Ruling {
        let first = *leases.first().ok_or(Rejection::ClaimsInvalid)?;
        let clock = self.clock;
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
                waiting.wait_until = wait_until;
                waiting.grace_until = (is_detached && *lease_id == first).then_some(grace_until);
                // The grant must not report a longer wait than the newest of its clients had (P3).
                lease.acquired_at = clock;
                lease.restate(request);
                lease.change_terms(|own| *own = request.terms.cloned().unwrap_or_default());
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
    /// Takes from a repeated request what does not decide about the grant.
    fn restate(&mut self, request: &LockRequest<'_>) {
        self.owner = request.owner.clone();
        self.metadata = request.metadata.clone();
        self.grace = request.grace;
        if let Some(claim) = request.claims().iter().find(|claim| claim.name == self.name) {
            // A request that only goes on takes nothing away.
            let least = if request.only_if_held { self.lock_delay } else { LockDelay::NONE };
            self.lock_delay = claim.lock_delay.max(least);
        }
        self.relink(request.link.clone());
    }
}
