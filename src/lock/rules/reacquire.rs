//! Re-acquire: makes locks reentrant within a session.
//!
//! A session that holds a lock may acquire it again in the same mode. The request is granted
//! immediately, regardless of the queue and of a lock-delay, and gets its own lease on the same
//! grant and token. The grant ends with its last lease. Only then is an event emitted, the history
//! updated and the next waiter granted.
//!
//! A request for permits always gets a separate grant.

use crate::machine::{ApplyContext, Machine};
use crate::rules::lock_request::LockRequest;
use crate::state::lease::{GrantState, LeaseExtras, LeaseState};
use crate::state::lock_table::{Lock, LockLookup};
use crate::types::command::{Claim, Mode};
use crate::types::ids::{LeaseId, SessionId, Token};
use crate::types::outcome::{CommandResult, Outcome};

impl Machine {
    /// Returns the lease through which the session already holds the claim's lock in the same mode.
    pub(crate) fn held_already(
        &self,
        session_id: SessionId,
        claim: &Claim,
        lock: &Lock,
    ) -> Option<LeaseId> {
        if matches!(claim.mode, Mode::Permits(_)) {
            return None;
        }
        let holds = |lease_id: &LeaseId| {
            self.table.leases.get(lease_id).is_some_and(|lease| {
                lease.session_id() == Some(session_id)
                    && lease.token().is_some()
                    && lease.name == claim.name
                    && lease.mode == claim.mode
            })
        };
        // Scan the shorter list. Both scans find the lowest lease id, which is the one stored in
        // the holder set.
        let leases = &self.sessions.open.get(&session_id)?.leases;
        if lock.holders.len() < leases.len() {
            self.table.holders(lock).map(|(_, lease_id)| lease_id).filter(holds).min()
        } else if lock.holders.is_empty() {
            None
        } else {
            leases.iter().copied().find(holds)
        }
    }

    /// Adds a lease to the grant that `first` holds.
    pub(crate) fn share_grant(
        &mut self,
        request: &LockRequest<'_>,
        claim: &Claim,
        lookup: &LockLookup,
        first: LeaseId,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let held = match self.table.leases.get(&first).map(|lease| &lease.state) {
            Some(LeaseState::Held(held)) => held.clone(),
            Some(LeaseState::Waiting(_)) | None => return Err(self.lease_gone(first)),
        };
        // The client now works under the grant, even if it never claims the first lease.
        let was_unclaimed = held.claim_until.is_some();
        let state =
            LeaseState::Held(GrantState { renewed_at: self.clock, claim_until: None, ..held });
        // Copy the options, so that the hold limits apply whichever lease ends last.
        let options = self.table.leases.get(&first).and_then(|lease| lease.options());
        let extras = LeaseExtras::with_options(options.cloned());
        self.insert_claim(request, claim, lookup, extras, state);
        if was_unclaimed {
            self.record_claimed_build(claim.lease_id, ctx);
        }
        if let Some(build) = request.options().and_then(|options| options.build) {
            self.raise_build(lookup, build, claim.lease_id, ctx);
        }
        Ok(self.grant(claim.lease_id).map_or(Outcome::Done, Outcome::Granted))
    }

    /// Returns all leases of a grant. `first` is the lease stored in the holder set.
    pub(crate) fn leases_of_grant(
        &self,
        token: Token,
        first: LeaseId,
    ) -> impl Iterator<Item = LeaseId> {
        let shares = self.table.shares.get(&token).into_iter().flatten().copied();
        core::iter::once(first).chain(shares)
    }
}
