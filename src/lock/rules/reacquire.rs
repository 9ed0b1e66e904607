//! Re-acquire: a session that holds a lock may take it again in the same mode. The second acquire
//! is granted at once, past the queue and in spite of a lock-delay. It gets its own lease on the
//! same grant and token. The grant ends with its last lease. Only that end emits an event, enters
//! the history and lets waiters in.
//!
//! A request for permits always gets a grant of its own.

use crate::command::{Claim, Mode};
use crate::ids::{LeaseId, SessionId, Token};
use crate::lease::{Held, LeaseState, More};
use crate::lock_request::LockRequest;
use crate::locks::{Lock, Named};
use crate::machine::{ApplyStep, Machine};
use crate::outcome::{Outcome, Ruling};

impl Machine {
    /// The lease by which the session already holds the lock of the claim in its mode.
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
        // Both searches return the lowest lease id, which is the one among the holders.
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
        named: &Named,
        first: LeaseId,
        step: &mut ApplyStep,
    ) -> Ruling {
        let held = match self.table.leases.get(&first).map(|lease| &lease.state) {
            Some(LeaseState::Held(held)) => held.clone(),
            Some(LeaseState::Waiting(_)) | None => return Err(self.gone(first)),
        };
        // The client works under the grant from now on, also if it never claims the first lease.
        let was_unclaimed = held.claim_until.is_some();
        let state = LeaseState::Held(Held { renewed_at: self.clock, claim_until: None, ..held });
        // The grant has one longest and one shortest hold, whichever of its leases is the last.
        let terms = self.table.leases.get(&first).and_then(|lease| lease.terms());
        let more = terms.map(|terms| More::with(terms, None));
        self.enter_at(request, claim, named, more, state);
        if was_unclaimed {
            self.note_claimed_build(claim.lease_id, step);
        }
        if let Some(build) = request.terms.and_then(|terms| terms.build) {
            self.raise_build(named, build, step);
        }
        Ok(self.grant(claim.lease_id).map_or(Outcome::Done, Outcome::Granted))
    }

    /// All leases of the grant with this token. `first` is the one among the holders.
    pub(crate) fn leases_of_grant(
        &self,
        token: Token,
        first: LeaseId,
    ) -> impl Iterator<Item = LeaseId> {
        let shares = self.table.shares.get(&token).into_iter().flatten().copied();
        core::iter::once(first).chain(shares)
    }
}
