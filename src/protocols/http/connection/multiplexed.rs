//! A multiplexed connection, which the concurrent tasks of one client process share.
//!
//! HTTP/1.1 processes pipelined requests one after the other, so a client has to opt in with an
//! upgrade. From then on, its fast path requests run concurrently.
//!
//! ```text
//!  GET /v1/calls, Upgrade: oarlock-calls -> 101
//!  requests  -> run concurrently; commands that arrive together share one RPC
//!  responses -> all that are ready share one write
//! ```
//!
//! There are two kinds of requests:
//!
//! - Responses to unnumbered requests are sent in request order. Such a request never waits for a
//!   lock, because it would block all responses behind it. Its `wait_ms` is treated as 0.
//! - A request with a number (`Oarlock-Call`) gets its response out of order, with the same number.
//!   It may wait briefly, so a release and the grant that follows it can share one write. For a
//!   longer wait, the client retries on a dedicated connection, which supports events and
//!   keep-alives.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::HeaderMap;
use bytes::BytesMut;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesOrdered, FuturesUnordered};
use futures_util::{FutureExt as _, StreamExt as _};
use oarlock_service::Service;
use oarlock_service::gateway::forwarding::batching::CommandBatch;
use oarlock_service::gateway::pipelines::WindowShare;
use tokio::io::{AsyncRead as _, AsyncReadExt as _, AsyncWriteExt as _, ReadBuf};
use tokio::task::yield_now;
use tokio::time::timeout;

use super::fast_parser::{FastPathMiss, OwnedRequest};
use super::fast_path::{handle_request, send, write_error, write_header, write_number_header};
use crate::http::app::App;
use crate::http::cluster_id::ClusterCheck;
use crate::http::wire::error::ApiError;
use crate::http::wire::json_response::JsonResponse;
use crate::http::wire::problems;
use crate::net::protocol::Peer;
use crate::net::timeouts::TimeoutStream;

/// The start of the upgrade response.
const UPGRADE_HEAD: &[u8] =
    b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: oarlock-calls\r\n\
    oarlock-call: numbered\r\n";
const PAUSED: &str = "this node was paused or had no CPU time while the request was waiting, and has \
                      not applied it; retry, and check the load of the node's host";
/// Maximum number of unnumbered requests in flight. Further requests stay in the socket buffer.
const ORDERED_MAX: usize = 256;
/// Maximum number of numbered requests in flight. The limit is higher, because these requests may
/// be waiting for releases that arrive behind them.
const NUMBERED_MAX: usize = 4_096;
/// Size of the read buffer, which is on the stack.
const READ_BYTES: usize = 16 * 1024;
/// Capacity that the write buffer keeps after a burst. It holds [`ORDERED_MAX`] responses.
const OUTPUT_BYTES_KEPT: usize = 128 * 1024;
/// Time for which input is drained after the node has closed its side. Closing immediately would
/// reset the connection, and the client would lose the last responses.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves requests until the client disconnects or the connection must close.
///
/// Once `closing` is set, the requests that have already been read are completed, and no more are
/// read. The task that sets the flag polls this future afterwards. Responses are sent in the order
/// of the requests, except that a numbered request is answered as soon as it completes.
pub(crate) async fn serve(
    app: &App,
    peer: &Peer,
    stream: &mut TimeoutStream,
    closing: &AtomicBool,
    authorization: Option<&str>,
) -> io::Result<()> {
    stream.set_multiplexed();
    let mut input = Input::default();
    let mut output = Vec::new();
    let batch = Arc::<CommandBatch>::default();
    let contexts = RequestContexts::new(app, peer, authorization, &batch);
    let mut inflight = InflightRequests::new(&app.service, &batch);

    loop {
        // Run requests until there are responses to send, or nothing is left to do.
        let next_step = poll_fn(|context| {
            // Start all requests that have arrived before polling any, so that they share a batch.
            let was_idle = inflight.is_empty();
            inflight.start_arrived(&contexts, &mut input, stream, context);

            // Disconnect detection treats all overlapping requests as a single one.
            if was_idle && !inflight.is_empty() {
                app.client.start_request();
            }
            if input.is_disconnected {
                app.client.cancel();
            }

            let was_busy = !inflight.is_empty();
            inflight.poll(context, &mut output);
            if was_busy && inflight.is_empty() {
                app.client.end_request();
            }

            // Checked after the reads above, so that requests that have already arrived get a
            // response.
            input.has_ended |= closing.load(Ordering::Acquire);

            if input.postponed.is_some() && inflight.unfinished() < inflight.share.commands() {
                return Poll::Ready(NextStep::SendAndYield);
            }
            inflight.shrink_share();
            if !output.is_empty() {
                return Poll::Ready(NextStep::Send);
            }
            let is_finished = inflight.is_empty() && input.has_ended;
            if is_finished { Poll::Ready(NextStep::Close) } else { Poll::Pending }
        })
        .await;

        if next_step == NextStep::Close {
            break;
        }

        if !input.is_disconnected
            && let Err(error) = send(stream, &output).await
        {
            // Keep driving the requests in flight, so that they release any grant that cannot be
            // delivered.
            input.end(Some(error));
        }
        output.clear();
        output.shrink_to(OUTPUT_BYTES_KEPT);

        // Requests that are rejected at once are never in flight for long. They stay in the window
        // during the yield, so that it also limits the work of one pass over the run queue.
        if next_step == NextStep::SendAndYield {
            yield_now().await;
            inflight.shrink_share();
        }
    }

    match input.error {
        Some(error) => Err(error),
        None => close(stream).await,
    }
}

