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

use hyper::{Method, StatusCode};
use oarlock_core::timing::{HEDGE_DELAY, LONG_WAIT_MS, WAIT_IDLE_TIMEOUT};
use serde::Deserialize;
use tokio::time::{timeout, timeout_at};

use crate::acquire::encoded::{EncodedAcquire, remaining_wait_ms, with_wait};
use crate::acquire::id_source::IdSource;
use crate::call::Call;
use crate::client::Client;
use crate::error::ClientError;
use crate::request::api_request::ApiRequest;
use crate::request::classify::into_success;
use crate::stream::Place;
use crate::transport::attempt_log::AttemptLog;
use crate::transport::backoff::{Backoff, retry_after};
use crate::transport::budget::Lane;
use crate::transport::connection::{
    AttemptError, HttpConnection, RawResponse, SendState, accepting_events, is_event_stream,
};
use crate::transport::event_stream::{EventStream, StreamError};
use crate::transport::hedge::{AttemptContext, HedgeConfig, hedge};
use crate::wire::{Fate, Freeze, Problem};

/// The progress that the client reports to the application while an acquire waits for a lock: its
/// queue position and what blocks it.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Queued {
    /// The queue position, and the reason for the wait.
    #[serde(flatten)]
    pub place: Place,
    /// Pass this id to [`Client::release`] to leave the queue, or to release the lock if it was
    /// granted meanwhile.
    pub lease_id: String,
    /// The freezes that cover the lock, the widest first.
    #[serde(default)]
    pub freezes: Vec<Freeze>,
}

impl fmt::Debug for Queued {
    /// Omits the lease id, which is a secret that allows releasing the lock.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queued").field("place", &self.place).finish_non_exhaustive()
    }
}

/// Callback for each new queue position.
pub(crate) type OnQueued<'a> = &'a (dyn Fn(Queued) + Sync);

/// A node's initial response to a waiting acquire: a final result or an event stream.
enum WaitStart {
    Finished(RawResponse),
    Streaming(Box<(HttpConnection, EventStream)>),
}

impl Client {
    /// Sends an acquire, which waits in the cluster's queue if it has a wait. Returns the grant.
    pub(crate) async fn wait_in_cluster(
        &self,
        call: &Call,
        acquire: &EncodedAcquire<'_>,
        on_queued: OnQueued<'_>,
    ) -> Result<RawResponse, ClientError> {
        let wait_ends_at = acquire.end_of_wait();
        let mut was_sent = false;
        let send = || {
            // A retry with another identity gets only the rest of the wait.
            let shorten_to = if was_sent { wait_ends_at } else { None };
            was_sent = true;
            async move {
                let shortened = shorten_to.map(|end| acquire.with_wait(remaining_wait_ms(end)));
                let shortened = shortened.transpose()?;
                self.send_by_wait(call, shortened.as_ref().unwrap_or(acquire), on_queued).await
            }
        };
        self.send_authenticated(call, send).await
    }

    /// Sends an acquire in the cheapest way that its wait allows: as a plain request, as a brief
    /// wait on the multiplexed connection, or with an event stream.
    async fn send_by_wait(
        &self,
        call: &Call,
        acquire: &EncodedAcquire<'_>,
        on_queued: OnQueued<'_>,
    ) -> Result<RawResponse, ClientError> {
        let mut request = acquire.to_request();
        if acquire.wait.is_zero() {
            return self.send_hedged(call, &request).await;
        }

        let deadline = call.request_deadline(acquire.wait);
        let mut hedge_config =
            self.hedge_config(deadline, HEDGE_DELAY, WAIT_IDLE_TIMEOUT, request.is_write());
        request.wait_ends_at = acquire.end_of_wait();
        hedge_config.wait_ends_at = request.wait_ends_at;
        let mut attempt_log = AttemptLog::new(call);

        // A brief wait lasts only as long as the node allows on the multiplexed connection. It
        // helps only if the lock is free soon. That is unlikely after a long wait, and for a retry,
        // which may be queued already.
        request.waits_briefly = true;
        if acquire.id_source == IdSource::Generated
            && !call.may_be_applied()
            && self.nodes.last_wait_ms.load(Relaxed) < LONG_WAIT_MS
            && let Some(response) =
                self.wait_briefly(&request, &hedge_config, &mut attempt_log).await
        {
            return into_success(response);
        }

        // A long wait needs a connection of its own, on which `waits_briefly` has no effect.
        request.may_multiplex = false.into();
        request.lane = Lane::Waiting;
        let waiting = Box::pin(self.wait_on_stream(&request, hedge_config, attempt_log, on_queued));
        into_success(waiting.await?)
    }

