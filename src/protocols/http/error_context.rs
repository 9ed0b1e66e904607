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
use oarlock_core::outcome::{Contention, EndReason, LeaseEnd, Rejection};
use oarlock_core::time::LeaseTime;

use super::handlers::holder_fields;
use super::wire::contention::ContentionContext;
use super::wire::error::ApiError;
use super::wire::{contention, translate};

use super::app::App;

impl App {
    /// Explains why a lock is unavailable to a client that is not queued yet. For a lock in
    /// lock-delay, the explanation includes how the last holder lost it.
    pub(super) async fn explain(&self, contention: &Contention, now: LeaseTime) -> Why {
        let loss = match contention.closed_until {
            Some(until) => self.service.lock_delay_cause(&contention.name, until).await,
            None => None,
        };
        self.explain_with_estimate(contention, contention.queue_length, now, loss)
    }

    /// Explains why a lock is unavailable to a client with `ahead` waiters before it. Uses only
    /// this node's current state.
    pub(super) fn explain_locally(
        &self,
        contention: &Contention,
        ahead: u64,
        now: LeaseTime,
    ) -> Why {
        self.explain_with_estimate(contention, ahead, now, self.last_loss(contention))
    }

    /// Explains why a lock is unavailable to a client that bypasses all freezes. Uses only this
    /// node's current state.
    pub(super) fn explain_ignoring_freezes(&self, contention: &Contention, now: LeaseTime) -> Why {
        let context = self.contention_context(contention, now, self.last_loss(contention));
        contention::why_with(contention, now, &context)
    }

    fn last_loss(&self, contention: &Contention) -> Option<PastGrant> {
        // A loss explains only a lock that is still closed.
        contention.closed_until?;
        self.service.last_loss(&contention.name)
    }

    fn contention_context(
        &self,
        contention: &Contention,
        now: LeaseTime,
        loss: Option<PastGrant>,
    ) -> ContentionContext {
        let name = &contention.name;
        ContentionContext {
            loss,
            has_minimum: contention.closed_until.is_some() && self.service.has_minimum(name, now),
            has_delay: self.service.lock_delay_until(name).is_some_and(|until| until > now),
            is_reserved: contention.holder_count > 0 && self.service.is_reserved(name),
        }
    }

    /// Returns the freezes that cover a lock, according to this node's state.
    pub(crate) fn freezes_covering(&self, lock: &LockName, now: LeaseTime) -> Vec<Freeze> {
        let (freezes, _) = self.service.coordination_of(self.caller(), lock);
        freezes.iter().map(|freeze| translate::freeze(freeze, now)).collect()
    }

    /// Explains why a lock is unavailable, and adds either its freezes or, if there are none, an
    /// estimated wait. `ahead` counts the waiters before the request, and `loss` is the grant whose
    /// loss has closed the lock.
    fn explain_with_estimate(
        &self,
        contention: &Contention,
        ahead: u64,
        now: LeaseTime,
        loss: Option<PastGrant>,
    ) -> Why {
        let context = self.contention_context(contention, now, loss);
        let explanation = Why { ahead, ..contention::why_with(contention, now, &context) };

        let freezes = self.freezes_covering(&contention.name, now);
        // A freeze blocks grants however soon the holders finish, so hold times predict nothing.
        if !freezes.is_empty() {
            return add_freezes(explanation, &freezes);
        }

        // There are no hold times to add up if nobody holds the lock or waits for it.
        if contention.holder_count == 0 && contention.queue_length == 0 {
            return explanation;
        }

        let position = ahead.saturating_add(1);
        let first_holder = contention.holders.first();
        let typical_ms =
            |holder| self.service.hold_times.estimate_ms(&contention.name, holder, position, now);
        let estimate_ms = if context.is_reserved {
            // Typical hold times do not predict the length of a reservation, so use its deadline.
            // `typical_ms(None)` adds only the waiters ahead.
            let deadline = first_holder.and_then(|holder| holder.deadline);
            let reserved_ms = translate::remaining(deadline, now);
            reserved_ms.map(|ms| ms.saturating_add(typical_ms(None).unwrap_or(0)))
        } else {
            typical_ms(first_holder)
        };

        // No request is granted before the lock-delay is over.
        let delay_ms = explanation.reopens_in_ms.unwrap_or(0);
        Why { estimate_ms: estimate_ms.map(|ms| ms.max(delay_ms)), ..explanation }
    }

    /// Converts a rejection to an error. For a lease that an operator force-released, the error
    /// includes the operator's reason.
    pub(super) async fn rejection_error(&self, rejection: &Rejection, now: LeaseTime) -> ApiError {
        match rejection {
            Rejection::LeaseGone(ended) => self.lease_gone(ended).await,
            other => ApiError::from_rejection(other, now),
        }
    }

    /// Builds the `not-held` error for a named holder. It reports the current holder of the lock
    /// and, if the history still has the grant, how the named holder lost it.
    pub(super) async fn not_held(
        &self,
        holder: &HolderId,
        contention: &Contention,
        now: LeaseTime,
    ) -> ApiError {
        let grants = self.service.grants_before(holder, &contention.name).await;
        let last_grant =
            grants.iter().find(|grant| holder_fields::belongs_to(&grant.metadata, holder));
        let error = ApiError::not_held(contention, last_grant, now)
            .with_explanation(self.explain(contention, now).await);

        // Otherwise the error would seem to contradict itself, by showing this name as the holder.
        let is_held_by_namesake = contention.holders.iter().any(|current| {
            holder_fields::has_name_of(&current.metadata, holder)
                && !holder_fields::belongs_to(&current.metadata, holder)
        });
        if is_held_by_namesake {
            return error.with_reason(
                "the current holder has the same name but a different identity; use the access \
                 token that acquired the lock",
            );
        }
        error
    }

    /// Builds the error for a request whose lease no longer exists. It adds the cause if available:
    /// the build that superseded the lease, the time limit that expired, or the operator's reason.
    pub(super) async fn lease_gone(&self, ended: &LeaseEnd) -> ApiError {
        let error = ApiError::lease_gone(ended);
        if ended.end_reason == EndReason::Superseded {
            return error.superseded_by(self.service.superseding_build_in_event(ended).await);
        }

        if ended.end_reason == EndReason::Expired {
            let Some(grant) = self.service.expired_grant(ended).await else { return error };
            return error.with_reason(contention::expiry(&grant));
        }

        match self.service.force_reason(ended).await.filter(contention::is_specified) {
            Some(reason) => error.with_force_reason(reason.as_str()),
            None => error,
        }
    }
}

/// Adds the freezes of a lock to an explanation. They are reported even while the lock is held,
/// because they block all other clients. There is no wait estimate, because the owner of a freeze
/// can lift it at any time.
fn add_freezes(mut explanation: Why, freezes: &[Freeze]) -> Why {
    let frozen = format!("frozen: {}", contention::frozen(freezes));
    explanation.text = match explanation.cause {
        Cause::Free => frozen,
        Cause::Held | Cause::Queue | Cause::LockDelay => format!("{frozen}; {}", explanation.text),
    };

    // `Cause` has no variant for a freeze.
    if explanation.cause != Cause::Held {
        explanation.cause = Cause::LockDelay;
    }
    explanation
}
