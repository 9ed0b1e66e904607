//! Serves acquire, release, renew and inspect without hyper and axum. See
//! docs/internals/performance.md.
//!
//! The first request that the fast path does not recognize is put back into the stream, and hyper
//! serves the connection permanently from there. No request is therefore interpreted by two
//! parsers.
//!
//! ```text
//!  bytes -> recognized? ─ yes ─> auth -> handler -> one write -> next request
//!                       └ no ──> put the bytes back, and continue with hyper
//! ```

use std::future::{Future, poll_fn};
use std::io::{self, Write as _};
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use axum::http::header::CONNECTION;
use axum::response::IntoResponse as _;
use http_body_util::{BodyExt as _, Collected};
use oarlock_observe::date;
use oarlock_observe::stopwatch::Stopwatch;
use oarlock_service::replicator::Replicator;
use tokio::io::{AsyncRead as _, AsyncWriteExt as _, ReadBuf};

use super::closing::{close, is_last_response};
use super::fast_parser::RawRequest;
use super::upgrade::Upgrade;
use crate::http::app::App;
use crate::http::auth;
use crate::http::handlers::fast_dispatch::{self, FastPathRequest, FastPathTarget};
use crate::http::wire::error::ApiError;
use crate::http::wire::json_response::JsonResponse;
use crate::net::credentials;
use crate::net::protocol::{self, Peer};
use crate::net::timeouts::{READ_BYTES, TimeoutStream};

/// Determines how a connection continues after it leaves the fast path.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NextMode {
    /// The connection is closed.
    Closed,
    /// The client has upgraded to a multiplexed connection.
    Multiplexed {
        /// The default for requests without an `Authorization` header.
        authorization: Option<String>,
    },
    /// hyper serves the rest of the connection.
    Hyper,
}

/// An HTTP/1.1 connection while it is served on the fast path.
pub(crate) struct FastPath<'a, R: Replicator> {
    pub(crate) app: &'a App<R>,
    pub(crate) peer: &'a Peer,
    pub(crate) stream: &'a mut TimeoutStream,
    /// Set when the connection must close after the current response. No waker is needed, because
    /// the task that sets the flag polls the connection afterwards.
    pub(crate) closing: &'a AtomicBool,
}

impl<R: Replicator> FastPath<'_, R> {
    /// Serves requests one at a time, until the input ends or a request is not recognized.
    pub(crate) async fn serve(mut self) -> io::Result<NextMode> {
        let mut read = Vec::new();
        let mut response = Vec::new();
        loop {
            if read.is_empty() {
                for buffer in [&mut read, &mut response] {
                    buffer.clear();
                    // Keep enough for any fast path request, so that the next one allocates nothing.
                    buffer.shrink_to(READ_BYTES);
                }
                if poll_fn(|context| self.poll_idle(context, &mut read)).await? == 0 {
                    // This fails if the client disconnected without reading its last response.
                    protocol::close(self.stream).await?;
                    return Ok(NextMode::Closed);
                }
            }
            let Some(request) = RawRequest::read(&read) else {
                let upgrade = Upgrade::read(&read);
                self.stream.put_back(read.split_off(upgrade.as_ref().map_or(0, |it| it.bytes)));
                return Ok(match upgrade {
                    Some(Upgrade { authorization, .. }) => NextMode::Multiplexed { authorization },
                    None => NextMode::Hyper,
                });
            };
            response.clear();
            let bytes = request.bytes;
            self.app.client.start_request();
            let result = {
                let call = pin!(async {
                    self.app.client.wait_for_disconnect_check().await;
                    handle_request(self.app, self.peer, &request, true).await
                });
                unless_abandoned(call, |context| self.stream.poll_abandoned(context)).await
            };
            let Some(result) = result else { return Ok(NextMode::Closed) };
            self.app.client.end_request();
            let closes = self.write(result, &mut response).await;
            send(self.stream, &response).await?;
            if closes {
                Box::pin(close(self.stream, true)).await?;
                return Ok(NextMode::Closed);
            }
            read.drain(..bytes);
            self.stream.take_read_ahead(&mut read);
            // Skip a stray CRLF after the body; some clients send one.
            let blank = read.iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count();
            read.drain(..blank);
        }
    }

    /// Reads the first bytes of the next request. Returns 0 at EOF, or if the connection is closing
    /// and no bytes are available.
    fn poll_idle(
        &mut self,
        context: &mut Context<'_>,
        read: &mut Vec<u8>,
    ) -> Poll<io::Result<usize>> {
        let mut space = [const { MaybeUninit::uninit() }; READ_BYTES];
        let mut buffer = ReadBuf::uninit(&mut space);
        let polled = Pin::new(&mut *self.stream).poll_read(context, &mut buffer);
        if polled.is_pending() && self.closing.load(Ordering::Acquire) {
            return Poll::Ready(Ok(0));
        }
        ready!(polled)?;
        read.extend_from_slice(buffer.filled());
        Poll::Ready(Ok(buffer.filled().len()))
    }

    /// Encodes a response into `text`. Returns whether the connection must close after it.
    async fn write(&self, result: Result<JsonResponse, ApiError>, text: &mut Vec<u8>) -> bool {
        let closes =
            self.closing.load(Ordering::Acquire) || is_last_response(self.app, result.is_err());
        match result {
            Ok(response) => {
                text.extend_from_slice(response.status_line());
                text.extend_from_slice(b"content-type: application/json\r\n");
                write_rest(self.app, closes, &response.json, text);
                closes
            }
            Err(error) => write_error(self.app, error, closes, text).await,
        }
    }
}

