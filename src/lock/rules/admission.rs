//! Admission: decides whether a new request is granted, queued or rejected.
//!
//! Nothing here modifies the state, so a rejection has no side effects and read-only queries can
//! use the same logic. A request is granted immediately only if it overtakes no waiter (P8); a
//! re-acquire bypasses the queue. [`super::grant_waiters`] makes the corresponding decision for
//! requests that are already queued.

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::collections::slab::SlotId;
use crate::machine::Machine;
use crate::rules::next_waiter::NextWaiter;
use crate::state::lock_table::Lock;
use crate::types::acquire_options::AcquireOptions;
use crate::types::command::{Acquire, Claim, LeaseLifetime};
use crate::types::feature_level::{
    LEVEL_OF_BOUNDED_QUEUES, LEVEL_OF_INHERITED_OPTIONS, LEVEL_OF_NEW_LIMITS,
};
use crate::types::ids::{LeaseId, LockName, Subject};
use crate::types::limits::count;
use crate::types::outcome::{Contention, FrozenLock, HOLDERS_SHOWN_MAX, Rejection};

/// What the state machine does with an acquire that it does not reject: grant the lock, queue the
/// request, join an existing grant, or take the lock over.
#[derive(PartialEq, Eq)]
pub(crate) enum Decision {
    Grant,
    /// Grants an any-of request these claims, whose locks are available.
    GrantOnly(Vec<Claim>),
    Queue,
    /// Re-acquire: adds a lease to the grant that the session holds through this lease.
    Share(LeaseId),
    /// Force-releases the holders. The request is granted if `is_open`, and otherwise queued at the
    /// front.
    TakeOver {
        is_open: bool,
    },
}

impl Decision {
    /// Whether the request gets its locks without queueing.
    pub(crate) fn is_granted(&self) -> bool {
        !matches!(self, Self::Queue | Self::TakeOver { is_open: false })
    }
}

impl Machine {
    /// Makes the admission decision for a new request. `slot_id` is the slot of its only lock, if
    /// the caller knows it.
    pub(crate) fn decide(
        &self,
        request: &Acquire,
        slot_id: Option<SlotId>,
    ) -> Result<Decision, Rejection> {
        self.check_dedup_capacity(request.request_id)?;
        if let LeaseLifetime::Session(session_id) = request.lifetime {
            self.known_session(session_id)?;
        }
        if request.only_if_held() {
            self.check_holder_has_locks(request)?;
            self.check_has_expiry(request)?;
        }
        let may_share = request.single().is_some() || self.level >= LEVEL_OF_INHERITED_OPTIONS;
        let held = match (request.lifetime, request.claims()) {
            (LeaseLifetime::Session(session_id), [claim]) if may_share => {
                self.held_already(session_id, claim, self.lock_of(claim, slot_id))
            }
            _ => None,
        };
        let decision = match held {
            Some(lease_id) => Decision::Share(lease_id),
            None => self.decide_locks(request, slot_id)?,
        };
        let is_narrowed = matches!(decision, Decision::GrantOnly(_));
        let leases = if is_narrowed { request.needed() } else { request.claims().len() };
        if let LeaseLifetime::Session(session_id) = request.lifetime {
            self.check_session_lease_capacity(session_id, leases)?;
        }
        if let Some(holder) = request.holder() {
            self.check_holder_capacity(&holder.id, leases)?;
        }
        self.check_lease_capacity(leases)?;
        Ok(decision)
    }

    /// Decides from the state of the locks whether the request is granted immediately or queued.
    fn decide_locks(
        &self,
        request: &Acquire,
        slot_id: Option<SlotId>,
    ) -> Result<Decision, Rejection> {
        let claims = request.claims();
        if self.tokens_left() < count(request.needed()) {
            return Err(Rejection::TokensExhausted);
        }
        if request.is_freeze() {
            self.check_freeze_capacity()?;
        }
        self.check_no_recent_tick(request)?;
        let joins = |claim: &&Claim| self.joined_by(request, claim).is_some();
        if let (Some(take_over), [claim]) = (request.take_over(), claims) {
            return self.decide_take_over(request, take_over, claim, self.lock_of(claim, slot_id));
        }
        let decide =
            |claim: &Claim| self.decide_claim(request, claim, self.lock_of(claim, slot_id));
        if request.is_any() {
            let is_free = |claim: &&Claim| !joins(claim) && decide(claim) == Ok(Decision::Grant);
            let free = claims.iter().filter(joins).chain(claims.iter().filter(is_free));
            // The client identifies the request by its first lease ids, so the chosen locks are
            // assigned to those.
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
            // The request also joins the queues of the locks that are available now.
            let checks_all = self.level >= LEVEL_OF_BOUNDED_QUEUES;
            for claim in claims.iter().filter(|claim| checks_all || joins(claim)) {
                self.check_queue_capacity(request, claim, self.lock_of(claim, slot_id))?;
            }
        }
        // An any-of request does not depend on any single lock.
        if waits && !request.is_any() {
            self.check_no_deadlock(request)?;
        }
        Ok(if waits { Decision::Queue } else { Decision::Grant })
    }

    /// Returns the lock of a claim, using its slot if that is known.
    pub(crate) fn lock_of(&self, claim: &Claim, slot_id: Option<SlotId>) -> &Lock {
        let slot_id = slot_id.or_else(|| self.table.locks.find(&claim.name));
        slot_id.and_then(|slot_id| self.table.locks.at(slot_id)).unwrap_or(Lock::free())
    }

