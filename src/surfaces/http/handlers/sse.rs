//! Server-sent events: frames, and the response that carries them.
//!
//! The connection pulls the frames: the code that makes them runs only while the client takes them, and is
//! dropped with the connection. Nothing here buffers.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{ACCEPT, CACHE_CONTROL, HeaderValue};
use axum::http::{HeaderMap, Response as HttpResponse, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream;
use oarlock_service::caller::Counted;
use oarlock_service::replicator::Replicator;
use serde::Serialize;
use tokio::sync::OwnedSemaphorePermit;

use crate::http::app::App;
use crate::net::http::{encode, typed_response};

pub(crate) const EVENT_STREAM: &str = "text/event-stream";
/// Time between two comments in a stream without events. They find dead peers, and keep proxies from
/// closing the stream.
pub(crate) const PING_EVERY: Duration = Duration::from_secs(10);

/// The id of an event after which a client must not come back; see [`is_return`]. Other events of such a stream have
/// none.
pub(crate) const LAST: &str = "last";

/// Returns when a stream has to end, with the reason. A stream keeps one such future, which counts failed
/// checks.
pub(crate) type StreamEnd = Pin<Box<dyn Future<Output = &'static str> + Send>>;

/// The end of a stream of that caller.
pub(crate) fn end_of<R: Replicator>(app: &App<R>) -> StreamEnd {
    let service = Arc::clone(&app.service);
    let caller = app.caller().clone();
    Box::pin(async move { service.streams_end(&caller).await })
}

/// A comment that keeps the stream open.
pub(crate) fn ping() -> Bytes {
    Bytes::from_static(b": ping\n\n")
}

/// A comment whose id says that the stream is complete up to `next`: a client that reconnects resumes there.
pub(crate) fn complete_to(next: u64) -> Bytes {
    format!("id: {}\n: ping\n\n", next.saturating_sub(1)).into()
}

/// One event; JSON has no line breaks, so that one `data:` line holds it.
pub(crate) fn event<T: Serialize>(kind: &str, id: Option<&str>, data: &T) -> Bytes {
    let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
    let head = format!("{id}event: {kind}\ndata: ");
    [head.as_bytes(), &encode(data), b"\n\n"].concat().into()
}

/// Whether a client comes back after the last event of its stream. The `EventSource` of browsers reconnects
/// by itself whenever a stream ends, and then sends the id of the last event that had one.
pub(crate) fn is_return(headers: &HeaderMap) -> bool {
    headers.get("last-event-id").is_some_and(|id| id == LAST)
}

/// Whether the client asks for events instead of one answer.
pub(crate) fn wanted(headers: &HeaderMap) -> bool {
    let mut accepts = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    accepts.any(|accept| accept.contains(EVENT_STREAM))
}

/// Marks the response of a stream, whatever its content type.
#[derive(Clone)]
struct Endless;

/// Whether an answer goes on for as long as its client listens.
pub(crate) fn is_stream<B>(response: &HttpResponse<B>) -> bool {
    response.extensions().get::<Endless>().is_some()
}

/// A response of events. `next` makes one frame after the other from the state, until `None`.
pub(crate) fn respond<S, F, N>(
    place: (OwnedSemaphorePermit, Counted),
    state: S,
    mut next: N,
) -> Response
where
    S: Send + 'static,
    F: Future<Output = Option<(Bytes, S)>> + Send + 'static,
    N: FnMut(S) -> F + Send + 'static,
{
    let frames = stream::unfold(state, move |state| {
        let _stream_guard = &place;
        let frame = next(state);
        async move { frame.await.map(|(frame, state)| (Ok::<_, Infallible>(frame), state)) }
    });
    let mut response = typed_response(StatusCode::OK, EVENT_STREAM, Body::from_stream(frames));
    response.extensions_mut().insert(Endless);
    let headers = response.headers_mut();
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    // Otherwise nginx buffers the events.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}
