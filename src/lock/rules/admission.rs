//! Decides about a new request for locks, and changes nothing.
//!
//! A request is granted at once only if it overtakes no waiter (P8). Only a re-acquire passes the queue. This file decides
//! whether a lock has room for a new request, `settle` whether it has room for a waiter.

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::command::{Acquire, AcquireAs, Claim, LeaseTerm};
use crate::ids::{LeaseId, LockName, Subject};
use crate::level::{LEVEL_OF_BOUNDED_QUEUES, LEVEL_OF_NEW_LIMITS, LEVEL_OF_TAKEN_TERMS};
use crate::limits::count;
use crate::lock_request::LockRequest;
use crate::locks::Lock;
use crate::machine::Machine;
use crate::outcome::{Contention, Frozen, HOLDERS_SHOWN_MAX, Rejection};
use crate::slab::Place;
use crate::terms::Terms;
use crate::turns::Turn;

/// What happens to a request that is not rejected.
#[derive(PartialEq, Eq)]
pub(crate) enum Decision {
    Grant,
    /// Some of several locks are enough, and those of these claims are free.
    GrantOnly(Vec<Claim>),
    Queue,
    /// The request adds a lease to the grant that its session holds by this lease.
    Share(LeaseId),
    /// The holders end. The request is granted if the lock is open then, and otherwise waits at the front.
    TakeOver {
        is_open: bool,
    },
}

impl Machine {
    /// Decides about a new request. `place` is that of its only lock, if the caller knows it.
    pub(crate) fn decide(
        &self,
        request: &LockRequest<'_>,
        place: Option<Place>,
    ) -> Result<Decision, Rejection> {
        self.may_remember(request.request_id)?;
        if let LeaseTerm::Session(session_id) = request.term {
            self.known_session(session_id)?;
        }
        if request.only_if_held {
            self.holds_enough(request)?;
            self.has_an_end(request)?;
        }
        let may_share = request.alone().is_some() || self.level >= LEVEL_OF_TAKEN_TERMS;
        let held = match (request.term, request.claims()) {
            (LeaseTerm::Session(session_id), [claim]) if may_share => {
                self.held_already(session_id, claim, self.lock_of(claim, place))
            }
            _ => None,
        };
        let decision = match held {
            Some(lease_id) => Decision::Share(lease_id),
            None => self.decide_locks(request, place)?,
        };
        let is_narrowed = matches!(decision, Decision::GrantOnly(_));
        let leases = if is_narrowed { request.needed() } else { request.claims().len() };
        if let LeaseTerm::Session(session_id) = request.term {
            self.session_has_room(session_id, leases)?;
        }
        if let Some(link) = &request.link {
            self.holder_has_room(&link.holder, leases)?;
        }
        self.leases_have_room(leases)?;
        Ok(decision)
    }

    /// Whether a request is plain, and [`Self::decide`] grants it a lock without holders, waiters or other state.
    pub(crate) fn takes_unused_lock(&self, request: &LockRequest<'_>) -> bool {
        request.is_plain()
            && self.table.locks.freezes == 0
            && self.tokens_left() > 0
            && self.limits.holders_max > 0
            && self.may_remember(request.request_id).is_ok()
            && self.leases_have_room(1).is_ok()
    }

    /// Decides from the locks whether the request is granted at once or waits.
    fn decide_locks(
        &self,
        request: &LockRequest<'_>,
        place: Option<Place>,
    ) -> Result<Decision, Rejection> {
        let claims = request.claims();
        if self.tokens_left() < count(request.needed()) {
            return Err(Rejection::TokensExhausted);
        }
        if request.is_freeze() {
            self.freezes_have_room()?;
        }
        self.no_recent_tick(request)?;
        let joins = |claim: &&Claim| self.joined_by(request, claim).is_some();
        if let (Some(take_over), [claim]) = (request.take_over, claims) {
            return self.decide_take_over(request, take_over, claim, self.lock_of(claim, place));
        }
        let decide = |claim: &Claim| self.decide_claim(request, claim, self.lock_of(claim, place));
        if request.is_any() {
            let is_free = |claim: &&Claim| !joins(claim) && decide(claim) == Ok(Decision::Grant);
            let free = claims.iter().filter(joins).chain(claims.iter().filter(is_free));
            // The client knows the request by its first leases, whichever locks these hold.
            let chosen = claims.iter().take(request.needed()).zip(free);
            let narrowed: Vec<Claim> = chosen
                .map(|(first, free)| Claim { lease_id: first.lease_id, ..free.clone() })
                .collect();
            if narrowed.len() == request.needed() {
                return Ok(Decision::GrantOnly(narrowed));
            }
        }
        let mut waits = false;
        for claim in claims {
            waits |= matches!(decide(claim)?, Decision::Queue);
        }
        if waits {
            // The request also waits in the queues of the locks that it could have had at once.
            let checks_all = self.level >= LEVEL_OF_BOUNDED_QUEUES;
            for claim in claims.iter().filter(|claim| checks_all || joins(claim)) {
                self.queue_has_room(request, claim, self.lock_of(claim, place))?;
            }
        }
        // A request for any of several locks waits for no single one.
        if waits && !request.is_any() {
            self.no_deadlock(request)?;
        }
        Ok(if waits { Decision::Queue } else { Decision::Grant })
    }

    /// The lock of a claim, from its place if that is known.
    pub(crate) fn lock_of(&self, claim: &Claim, place: Option<Place>) -> &Lock {
        let place = place.or_else(|| self.table.locks.find(&claim.name));
        place.and_then(|place| self.table.locks.at(place)).unwrap_or(Lock::free())
    }

