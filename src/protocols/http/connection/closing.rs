//! Announces the end of an HTTP/1.1 connection in its last response, and closes it without losing
//! that response.
//!
//! A client sends its next request on the same connection, unless the response has `Connection:
//! close`. If the node closes the connection without that header, the next request fails, and it
//! may be a renewal. Handlers reject many requests before they read the body, for example with 401
//! or 429, and hyper closes the connection if that body has not arrived yet. The decision is
//! therefore made here, for every response of every handler and mounted protocol.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use hyper::body::{Frame, Incoming, SizeHint};

use crate::http::app::App;
use crate::net::http::{self, BodyLimits};
use crate::net::protocol;
use crate::net::timeouts::TimeoutStream;

/// Limits for discarding the part of a body that the handler has not read. They are small, because
/// the client may be unauthenticated, and its connection cannot be evicted meanwhile.
const UNREAD_LIMITS: BodyLimits =
    BodyLimits { bytes_max: 64 * 1024, drained_bytes_max: 64 * 1024, timeout: UNREAD_TIMEOUT };
/// Longer than a delayed acknowledgment, for which a client may wait between head and body.
const UNREAD_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for which input is drained after the last response.
const LINGER: Duration = Duration::from_secs(2);

/// Whether the node is about to close this connection, whatever its client does.
pub(super) fn is_last_response(app: &App, is_error: bool) -> bool {
    let slot = app.client.slot();
    // A revoked credential gets only errors, so successful requests skip the lookup.
    let is_revoked = || is_error && slot.is_revoked(|caller| app.service.is_valid(caller));
    app.service.is_stopping() || slot.is_over_limit() || is_revoked()
}

/// Closes the sending side, and drains the remaining input for up to [`LINGER`]. Fails if the
/// client has disconnected without reading everything.
///
/// Closing a socket with unread input makes the kernel send a reset, and the client would lose the
/// response.
pub(super) async fn close_and_drain(stream: &mut TimeoutStream) -> io::Result<()> {
    protocol::close(stream).await?;
    let rest = async { tokio::io::copy(stream, &mut tokio::io::sink()).await };
    let _ = tokio::time::timeout(LINGER, rest).await;
    Ok(())
}

/// A request body that the connection shares with the handler, so that it can discard whatever the
/// handler leaves unread.
#[derive(Clone)]
pub(super) struct SharedBody(Arc<Mutex<BodyState>>);

enum BodyState {
    Reading(Incoming),
    Complete,
    /// The body is truncated or malformed, so the start of the next request cannot be found.
    Broken,
}

impl SharedBody {
    pub(super) fn new(body: Incoming) -> Self {
        Self(Arc::new(Mutex::new(BodyState::Reading(body))))
    }

    /// Discards the rest of the body. Returns whether the connection can serve another request.
    ///
    /// A client that `expects_continue` has asked not to send a body that nobody reads. After a
    /// final response it may or may not send it, so its connection cannot be reused.
    pub(super) async fn discard_rest(self, expects_continue: bool) -> bool {
        if self.is_end_stream() {
            return true;
        }

        let is_broken = matches!(*self.state(), BodyState::Broken);
        // The handler has returned, so only its response can still have a copy of the body.
        let is_read_by_response = Arc::strong_count(&self.0) > 1;
        if is_broken || is_read_by_response || expects_continue {
            return false;
        }
        http::read(Body::new(self), UNREAD_LIMITS).await.is_ok()
    }

    fn state(&self) -> MutexGuard<'_, BodyState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl HttpBody for SharedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let mut state = self.state();
        let BodyState::Reading(body) = &mut *state else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(body).poll_frame(context));
        match &frame {
            Some(Ok(_)) => {}
            Some(Err(_)) => *state = BodyState::Broken,
            None => *state = BodyState::Complete,
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match &*self.state() {
            BodyState::Reading(body) => body.is_end_stream(),
            BodyState::Complete => true,
            BodyState::Broken => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &*self.state() {
            BodyState::Reading(body) => body.size_hint(),
            BodyState::Complete | BodyState::Broken => SizeHint::with_exact(0),
        }
    }
}
