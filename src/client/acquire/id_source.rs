//! The origin of an acquire's request id, which decides whether the request may be a retry.

use std::time::Duration;

use crate::lease_deadline::Trust;
use crate::request::id::request_id;
use crate::wire::{AcquireManyRequest, Lease, WithTerms};

/// Whether the client generated the request ID of an acquire or the application supplied it. The
/// cleanup after a canceled acquire depends on it, because the application may retry with its own
/// ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IdSource {
    /// Generated for this call, so no earlier request has it.
    Generated,
    /// Generated for the persistent leases of a named holder, which an earlier request may have
    /// queued or acquired.
    Holder,
    /// Supplied by the application. The request may be a retry, and may be retried later.
    Application,
    /// That of a cancelled acquire, which is sent again to learn its lease ids.
    Cleanup,
}

impl IdSource {
    /// Generates a request id if there is none, and returns the origin of the id.
    pub(crate) fn of(request_id: &mut Option<String>) -> Self {
        if request_id.is_some() {
            return Self::Application;
        }
        *request_id = Some(self::request_id());
        Self::Generated
    }

    /// Like [`Self::of`], for a request that may be that of a named holder.
    pub(crate) fn of_request(request: &mut WithTerms<AcquireManyRequest>) -> Self {
        // A named holder's lease outlives the process, unless `inside` asks for an ordinary lease.
        let is_persistent = request.terms.holder.is_some() && request.terms.inside != Some(true);
        match Self::of(&mut request.request.request_id) {
            Self::Generated if is_persistent => Self::Holder,
            id_source => id_source,
        }
    }

    /// Computes the local deadline of a lease that was granted to such a request.
    pub(crate) fn lease_deadline(self, sent_at: Duration, lease: &Lease) -> Trust {
        match self {
            Self::Generated => Trust::of_grant(sent_at, lease),
            Self::Holder | Self::Application | Self::Cleanup => Trust::of_retry(sent_at, lease),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The earlier request has done the waiting, so the lease may be as old as the retry.
    #[test]
    fn wait_in_the_queue_does_not_extend_the_deadline_of_a_possible_retry() {
        let grant = r#"{"lease_id":"0","lock":"a","mode":"exclusive","owner":"me","token":7,
            "ttl_ms":10000,"remaining_ms":10000,"waited_ms":60000}"#;
        let lease: Lease = serde_json::from_str(grant).expect("the grant parses");
        let sent_at = Duration::from_secs(100);
        let ttl_ends_at = Some(sent_at + Duration::from_secs(10));

        assert!(IdSource::Generated.lease_deadline(sent_at, &lease).until() > ttl_ends_at);
        for source in [IdSource::Holder, IdSource::Application, IdSource::Cleanup] {
            assert!(source.lease_deadline(sent_at, &lease).until() < ttl_ends_at, "{source:?}");
        }
    }
}
