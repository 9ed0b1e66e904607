//! Whether the client of a connection is still there. This file alone decides it, and cancels the requests of a client
//! that has left.
//!
//! TCP does not tell a client that is gone from one that closed its sending side and reads on, as `nc -N` does. The
//! second kind closes it together with its request.
//!
//! | the input ends | the request |
//! |---|---|
//! | by a reset, or after a silence of [`GIVES_UP_AFTER`] | is cancelled |
//! | while the node catches up after a pause, so that the silence is unknown | is cancelled |
//! | together with the request | is answered |
//! | in any way, under a place in a queue, a watch or a hold | is dropped with its connection |
//!
//! A protocol reads from a [`WatchedStream`], also while it answers.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use oarlock_service::called::pauses::Pauses;
use oarlock_service::caller::Caller;
use oarlock_service::observer::Observer;
use oarlock_service::request::{Cancellation, Request};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::protocol::ClientStream;

/// A client that closes its side this long after its last bytes reads no answer. The shortest timeout of common
/// clients is 100 ms; tools that read on close their side within a few milliseconds.
const GIVES_UP_AFTER: Duration = Duration::from_millis(75);
/// How long a request waits after a pause of the node, so that the end of its input is read first.
const READ_AFTER_PAUSE: Duration = Duration::from_millis(20);

/// The client of one connection. Clones share the state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Client(Arc<ClientState>);

#[derive(Debug, Default)]
struct ClientState {
    /// Counts starts and ends of requests: even while idle, odd while a request is served.
    phase: AtomicU64,
    /// Whether the present request is dropped at the end of the input.
    needs_input: AtomicBool,
    is_eof: AtomicBool,
    input_ends: Notify,
    cancellation: Cancellation,
    pauses: Arc<Pauses>,
}

impl Client {
    pub(crate) fn new(pauses: &Arc<Pauses>) -> Self {
        Self(Arc::new(ClientState { pauses: Arc::clone(pauses), ..ClientState::default() }))
    }

    /// A request of this client.
    pub(crate) fn request(&self, caller: Caller) -> Request {
        Request::new(caller).until(&self.0.cancellation)
    }

    /// Starts a request, or several that are answered together. The client has read the answers before them.
    pub(crate) fn start_request(&self) {
        self.0.cancellation.take_may_hold();
        self.0.phase.fetch_add(1, Ordering::AcqRel);
    }

    pub(crate) fn end_request(&self) {
        self.0.needs_input.store(false, Ordering::Release);
        self.0.phase.fetch_add(1, Ordering::AcqRel);
    }

    /// Even while idle, odd while a request is served.
    pub(crate) fn phase(&self) -> u64 {
        self.0.phase.load(Ordering::Acquire)
    }

    /// Whether a request is being served.
    pub(crate) fn has_active_request(&self) -> bool {
        self.phase() % 2 == 1
    }

    /// Whether a request that is read now may have waited while the node stood still. Its client may have given up.
    pub(crate) fn may_have_timed_out(&self) -> bool {
        self.0.pauses.is_catching_up()
    }

    /// Returns once the reader had time to notice a client that gave up during a pause of the node; usually at once.
    pub(crate) async fn wait_for_disconnect_check(&self) {
        if self.may_have_timed_out() {
            Box::pin(sleep(READ_AFTER_PAUSE)).await;
        }
    }

    /// Has the present request dropped at the end of the input.
    pub(crate) fn abort_on_eof(&self) {
        self.0.needs_input.store(true, Ordering::Release);
    }

    /// Whether the present request has to be dropped.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.is_eof() && self.0.needs_input.load(Ordering::Acquire)
    }

    pub(crate) fn is_eof(&self) -> bool {
        self.0.is_eof.load(Ordering::Acquire)
    }

    /// Returns at the end of the input.
    pub(crate) async fn wait_for_eof(&self) {
        // Created before the check, so that it notices an end after the check.
        let input_ends = self.0.input_ends.notified();
        if !self.is_eof() {
            input_ends.await;
        }
    }

    /// Cancels the requests of a client that reads no more answers.
    pub(crate) fn cancel(&self) {
        self.0.cancellation.cancel();
    }

    /// Reports a connection that broke before the client had read its last answers, if these may name a new lock.
    pub(crate) fn report_unread_responses(&self, peer: SocketAddr, observer: &dyn Observer) {
        if self.0.cancellation.take_may_hold() {
            observer.grant_unread();
            tracing::info!(
                %peer,
                "a client hung up before it read the answer to a request that may have taken a lock"
            );
        }
    }

    fn end_input(&self, has_left: bool) {
        if self.is_eof() {
            return;
        }
        if has_left || self.may_have_timed_out() {
            self.cancel();
        }
        self.0.is_eof.store(true, Ordering::Release);
        self.0.input_ends.notify_waiters();
    }
}

/// The stream of a client, which reports the end of its input to the [`Client`].
pub(crate) struct WatchedStream {
    stream: ClientStream,
    client: Client,
    /// When a read first found nothing behind the last bytes.
    silent_since: Option<Instant>,
}

impl WatchedStream {
    pub(crate) fn new(stream: ClientStream, client: Client) -> Self {
        Self { stream, client, silent_since: None }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }
}

impl AsyncRead for WatchedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        let Poll::Ready(read) = Pin::new(&mut self.stream).poll_read(context, buffer) else {
            self.silent_since.get_or_insert_with(Instant::now);
            return Poll::Pending;
        };
        match read {
            Ok(()) if room == 0 || buffer.remaining() < room => self.silent_since = None,
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
                self.client.end_input(true);
                return Poll::Ready(Err(error));
            }
            // A TLS client may close its side without `close_notify`. No request ends by the end of the input, so none
            // can be cut short unnoticed.
            Ok(()) | Err(_) => {
                let is_long = |since| Instant::now() >= since + GIVES_UP_AFTER;
                self.client.end_input(self.silent_since.is_some_and(is_long));
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for WatchedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
