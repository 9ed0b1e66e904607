//! One logical request: its deadline, and whether it may have been applied.
//!
//! A call can send many copies of its request: to several nodes, with several credentials, and for
//! an acquire also with different waits. One deadline covers all of them, and one record decides
//! between [`ClientError::Unreachable`] and [`ClientError::Unknown`].

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use tokio::time::Instant;

use crate::cause::{Cause, Reason};
use crate::clock::deadline_after;
use crate::error::ClientError;

/// Resend interval of a renewal or release, unless its lease has too little time for that.
pub(crate) const RESEND_INTERVAL: Duration = Duration::from_secs(1);

/// One call of the program, or one renewal, release or connection of a watch. Its concurrent
/// attempts share it by reference.
#[derive(Debug)]
pub(crate) struct Call {
    deadline: Instant,
    /// The time for one request, apart from its wait in a queue.
    timeout: Duration,
    /// The interval at which a renewal or release is sent again while it has no result.
    pub(crate) resend_interval: Duration,
    may_be_applied: AtomicBool,
    was_queued: AtomicBool,
    identity_generation: AtomicU64,
}

impl Call {
    /// Starts a call that may spend `wait` in a queue.
    pub(crate) fn new(timeout: Duration, wait: Duration) -> Self {
        Self::until(deadline_after(timeout.saturating_add(wait)), timeout)
    }

    fn until(deadline: Instant, timeout: Duration) -> Self {
        Self {
            deadline,
            timeout,
            resend_interval: RESEND_INTERVAL,
            may_be_applied: AtomicBool::new(false),
            was_queued: AtomicBool::new(false),
            identity_generation: AtomicU64::new(0),
        }
    }

    /// Starts a call for another request under the same deadline, such as the first renewal of a
    /// grant. The outcome of that request is independent of this one.
    pub(crate) fn follow_up(&self) -> Self {
        Self { resend_interval: self.resend_interval, ..Self::until(self.deadline, self.timeout) }
    }

    /// The deadline of the whole call.
    pub(crate) fn deadline(&self) -> Instant {
        self.deadline
    }

    /// The deadline of a request that starts now, and may wait for a lock for `wait`.
    pub(crate) fn request_deadline(&self, wait: Duration) -> Instant {
        deadline_after(self.timeout.saturating_add(wait)).min(self.deadline)
    }

    /// Whether a copy of the request has no definite response, and may thus take effect.
    pub(crate) fn may_be_applied(&self) -> bool {
        self.may_be_applied.load(Relaxed)
    }

    /// Records that a node may have a copy of a write whose result is unknown.
    pub(crate) fn record_unresolved(&self) {
        self.may_be_applied.store(true, Relaxed);
    }

    /// Waits for the response to a copy that was sent. The copy is unresolved if this future is
    /// dropped, as by a timeout or by a caller that gives up.
    pub(crate) async fn await_response<T>(&self, response: impl Future<Output = T>) -> T {
        let mut guard = UnresolvedOnDrop(Some(self));
        let response = response.await;
        guard.0 = None;
        response
    }

    /// Returns the error with which the call ends. If a copy is unresolved, the error must not
    /// promise that nothing was applied.
    pub(crate) fn final_error(&self, error: ClientError) -> ClientError {
        if !self.may_be_applied() {
            return error;
        }

        match error {
            ClientError::Unreachable(reason) => ClientError::Unknown(reason),
            ClientError::Insecure(_) => ClientError::Unknown(error.to_string().into()),
            ClientError::Refused(_) if error.is_certificate_rejected() => {
                let message = format!("the nodes rejected the client certificate: {error}");
                ClientError::Unknown(Reason::new(Cause::CertificateRejected, message))
            }
            error => error,
        }
    }

    /// Records that a node has accepted the request into a queue.
    pub(crate) fn record_queued(&self) {
        self.was_queued.store(true, Relaxed);
    }

    /// Whether the request was queued since the last call of this method.
    pub(crate) fn take_queued(&self) -> bool {
        self.was_queued.swap(false, Relaxed)
    }

    /// Records the generation of the identity that the next attempts present.
    pub(crate) fn record_identity(&self, generation: u64) {
        self.identity_generation.store(generation, Relaxed);
    }

    /// The generation of the identity to which a 401 refers.
    pub(crate) fn identity_generation(&self) -> u64 {
        self.identity_generation.load(Relaxed)
    }
}

struct UnresolvedOnDrop<'a>(Option<&'a Call>);

impl Drop for UnresolvedOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(call) = self.0 {
            call.record_unresolved();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_abandoned_copy_makes_outcome_unknown() {
        let call = Call::new(Duration::from_secs(15), Duration::ZERO);
        let unreachable = || ClientError::Unreachable(Reason::new(Cause::Overloaded, "busy"));

        call.await_response(async {}).await;
        assert!(matches!(call.final_error(unreachable()), ClientError::Unreachable(_)));

        let abandoned = timeout(RESEND_INTERVAL, call.await_response(pending::<()>())).await;
        assert!(abandoned.is_err());
        let error = call.final_error(unreachable());
        assert!(matches!(error, ClientError::Unknown(_)) && error.has_cause(Cause::Overloaded));
        assert!(!call.follow_up().may_be_applied());
    }
}