pub(crate) async fn send(stream: &mut TimeoutStream, responses: &[u8]) -> io::Result<()> {
    stream.write_all(responses).await?;
    // TLS may buffer written bytes.
    stream.flush().await
}

/// Encodes an error as a complete HTTP response. Returns whether the connection must close after
/// it.
pub(crate) async fn write_error<R: Replicator>(
    app: &App<R>,
    error: ApiError,
    closes: bool,
    text: &mut Vec<u8>,
) -> bool {
    let (head, body) = error.with_feature_level(&app.service).into_response().into_parts();
    let _ = write!(text, "HTTP/1.1 {}\r\n", head.status);
    for (name, value) in head.headers.iter().filter(|(name, _)| **name != CONNECTION) {
        for part in [name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"] {
            text.extend_from_slice(part);
        }
    }
    let closes = closes || head.headers.contains_key(CONNECTION);
    // The body of an error is already in memory, so this does not wait.
    let body = body.collect().await.map(Collected::to_bytes).unwrap_or_default();
    write_rest(app, closes, &body, text);
    closes
}

/// Appends the headers that all responses have, and the body.
fn write_rest<R: Replicator>(app: &App<R>, closes: bool, body: &[u8], text: &mut Vec<u8>) {
    if let Some(id) = app.service.leadership().leader_id {
        let _ = write!(text, "oarlock-leader: {id}\r\n");
    }
    if closes {
        text.extend_from_slice(b"connection: close\r\n");
    }
    let _ = write!(text, "content-length: {}\r\ndate: {}\r\n\r\n", body.len(), date::now());
    text.extend_from_slice(body);
}

/// Authorizes and handles a fast path request, and records its metrics. `may_wait` allows an
/// acquire to wait in a queue.
pub(crate) async fn handle_request<R: Replicator>(
    app: &App<R>,
    peer: &Peer,
    request: &RawRequest<'_>,
    may_wait: bool,
) -> Result<JsonResponse, ApiError> {
    let stopwatch = Stopwatch::start();
    let route = request.kind.route();
    let credentials = credentials::credentials(request.authorization, Some(peer));
    let result = match auth::authorize(app, route, &request.method, credentials).await {
        Err(error) => Err(error),
        Ok(None) => validate_and_dispatch(app, request, may_wait).await,
        Ok(Some(caller)) => {
            let app = app.with_caller(caller);
            Box::pin(validate_and_dispatch(&app, request, may_wait)).await
        }
    };
    let status = result.as_ref().map_or_else(ApiError::status, |response| response.status.as_u16());
    app.service.observer().answered(route.pattern, status, stopwatch.time());
    result
}

async fn validate_and_dispatch<R: Replicator>(
    app: &App<R>,
    request: &RawRequest<'_>,
    may_wait: bool,
) -> Result<JsonResponse, ApiError> {
    let call = FastPathTarget::new(request.kind, request.argument)?;
    let RawRequest { idempotency_key, body, .. } = *request;
    fast_dispatch::dispatch(
        app,
        FastPathRequest { call, is_stale: false, may_wait, idempotency_key, body },
    )
    .await
}

/// Drives a request, or a whole hyper connection, to completion. Returns `None` instead if the
/// current request is abandoned because its client has disconnected.
pub(crate) async fn unless_abandoned<F: Future>(
    mut call: Pin<&mut F>,
    mut poll_abandoned: impl FnMut(&mut Context<'_>) -> Poll<()>,
) -> Option<F::Output> {
    poll_fn(|context| match call.as_mut().poll(context) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => poll_abandoned(context).map(|()| None),
    })
    .await
}