    /// Tries to acquire a free or soon-free lock over the multiplexed connection. A full wait that
    /// follows has the same request id, and so cannot acquire twice. Returns `None` if the caller
    /// must continue with that wait.
    async fn wait_briefly(
        &self,
        request: &ApiRequest<'_>,
        hedge_config: &HedgeConfig,
        attempt_log: &mut AttemptLog<'_>,
    ) -> Option<RawResponse> {
        // The full wait reports that no endpoint is configured.
        let node = self.nodes.most_preferred(|_| true)?;

        // This attempt is not hedged, so after one hedging delay the full wait takes over.
        let call = attempt_log.call;
        let send_state = SendState::default();
        let sending = call.await_response(self.send_multiplexed(request, node, &send_state));
        let result = timeout(HEDGE_DELAY, sending).await.ok()?;

        // Without a result, the request could not be multiplexed, and was not sent.
        let result = result?.and_then(|response| self.classify(response));
        let (status, body) = match result {
            Ok(response) => response,
            // Other limits may not apply to a dedicated connection, but the rate does.
            Err(AttemptError::Busy(response)) if retry_after(response.0, &response.1).is_some() => {
                // The full wait retries after the pause. Without time for that, the 429 is final.
                if hedge_config.retries_after_pause(attempt_log, node, &response) {
                    return None;
                }
                response
            }
            Err(error) => {
                if error.is_ambiguous() {
                    call.record_unresolved();
                }
                return None;
            }
        };

        // The node has responded, so later requests try it first, unless another node is the known
        // leader.
        self.nodes.promote(node);

        // Waiting may resolve any conflict, including a different permit limit. The next acquires
        // probably have to wait too, so record a long wait, which makes them skip the brief one.
        if status == StatusCode::CONFLICT {
            self.nodes.last_wait_ms.store(LONG_WAIT_MS, Relaxed);
            // If the node has queued the request, it reports an unknown outcome.
            if is_outcome_unknown(&body) {
                call.record_unresolved();
            }
            return None;
        }
        Some((status, body))
    }

    /// Waits in the cluster's queue, and continues at another node whenever the stream fails.
    /// `attempt_log` has the result of an earlier attempt on the multiplexed connection.
    async fn wait_on_stream(
        &self,
        request: &ApiRequest<'_>,
        hedge_config: HedgeConfig,
        mut attempt_log: AttemptLog<'_>,
        on_queued: OnQueued<'_>,
    ) -> Result<RawResponse, ClientError> {
        let call = attempt_log.call;
        let mut backoff = Backoff::new();

        // The loop is bounded, because `hedge` fails once the deadline has passed.
        loop {
            // The identity can change during a wait. A rejection would otherwise be attributed to
            // the first one, and the rejected one would be retried.
            call.record_identity(self.nodes.credentials.generation());

            // Hedging tries further nodes while the first is slow, until one accepts the request.
            let (node, start) = hedge(&self.nodes, hedge_config, &mut attempt_log, |context| {
                self.enqueue(request, context)
            })
            .await?;
            let (mut connection, mut events) = match start {
                WaitStart::Finished(response) => return Ok(response),
                WaitStart::Streaming(stream) => *stream,
            };

            let reading = call.await_response(last_event(call, &mut events, on_queued));
            let result = match timeout_at(hedge_config.deadline, reading).await {
                Ok(result) => result.and_then(|response| self.classify(response)),
                Err(_elapsed) => {
                    Err(AttemptError::Ambiguous("no response by the end of the wait".into()))
                }
            };

            // A 429 for the request rate is retried if the wait lasts long enough. The node is
            // healthy, so it keeps its rank.
            if let Err(AttemptError::Busy(response)) = &result
                && hedge_config.retries_after_pause(&mut attempt_log, node, response)
            {
                continue;
            }

            match request.accept_decision(result) {
                // The rest of the stream is read when the connection is next used, so that the
                // caller gets the response now.
                Ok(response) => {
                    connection.drain_before_next_request(events.body);
                    self.nodes.return_to_pool(node, connection);
                    return Ok(response);
                }
                // `Busy` is a 429: a limit is reached. Returning it tells the caller that nothing
                // was applied, so it is final only if no earlier attempt can be queued.
                Err(AttemptError::Busy(response)) if !call.may_be_applied() => return Ok(response),
                Err(error) => {
                    // The node may have queued the request before it failed.
                    if error.is_ambiguous() {
                        call.record_unresolved();
                    }
                    attempt_log.add(node, error.into_reason());
                }
            }

            // Prefer another node. The request id is the same, so the queue position is kept.
            self.nodes.demote(node);
            backoff.after_failure(&self.nodes).await;
        }
    }

