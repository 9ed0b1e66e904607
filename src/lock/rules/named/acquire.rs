//! The entry point for requests of named holders.
//!
//! Unless a request is a [duplicate](super::duplicate), its claims are adapted to the leases that
//! the holder already has, and it then follows the ordinary acquire path.

use alloc::borrow::Cow;
use alloc::vec::Vec;

use crate::machine::{ApplyContext, Machine};
use crate::rules::acquire_request::{FingerprintedAcquire, with_first_lease_ids};
use crate::rules::named::duplicate::ExistingLeases;
use crate::state::named_holder_table::{LeaseStatus, NamedHolder};
use crate::types::command::named::{AsHolder, HolderId, HolderRole, LeaseKind, NewHolderTtl};
use crate::types::command::{Acquire, Claim, Claims, LeaseLifetime, Mode};
use crate::types::ids::{LeaseId, LockName};
use crate::types::limits::{ENCLOSING_LEASES_MAX, count};
use crate::types::outcome::{CommandResult, Outcome, Rejection};

impl AsHolder {
    /// The TTL that the request gives its holder.
    pub fn ttl(&self) -> NewHolderTtl {
        match self.kind {
            LeaseKind::Persistent { ttl, .. } => ttl,
            LeaseKind::CommandScoped | LeaseKind::Inherited { .. } => NewHolderTtl::Keep,
        }
    }

    /// The leases of the commands that enclose one with an inherited name.
    pub fn enclosing(&self) -> &[LeaseId] {
        match &self.kind {
            LeaseKind::Inherited { enclosing } => enclosing,
            LeaseKind::Persistent { .. } | LeaseKind::CommandScoped => &[],
        }
    }

    /// The role of the requested leases, before it is adapted to each lock.
    pub(crate) fn role(&self) -> HolderRole {
        match self.kind {
            LeaseKind::Persistent { ttl, is_background } => {
                HolderRole::persistent(ttl == NewHolderTtl::Exempt, is_background)
            }
            LeaseKind::CommandScoped => HolderRole::CommandScoped,
            LeaseKind::Inherited { .. } => HolderRole::Inherited { enclosing: None },
        }
    }
}

impl Acquire {
    /// Whether the lifetime and the locks suit the kind of the leases.
    pub(crate) fn suits_holder(&self) -> bool {
        let Some(holder) = self.holder() else { return true };
        let is_command = matches!(self.lifetime, LeaseLifetime::Ttl(_)) && !self.is_freeze();
        match &holder.kind {
            LeaseKind::Persistent { .. } => self.lifetime == LeaseLifetime::Forever,
            LeaseKind::CommandScoped => is_command,
            LeaseKind::Inherited { enclosing } => {
                is_command && !holder.only_if_held && enclosing.len() <= ENCLOSING_LEASES_MAX
            }
        }
    }

    pub(crate) fn is_inherited(&self) -> bool {
        self.holder().is_some_and(|holder| holder.role().is_inherited())
    }

    pub(crate) fn is_persistent(&self) -> bool {
        self.holder().is_some_and(|holder| holder.role().is_persistent())
    }

    /// Whether the request is rejected unless its named holder already holds the locks.
    pub(crate) fn only_if_held(&self) -> bool {
        self.holder().is_some_and(|holder| holder.only_if_held)
    }

    pub(super) fn holder_ttl(&self) -> NewHolderTtl {
        self.holder().map_or(NewHolderTtl::Keep, AsHolder::ttl)
    }
}

impl Machine {
    /// Runs the acquire of a named holder.
    ///
    /// A named holder is all clients with one identity and name, which share their locks.
    pub(crate) fn acquire_as_holder(
        &mut self,
        request: &FingerprintedAcquire<'_>,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        // The request takes the modes in which the holder already has its locks, so that it does
        // not wait for that holder.
        let adapted = self.adapt_to_holder(request)?;
        let request = request.modified(&adapted);

        let outcome = match self.existing_persistent_leases(&request) {
            Some(existing) => self.update_persistent_leases(&request, &existing, ctx)?,
            None => self.acquire(&request, ctx)?,
        };
        if !request.is_background() {
            return Ok(outcome);
        }

        // A background request waits without a connection. A separate outcome tells the leader to
        // respond now, instead of waiting for the grant.
        Ok(match outcome {
            Outcome::Queued(positions) => Outcome::QueuedInBackground(positions.into_vec()),
            outcome => outcome,
        })
    }