/// What a connection does after it has polled its requests.
#[derive(PartialEq, Eq)]
enum NextStep {
    Send,
    /// The connection had no capacity for all its input, and some requests have made room.
    SendAndYield,
    /// All responses have been sent, and no more requests will be read.
    Close,
}

/// Returns the 101 response. Its cluster ID stands for all later responses of the connection.
pub(crate) fn upgrade_response(app: &App, cluster_check: &ClusterCheck) -> Vec<u8> {
    let mut headers = HeaderMap::new();
    cluster_check.add_headers(app, &mut headers);

    let mut response = UPGRADE_HEAD.to_vec();
    for (name, value) in &headers {
        write_header(name.as_str(), value.as_bytes(), &mut response);
    }
    response.extend_from_slice(b"\r\n");
    response
}

/// The three contexts in which a request on a multiplexed connection can run: proposed
/// individually, batched, or cancelled from the start.
struct RequestContexts<'a> {
    peer: &'a Peer,
    /// The header of the upgrade request.
    authorization: Option<&'a str>,
    individual: App,
    batching: App,
    cancelled: App,
}

impl<'a> RequestContexts<'a> {
    fn new(
        app: &App,
        peer: &'a Peer,
        authorization: Option<&'a str>,
        batch: &Arc<CommandBatch>,
    ) -> Self {
        let individual = app.multiplexed();
        Self {
            peer,
            authorization,
            batching: individual.batching(batch),
            cancelled: individual.cancelled(),
            individual,
        }
    }

    fn for_request(&self, is_only_request: bool) -> &App {
        if self.individual.client.may_have_timed_out() {
            // The node was paused, and the request may have timed out meanwhile. A client task that
            // times out leaves the connection open, so the node cannot tell which tasks are still
            // waiting. After a short pause, most of them are.
            return &self.cancelled;
        }

        // The audit log records one line per RPC, so auditing disables batching.
        if is_only_request || self.individual.service.is_audited() {
            &self.individual
        } else {
            &self.batching
        }
    }
}

/// The requests in flight on a multiplexed connection, and the batched RPCs that they wait for.
struct InflightRequests<'a> {
    service: &'a Service,
    batch: &'a CommandBatch,
    ordered: FuturesOrdered<BoxFuture<'a, Response>>,
    numbered: FuturesUnordered<BoxFuture<'a, Response>>,
    /// Each RPC returns the number of its commands.
    proposals: FuturesUnordered<BoxFuture<'a, usize>>,
    proposed_commands: usize,
    share: WindowShare<'a>,
}

impl<'a> InflightRequests<'a> {
    fn new(service: &'a Service, batch: &'a CommandBatch) -> Self {
        let ordered = FuturesOrdered::new();
        let numbered = FuturesUnordered::new();
        let proposals = FuturesUnordered::new();
        let share = service.pipelines.share();
        Self { service, batch, ordered, numbered, proposals, proposed_commands: 0, share }
    }

    fn is_empty(&self) -> bool {
        self.ordered.is_empty() && self.numbered.is_empty()
    }

    /// A renewal needs no room in the window. With its share alone, a client with many locks would
    /// lose them to the pipelines of others.
    fn has_capacity_for(&self, request: &ParsedRequest) -> bool {
        self.ordered.len() < ORDERED_MAX
            && self.numbered.len() < NUMBERED_MAX
            && (self.share.has_room() || request.as_ref().is_ok_and(OwnedRequest::is_renewal))
    }

