//! Adds to a refusal what this node knows: who lost the lock, who froze it, and how long a wait may take.

use oarlock_client::stream::{Cause, Why};
use oarlock_client::wire::Freeze;
use oarlock_core::history::PastGrant;
use oarlock_core::ids::LockName;
use oarlock_core::named::HolderId;
use oarlock_core::outcome::{Contention, EndReason, Ended, Holder, Rejection};
use oarlock_core::time::LeaseTime;
use oarlock_service::replicator::Replicator;

use super::calls::named;
use super::wire::contention::Circumstances;
use super::wire::error::Refusal;
use super::wire::{contention, translate};

use super::app::App;

impl<R: Replicator> App<R> {
    /// Explains to a client that does not wait yet why the lock is not available. For a closed lock it
    /// says how the last holder lost it.
    pub(super) async fn why(&self, contention: &Contention, now: LeaseTime) -> Why {
        let loss = match contention.closed_until {
            Some(until) => self.service.loss_behind(&contention.name, until).await,
            None => None,
        };
        self.estimated(contention, contention.queue_length, now, loss)
    }

    /// Explains why a lock is not available to a client with `ahead` waiters before it, from the present state of this node.
    pub(super) fn why_here(&self, contention: &Contention, ahead: u64, now: LeaseTime) -> Why {
        self.estimated(contention, ahead, now, self.last_loss(contention))
    }

    /// Explains why a lock is not available to a client that passes all freezes, from the present state of this node.
    pub(super) fn why_past_freezes(&self, contention: &Contention, now: LeaseTime) -> Why {
        let known = self.circumstances(contention, now, self.last_loss(contention));
        contention::why_with(contention, now, &known)
    }

    fn last_loss(&self, contention: &Contention) -> Option<PastGrant> {
        contention.closed_until.and_then(|_| self.service.last_loss(&contention.name))
    }

    fn circumstances(
        &self,
        contention: &Contention,
        now: LeaseTime,
        loss: Option<PastGrant>,
    ) -> Circumstances {
        let name = &contention.name;
        Circumstances {
            loss,
            has_minimum: contention.closed_until.is_some() && self.service.has_minimum(name, now),
            is_reserved: contention.holder_count > 0 && self.service.is_reserved(name),
        }
    }

    /// The freezes that cover a lock, as this node knows them.
    pub(crate) fn freezes_over(&self, lock: &LockName, now: LeaseTime) -> Vec<Freeze> {
        let (freezes, _) = self.service.coordination_of(self.caller(), lock);
        freezes.iter().map(|it| translate::freeze(it, now)).collect()
    }

    fn estimated(
        &self,
        contention: &Contention,
        ahead: u64,
        now: LeaseTime,
        loss: Option<PastGrant>,
    ) -> Why {
        let known = self.circumstances(contention, now, loss);
        let why = Why { ahead, ..contention::why_with(contention, now, &known) };
        let freezes = self.freezes_over(&contention.name, now);
        if !freezes.is_empty() {
            return frozen(why, &freezes);
        }
        let position = why.ahead.saturating_add(1);
        let first = contention.holders.first();
        let busy = contention.holder_count > 0 || contention.queue_length > 0;
        let usual =
            |holder| self.service.hold_times.estimate_ms(&contention.name, holder, position, now);
        let estimate = if known.is_reserved {
            // The usual hold of jobs says nothing about a reservation. Only its end does.
            let left_ms = translate::remaining(first.and_then(|holder| holder.deadline), now);
            left_ms.map(|ms| ms.saturating_add(usual(None).unwrap_or(0)))
        } else {
            usual(first)
        };
        // No request is granted before the lock reopens.
        let closed_ms = why.reopens_in_ms.unwrap_or(0);
        let estimate_ms = if busy { estimate.map(|ms| ms.max(closed_ms)) } else { None };
        Why { estimate_ms, ..why }
    }

    /// The refusal of a call. For a lease that an operator ended, it has the reason.
    pub(super) async fn refusal(&self, rejection: &Rejection, now: LeaseTime) -> Refusal {
        match rejection {
            Rejection::LeaseGone(ended) => self.lease_gone(ended).await,
            other => Refusal::of_rejection(other, now),
        }
    }

    /// The refusal of a holder that does not have a lock: who has it now, and how this holder lost it if the history knows.
    pub(super) async fn not_held(
        &self,
        holder: &HolderId,
        contention: &Contention,
        now: LeaseTime,
    ) -> Refusal {
        let grants = self.service.grants_before(holder, &contention.name).await;
        let last = grants.iter().find(|grant| named::is_of(&grant.metadata, holder));
        let refusal =
            Refusal::not_held(contention, last, now).because(self.why(contention, now).await);
        let is_namesake = |it: &Holder| {
            named::has_name_of(&it.metadata, holder) && !named::is_of(&it.metadata, holder)
        };
        if contention.holders.iter().any(is_namesake) {
            return refusal
                .and("that holder has the same name but another identity; use its access token");
        }
        refusal
    }

    /// The refusal of a call with a lease that has ended, with the reason or the newer build that ended it.
    pub(super) async fn lease_gone(&self, ended: &Ended) -> Refusal {
        let refusal = Refusal::lease_gone(ended);
        if ended.how == EndReason::Superseded {
            let Some(build) = self.service.build_after(ended).await else { return refusal };
            return refusal.and(&format!("build {build}")).behind(build);
        }
        if ended.how == EndReason::Expired {
            let Some(grant) = self.service.expired_grant(ended).await else { return refusal };
            return refusal.and(contention::expiry(&grant));
        }
        match self.service.reason_of(ended).await.filter(contention::is_given) {
            Some(reason) => refusal.and(reason.as_str()),
            None => refusal,
        }
    }
}

/// Adds who froze the lock. A freeze keeps all others out, also while the lock is held, and nothing tells when its owner
/// will lift it.
fn frozen(why: Why, freezes: &[Freeze]) -> Why {
    let frozen = format!("frozen: {}", contention::frozen(freezes));
    let text = if why.cause == Cause::Free { frozen } else { format!("{frozen}; {}", why.text) };
    let cause = if why.cause == Cause::Held { Cause::Held } else { Cause::LockDelay };
    Why { cause, text, ..why }
}