    /// Whether the request of a named holder would be granted now, without queueing.
    pub(crate) fn would_grant_to_holder(&self, request: &Acquire) -> Result<bool, Rejection> {
        let request = self.adapt_to_holder(request)?;
        match self.existing_persistent_leases(&request) {
            Some(ExistingLeases::Held(_)) => {
                self.check_duplicate_build_order(&request)?;
                Ok(true)
            }
            Some(ExistingLeases::Waiting(_)) => Ok(false),
            None => Ok(self.decide(&request, None)?.is_granted()),
        }
    }

    /// Whether the request duplicates existing persistent leases, and thus creates nothing.
    pub(crate) fn duplicates_persistent_leases(&self, request: &Acquire) -> bool {
        self.duplicated_leases(request).is_some()
    }

    /// The waiting persistent lease that the request duplicates, and would therefore wait with.
    pub fn waiting_duplicate(&self, request: &Acquire) -> Option<LeaseId> {
        match self.duplicated_leases(request)? {
            ExistingLeases::Waiting(leases) => leases.first().copied(),
            ExistingLeases::Held(_) => None,
        }
    }

    /// The persistent leases that a request would update. A request that would be rejected updates
    /// none.
    fn duplicated_leases(&self, request: &Acquire) -> Option<ExistingLeases> {
        // Every charged acquire gets here, and most need not be validated and adapted.
        if !request.is_persistent() {
            return None;
        }
        let adapted = self.adapt_to_holder(request).ok()?;
        self.existing_persistent_leases(&adapted)
    }