    /// Decides whether a claim is granted or queued, from the holders of its lock, its queue and the freezes that cover it.
    fn decide_claim(
        &self,
        request: &LockRequest<'_>,
        claim: &Claim,
        lock: &Lock,
    ) -> Result<Decision, Rejection> {
        if self.anchor_for(request, claim).is_some() {
            return self.decide_join(request, claim, lock);
        }
        self.admits(request, claim, lock)?;
        let is_frozen = self.table.is_frozen(&claim.name, request.terms);
        let compatible = !is_frozen
            && self.turn(lock, None) == Turn::New
            && lock.rare().closed_until.is_none()
            && lock.other_limit(claim.mode).is_none()
            && lock.has_room_for(claim.mode);
        let room = lock.holders.len() < self.limits.holders_max;
        if compatible && room {
            return Ok(Decision::Grant);
        }
        if request.may_wait() {
            return self.queue_has_room(request, claim, lock).map(|()| Decision::Queue);
        }
        if compatible {
            return Err(Rejection::HoldersFull { limit: count(self.limits.holders_max) });
        }
        Err(self.not_free(request, claim, lock))
    }

    /// Decides whether a claim joins the grant of its holder now, or waits until it can.
    fn decide_join(
        &self,
        request: &LockRequest<'_>,
        claim: &Claim,
        lock: &Lock,
    ) -> Result<Decision, Rejection> {
        self.join_is_in_order(request, &claim.name)?;
        if self.joined_by(request, claim).is_some() {
            return Ok(Decision::Grant);
        }
        // A waiting kept lease has no role that would restrict it to joining.
        if request.may_wait() && !(request.only_if_held && request.is_kept()) {
            return self.queue_has_room(request, claim, lock).map(|()| Decision::Queue);
        }
        Err(Rejection::LockHeld(Box::new(self.contention(&claim.name, lock))))
    }

    /// Rejects a claim with an older build than its lock has, or with another permit limit if it cannot wait.
    pub(crate) fn admits(
        &self,
        request: &LockRequest<'_>,
        claim: &Claim,
        lock: &Lock,
    ) -> Result<(), Rejection> {
        let may_change_limit = request.may_wait() && self.level >= LEVEL_OF_NEW_LIMITS;
        if let Some(limit) = lock.other_limit(claim.mode)
            && !may_change_limit
        {
            return Err(Rejection::PermitLimitDiffers { limit: u64::from(limit) });
        }
        request.terms.map_or(Ok(()), |terms| self.no_newer_build(&claim.name, lock, terms))
    }

    /// Rejects a claim that would wait beyond the limits of its queue.
    pub(crate) fn queue_has_room(
        &self,
        request: &LockRequest<'_>,
        claim: &Claim,
        lock: &Lock,
    ) -> Result<(), Rejection> {
        if lock.queue.len() >= self.limits.queue_length_max {
            return Err(Rejection::QueueFull { limit: count(self.limits.queue_length_max) });
        }
        request.terms.map_or(Ok(()), |terms| self.builds_have_room(&claim.name, lock, terms))
    }

    /// The rejection of a claim that a freeze or other clients keep from its lock.
    pub(crate) fn not_free(
        &self,
        request: &LockRequest<'_>,
        claim: &Claim,
        lock: &Lock,
    ) -> Rejection {
        let others = self.contention(&claim.name, lock);
        if self.table.is_frozen(&claim.name, request.terms) {
            let freezes = self.freezes_over(&claim.name);
            return Rejection::Frozen(Box::new(Frozen { lock: others, freezes }));
        }
        Rejection::LockHeld(Box::new(others))
    }

    pub(crate) fn contention(&self, name: &LockName, lock: &Lock) -> Contention {
        Contention {
            name: name.clone(),
            holders: self.holders(lock, HOLDERS_SHOWN_MAX),
            holder_count: count(lock.holders.len()),
            queue_length: count(lock.queue.len()),
            closed_until: lock.rare().closed_until,
        }
    }

    /// Whether a request would get its locks at this moment.
    pub fn would_grant(&self, asked: &AcquireAs) -> Result<bool, Rejection> {
        let request = LockRequest::from(asked);
        Ok(self.decide(&request, None)? != Decision::Queue && request.is_valid())
    }

    /// Returns how many clients wait for the lock, if the request is new and would not get it now. A session may hold the
    /// lock already, so its requests are not looked at.
    pub fn waiters_ahead(&self, acquire: &Acquire) -> Option<usize> {
        let place = self.table.locks.find(&acquire.name)?;
        let is_known = self.is_known(Subject::Lease(acquire.lease_id))
            || self.memory.by_request(acquire.request_id).is_some();
        if is_known
            || matches!(acquire.term, LeaseTerm::Session(_))
            || self.decide(&acquire.into(), Some(place)) == Ok(Decision::Grant)
        {
            return None;
        }
        self.table.locks.get(&acquire.name).map(|lock| lock.queue.len())
    }

    /// Whether a freeze keeps a request with these terms from a lock, and the newer build that does.
    pub fn kept_out(&self, name: &LockName, terms: &Terms) -> (bool, Option<u64>) {
        let lock = self.table.locks.get(name);
        let newer = lock.and_then(|lock| match self.no_newer_build(name, lock, terms) {
            Err(Rejection::Superseded { build }) => Some(build),
            _ => None,
        });
        (self.table.is_frozen(name, Some(terms)), newer)
    }
}
