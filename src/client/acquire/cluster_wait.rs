//! Waits for locks over an event stream, whose heartbeats reveal a hung node.
//!
//! ```text
//!  POST … Accept: text/event-stream -> queued* -> granted | refused
//!                        |  idle timeout or broken connection
//!                        +-> the next node, with the same request id: the queue position is kept
//! ```
//!
//! A node at its stream limit, or a proxy that does not pass streams, sends a single response at
//! the end of the wait instead.

use std::fmt;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use hyper::{Method, StatusCode};
use oarlock_core::limits::WAIT_MS_MAX;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::acquire::id_source::IdSource;
use crate::client::Client;
use crate::clock::ms;
use crate::error::{ClientError, response_error};
use crate::request::api_request::{ApiRequest, RetryPolicy};
use crate::request::classify::is_unauthenticated;
use crate::request::json::{decode, encode};
use crate::stream::Place;
use crate::transport::budget::Lane;
use crate::transport::connection::{
    AttemptError, ConnectionPurpose, HttpConnection, RawResponse, SendState, is_events,
    read_response,
};
use crate::transport::event_stream::{EventStream, StreamError};
use crate::transport::hedge::{
    AttemptContext, AttemptLog, Backoff, HEDGE_DELAY, deadline_after, hedge,
};
use crate::wire::{Fate, Freeze, Problem};

/// A node sends a heartbeat at least every 10 s, so a stream that is idle for this long has failed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(12);
/// Grace period for which the cluster keeps a disconnected waiter queued. It exceeds the time to
/// detect a hung node and reach another.
pub(crate) const GRACE_MS: u64 = 20_000;
/// Interval at which a queued request checks for a rotated credential.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// After a wait of this length, the next acquires skip the multiplexed connection, on which a node
/// ends a wait after 150 ms.
const LONG_WAIT_MS: u64 = 120;
/// The shortest wait that makes the cluster record a rejected request for deduplication.
pub(crate) const SHORTEST_WAIT_MS: u64 = 1;

/// The progress that the client reports to the application while an acquire waits for a lock: its
/// queue position and what blocks it.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Queued {
    /// The queue position, and the reason for the wait.
    pub place: Place,
    /// Pass this id to [`Client::release`] to leave the queue, or to release the lock if it was
    /// granted meanwhile. Nodes of the first release do not send it.
    pub lease_id: Option<String>,
    /// The freezes that cover the lock, the widest first. `None` from nodes up to release 0.2.0, which do not send them.
    pub freezes: Option<Vec<Freeze>>,
}

impl fmt::Debug for Queued {
    /// Omits the lease id, which is a secret that allows releasing the lock.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queued").field("place", &self.place).finish_non_exhaustive()
    }
}

/// Callback for each new queue position.
pub(crate) type OnQueued<'a> = &'a mut (dyn FnMut(Queued) + Send);

/// A node's initial response to a waiting acquire: a final result or an event stream.
enum WaitStart {
    Over(RawResponse),
    Waits(Box<(HttpConnection, EventStream)>),
}

impl Client {
    /// Sends an acquire, which waits in the cluster's queue if it has a wait.
    ///
    /// Below feature level 7, a wait ends with `wait-timeout` after an hour. New nodes shorten a
    /// longer wait themselves. Old nodes reject it, so it is shortened here and sent again.
    pub(crate) async fn acquire_in_cluster(
        &self,
        path: &str,
        body: Bytes,
        wait: Duration,
        on_queued: OnQueued<'_>,
        id_source: IdSource,
    ) -> Result<RawResponse, ClientError> {
        let reply =
            self.acquire_with_reauth(path, body.clone(), wait, on_queued, id_source).await?;
        let (status, response_body) = &reply;
        let may_be_too_long = *status == StatusCode::BAD_REQUEST && ms(wait) > WAIT_MS_MAX;
        if !may_be_too_long || !response_error(*status, response_body).may_be_unsupported() {
            return Ok(reply);
        }
        let shortened = with_wait(&body, WAIT_MS_MAX)?;
        let hour = Duration::from_millis(WAIT_MS_MAX);
        Box::pin(self.acquire_with_reauth(path, shortened, hour, on_queued, id_source)).await
    }

