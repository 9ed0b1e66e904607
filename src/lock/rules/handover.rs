//! Hand-over: the holder gives its lock to a new lease of another client, without a gap and with a
//! new token. Waiters are passed over, because the holder decides which client continues its work.

use crate::command::named::{HandOverTo, HolderId, NewHolderTtl, Role};
use crate::command::{HandOver, LeaseTerm};
use crate::deadlock::Party;
use crate::holder_table::{Link, Standing};
use crate::ids::LeaseId;
use crate::lease::{Lease, More};
use crate::level::LEVEL_OF_TAKEN_TERMS;
use crate::lock_request::LockRequest;
use crate::machine::{ApplyStep, Machine};
use crate::outcome::{EndReason, Outcome, Rejection, Ruling};
use crate::requests::hand_over_fingerprint;

impl Machine {
    /// `to` names the holder whose kept lease gets the lock.
    pub(crate) fn hand_over(
        &mut self,
        hand_over: &HandOver,
        to: Option<&HandOverTo>,
        step: &mut ApplyStep,
    ) -> Ruling {
        let holder = to.map(|to| &to.holder);
        if holder.is_some() && hand_over.term != LeaseTerm::Forever {
            return Err(Rejection::ClaimsInvalid);
        }
        let fingerprint = hand_over_fingerprint(hand_over, holder);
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
        let is_pinned = to.is_some_and(|to| to.ttl == NewHolderTtl::Exempt);
        let successor = LockRequest {
            term: hand_over.term,
            grace: lease.grace,
            request_id: hand_over.request_id,
            link: holder.map(|id| Link { holder: id.clone(), role: Role::kept(is_pinned, false) }),
            holder_ttl: to.map_or(NewHolderTtl::Keep, |to| to.ttl),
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
            self.no_deadlock_after(
                hand_over.lease_id,
                Party::Session(session_id),
                &hand_over.owner,
            )?;
        }
        if let Some(id) = holder {
            self.may_inherit(id, hand_over.lease_id, lease)?;
            self.no_deadlock_after(hand_over.lease_id, Party::Holder(id), &hand_over.owner)?;
        }
        let token = self.next_token().ok_or(Rejection::TokensExhausted)?;
        self.end_lease(hand_over.lease_id, EndReason::HandedOver, None, step);
        let held = self.fresh_hold(token, hand_over.term, terms.as_ref(), step);
        let more = terms.map(|terms| More::with(&terms, None));
        let grant = self.begin_grant(&successor, more, held, false, step);
        Ok(grant.map_or(Outcome::Done, Outcome::Granted))
    }

    /// Rejects a named holder that would get a second grant or a second mode of the lock, or too many leases.
    fn may_inherit(
        &self,
        id: &HolderId,
        lease_id: LeaseId,
        lease: &Lease,
    ) -> Result<(), Rejection> {
        let holder = self.table.named.get(id);
        let mut held = holder.into_iter().flat_map(|it| it.at(&lease.name, Standing::Holds));
        if held.any(|other| other != lease_id) {
            return Err(Rejection::GrantShared);
        }
        if let Some(mode) = self.mode_of(id, &lease.name).filter(|mode| *mode != lease.mode) {
            return Err(Rejection::HeldInOtherMode { name: lease.name.clone(), mode });
        }
        self.holder_has_room(id, usize::from(lease.holder() != Some(id)))
    }
}
