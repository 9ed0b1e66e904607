//! Hand-over: passes a held lock to a new lease, which may belong to a named holder.

use oarlock_core::command::{HandOver, LeaseLifetime};
use oarlock_core::named::{HolderId, NewHolderTtl};
use oarlock_core::outcome::{EndReason, Outcome, Rejection};

use super::deadlock::Client;
use super::dedup::{Content, Subject};
use super::lease::{Kind, Lease};
use super::request::{Options, Request};
use super::{CommandResult, ReferenceModel};

impl ReferenceModel {
    pub(super) fn hand_over(&mut self, hand_over: &HandOver) -> CommandResult {
        let to_holder = hand_over.holder.as_ref().map(|holder| (&holder.id, holder.ttl));
        let holder = to_holder.map(|(id, _)| id);
        if holder.is_some() && hand_over.lifetime != LeaseLifetime::Forever {
            return Err(Rejection::ClaimsInvalid);
        }
        let content = Content::of_hand_over(hand_over, holder);
        let new = Subject::Lease(hand_over.new_lease_id);
        if let Some(Subject::Lease(original)) =
            self.find_original(hand_over.request_id, new, &content)?
        {
            return self.resume(original, true);
        }

        let old = self.held_lease(hand_over.lease_id)?.clone();
        self.check_hand_over(hand_over, &old, holder)?;

        let claim = old.claim_for(hand_over.new_lease_id);
        let mut request = Request {
            lifetime: hand_over.lifetime,
            grace_ms: old.grace_ms,
            request_id: hand_over.request_id,
            options: self.options_of_successor(&old),
            content,
            ..Request::plain(vec![claim], &hand_over.owner, &hand_over.metadata)
        };
        if let Some((id, ttl)) = to_holder {
            let is_pinned = ttl == NewHolderTtl::Exempt;
            request.holder = Some(id.clone());
            request.kind = Kind::Persistent { is_pinned, is_background: false };
            request.holder_ttl = ttl;
        }

        if old.kind == Kind::Kept && self.level >= 10 {
            self.reach("marked a successor");
            request.options.keeps_on_loss = true;
        }

        let token = self.next_token();
        self.end_lease(old.id, EndReason::HandedOver, None);
        let successor = self.with_new_grant(self.new_lease(&request, &request.claims[0]), token);
        Ok(Outcome::granted(Box::new(self.insert_grant(&request, successor, false))))
    }

    fn check_hand_over(
        &self,
        hand_over: &HandOver,
        old: &Lease,
        holder: Option<&HolderId>,
    ) -> Result<(), Rejection> {
        if self.leases_of_grant(old.held().token).len() > 1 {
            return Err(Rejection::GrantShared);
        }
        self.check_dedup_capacity(hand_over.request_id)?;

        if let LeaseLifetime::Session(id) = hand_over.lifetime {
            self.session_info(id)?;
            let other_leases = self.leases_of_session(id).into_iter().filter(|id| *id != old.id);
            self.check_leases_per_session(other_leases.count() + 1)?;
            self.check_no_deadlock_after_hand_over(old, &Client::Session(id), &hand_over.owner)?;
        }

        // A named holder has one grant and one mode per lock.
        if let Some(id) = holder {
            if self.own_leases(id, &old.name).iter().any(|own| own.holds() && own.id != old.id) {
                return Err(Rejection::GrantShared);
            }
            if let Some(mode) = self.explicit_mode(id, &old.name).filter(|mode| *mode != old.mode) {
                return Err(Rejection::HeldInOtherMode { name: old.name.clone(), mode });
            }
            self.check_holder_capacity(id, usize::from(old.acting_holder() != Some(id)))?;
            let client = Client::Holder(id.clone());
            self.check_no_deadlock_after_hand_over(old, &client, &hand_over.owner)?;
        }

        if self.tokens_left() == 0 {
            return Err(Rejection::TokensExhausted);
        }
        Ok(())
    }

    /// From level 6 on, the minimum hold time and a fixed end continue instead of restarting.
    fn options_of_successor(&self, old: &Lease) -> Options {
        let mut options = Options {
            bypass: None,
            is_pool: false,
            keeps_on_loss: false,
            earlier_wait_ms: 0,
            ..old.options.clone()
        };
        if self.level < 6 {
            return options;
        }

        let held_ms = self.clock.ms_since(old.held().granted_at);
        options.min_hold_ms = options.min_hold_ms.map(|ms| ms.saturating_sub(held_ms));
        if let Some(max_hold) = &mut options.max_hold
            && max_hold.is_fixed_end
        {
            max_hold.ms = max_hold.ms.saturating_sub(held_ms);
        }
        options
    }
}