    /// Decides whether a claim is granted or queued, from the holders of its lock, its queue and
    /// the freezes that cover it.
    fn decide_claim(
        &self,
        request: &Acquire,
        claim: &Claim,
        lock: &Lock,
    ) -> Result<Decision, Rejection> {
        if self.anchor_for(request, claim).is_some() {
            return self.decide_join(request, claim, lock);
        }
        self.admits(request, claim, lock)?;
        let is_frozen = self.table.is_frozen(&claim.name, request.options());
        let compatible = !is_frozen
            && self.next_waiter(lock, None) == NextWaiter::New
            && lock.extras().closed_until.is_none()
            && lock.other_limit(claim.mode).is_none()
            && lock.is_compatible(claim.mode);
        let has_capacity = lock.holders.len() < self.limits.holders_max;
        if compatible && has_capacity {
            return Ok(Decision::Grant);
        }
        if request.may_wait() {
            return self.check_queue_capacity(request, claim, lock).map(|()| Decision::Queue);
        }
        if compatible {
            return Err(Rejection::HoldersFull { limit: count(self.limits.holders_max) });
        }
        Err(self.unavailable(request, claim, lock))
    }

    /// Decides whether a claim joins the grant of its holder now, or waits until it can.
    fn decide_join(
        &self,
        request: &Acquire,
        claim: &Claim,
        lock: &Lock,
    ) -> Result<Decision, Rejection> {
        self.check_join_build_order(request, &claim.name)?;
        if self.joined_by(request, claim).is_some() {
            return Ok(Decision::Grant);
        }
        // A waiting kept lease has no role that would restrict it to joining.
        if request.may_wait() && !(request.only_if_held() && request.is_kept()) {
            return self.check_queue_capacity(request, claim, lock).map(|()| Decision::Queue);
        }
        Err(Rejection::LockHeld(Box::new(self.contention(&claim.name, lock))))
    }

    /// Rejects a claim whose build is superseded, or that specifies a different permit limit and
    /// cannot wait.
    pub(crate) fn admits(
        &self,
        request: &Acquire,
        claim: &Claim,
        lock: &Lock,
    ) -> Result<(), Rejection> {
        let may_change_limit = request.may_wait() && self.level >= LEVEL_OF_NEW_LIMITS;
        if let Some(limit) = lock.other_limit(claim.mode)
            && !may_change_limit
        {
            return Err(Rejection::PermitLimitDiffers { limit: u64::from(limit) });
        }
        request
            .options()
            .map_or(Ok(()), |options| self.check_no_newer_build(&claim.name, lock, options))
    }

    /// Rejects a claim if the queue of its lock is full.
    pub(crate) fn check_queue_capacity(
        &self,
        request: &Acquire,
        claim: &Claim,
        lock: &Lock,
    ) -> Result<(), Rejection> {
        if lock.queue.len() >= self.limits.queue_length_max {
            return Err(Rejection::QueueFull { limit: count(self.limits.queue_length_max) });
        }
        request
            .options()
            .map_or(Ok(()), |options| self.check_build_capacity(&claim.name, lock, options))
    }

    /// Returns the rejection for a claim that is blocked by a freeze or by other clients.
    pub(crate) fn unavailable(&self, request: &Acquire, claim: &Claim, lock: &Lock) -> Rejection {
        let others = self.contention(&claim.name, lock);
        if self.table.is_frozen(&claim.name, request.options()) {
            let freezes = self.freezes_over(&claim.name);
            return Rejection::Frozen(Box::new(FrozenLock { lock: others, freezes }));
        }
        Rejection::LockHeld(Box::new(others))
    }

    pub(crate) fn contention(&self, name: &LockName, lock: &Lock) -> Contention {
        Contention {
            name: name.clone(),
            holders: self.holders(lock, HOLDERS_SHOWN_MAX),
            holder_count: count(lock.holders.len()),
            queue_length: count(lock.queue.len()),
            closed_until: lock.extras().closed_until,
        }
    }

    /// Whether the request would be granted now, without queueing. Ticks are not considered.
    pub fn would_grant(&self, acquire: &Acquire) -> Result<bool, Rejection> {
        if acquire.holder().is_some() {
            return self.would_grant_to_holder(acquire);
        }
        Ok(self.decide(acquire, None)?.is_granted() && acquire.is_valid())
    }

    /// Whether a new plain acquire would get a grant of its own now.
    pub fn is_grantable(&self, acquire: &Acquire) -> bool {
        self.decide(acquire, None) == Ok(Decision::Grant)
    }

    /// Returns the queue length of the lock if a plain acquire is new and would not be granted now.
    /// Returns `None` for any other acquire, and for a request of a session, which may already hold
    /// the lock.
    pub fn waiters_ahead(&self, acquire: &Acquire) -> Option<usize> {
        let claim = acquire.plain_claim()?;
        let slot_id = self.table.locks.find(&claim.name)?;
        let is_known = self.is_known(Subject::Lease(claim.lease_id))
            || self.by_request(acquire.request_id).is_some();
        if is_known
            || matches!(acquire.lifetime, LeaseLifetime::Session(_))
            || self.decide(acquire, Some(slot_id)) == Ok(Decision::Grant)
        {
            return None;
        }
        self.table.locks.get(&claim.name).map(|lock| lock.queue.len())
    }

    /// Returns whether a freeze blocks a request with these options, and the newer build that
    /// supersedes it, if any.
    pub fn kept_out(&self, name: &LockName, options: &AcquireOptions) -> (bool, Option<u64>) {
        let lock = self.table.locks.get(name);
        let newer = lock.and_then(|lock| match self.check_no_newer_build(name, lock, options) {
            Err(Rejection::Superseded { build }) => Some(build),
            _ => None,
        });
        (self.table.is_frozen(name, Some(options)), newer)
    }
}