    /// The number of requests that count toward the node's window. Those that wait for a lock do not,
    /// because its release may be behind them in the input.
    fn unfinished(&self) -> usize {
        self.ordered.len().max(self.proposed_commands)
    }

    fn shrink_share(&mut self) {
        self.share.shrink_to(self.unfinished());
    }

    /// Starts the requests that have arrived, as far as there is capacity.
    fn start_arrived(
        &mut self,
        contexts: &'a RequestContexts<'_>,
        input: &mut Input,
        stream: &mut TimeoutStream,
        context: &mut Context<'_>,
    ) {
        let RequestContexts { peer, authorization, .. } = *contexts;
        let mut is_first = true;
        loop {
            let Some(request) = input.next() else {
                if input.has_ended || input.poll_more(stream, context).is_pending() {
                    return;
                }
                continue;
            };
            if !self.has_capacity_for(&request) {
                input.postponed = Some(request);
                return;
            }

            // A single request has nothing to share a batch with, so it is sent individually.
            // Numbered requests in flight do not count: they may just be waiting for a lock.
            let is_only_request = is_first && self.ordered.is_empty() && input.bytes.is_empty();
            is_first = false;
            let app = contexts.for_request(is_only_request);

            let is_numbered = request.as_ref().is_ok_and(|request| request.number.is_some());
            // Unlike `Box::pin`, this builds the large future in its box, without copies.
            let response = Box::write(Box::new_uninit(), handle(app, peer, authorization, request));
            self.push(is_numbered, Box::into_pin(response));
        }
    }

    fn push(&mut self, is_numbered: bool, response: BoxFuture<'a, Response>) {
        self.share.add_command();
        if is_numbered {
            self.numbered.push(response);
        } else {
            self.ordered.push_back(response);
        }
    }

    /// Polls all requests, sends their batched commands, and appends the responses that are ready
    /// to `output`.
    fn poll(&mut self, context: &mut Context<'_>, output: &mut Vec<u8>) {
        loop {
            while let Poll::Ready(Some(response)) = self.ordered.poll_next_unpin(context) {
                response.write(output);
            }
            while let Poll::Ready(Some(response)) = self.numbered.poll_next_unpin(context) {
                response.write(output);
            }

            // The requests have added their commands to the batch. Each `take` fills one RPC.
            loop {
                let commands = self.batch.take();
                if commands.is_empty() {
                    break;
                }
                let count = commands.len();
                self.proposed_commands += count;
                let proposal = self.service.propose_batch(commands).map(move |()| count);
                self.proposals.push(Box::pin(proposal));
            }

            // A completed batch has woken its requests, so they must be polled again.
            let Poll::Ready(Some(count)) = self.proposals.poll_next_unpin(context) else { return };
            self.proposed_commands -= count;
        }
    }
}

/// Closes the connection, and gives the client time to read the last responses.
async fn close(stream: &mut TimeoutStream) -> io::Result<()> {
    stream.shutdown().await?;
    let rest = async { while stream.read(&mut [0; 1024]).await.is_ok_and(|read| read > 0) {} };
    let _ = timeout(DRAIN_TIMEOUT, rest).await;
    Ok(())
}

/// The read buffer of a multiplexed connection, and the state of its input.
#[derive(Default)]
struct Input {
    /// The next request, if it has been parsed and there was no capacity for it.
    postponed: Option<ParsedRequest>,
    bytes: BytesMut,
    /// Whether to stop reading requests.
    has_ended: bool,
    /// Whether the client has disconnected and will read no more responses.
    is_disconnected: bool,
    error: Option<io::Error>,
}

impl Input {
    /// Removes the next complete request from the buffer. No further request is read after an
    /// unsupported one.
    fn next(&mut self) -> Option<ParsedRequest> {
        if self.postponed.is_some() {
            return self.postponed.take();
        }
        if self.bytes.is_empty() {
            return None;
        }
        match OwnedRequest::take(&mut self.bytes) {
            Ok(request) => Some(Ok(request)),
            Err(FastPathMiss::Incomplete) => None,
            Err(FastPathMiss::Other) => {
                self.has_ended = true;
                self.bytes.clear();
                Some(Err(UnsupportedRequest))
            }
        }
    }

    /// Reads available bytes. Ready if there were any, or at EOF or an error.
    fn poll_more(&mut self, stream: &mut TimeoutStream, context: &mut Context<'_>) -> Poll<()> {
        let mut space = [const { MaybeUninit::uninit() }; READ_BYTES];
        let mut buffer = ReadBuf::uninit(&mut space);
        let result = ready!(Pin::new(stream).poll_read(context, &mut buffer));
        self.bytes.extend_from_slice(buffer.filled());
        if buffer.filled().is_empty() || result.is_err() {
            self.end(result.err());
        }
        Poll::Ready(())
    }

