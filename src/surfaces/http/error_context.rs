//! Adds context to errors and inspections: how the last holder lost the lock, who froze it, and how
//! long a wait may take.
//!
//! A rejection from the state machine contains only the bare facts. The methods here look up the
//! rest through the service. `wire::contention` turns the result into text.

use oarlock_client::stream::{Cause, Why};
use oarlock_client::wire::Freeze;
use oarlock_core::history::PastGrant;
use oarlock_core::ids::LockName;
use oarlock_core::named::HolderId;
use oarlock_core::outcome::{Contention, EndReason, Ended, Rejection};
use oarlock_core::time::LeaseTime;
use oarlock_service::replicator::Replicator;

use super::handlers::holder_fields;
use super::wire::contention::Circumstances;
use super::wire::error::Refusal;
use super::wire::{contention, translate};

use super::app::App;

impl<R: Replicator> App<R> {
    /// Explains why a lock is unavailable to a client that is not queued yet. For a lock in
    /// lock-delay, the explanation includes how the last holder lost it.
    pub(super) async fn why(&self, contention: &Contention, now: LeaseTime) -> Why {
        let loss = match contention.closed_until {
            Some(until) => self.service.loss_behind(&contention.name, until).await,
            None => None,
        };
        self.estimated(contention, contention.queue_length, now, loss)
    }

    /// Explains why a lock is unavailable to a client with `ahead` waiters before it. Uses only
    /// this node's current state.
    pub(super) fn why_here(&self, contention: &Contention, ahead: u64, now: LeaseTime) -> Why {
        self.estimated(contention, ahead, now, self.last_loss(contention))
    }

    /// Explains why a lock is unavailable to a client that bypasses all freezes. Uses only this
    /// node's current state.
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

    /// Returns the freezes that cover a lock, according to this node's state.
    pub(crate) fn freezes_over(&self, lock: &LockName, now: LeaseTime) -> Vec<Freeze> {
        let (freezes, _) = self.service.coordination_of(self.caller(), lock);
        freezes.iter().map(|it| translate::freeze(it, now)).collect()
    }

    /// Builds the explanation and adds either the freezes or, if there are none, an estimated wait.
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
            // Typical hold times do not predict the length of a reservation. Use its deadline.
            let left_ms = translate::remaining(first.and_then(|holder| holder.deadline), now);
            left_ms.map(|ms| ms.saturating_add(usual(None).unwrap_or(0)))
        } else {
            usual(first)
        };
        // No request is granted before the lock-delay is over.
        let closed_ms = why.reopens_in_ms.unwrap_or(0);
        let estimate_ms = if busy { estimate.map(|ms| ms.max(closed_ms)) } else { None };
        Why { estimate_ms, ..why }
    }

    /// Converts a rejection to an error. For a lease that an operator force-released, the error
    /// includes the operator's reason.
    pub(super) async fn refusal(&self, rejection: &Rejection, now: LeaseTime) -> Refusal {
        match rejection {
            Rejection::LeaseGone(ended) => self.lease_gone(ended).await,
            other => Refusal::of_rejection(other, now),
        }
    }

    /// Builds the `not-held` error for a named holder. It reports the current holder of the lock
    /// and, if the history still has the grant, how the named holder lost it.
    pub(super) async fn not_held(
        &self,
        holder: &HolderId,
        contention: &Contention,
        now: LeaseTime,
    ) -> Refusal {
        let grants = self.service.grants_before(holder, &contention.name).await;
        let last = grants.iter().find(|grant| holder_fields::was_of(grant, holder));
        let refusal = Refusal::not_held(contention, last, now);
        refusal.because(self.why(contention, now).await)
    }

    /// Builds the error for a request whose lease no longer exists. It adds the cause if available:
    /// the build that superseded the lease, the time limit that expired, or the operator's reason.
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

/// Adds the freezes of a lock to an explanation. They are reported even while the lock is held,
/// because they block all other clients. There is no wait estimate, because the owner of a freeze
/// can lift it at any time.
fn frozen(why: Why, freezes: &[Freeze]) -> Why {
    let frozen = format!("frozen: {}", contention::frozen(freezes));
    let text = if why.cause == Cause::Free { frozen } else { format!("{frozen}; {}", why.text) };
    let cause = if why.cause == Cause::Held { Cause::Held } else { Cause::LockDelay };
    Why { cause, text, ..why }
}