    async fn acquire_with_reauth(
        &self,
        path: &str,
        body: Bytes,
        wait: Duration,
        on_queued: OnQueued<'_>,
        id_source: IdSource,
    ) -> Result<RawResponse, ClientError> {
        self.nodes.refresh_identity_if_due();
        let credentials = &self.nodes.credentials;
        let mut has_place = false;
        let mut refused_at = None;
        loop {
            let generation = credentials.generation();
            let mut is_placed = false;
            let mut on_queued = |queued| {
                is_placed = true;
                on_queued(queued);
            };
            let reply =
                self.acquire_attempt(path, body.clone(), wait, &mut on_queued, id_source).await;
            if !is_unauthenticated(&reply) {
                return reply;
            }
            // If the credential expires during a wait, the request may still be queued, even if no
            // event has arrived.
            if is_placed || reply.as_ref().is_ok_and(|(_, body)| is_open(body)) {
                has_place = true;
                refused_at = None;
            }
            let is_first = refused_at.is_none();
            let now = Instant::now();
            let refused_for = now.saturating_duration_since(*refused_at.get_or_insert(now));
            let is_new = self.nodes.replace_rejected_identity(generation).await;
            // A JWT that arrives during the pause below would end a fallback before it is used.
            if is_new && (is_first || credentials.is_falling_back()) {
                continue;
            }
            // The request stays queued for the grace period, during which the credential may be
            // rotated. A new ID token would only prove the same credential.
            let may_rotate = credentials.can_change() && credentials.get().id_token.is_none();
            let may_change = is_new || has_place && may_rotate;
            if !may_change || ms(refused_for) >= GRACE_MS {
                return reply;
            }
            sleep(LOOK_AGAIN).await;
        }
    }

    async fn acquire_attempt(
        &self,
        path: &str,
        body: Bytes,
        wait: Duration,
        on_queued: OnQueued<'_>,
        id_source: IdSource,
    ) -> Result<RawResponse, ClientError> {
        let mut request = ApiRequest::new(Method::POST, path, body, RetryPolicy::Hedged);
        if !wait.is_zero() {
            let mut ambiguous = false;
            request.waits_briefly = true;
            if id_source == IdSource::Generated
                && self.nodes.last_wait_ms.load(Relaxed) < LONG_WAIT_MS
                && let Some(reply) = self.try_fast_path(&request, &mut ambiguous).await
            {
                return Ok(reply);
            }
            let request =
                ApiRequest { may_multiplex: false.into(), lane: Lane::Waiting, ..request };
            return Box::pin(self.wait_on_stream(&request, wait, on_queued, ambiguous)).await;
        }
        let (reply, has_copies) = self.send_hedged(&request).await?;
        if has_copies && id_source == IdSource::Generated && is_held(&reply) {
            return Box::pin(self.finalize_rejection(&request, reply)).await;
        }
        Ok(reply)
    }

    /// Makes a rejection final while hedged copies of the request may still be in flight.
    ///
    /// An acquire that is rejected without waiting is not recorded for deduplication. A slow node
    /// could deliver its copy after the lock is released, and acquire it for a client that has
    /// given up. Resending with a minimal wait records the request id, so that all copies get the
    /// same result.
    pub(crate) async fn finalize_rejection(
        &self,
        request: &ApiRequest<'_>,
        refused: RawResponse,
    ) -> Result<RawResponse, ClientError> {
        let body = with_wait(&request.body, SHORTEST_WAIT_MS)?;
        let mut again = ApiRequest::new(Method::POST, request.path, body, RetryPolicy::Hedged);
        again.may_multiplex = false.into();
        match self.execute(&again).await {
            Ok(reply) if reply.0.is_success() => Ok(reply),
            Ok(_wait_timeout) => Ok(refused),
            Err(error) => Err(ClientError::Unknown(format!(
                "the lock was held, but one node did not respond and may still grant this request: {error}"
            ))),
        }
    }

    /// Tries to acquire a free or soon-free lock over the multiplexed connection. Returns `None` if
    /// the caller must fall back to a full wait, which has the same request id and so cannot
    /// acquire twice. Sets `ambiguous` if this attempt may have been granted or queued.
    async fn try_fast_path(
        &self,
        request: &ApiRequest<'_>,
        ambiguous: &mut bool,
    ) -> Option<RawResponse> {
        let node = self.nodes.most_preferred(|_| true)?;
        let send_state = SendState::default();
        let reply =
            match timeout(HEDGE_DELAY, self.send_multiplexed(request, node, &send_state)).await {
                Ok(reply) => reply?.and_then(|it| self.classify(it)),
                Err(_) => Err(AttemptError::Ambiguous("no response".to_owned())),
            };
        if reply.is_ok() {
            self.nodes.promote(node);
        }
        match reply {
            // Waiting may resolve any conflict, including a different permit limit.
            Ok((StatusCode::CONFLICT, body)) => {
                self.nodes.last_wait_ms.store(LONG_WAIT_MS, Relaxed);
                *ambiguous = is_open(&body);
                None
            }
            Ok(reply) => Some(reply),
            Err(lost) => {
                *ambiguous = matches!(lost, AttemptError::Ambiguous(_));
                None
            }
        }
    }

