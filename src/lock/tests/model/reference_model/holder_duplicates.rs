//! Duplicates by name: a second request for persistent leases updates the first and creates none.

use oarlock_core::ids::LeaseId;
use oarlock_core::named::NewHolderTtl;
use oarlock_core::outcome::{EndReason, Grant, Rejection};

use super::acquire::granted;
use super::grant_waiters::CLAIM_MS_MIN;
use super::lease::{Kind, Lease, reason_in};
use super::request::{Options, Request};
use super::{CommandResult, ReferenceModel, ids_of};

impl ReferenceModel {
    /// Returns the persistent leases that a request duplicates. They all hold, or all wait.
    pub(super) fn duplicated_leases(&self, request: &Request) -> Option<Vec<LeaseId>> {
        let id = request.holder.as_ref()?;
        if !request.kind.is_persistent() {
            return None;
        }

        let claims = request.claims.iter();
        let held = claims.filter_map(|claim| self.held_persistent_leases(id, &claim.name).pop());
        let held = ids_of(held.take(request.needed()));
        if held.len() == request.needed() {
            return Some(held);
        }

        if request.take_over.is_some() || request.only_if_held {
            return None;
        }
        let own = self.own_leases(id, &request.claims[0].name);
        own.into_iter().find(|own| self.waits_for_same(own, request)).map(Lease::with_waiting_group)
    }

    /// Whether a lease waits for the same locks as the request, with the same queueing options.
    fn waits_for_same(&self, lease: &Lease, request: &Request) -> bool {
        if lease.holds() || !lease.kind.is_persistent() {
            return false;
        }

        // From level 7 on, a background wait is not turned into one that ends with a connection.
        let is_foreground_wait = request.may_wait() && !request.kind.is_background();
        if self.level >= 7 && lease.kind.is_background() && is_foreground_wait {
            return false;
        }

        let group = lease.with_waiting_group();
        without_hold_limits(&lease.options) == without_hold_limits(&request.options)
            && lease.needed == request.needed()
            && group.len() == request.claims.len()
            && group.iter().all(|id| request.claims_lock(&self.lease(*id).name))
    }

    pub(super) fn update_duplicated(
        &mut self,
        request: &Request,
        leases: &[LeaseId],
    ) -> CommandResult {
        let are_held = self.lease(leases[0]).holds();
        let is_retry = self.original_lease(request)?.is_some();
        if !is_retry {
            self.check_duplicate(request, are_held)?;
            self.record_without_lease(request, EndReason::Released);

            let ttl = match request.holder_ttl {
                NewHolderTtl::Default => NewHolderTtl::Keep,
                ttl => ttl,
            };
            self.restart_ttl(
                request.holder.as_ref().expect("the request has a holder"),
                ttl,
                Some(request),
            );
        }

        if are_held {
            self.update_held(request, leases, is_retry)
        } else {
            self.update_waiting(request, leases, is_retry)
        }
    }

    fn check_duplicate(&self, request: &Request, are_held: bool) -> Result<(), Rejection> {
        if are_held {
            for claim in &request.claims {
                self.check_build_of_join(&claim.name, &request.options)?;
            }
        } else if !self.may_queue(request) {
            let mut claims = request.claims.iter();
            return Err(
                match claims.find(|claim| !self.may_join(&self.new_lease(request, claim))) {
                    Some(missing) => self.unavailable(&missing.name, &request.options),
                    None => Rejection::ClaimsInvalid,
                },
            );
        }
        self.check_dedup_capacity(request.request_id)
    }

    /// Renews held leases. Unless the request is a retry, it also replaces their details.
    fn update_held(
        &mut self,
        request: &Request,
        leases: &[LeaseId],
        is_retry: bool,
    ) -> CommandResult {
        let keeps_end = request.only_if_held || request.holder_ttl == NewHolderTtl::Default;
        for id in leases {
            if !is_retry {
                let mut lease = self.restated(*id, request);
                if request.options.max_hold.is_some() || !keeps_end {
                    lease.set_latest_end(
                        request.options.max_hold.map(|max| self.clock.plus_ms(max.ms)),
                    );
                }
                lease.options.except.clone_from(&request.options.except);
                lease.options.covers_below = request.options.covers_below;
                self.adopt_build(&mut lease.options, &request.options);
                self.replace_lease(lease);
            }
            self.renew(*id)?;

            // From level 8 on, only the request decides on the stored build, and only once.
            if self.level < 8 {
                self.record_build(*id);
            } else if !is_retry {
                self.record_build_in(*id, &request.options);
            }
        }

        // A client adds the reported wait to its deadline, and this request did not wait (P3).
        let grants = leases.iter().map(|id| Grant { waited_ms: 0, ..self.grant(*id) });
        Ok(granted(request, grants.collect()))
    }