    /// Starts a wait at one node, within the node's budget of connections.
    async fn enqueue(
        &self,
        request: &ApiRequest<'_>,
        context: AttemptContext,
    ) -> Result<WaitStart, AttemptError> {
        // A node starts the wait when it accepts the request, so deduct the time of a rate pause.
        let shortened;
        let mut request = request;
        if context.was_paused
            && let Some(wait_ends_at) = request.wait_ends_at
        {
            let body = with_wait(&request.body, remaining_wait_ms(wait_ends_at))
                .map_err(|error| AttemptError::NotApplied(error.to_reason()))?;
            shortened =
                ApiRequest { method: Method::POST, body, may_multiplex: false.into(), ..*request };
            request = &shortened;
        }

        self.within_budget(request, &context, self.start_wait(request, &context)).await
    }

    /// Requests an event stream from one node. If the node has no capacity for a stream, waits with
    /// a plain request instead.
    async fn start_wait(
        &self,
        request: &ApiRequest<'_>,
        context: &AttemptContext,
    ) -> Result<WaitStart, AttemptError> {
        let (connection, response) =
            self.send_and_read_head(request, || accepting_events(request.head()), context).await?;
        if is_event_stream(&response) {
            let events = EventStream::new(response.into_body());
            return Ok(WaitStart::Streaming(Box::new((connection, events))));
        }

        // A node that has too many streams open responds with 429 or 503. Any other response is the
        // result of the acquire itself. So is a 429 for the request rate, which has a
        // `retry_after`: a plain request would be rejected too.
        let (status, body) = connection.read(response, request.is_success_body).await?;
        let may_be_at_stream_limit =
            matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE)
                && retry_after(status, &body).is_none();
        if !may_be_at_stream_limit {
            self.nodes.return_to_pool(context.node, connection);
            return self.classify((status, body)).map(WaitStart::Finished);
        }

        // If the response came from a proxy, the proxy may have forwarded the request. Record that
        // a copy with an unknown result exists.
        if matches!(self.classify((status, body)), Err(AttemptError::Ambiguous(_))) {
            context.send_state.record_lost();
        }

        // Streams have separate limits per node and per credential, so a plain request may still
        // succeed. Close this connection first, because the budget allows one for each wait.
        drop(connection);
        self.exchange(request, context).await.map(WaitStart::Finished)
    }
}

/// Whether an error response reports an unknown outcome.
fn is_outcome_unknown(body: &[u8]) -> bool {
    serde_json::from_slice::<Problem>(body).is_ok_and(|problem| problem.outcome == Fate::Unknown)
}

/// Reads events until the wait ends, and converts the last one to a regular response.
async fn last_event(
    call: &Call,
    events: &mut EventStream,
    on_queued: OnQueued<'_>,
) -> Result<RawResponse, AttemptError> {
    loop {
        // The node has accepted the request, so it may be queued or granted despite a failure.
        let event = match events.next_unparsed(WAIT_IDLE_TIMEOUT).await {
            Ok(event) => event,
            Err(StreamError::Disconnected(reason) | StreamError::Malformed(reason)) => {
                return Err(AttemptError::Ambiguous(reason.into()));
            }
        };

        match event.kind.as_str() {
            "granted" => return Ok((StatusCode::OK, event.json.into())),
            "refused" => return rejection_response(event.json),
            "queued" => {
                call.record_queued();
                // A position is only information, so an unreadable one does not end the wait.
                if let Ok(queued) = serde_json::from_str(&event.json) {
                    on_queued(queued);
                }
            }
            // An event type added by a newer node.
            _ => {}
        }
    }
}

/// Converts the data of a `refused` event to the response that a plain request would get.
fn rejection_response(json: String) -> Result<RawResponse, AttemptError> {
    if let Ok(problem) = serde_json::from_str::<Problem>(&json)
        && let Ok(status) = StatusCode::from_u16(problem.status)
    {
        return Ok((status, json.into()));
    }
    Err(AttemptError::Ambiguous("received a rejection without a status".into()))
}