    async fn wait_on_stream(
        &self,
        request: &ApiRequest<'_>,
        wait: Duration,
        on_queued: OnQueued<'_>,
        ambiguous: bool,
    ) -> Result<RawResponse, ClientError> {
        let deadline = deadline_after(self.options.deadline.saturating_add(wait));
        let hedge_config = self.hedge_config(deadline, HEDGE_DELAY, IDLE_TIMEOUT, true);
        let mut attempt_log = AttemptLog::default();
        let mut backoff = Backoff::new();
        attempt_log.is_ambiguous |= ambiguous;
        loop {
            let attempt = |context| self.enqueue(request, context);
            let (node, begun) = hedge(&self.nodes, hedge_config, &mut attempt_log, attempt).await?;
            let (mut connection, mut events) = match begun {
                WaitStart::Over(reply) => return Ok(reply),
                WaitStart::Waits(begun) => *begun,
            };
            let reply = match timeout_at(deadline, last_event(&mut events, &mut *on_queued)).await {
                Ok(reply) => reply.and_then(|it| self.classify(it)),
                Err(_) => {
                    Err(AttemptError::Ambiguous("no response by the end of the wait".to_owned()))
                }
            };
            match reply {
                Ok(reply) => {
                    connection.drain_before_next_request(events.body);
                    self.nodes.return_to_pool(node, connection);
                    return Ok(reply);
                }
                // The node may have queued the request before it failed.
                Err(AttemptError::Ambiguous(reason) | AttemptError::Insecure(reason)) => {
                    attempt_log.is_ambiguous = true;
                    attempt_log.add(node, reason);
                }
                Err(AttemptError::NotApplied(reason) | AttemptError::CertRejected(reason)) => {
                    attempt_log.add(node, reason);
                }
                Err(AttemptError::Busy((status, body))) if !attempt_log.is_ambiguous => {
                    return Err(response_error(status, &body));
                }
                Err(busy @ AttemptError::Busy(_)) => attempt_log.add(node, busy.to_string()),
            }
            self.nodes.demote(node);
            backoff.after_failure(&self.nodes).await;
        }
    }

    async fn enqueue(
        &self,
        request: &ApiRequest<'_>,
        context: AttemptContext,
    ) -> Result<WaitStart, AttemptError> {
        self.within_budget(request, &context, self.start_wait(request, &context)).await
    }

    async fn start_wait(
        &self,
        request: &ApiRequest<'_>,
        context: &AttemptContext,
    ) -> Result<WaitStart, AttemptError> {
        let (connection, response) =
            self.send_and_read_head(request, ConnectionPurpose::Events, context).await?;
        if is_events(&response) {
            let events = EventStream::new(response.into_body());
            return Ok(WaitStart::Waits(Box::new((connection, events))));
        }
        let reply = read_response(response).await?;
        // Streams have separate limits per node and per credential, so a plain request may still
        // succeed.
        let has_no_room =
            [StatusCode::TOO_MANY_REQUESTS, StatusCode::SERVICE_UNAVAILABLE].contains(&reply.0);
        if !has_no_room {
            self.nodes.return_to_pool(context.node, connection);
            return self.classify(reply).map(WaitStart::Over);
        }
        // A proxy may have forwarded the request.
        if matches!(self.classify(reply), Err(AttemptError::Ambiguous(_))) {
            context.send_state.record_lost();
        }
        drop(connection);
        self.exchange(request, context).await.map(WaitStart::Over)
    }
}

/// The body of an acquire with another `wait_ms`.
pub(crate) fn with_wait(body: &[u8], wait_ms: u64) -> Result<Bytes, ClientError> {
    let mut request: Value = decode(StatusCode::OK, body)?;
    request["wait_ms"] = wait_ms.into();
    encode(&request)
}

/// Whether an error response reports an unknown outcome.
fn is_open(body: &[u8]) -> bool {
    serde_json::from_slice::<Problem>(body).is_ok_and(|it| it.outcome == Fate::Unknown)
}

fn is_held(reply: &RawResponse) -> bool {
    let (status, body) = reply;
    let problem = || serde_json::from_slice::<Problem>(body);
    *status == StatusCode::CONFLICT
        && problem().is_ok_and(|it| ["lock-held", "frozen"].contains(&it.kind.as_str()))
}

/// Reads events until the wait ends, and converts the last one to a regular response.
async fn last_event(
    events: &mut EventStream,
    on_queued: OnQueued<'_>,
) -> Result<RawResponse, AttemptError> {
    loop {
        let event = events.next(IDLE_TIMEOUT).await.map_err(|broken| match broken {
            StreamError::Disconnected(reason) | StreamError::Malformed(reason) => {
                AttemptError::Ambiguous(reason)
            }
        })?;
        let status = match event.kind.as_str() {
            "granted" => StatusCode::OK,
            "refused" => {
                let problem = serde_json::from_value::<Problem>(event.data.clone());
                let status = problem.ok().and_then(|it| StatusCode::from_u16(it.status).ok());
                status.ok_or_else(|| {
                    AttemptError::Ambiguous("received a rejection without a status".to_owned())
                })?
            }
            "queued" => {
                let lease_id = event.data["lease_id"].as_str().map(str::to_owned);
                let freezes = serde_json::from_value(event.data["freezes"].clone()).ok();
                if let Ok(place) = serde_json::from_value(event.data) {
                    on_queued(Queued { place, lease_id, freezes });
                }
                continue;
            }
            // An event type added by a newer node.
            _ => continue,
        };
        return Ok((status, event.data.to_string().into()));
    }
}