    /// Validates a request, and adapts it to the leases that its holder already has.
    fn adapt_to_holder<'a>(&self, request: &'a Acquire) -> Result<Cow<'a, Acquire>, Rejection> {
        if !request.is_valid() {
            return Err(Rejection::ClaimsInvalid);
        }

        let mut adapted = Cow::Borrowed(request);
        let claims = self.adapted_claims(request)?;
        if claims != request.claims() {
            adapted.to_mut().claims = Claims::List(claims);
        }
        if self.is_take_over_done(&adapted) {
            adapted.to_mut().extras_mut().take_over = None;
        }
        Ok(adapted)
    }

    /// The claims (one for each lock) of a valid request. A claim takes the mode in which its named
    /// holder has or awaits the lock, if that gives at least what it asks for. A pool request that
    /// may only join its holder's grants (`only_if_held`) claims only the holder's locks.
    fn adapted_claims(&self, request: &Acquire) -> Result<Vec<Claim>, Rejection> {
        let mut claims = Vec::with_capacity(request.claims().len());
        for claim in request.claims() {
            let mode = match self.mode_for(request, &claim.name) {
                None => claim.mode,
                Some(mode) if mode.covers(claim.mode) => mode,
                // The request would wait for its own holder.
                Some(mode) => {
                    return Err(Rejection::HeldInOtherMode { name: claim.name.clone(), mode });
                }
            };
            claims.push(Claim { mode, ..claim.clone() });
        }

        // A pool request accepts any of its locks. If it may only join, it must not be granted one
        // that its holder lacks. Older feature levels do not remove those claims.
        let only_joins_pool = request.only_if_held() && request.is_any();
        if !only_joins_pool || !self.rules().checks_joins() {
            return Ok(claims);
        }

        // If the holder has too few of the locks, all claims stay, so that `decide` can report a
        // missing one.
        let held = claims.iter().filter(|claim| self.anchor_for(request, claim).is_some());
        let held = with_first_lease_ids(&claims, held);
        Ok(if held.len() < request.needed() { claims } else { held })
    }

    /// The mode that a request has to use on a lock so that it does not wait for its own holder.
    fn mode_for(&self, request: &Acquire, name: &LockName) -> Option<Mode> {
        let id = &request.holder()?.id;
        if !request.is_inherited()
            && let Some(mode) = self.mode_of(id, name)
        {
            return Some(mode);
        }

        // Otherwise only a grant that the request would join determines its mode.
        let role = self.role_for(request, name)?;
        Some(self.own_lease(id, role, name)?.mode)
    }

    /// The mode in which a holder has or awaits a lock, apart from its inherited leases.
    pub(crate) fn mode_of(&self, id: &HolderId, name: &LockName) -> Option<Mode> {
        let holder = self.named_holders().get(id)?;
        let ids = holder.at(name, LeaseStatus::Holds).chain(holder.at(name, LeaseStatus::Waits));
        let mut leases = ids.filter_map(|lease_id| self.live_lease(lease_id));
        leases.find(|lease| !lease.is_inherited()).map(|lease| lease.mode)
    }

    /// Whether the request has a take-over with nothing left to do, because its holder already has
    /// the lock or waits for it after an earlier take-over.
    fn is_take_over_done(&self, request: &Acquire) -> bool {
        let Some(take_over) = request.take_over() else { return false };
        let [claim] = request.claims() else { return false };

        // A take-over that only reopens the lock revokes nobody, so it may follow an earlier one.
        let only_opens =
            take_over.reopens_immediately && self.lock_of(claim, None).holders.is_empty();
        let has_taken_over = !only_opens && self.waits_after_take_over(request, &claim.name);
        has_taken_over || self.anchor_for(request, claim).is_some()
    }

    /// Whether the request duplicates a take-over whose holder is still waiting for the lock. The
    /// duplicate must not revoke a client that was granted the lock in the meantime.
    fn waits_after_take_over(&self, request: &Acquire, name: &LockName) -> bool {
        // Commands with an inherited name are independent of each other.
        if request.is_inherited() {
            return false;
        }
        let Some(holder) = self.holder_of(request) else { return false };

        let mut waiters = holder.at(name, LeaseStatus::Waits).filter_map(|id| self.live_lease(id));
        waiters.any(|waiter| waiter.takes_over() && !waiter.is_inherited())
    }

    /// Returns the named holder of a request, if it has one that already exists.
    pub(super) fn holder_of(&self, request: &Acquire) -> Option<&NamedHolder> {
        self.named_holders().get(&request.holder()?.id)
    }

    /// Rejects a request that may only join, unless its holder has enough of the locks.
    pub(crate) fn check_holder_has_locks(&self, request: &Acquire) -> Result<(), Rejection> {
        let claims = request.claims();
        let missing: Vec<&Claim> =
            claims.iter().filter(|claim| self.anchor_for(request, claim).is_none()).collect();

        let held_count = claims.len().saturating_sub(missing.len());
        if held_count < request.needed()
            && let Some(claim) = missing.first()
        {
            return Err(self.not_held(&claim.name));
        }
        Ok(())
    }

    /// Rejects new persistent leases that would never expire although no client requested that.
    pub(crate) fn check_has_expiry(&self, request: &Acquire) -> Result<(), Rejection> {
        let is_endless = request.is_persistent()
            && request.holder_ttl() == NewHolderTtl::Keep
            && request.options().is_none_or(|options| options.max_hold.is_none())
            && self.holder_of(request).is_none_or(|holder| holder.row.ttl.is_none());
        if is_endless { Err(Rejection::TtlNeeded) } else { Ok(()) }
    }

    /// Rejects a new holder beyond the limit of sessions, and leases beyond the limit of one
    /// session.
    pub(crate) fn check_holder_capacity(
        &self,
        id: &HolderId,
        new_leases: usize,
    ) -> Result<(), Rejection> {
        let lease_count = if let Some(holder) = self.named_holders().get(id) {
            holder.len()
        } else {
            self.check_session_capacity()?;
            0
        };

        let limit = self.limits().leases_per_session_max;
        if lease_count.saturating_add(new_leases) > limit {
            return Err(Rejection::SessionLeasesFull { limit: count(limit) });
        }
        Ok(())
    }
}