    /// Records that the client has disconnected.
    fn end(&mut self, error: Option<io::Error>) {
        self.has_ended = true;
        self.is_disconnected = true;
        self.error = error;
        self.postponed = None;
        self.bytes.clear();
    }
}

type ParsedRequest = Result<OwnedRequest, UnsupportedRequest>;

/// A request that a multiplexed connection does not accept, or a malformed one.
#[derive(Debug)]
struct UnsupportedRequest;

/// Handles one request of a multiplexed connection.
async fn handle(
    app: &App,
    peer: &Peer,
    authorization: Option<&str>,
    request: ParsedRequest,
) -> Response {
    let mut number = None;
    let result = match &request {
        Ok(request) => {
            let mut request = request.as_raw();
            number = request.number;
            // The credential of the upgrade request applies unless this request has its own.
            request.authorization = request.authorization.or(authorization);

            // Only a numbered request may wait for a lock. Other responses are sent in order, so a
            // wait would block all those behind it.
            let may_wait = number.is_some();
            match ClusterCheck::of(app, request.cluster_id.map(str::as_bytes)).rejection(app) {
                None => handle_request(app, peer, &request, may_wait).await,
                Some(error) => Err(error),
            }
        }
        Err(UnsupportedRequest) => Err(ApiError::bad_request(
            "a multiplexed connection accepts only acquire, inspect, renew and release requests \
             of at most 4 KiB; send this request on a dedicated connection",
        )
        .and_close()),
    };

    match result {
        Ok(response) => Response { number, result: Ok(response) },
        Err(mut error) => {
            // The service reports a cancelled request as a missing leader. A client that still reads
            // gets that only from the context for requests after a pause.
            if app.request.is_cancelled() && error.problem().kind == problems::NO_LEADER.name {
                error = problems::NO_LEADER.error(PAUSED);
            }

            let mut encoded = Vec::new();
            // Other requests share the connection, so only the error itself may announce a close.
            let must_close = false;
            // Boxed to keep this future small: most requests succeed.
            Box::pin(write_error(app, error, must_close, &mut encoded)).await;
            Response { number, result: Err(encoded) }
        }
    }
}

/// The response to one request of a multiplexed connection.
struct Response {
    /// The number of the request, if it had one.
    number: Option<usize>,
    /// The handler's successful response, or an error that is already encoded as an HTTP response.
    result: Result<JsonResponse, Vec<u8>>,
}

impl Response {
    /// Encodes the response. Its number directly follows the status line.
    fn write(&self, output: &mut Vec<u8>) {
        match &self.result {
            Ok(response) => {
                output.extend_from_slice(response.status_line());
                self.write_number(output);
                write_number_header("content-length", response.json.len(), output);
                output.extend_from_slice(b"\r\n");
                output.extend_from_slice(&response.json);
            }
            Err(encoded) => {
                let mut lines = encoded.split_inclusive(|byte| *byte == b'\n');
                let status_line = lines.next().unwrap_or_default();
                output.extend_from_slice(status_line);
                self.write_number(output);
                output.extend(lines.flatten());
            }
        }
    }

    fn write_number(&self, output: &mut Vec<u8>) {
        if let Some(number) = self.number {
            write_number_header("oarlock-call", number, output);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fast_parser::RawRequest;
    use super::*;

    #[test]
    fn input_yields_complete_requests_and_stops_after_unsupported_one() {
        let release = "DELETE /v1/leases/0123456789abcdef0123456789abcdef HTTP/1.1\r\n\r\n";
        let acquire = "POST /v1/locks/a HTTP/1.1\r\noarlock-call: 7\r\nauthorization: Bearer b\r\n\
                       idempotency-key: k\r\ncontent-length: 2\r\n\r\n{}";
        let mut input = Input::default();
        input.bytes.extend_from_slice(format!("{acquire}{release}DELETE /v1").as_bytes());
        for text in [acquire, release] {
            let request =
                input.next().expect("a complete request").expect("the level is supported");
            assert_eq!(Some(request.as_raw()), RawRequest::read(text.as_bytes()));
        }
        assert!(input.next().is_none() && !input.has_ended);

        input.bytes.extend_from_slice(b"/watch HTTP/1.1\r\n\r\n");
        assert!(matches!(input.next(), Some(Err(UnsupportedRequest))));
        assert!(input.has_ended && input.next().is_none());
    }
}
