//! Hand-over: the holder gives its lock to a new lease of another client, without a gap and with a
//! new token. Waiters are passed over, because the holder decides which client continues its work.

use crate::command::{HandOver, LeaseTerm};
use crate::level::LEVEL_OF_TAKEN_TERMS;
use crate::lock_request::LockRequest;
use crate::machine::{ApplyStep, Machine};
use crate::outcome::{EndReason, Outcome, Rejection, Ruling};
use crate::requests::hand_over_fingerprint;
use crate::table::More;

impl Machine {
    pub(crate) fn hand_over(&mut self, hand_over: &HandOver, step: &mut ApplyStep) -> Ruling {
        let fingerprint = hand_over_fingerprint(hand_over);
        let successor_id = hand_over.new_lease_id;
        if let Some(outcome) = self.repeat(hand_over.request_id, successor_id, fingerprint, step)? {
            return Ok(outcome);
        }
        let Some(lease) = self.table.leases.get(&hand_over.lease_id) else {
            return Err(self.gone(hand_over.lease_id));
        };
        let token = lease.token().ok_or(Rejection::LeaseWaiting)?;
        if self.table.shares.contains_key(&token) {
            return Err(Rejection::GrantShared);
        }
        let successor = LockRequest {
            term: hand_over.term,
            grace: lease.grace,
            request_id: hand_over.request_id,
            fingerprint,
            ..LockRequest::plain(
                lease.claim_for(successor_id),
                &hand_over.owner,
                &hand_over.metadata,
            )
        };
        let terms = lease.terms().map(|terms| {
            let begun_ms = lease.held_for_ms(self.clock);
            terms.inherited(if step.level >= LEVEL_OF_TAKEN_TERMS { begun_ms } else { 0 })
        });
        self.may_remember(hand_over.request_id)?;
        if let LeaseTerm::Session(session_id) = hand_over.term {
            self.known_session(session_id)?;
            // Within one session the new lease replaces the old one, so it needs no extra room.
            let more = usize::from(lease.session_id() != Some(session_id));
            self.session_has_room(session_id, more)?;
            self.no_deadlock_after(hand_over.lease_id, session_id, &hand_over.owner)?;
        }
        let token = self.next_token().ok_or(Rejection::TokensExhausted)?;
        self.end_lease(hand_over.lease_id, EndReason::HandedOver, None, step);
        let held = self.fresh_hold(token, hand_over.term, terms.as_ref(), step);
        let more = terms.map(|terms| More::with(&terms, None));
        let grant = self.begin_grant(&successor, more, held, false, step);
        Ok(grant.map_or(Outcome::Done, Outcome::Granted))
    }
}
