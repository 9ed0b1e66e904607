//! Sends an acquire within the process's budget of wait connections.
//!
//! An acquire that gets no connection (see `transport::wait_budget`) tries without waiting, and
//! then waits in the process. All its requests have the same request id, so at most one takes
//! effect.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use bytes::Bytes;
use hyper::{Method, StatusCode};
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use crate::acquire::cluster_wait::{OnQueued, SHORTEST_WAIT_MS, with_wait};
use crate::acquire::id_source::IdSource;
use crate::client::Client;
use crate::clock::{ms, since_boot};
use crate::error::ClientError;
use crate::request::api_request::{ApiRequest, RetryPolicy};
use crate::request::classify::is_unauthenticated;
use crate::request::json::{decode, encode};
use crate::transport::connection::RawResponse;
use crate::transport::hedge::deadline_after;
use crate::transport::wait_budget::{LockKey, Ticket, WaitAction};
use crate::wire::Problem;

/// Bounds of the pause between two polls of one waiter, which doubles with each poll.
const POLL_PAUSE_MIN: Duration = Duration::from_millis(10);
const POLL_PAUSE_MAX: Duration = Duration::from_millis(500);

/// An acquire request with its HTTP path and JSON body, which the client may send repeatedly while
/// it waits for the lock.
pub(crate) struct EncodedAcquire<'a> {
    pub(crate) path: &'a str,
    pub(crate) body: Bytes,
    pub(crate) wait: Duration,
    pub(crate) id_source: IdSource,
    pub(crate) key: LockKey,
}

/// A final response, and the time since boot at which its request was first sent.
type TimedResponse = (RawResponse, Duration);

/// The result of waiting inside the client process, where an acquire queues while all connections
/// for waits are in use: either a final response, or a connection to join the cluster's queue.
enum LocalOutcome {
    Finished(TimedResponse),
    /// The waiter has a connection. An earlier request may still take effect if `is_ambiguous`.
    Connected {
        is_ambiguous: bool,
    },
}

impl Client {
    /// Identifies the local queue of a request for these locks.
    pub(crate) fn lock_key<'a>(&self, names: impl IntoIterator<Item = &'a str>) -> LockKey {
        let mut hasher = DefaultHasher::new();
        self.options.endpoints.hash(&mut hasher);
        for name in names {
            name.hash(&mut hasher);
        }
        hasher.finish()
    }

    /// Sends an acquire and waits for its response.
    pub(crate) async fn send_acquire(
        &self,
        acquire: EncodedAcquire<'_>,
        on_queued: OnQueued<'_>,
    ) -> Result<TimedResponse, ClientError> {
        let EncodedAcquire { path, mut body, mut wait, id_source, key } = acquire;
        let needs_ticket = !wait.is_zero() && id_source != IdSource::Cleanup;
        let ticket = needs_ticket.then(|| self.wait_queue.join(key));
        let mut was_ambiguous = false;
        if let Some(ticket) = ticket.as_ref().filter(|it| it.action() != Some(WaitAction::Connect))
        {
            let until = deadline_after(wait);
            match Box::pin(self.wait_locally(path, &body, ticket, until)).await? {
                LocalOutcome::Finished(response) => return Ok(response),
                LocalOutcome::Connected { is_ambiguous } => was_ambiguous = is_ambiguous,
            }
            let left_ms = ms(until.saturating_duration_since(Instant::now())).max(SHORTEST_WAIT_MS);
            body = with_wait(&body, left_ms)?;
            wait = Duration::from_millis(left_ms);
        }
        let sent_at = since_boot();
        match self.acquire_in_cluster(path, body, wait, on_queued, id_source).await {
            Err(ClientError::Unreachable(reason)) if was_ambiguous => {
                Err(ClientError::Unknown(reason))
            }
            reply => reply.map(|reply| (reply, sent_at)),
        }
    }

    async fn wait_locally(
        &self,
        path: &str,
        body: &Bytes,
        ticket: &Ticket<'_>,
        until: Instant,
    ) -> Result<LocalOutcome, ClientError> {
        let request = ApiRequest::new(Method::POST, path, with_wait(body, 0)?, RetryPolicy::Hedged);
        let mut is_ambiguous = false;
        let mut pause = Duration::ZERO;
        loop {
            self.nodes.refresh_identity_if_due();
            let generation = self.nodes.credentials.generation();
            let sent_at = since_boot();
            let result = self.send_hedged(&request).await;
            is_ambiguous |= matches!(result, Ok((_, true)) | Err(ClientError::Unknown(_)));
            let last = result.map(|(reply, _)| reply);
            if is_unauthenticated(&last) && self.nodes.replace_rejected_identity(generation).await {
                continue;
            }
            match &last {
                Ok(reply) if is_resolved_by_waiting(reply) => {}
                Err(ClientError::Unreachable(_) | ClientError::Unknown(_)) => {}
                Ok(_) | Err(_) => return last.map(|it| LocalOutcome::Finished((it, sent_at))),
            }
            match timeout_at(until, ticket.next_action(pause)).await {
                Ok(WaitAction::Connect) => return Ok(LocalOutcome::Connected { is_ambiguous }),
                Ok(WaitAction::Poll) => pause = (pause * 2).clamp(POLL_PAUSE_MIN, POLL_PAUSE_MAX),
                Err(_elapsed) => {
                    return self
                        .time_out(&request, last, is_ambiguous)
                        .await
                        .map(LocalOutcome::Finished);
                }
            }
        }
    }

    /// Ends a local wait whose time is up. `last` is the result of its latest request.
    async fn time_out(
        &self,
        request: &ApiRequest<'_>,
        last: Result<RawResponse, ClientError>,
        is_ambiguous: bool,
    ) -> Result<TimedResponse, ClientError> {
        let (status, body) = match last {
            Err(ClientError::Unreachable(reason)) if is_ambiguous => {
                Err(ClientError::Unknown(reason))
            }
            last => last,
        }?;
        // The rejection has the holders and freezes that a `wait-timeout` from a node would have.
        let mut problem: Value = decode(StatusCode::OK, &body)?;
        let cause = problem["detail"].as_str().unwrap_or_default();
        problem["detail"] = format!("timed out waiting for the lock: {cause}").into();
        problem["type"] = "wait-timeout".into();
        problem["title"] = "The wait timed out".into();
        let timed_out = (status, encode(&problem)?);
        let sent_at = since_boot();
        if is_ambiguous {
            return Ok((self.finalize_rejection(request, timed_out).await?, sent_at));
        }
        Ok((timed_out, sent_at))
    }
}

/// Whether the cluster would have queued the rejected request if it had asked to wait.
fn is_resolved_by_waiting(reply: &RawResponse) -> bool {
    let kinds = ["lock-held", "frozen", "permit-limit-differs"];
    reply.0 == StatusCode::CONFLICT
        && serde_json::from_slice::<Problem>(&reply.1).is_ok_and(|it| kinds.contains(&&*it.kind))
}
