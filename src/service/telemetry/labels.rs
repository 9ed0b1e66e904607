//! Labels for outcomes, rejections and lease end reasons.
//!
//! The API, metrics, audit log and traces share these strings, and they are a released interface.
//! They are constants, so client input cannot reach a log through them.

use oarlock_core::outcome::{EndReason, Outcome, Rejection};
use oarlock_core::past_wait::BlockerKind;

/// Returns the label of an outcome. For a rejection, this is the label of its reason.
pub(crate) fn outcome(outcome: &Outcome) -> &'static str {
    match outcome {
        Outcome::Done | Outcome::DetachedSome => "done",
        Outcome::Granted(_) => "granted",
        Outcome::Queued(_) | Outcome::QueuedInBackground(_) => "queued",
        Outcome::Renewed(_) => "renewed",
        Outcome::Released(_) => "released",
        Outcome::ForceReleased(_) => "force-released",
        Outcome::SessionOpened(_) => "session-opened",
        Outcome::SessionRenewed(_) => "session-renewed",
        Outcome::SessionClosed { .. } => "session-closed",
        Outcome::HolderRenewed(_) => "holder-renewed",
        Outcome::HolderReleased { .. } => "holder-released",
        Outcome::FailureReported(_) => "failure-reported",
        Outcome::ValueSet(_) => "value-set",
        Outcome::ValueDeleted { .. } => "value-deleted",
        Outcome::RecordPut(_) => "record-put",
        Outcome::Transacted(_) => "transacted",
        Outcome::Rejected(reason) => rejection(reason),
    }
}

/// Returns the label of a rejection by the state machine.
pub fn rejection(rejection: &Rejection) -> &'static str {
    match rejection {
        Rejection::LockHeld(_) => "lock-held",
        Rejection::QueueFull { .. } => "queue-full",
        Rejection::HoldersFull { .. } => "holders-full",
        Rejection::LeasesFull { .. } => "leases-full",
        Rejection::SessionsFull { .. } => "sessions-full",
        Rejection::SessionLeasesFull { .. } => "session-leases-full",
        Rejection::AnswersFull { .. } => "answers-full",
        Rejection::RequestIdReused => "request-id-reused",
        // The state machine reports every ended lease as `LeaseGone`. The ways in which a wait can
        // end get their own labels, to tell them apart from a lost lock.
        Rejection::LeaseGone(ended) if ended.end_reason == EndReason::WaitTimeout => {
            lease_end(EndReason::WaitTimeout)
        }
        Rejection::LeaseGone(ended) if ended.end_reason == EndReason::Superseded => "superseded",
        Rejection::LeaseGone(ended) if ended.is_removed_waiter() => "waiter-removed",
        Rejection::LeaseGone(_) => "lease-gone",
        Rejection::LeaseUnknown => "lease-unknown",
        Rejection::LeaseWaiting => "lease-waiting",
        Rejection::SessionGone { .. } => "session-gone",
        Rejection::SessionUnknown => "session-unknown",
        Rejection::TokensExhausted => "tokens-exhausted",
        Rejection::PermitLimitDiffers { .. } => "permit-limit-differs",
        Rejection::LeaseOfOtherLock => "lease-of-another-lock",
        Rejection::ClaimsInvalid => "claims-invalid",
        Rejection::GrantShared => "grant-shared",
        Rejection::Deadlock(_) => "deadlock",
        Rejection::ValuesFull { .. } => "values-full",
        Rejection::RecordChanged { .. } => "record-changed",
        Rejection::RecordsFull { .. } => "records-full",
        Rejection::Unexpected { .. } => "unexpected",
        Rejection::TransactInvalid => "transact-invalid",
        Rejection::PayloadsFull { .. } => "payloads-full",
        Rejection::OverQuota { .. } => "over-quota",
        Rejection::Frozen(_) => "frozen",
        Rejection::Superseded { .. } => "superseded",
        Rejection::FreezesFull { .. } => "freezes-full",
        Rejection::TtlNeeded => "ttl-needed",
        Rejection::TickTaken { run, .. } if run.has_failed() => "tick-failed",
        Rejection::TickTaken { .. } => "tick-done",
        Rejection::HolderUnknown => "holder-unknown",
        Rejection::NotHeld(_) => "not-held",
        Rejection::HeldInOtherMode { .. } => "held-in-other-mode",
        Rejection::MetadataFull { .. } => "metadata-full",
    }
}

/// Returns the label for the reason why a lease ended.
pub fn lease_end(reason: EndReason) -> &'static str {
    lease_end_with_sentence(reason).0
}

/// Returns the label of what was in the way of a waiter.
pub fn blocker(kind: &BlockerKind) -> &'static str {
    match kind {
        BlockerKind::Holder { .. } => "holder",
        BlockerKind::Freeze(_) => "freeze",
        BlockerKind::LockDelay => "lock-delay",
        BlockerKind::MinHold => "min-hold",
        BlockerKind::Waiter => "waiter",
    }
}

/// Returns the label and a human-readable phrase for the reason why a lease ended.
pub fn lease_end_with_sentence(reason: EndReason) -> (&'static str, &'static str) {
    match reason {
        EndReason::Released => ("released", "it was released"),
        EndReason::Expired => ("expired", "it expired"),
        EndReason::Forced => ("forced", "it was force-released"),
        EndReason::SessionClosed => ("session-closed", "its session was closed"),
        EndReason::SessionExpired => {
            ("session-expired", "its session was not renewed within its TTL")
        }
        EndReason::WaitTimeout => ("wait-timeout", "its wait timed out"),
        EndReason::Abandoned => {
            ("abandoned", "its client was disconnected for longer than grace_ms")
        }
        EndReason::HandedOver => ("handed-over", "its holder handed the lock over"),
        EndReason::Overwritten => ("overwritten", "another client overwrote it"),
        EndReason::Failed => ("failed", "its work failed"),
        EndReason::Superseded => ("superseded", "a newer build replaced it in the queue"),
    }
}
