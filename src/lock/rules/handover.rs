//! Hand-over: atomically transfers a held lock to a new lease with a new fencing token.
//!
//! The queue is bypassed, because the holder chooses which client continues its work.

use crate::machine::{ApplyContext, Machine};
use crate::rules::deadlock::WaitForNode;
use crate::rules::lock_request::LockRequest;
use crate::state::dedup::hand_over_fingerprint;
use crate::state::lease::{Lease, LeaseExtras};
use crate::state::named_holder_table::{HolderLink, LeaseStatus};
use crate::types::command::named::{HandOverTo, HolderId, HolderRole, NewHolderTtl};
use crate::types::command::{HandOver, LeaseLifetime};
use crate::types::feature_level::LEVEL_OF_INHERITED_OPTIONS;
use crate::types::ids::LeaseId;
use crate::types::outcome::{CommandResult, EndReason, Outcome, Rejection};

impl Machine {
    /// Transfers the lock. If `to` is set, the successor is a kept lease of that named holder.
    pub(crate) fn hand_over(
        &mut self,
        hand_over: &HandOver,
        to: Option<&HandOverTo>,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let holder = to.map(|to| &to.holder);
        if holder.is_some() && hand_over.lifetime != LeaseLifetime::Forever {
            return Err(Rejection::ClaimsInvalid);
        }
        let fingerprint = hand_over_fingerprint(hand_over, holder);
        let successor_id = hand_over.new_lease_id;
        if let Some(outcome) =
            self.resolve_duplicate(hand_over.request_id, successor_id, fingerprint, ctx)?
        {
            return Ok(outcome);
        }
        let Some(lease) = self.table.leases.get(&hand_over.lease_id) else {
            return Err(self.lease_gone(hand_over.lease_id));
        };
        let token = lease.token().ok_or(Rejection::LeaseWaiting)?;
        if self.table.shares.contains_key(&token) {
            return Err(Rejection::GrantShared);
        }
        let is_pinned = to.is_some_and(|to| to.ttl == NewHolderTtl::Exempt);
        let successor = LockRequest {
            lifetime: hand_over.lifetime,
            grace: lease.grace,
            request_id: hand_over.request_id,
            link: holder.map(|id| HolderLink {
                holder: id.clone(),
                role: HolderRole::kept(is_pinned, false),
            }),
            holder_ttl: to.map_or(NewHolderTtl::Keep, |to| to.ttl),
            fingerprint,
            ..LockRequest::plain(
                lease.claim_for(successor_id),
                &hand_over.owner,
                &hand_over.metadata,
            )
        };
        let options = lease.options().map(|options| {
            let begun_ms = lease.held_for_ms(self.clock);
            options.inherited(if ctx.level >= LEVEL_OF_INHERITED_OPTIONS { begun_ms } else { 0 })
        });
        self.check_dedup_capacity(hand_over.request_id)?;
        if let LeaseLifetime::Session(session_id) = hand_over.lifetime {
            self.known_session(session_id)?;
            // Within one session the new lease replaces the old one and needs no extra capacity.
            let more = usize::from(lease.session_id() != Some(session_id));
            self.check_session_lease_capacity(session_id, more)?;
            let node = WaitForNode::Session(session_id);
            self.check_no_deadlock_after_hand_over(hand_over.lease_id, node, &hand_over.owner)?;
        }
        if let Some(id) = holder {
            self.may_inherit(id, hand_over.lease_id, lease)?;
            let node = WaitForNode::Holder(id);
            self.check_no_deadlock_after_hand_over(hand_over.lease_id, node, &hand_over.owner)?;
        }
        let token = self.next_token().ok_or(Rejection::TokensExhausted)?;
        self.end_lease(hand_over.lease_id, EndReason::HandedOver, None, ctx);
        let held = self.new_grant_state(token, hand_over.lifetime, options.as_ref(), ctx);
        let more = options.map(|options| LeaseExtras::with(&options, None));
        let grant = self.start_grant(&successor, more, held, false, ctx);
        Ok(grant.map_or(Outcome::Done, Outcome::Granted))
    }

    /// Rejects a hand-over that would give a named holder a second grant of the lock, a second
    /// mode, or too many leases.
    fn may_inherit(
        &self,
        id: &HolderId,
        lease_id: LeaseId,
        lease: &Lease,
    ) -> Result<(), Rejection> {
        let holder = self.table.named.get(id);
        let mut held = holder.into_iter().flat_map(|it| it.at(&lease.name, LeaseStatus::Holds));
        if held.any(|other| other != lease_id) {
            return Err(Rejection::GrantShared);
        }
        if let Some(mode) = self.mode_of(id, &lease.name).filter(|mode| *mode != lease.mode) {
            return Err(Rejection::HeldInOtherMode { name: lease.name.clone(), mode });
        }
        self.check_holder_capacity(id, usize::from(lease.holder() != Some(id)))
    }
}
