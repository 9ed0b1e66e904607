//! Sends a request again with another identity if the nodes reject the current one.

use std::time::Duration;

use oarlock_core::timing::CLIENT_GRACE_MS;
use tokio::time::{Instant, sleep};

use crate::call::Call;
use crate::client::Client;
use crate::clock::ms;
use crate::error::ClientError;
use crate::wire::Fate;

/// Maximum number of immediate retries after a 401: one with a reloaded identity, one with the last
/// accepted JWT, and one in case a new JWT ends that fallback immediately.
const IDENTITY_RETRIES_MAX: usize = 3;
/// Interval at which a queued request checks for a rotated credential.
const ROTATION_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Client {
    /// Runs the request of a call until the nodes accept its identity (token or certificate), or no
    /// other identity is left. Returns its result, or the final error of the call.
    ///
    /// A queued acquire also waits for a rotated identity, because giving up would cost its queue
    /// position.
    pub(crate) async fn send_authenticated<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        call: &Call,
        mut send: impl FnMut() -> F,
    ) -> Result<T, ClientError> {
        self.nodes.refresh_identity_if_due();

        let credentials = &self.nodes.credentials;
        let mut retries = 0;
        let mut left_in_queue_at = None;
        loop {
            // Read the generation first: another task may replace the identity during the request.
            call.record_identity(credentials.generation());
            let error = match send().await {
                Ok(response) => return Ok(response),
                Err(error) if error.is_unauthenticated() => error,
                Err(error) => return Err(call.final_error(error)),
            };

            // If the credential expires during a wait, the request stays queued, even if no event
            // has arrived. The cluster keeps it for `CLIENT_GRACE_MS` from this rejection.
            let is_ambiguous =
                matches!(&error, ClientError::Refused(problem) if problem.outcome == Fate::Unknown);
            if call.take_queued() || is_ambiguous {
                call.record_unresolved();
                left_in_queue_at = Some(Instant::now());
                retries = 0;
            }

            let is_replaced =
                self.nodes.replace_rejected_identity(call.identity_generation()).await;
            if is_replaced && retries < IDENTITY_RETRIES_MAX {
                retries += 1;
                continue;
            }

            // A token file or certificate may still be rotated. A refreshed ID token (from GitHub
            // Actions) would not help, because it stands for the credential that was just rejected.
            let may_rotate = credentials.can_change() && credentials.get().id_token.is_none();
            let is_queued = left_in_queue_at.is_some_and(|at| ms(at.elapsed()) < CLIENT_GRACE_MS);
            if !(is_queued && (is_replaced || may_rotate)) {
                return Err(call.final_error(error));
            }
            sleep(ROTATION_POLL_INTERVAL).await;
        }
    }
}
