//! Re-acquire: makes locks reentrant within a session.
//!
//! A session that holds a lock may acquire it again in the same mode. The request is granted
//! immediately, regardless of the queue and of a lock-delay, and gets its own lease on the same
//! grant and token. The grant ends with its last lease. Only then is an event emitted, the history
//! updated and the next waiter granted.
//!
//! A request for permits always gets a separate grant.

use crate::machine::{ApplyContext, Machine};
use crate::must_exist::MustExist;
use crate::rules::acquire_request::FingerprintedAcquire;
use crate::state::lease::{GrantState, LeaseExtras, LeaseState};
use crate::state::lock_table::{Lock, LockLookup};
use crate::types::command::{Claim, Mode};
use crate::types::ids::{LeaseId, SessionId, Token};
use crate::types::outcome::{CommandResult, Outcome, Rejection};

impl Machine {
    /// Returns the lease through which the session already holds the claim's lock in the same mode.
    pub(crate) fn held_already(
        &self,
        session_id: SessionId,
        claim: &Claim,
        lock: &Lock,
    ) -> Option<LeaseId> {
        // A request for permits always gets a separate grant.
        if matches!(claim.mode, Mode::Permits(_)) || lock.holders.is_empty() {
            return None;
        }

        // Scan the shorter list. Several leases can share the grant, and the holder set has only
        // the lowest id of those, so both scans find the same lease.
        let session_leases = &self.sessions().open.get(&session_id).must_exist()?.leases;
        if lock.holders.len() < session_leases.len() {
            let holders = self.table().holders(lock).map(|(_, lease_id)| lease_id);
            holders.filter(|lease_id| self.satisfies(*lease_id, session_id, claim)).min()
        } else {
            session_leases.iter().copied().find(|id| self.satisfies(*id, session_id, claim))
        }
    }

    /// Whether a lease holds the claim's lock in the claim's mode, on behalf of the session.
    fn satisfies(&self, lease_id: LeaseId, session_id: SessionId, claim: &Claim) -> bool {
        let Some(lease) = self.live_lease(lease_id) else { return false };
        lease.session_id() == Some(session_id)
            && lease.held().is_some()
            && lease.name == claim.name
            && lease.mode == claim.mode
    }

    /// Adds a lease to the grant that the lease `holder_id` holds.
    ///
    /// This is how a session acquires a lock that it already holds.
    pub(crate) fn share_grant(
        &mut self,
        request: &FingerprintedAcquire<'_>,
        claim: &Claim,
        lookup: &LockLookup,
        holder_id: LeaseId,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        // `decide` has just found that this lease holds the lock, so only a bug causes these
        // rejections.
        let holder = self.live_lease(holder_id).ok_or(Rejection::LeaseUnknown)?;
        let held = holder.held().must_exist().ok_or(Rejection::LeaseWaiting)?;

        // The client now works under the grant, even if it never claims the first lease.
        let was_unclaimed = held.claim_until.is_some();
        let held = GrantState { renewed_at: self.now(), claim_until: None, ..*held };

        // Copy the options, so that the hold limits apply whichever lease ends last.
        let extras = LeaseExtras::with_options(holder.options().cloned());
        self.insert_claim(request, claim, lookup, extras, LeaseState::Held(held));

        // A build number is stored only once a client knows of its grant, which is now.
        if was_unclaimed {
            self.record_claimed_build(claim.lease_id, ctx);
        }
        // The session may have come back with a newer build than that of its first lease.
        self.raise_build(request, lookup, claim.lease_id, ctx);
        Ok(self.report_grant(claim.lease_id, Outcome::granted))
    }

    /// Returns all leases of a grant. `first` is the lease stored in the holder set.
    pub(crate) fn leases_of_grant(
        &self,
        token: Token,
        first: LeaseId,
    ) -> impl Iterator<Item = LeaseId> {
        let shares = self.table().shares.get(&token).into_iter().flatten().copied();
        core::iter::once(first).chain(shares)
    }
}
