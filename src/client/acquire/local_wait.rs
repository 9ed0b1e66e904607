//! Waits for a lock inside the process, while all connections for waits are in use.
//!
//! An acquire that gets no connection (see `transport::wait_budget`) polls the lock with requests
//! that do not wait. All of them have the same request id, so at most one takes effect.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::acquire::encoded::EncodedAcquire;
use crate::call::Call;
use crate::client::Client;
use crate::clock::since_boot;
use crate::error::ClientError;
use crate::transport::connection::RawResponse;
use crate::transport::wait_budget::{Ticket, WaitAction};
use crate::wire::Problem;

/// Bounds of the backoff between two polls of one waiter, which doubles with each poll.
const POLL_BACKOFF_MIN: Duration = Duration::from_millis(10);
const POLL_BACKOFF_MAX: Duration = Duration::from_millis(500);

/// The response with a grant, and the time since boot at which its request was first sent.
pub(crate) type TimedGrant = (RawResponse, Duration);

impl Client {
    /// Polls whenever it is the waiter's turn. Returns `None` once it has a wait connection.
    pub(crate) async fn wait_locally(
        &self,
        call: &Call,
        acquire: &EncodedAcquire<'_>,
        ticket: &Ticket<'_>,
        wait_ends_at: Instant,
    ) -> Result<Option<TimedGrant>, ClientError> {
        let mut poll = acquire.with_wait(0)?.to_request();
        poll.wait_ends_at = acquire.end_of_wait();

        // The first poll is sent without consulting `ticket`, so that a free lock is granted
        // immediately.
        let mut backoff = Duration::ZERO;
        let last_error = loop {
            let sent_at = since_boot();
            let error = match self.execute(call, &poll).await {
                Ok(grant) => return Ok(Some((grant, sent_at))),
                Err(error) => error,
            };

            // Like a wait in the cluster's queue, a local wait outlasts an outage.
            let is_blocked =
                matches!(&error, ClientError::Refused(problem) if is_worth_waiting(problem));
            if !is_blocked && !error.is_outage() {
                break error;
            }

            match timeout_at(wait_ends_at, ticket.next_action(backoff)).await {
                Ok(WaitAction::Connect) => return Ok(None),
                Ok(WaitAction::Poll) => {
                    backoff = (backoff * 2).clamp(POLL_BACKOFF_MIN, POLL_BACKOFF_MAX);
                }
                Err(_elapsed) => break error,
            }
        };

        // A delayed poll must not acquire the lock after the caller has given up.
        let sent_at = since_boot();
        match self.confirm_rejection(call, acquire, last_error).await {
            Ok(grant) => Ok(Some((grant, sent_at))),
            Err(ClientError::Refused(problem)) if is_worth_waiting(&problem) => {
                Err(wait_timeout(problem))
            }
            Err(error) => Err(error),
        }
    }
}

/// Whether the cluster would have queued the rejected request if it had asked to wait.
fn is_worth_waiting(problem: &Problem) -> bool {
    matches!(problem.kind.as_str(), "lock-held" | "frozen" | "permit-limit-differs")
}

/// Converts the rejection of the last poll, which has the holders and freezes, to the `wait-timeout`
/// that a node would have sent.
fn wait_timeout(mut problem: Box<Problem>) -> ClientError {
    "wait-timeout".clone_into(&mut problem.kind);
    "The wait timed out".clone_into(&mut problem.title);
    problem.detail.insert_str(0, "timed out waiting for the lock: ");
    ClientError::Refused(problem)
}
