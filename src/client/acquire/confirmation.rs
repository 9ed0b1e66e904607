//! Makes the rejection of an acquire final while hedged copies of it may still be in flight.
//!
//! An acquire that is rejected without waiting is not recorded for deduplication. A slow node could
//! deliver its copy after the obstacle has gone, and acquire the lock for a client that has given
//! up. Resending with a wait of 1 ms records the request id, so that all later copies are rejected.

use crate::acquire::encoded::{EncodedAcquire, SHORTEST_WAIT_MS};
use crate::acquire::id_source::IdSource;
use crate::call::Call;
use crate::client::Client;
use crate::error::ClientError;
use crate::request::classify::is_decision;
use crate::transport::connection::RawResponse;

impl Client {
    /// Returns the error of an acquire once it is final for all copies, or returns a grant.
    pub(crate) async fn confirm_rejection(
        &self,
        call: &Call,
        acquire: &EncodedAcquire<'_>,
        rejection: ClientError,
    ) -> Result<RawResponse, ClientError> {
        if !call.may_be_applied() || !can_be_overturned(&rejection) {
            return Err(rejection);
        }

        // An application that has supplied the id may queue with it next, so nothing may be recorded.
        if acquire.id_source == IdSource::Application && acquire.wait.is_zero() {
            return Err(unconfirmed(&rejection));
        }

        // A node would ignore the wait of an ordered request on the multiplexed connection.
        let mut retry = acquire.with_wait(SHORTEST_WAIT_MS)?.to_request();
        retry.may_multiplex = false.into();

        match self.execute(&call.follow_up(), &retry).await {
            // The lock has become free, or one of the copies has acquired it.
            Ok(grant) => Ok(grant),
            // The caller has not asked for this wait, and expects the original rejection.
            Err(ClientError::Refused(problem)) if is_decision(&problem) => Err(rejection),
            // Any other rejection, such as that of an expired credential, does not stop a copy.
            Err(error) => Err(unconfirmed(&error)),
        }
    }
}

fn unconfirmed(error: &ClientError) -> ClientError {
    ClientError::Unknown(error.to_reason().reword(|why| {
        format!(
            "one node rejected the acquire, but another did not respond and may still grant this \
             request: {why}"
        )
    }))
}

/// Whether another copy of a rejected acquire may still be granted. A request whose wait or lease
/// has ended is already recorded, and a 401 or 403 applies to all later copies.
fn can_be_overturned(error: &ClientError) -> bool {
    let ClientError::Refused(problem) = error else { return false };
    matches!(problem.status, 409 | 412 | 429) && problem.kind != "wait-timeout"
}