    /// A held lease takes the build of a duplicate. Below level 8, it keeps a higher one of the same
    /// pipeline.
    fn adopt_build(&mut self, own: &mut Options, requested: &Options) {
        let changes_pipeline = requested.build.is_some() && requested.pipeline != own.pipeline;
        self.reach_if(changes_pipeline && own.build > requested.build, "changed its pipeline");
        let replaces_any = self.level >= 8 && requested.build.is_some();
        if replaces_any || changes_pipeline || requested.build > own.build {
            own.build = requested.build;
            own.pipeline.clone_from(&requested.pipeline);
        }
    }

    /// Updates waiting leases, which keep their queue positions.
    fn update_waiting(
        &mut self,
        request: &Request,
        leases: &[LeaseId],
        is_retry: bool,
    ) -> CommandResult {
        let is_background = request.kind.is_background();
        let is_detached = !is_background && !self.is_attached(self.lease(leases[0]));
        let grace_until = self.clock.plus_ms(request.grace_ms.max(CLAIM_MS_MIN));
        let requested_until = request.wait_until(self.clock);

        for id in leases {
            let mut lease = self.lease(*id).clone();
            let later_until = lease.waiting().until.max(requested_until);
            if is_retry {
                if !is_background {
                    lease.waiting_mut().until = later_until;
                }
                self.replace_lease(lease);
                continue;
            }

            let earlier_max_hold = lease.options.max_hold;
            let waited_ms = lease.options.earlier_wait_ms + self.clock.ms_since(lease.requested_at);
            lease = self.restated(*id, request);
            lease.requested_at = self.clock;
            lease.options = request.options.clone();
            if self.level >= 10 {
                lease.options.earlier_wait_ms = waited_ms;
            }
            if request.holder_ttl == NewHolderTtl::Default {
                lease.options.max_hold = lease.options.max_hold.or(earlier_max_hold);
            }

            // From level 7 on, a duplicate never shortens the wait of another job.
            let waiting = lease.waiting_mut();
            waiting.until = if self.level >= 7 { later_until } else { requested_until };
            waiting.grace_until = (is_detached && *id == leases[0]).then_some(grace_until);
            self.replace_lease(lease);
        }
        self.resume(leases[0], false)
    }

    /// Returns a lease with those details of a duplicate that do not affect the grant decision.
    fn restated(&self, id: LeaseId, request: &Request) -> Lease {
        let before = self.lease(id);
        let mut lease = Lease {
            owner: request.owner.clone(),
            metadata: request.metadata.clone(),
            grace_ms: request.grace_ms,
            ..before.clone()
        };

        // A user who extends a reservation does not need to restate its reason.
        if request.holder_ttl == NewHolderTtl::Exempt
            && reason_in(&request.metadata).is_none()
            && let Some(reason) = before.reason()
            && let Ok(metadata) = request.metadata.with("reason", reason)
        {
            lease.metadata = metadata;
        }

        let claim = request.claims.iter().find(|claim| claim.name == before.name);
        lease.lock_delay = claim.expect("the request names the lock").lock_delay;
        if request.only_if_held || (self.level >= 7 && lease.lock_delay.ms() == 0) {
            lease.lock_delay = lease.lock_delay.max(before.lock_delay);
        }

        let is_pinned = match request.holder_ttl {
            NewHolderTtl::Keep | NewHolderTtl::Default => before.kind.is_pinned(),
            ttl => ttl == NewHolderTtl::Exempt,
        };
        lease.kind = Kind::Persistent { is_pinned, is_background: request.kind.is_background() };
        lease
    }
}

fn without_hold_limits(options: &Options) -> Options {
    Options { max_hold: None, min_hold_ms: None, earlier_wait_ms: 0, ..options.clone() }
}
