//! Ensures that a call returns only a lock that is held at that moment.
//!
//! The local deadline of a grant counts from the time at which the request was sent, so a long wait
//! or a slow response can use it up. Such a grant is renewed first. If the lock counts as lost even
//! then, it is a *late grant*: a failed attempt, which the call releases before it tries again with
//! a new request id. Once its wait plus the client's timeout has passed, the call fails with
//! [`ClientError::Unknown`].

use std::time::Duration;

use crate::call::Call;
use crate::cause::Cause;
use crate::client::Client;
use crate::error::ClientError;
use crate::lease_deadline::Trust;
use crate::lock::keep_alive::{counts_as_lost, lease_ids_of, renew_all};
use crate::wire::Lease;

/// Time limit for giving back a request or a grant that the caller does not get.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

impl Client {
    /// Renews new leases if little of their local deadline `trust` is left, and returns the
    /// deadline. Fails, without releasing the leases, if the grant arrived so late that its guard
    /// would report a loss at once.
    pub(crate) async fn confirm_grant(
        &self,
        call: &Call,
        leases: &[Lease],
        mut trust: Trust,
        stop_before: Option<Duration>,
    ) -> Result<Trust, ClientError> {
        if needs_initial_renewal(leases, trust) {
            let renewal = Box::pin(renew_all(self, call, &lease_ids_of(leases))).await;
            match renewal {
                Ok((new_deadline, _waiter_for_these_locks)) => trust = new_deadline,
                // A grant with enough time left survives an outage, as any held lock does.
                Err(error) if error.is_outage() && !counts_as_lost(trust, stop_before) => {}
                Err(error) => return Err(classify_failed_renewal(error)),
            }
        }

        if counts_as_lost(trust, stop_before) {
            return Err(ClientError::late_grant("the responses took most of the TTL"));
        }
        Ok(trust)
    }
}

/// Whether an acquire failed because the lock was already lost when its grant arrived, or had
/// expired before a node could respond.
pub(crate) fn is_late_grant(error: &ClientError) -> bool {
    match error {
        ClientError::Refused(problem) => {
            problem.kind == "lease-gone" && problem.how.as_deref() == Some("expired")
        }
        _ => error.has_cause(Cause::LateGrant),
    }
}

/// Whether a request has dropped out of the queue, because no node was reachable for longer than its
/// grace period. A release does not count, because it cancels the wait on purpose.
pub(crate) fn has_dropped_out(error: &ClientError) -> bool {
    let ClientError::Refused(problem) = error else { return false };
    matches!(problem.kind.as_str(), "lease-gone" | "lease-unknown")
        && problem.how.as_deref() != Some("released")
}

/// Returns the error of a late grant in place of this one, for a call that has discarded such a
/// grant, if that is the real cause. The grant has used up the time of the next attempt. Its minimum
/// hold time or lock-delay may also be what blocks the call, and the caller must not conclude that
/// another client does the work.
pub(crate) fn after_late_grant(error: ClientError) -> ClientError {
    let is_consequence = match &error {
        ClientError::Refused(problem) => {
            matches!(problem.kind.as_str(), "lock-held" | "wait-timeout")
        }
        _ => error.is_outage(),
    };
    if !is_consequence {
        return error;
    }
    let reason = ClientError::late_grant_reason(&format!("the next attempt failed: {error}"));
    ClientError::Unknown(reason.with_causes_of(&error.to_reason()))
}

/// Whether the local deadline leaves less than 90 % of the leases' remaining time. That happens
/// after a long wait, because the allowance for clock drift grows with the time in the queue.
fn needs_initial_renewal(leases: &[Lease], lease_deadline: Trust) -> bool {
    // Leases without expiry need no renewal.
    let Some(remaining_ms) = leases.iter().filter_map(|lease| lease.remaining_ms).min() else {
        return false;
    };
    let required = Duration::from_millis(remaining_ms) * 9 / 10;
    lease_deadline.left().is_none_or(|left| left < required)
}

/// Converts the error of an initial renewal to that of a late grant, if another acquire may succeed.
fn classify_failed_renewal(error: ClientError) -> ClientError {
    let is_late = has_dropped_out(&error) || error.is_outage();
    if is_late { ClientError::late_grant(&format!("its renewal failed: {error}")) } else { error }
}
