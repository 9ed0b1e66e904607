//! Detects that a client has disconnected, and cancels its requests.
//!
//! An acquire that completes after its client has disconnected leaves a lock that stays held until
//! its TTL expires. But end of file (EOF) on the socket is ambiguous: the client may be gone, or it
//! may have half-closed the connection and still be reading, as `nc -N` does. TCP shows no
//! difference. The timing does: a client that half-closes does so right after sending its request.
//! | the input ends | the request is |
//! |---|---|
//! | with a reset, or after [`HALF_CLOSE_WINDOW`] without data | cancelled |
//! | after a request that may have waited during a process pause, so the timing is unknown | cancelled |
//! | right after other data, while a request has waited for [`HALF_CLOSE_WAIT_MAX`] | cancelled |
//! | behind a body that the node has left unread for [`HALF_CLOSE_WINDOW`], so the timing is unknown | cancelled |
//! | right after the request | served |
//! | in any way, during a queue wait, a watch or a hold | dropped with its connection |
//!
//! For this to work, a protocol must read through a [`WatchedStream`], and must keep reading while
//! it handles a request. It reads ahead only a limited amount, so a disconnect behind a long pipeline
//! is noticed late.
//!
//! `net::timeouts` and `redis::read_ahead` report how long a request has waited. A multiplexed HTTP
//! connection treats every EOF as a disconnect, and cancels its requests itself.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use oarlock_core::timing::HALF_CLOSE_WINDOW;
use oarlock_service::access::caller::Caller;
use oarlock_service::pause_detector::ProcessPauseDetector;
use oarlock_service::request::{Cancellation, RequestContext};
use oarlock_service::telemetry::observer::Observer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::SetOnce;
use tokio::time::Instant;

use super::arrivals::ArrivalTracker;
use super::connections::ConnectionSlot;
use super::protocol::{ClientStream, Peer};
use super::turns::Turn;

/// EOF is a disconnect if a request has waited this long, even if more data has just arrived.
///
/// Threads that share a connection keep sending until it is closed, which would look like a
/// half-close. The time is long enough for the last commands of a script that pipes into `nc -N`,
/// unless the script writes faster than the cluster commits.
const HALF_CLOSE_WAIT_MAX: Duration = Duration::from_millis(250);

/// Tracks whether the client of one connection is still connected. Clones share the state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Client(Arc<ClientState>);

/// The state that a client connection shares with its request handlers to detect a disconnect. It
/// records whether a request is running and whether the socket reached EOF, so that the request is
/// canceled instead of acquiring a lock for a client that is gone.
#[derive(Debug, Default)]
struct ClientState {
    /// Incremented when a request starts and when it ends: even while idle, odd during a request.
    phase: AtomicU64,
    /// Set if the current request must be dropped at EOF, even after a half-close.
    aborts_on_eof: AtomicBool,
    /// The number of [`AbortDelay`]s that exist.
    abort_delays: AtomicUsize,
    /// Set once the client has used a protocol whose clients have only one address.
    has_one_address: AtomicBool,
    /// Set at the end of the input, with the error that has ended it, if any.
    eof: SetOnce<Option<io::ErrorKind>>,
    cancellation: Cancellation,
    pauses: Arc<ProcessPauseDetector>,
    slot: ConnectionSlot,
    turn: Turn,
}

impl Client {
    pub(crate) fn new(pauses: &Arc<ProcessPauseDetector>, peer: &Peer) -> Self {
        let state = ClientState {
            pauses: Arc::clone(pauses),
            slot: peer.slot.clone(),
            ..ClientState::default()
        };
        *state.cancellation.before_request() = peer.connected_after;
        Self(Arc::new(state))
    }

    pub(crate) fn slot(&self) -> &ConnectionSlot {
        &self.0.slot
    }

    pub(crate) fn turn(&self) -> &Turn {
        &self.0.turn
    }

    /// Creates a service request that is cancelled when this client disconnects.
    pub(crate) fn request(&self, caller: Caller) -> RequestContext {
        RequestContext::new(caller).until(&self.0.cancellation)
    }

    /// Marks the start of a request, or of a batch of pipelined requests. All earlier responses are
    /// treated as delivered from here on.
    pub(crate) fn start_request(&self) {
        self.0.cancellation.take_possible_grant();
        self.0.phase.fetch_add(1, Ordering::AcqRel);
        self.0.slot.start_activity();
    }

    /// Disables the idle timeout for the rest of the connection. The protocol must then report its
    /// requests to the slot itself, and not with [`Self::start_request`].
    pub(crate) fn disable_idle_timeout(&self) {
        self.0.phase.fetch_add(1, Ordering::AcqRel);
    }

    pub(crate) fn end_request(&self) {
        self.0.aborts_on_eof.store(false, Ordering::Release);
        self.0.phase.fetch_add(1, Ordering::AcqRel);
        self.0.slot.end_activity();
    }

    /// Returns a counter that is even while the connection is idle and odd during a request.
    pub(crate) fn phase(&self) -> u64 {
        self.0.phase.load(Ordering::Acquire)
    }

    pub(crate) fn has_active_request(&self) -> bool {
        self.phase() % 2 == 1
    }

    pub(crate) fn set_has_one_address(&self) {
        self.0.has_one_address.store(true, Ordering::Release);
    }

    /// Whether the client may be unable to retry at another node. That is unknown before its first
    /// request.
    pub(crate) fn may_have_one_address(&self) -> bool {
        self.phase() == 0 || self.0.has_one_address.load(Ordering::Acquire)
    }

    /// Marks the current request to be dropped at EOF, even if the client only half-closed.
    pub(crate) fn abort_on_eof(&self) {
        self.0.aborts_on_eof.store(true, Ordering::Release);
    }

    /// Lets the current request act on an EOF before [`Self::abort_on_eof`] drops it.
    pub(crate) fn delay_abort(&self) -> AbortDelay<'_> {
        self.0.abort_delays.fetch_add(1, Ordering::AcqRel);
        AbortDelay(self)
    }

    /// Returns true if EOF was reached and [`Self::abort_on_eof`] applies to the current request.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.is_eof()
            && self.0.aborts_on_eof.load(Ordering::Acquire)
            && self.0.abort_delays.load(Ordering::Acquire) == 0
    }

    pub(crate) fn is_eof(&self) -> bool {
        self.0.eof.initialized()
    }

    /// Whether the client itself has ended the connection. After a keep-alive timeout, it may
    /// instead be on its way to another node. A process that exits with unread data causes a reset.
    pub(crate) fn has_closed(&self) -> bool {
        matches!(self.0.eof.get(), Some(None | Some(io::ErrorKind::ConnectionReset)))
    }

    pub(crate) async fn wait_for_eof(&self) {
        self.0.eof.wait().await;
    }

    /// Cancels all requests of this client, which will read no more responses.
    pub(crate) fn cancel(&self) {
        self.0.cancellation.cancel_after(self.0.pauses.checkpoint());
    }

    /// Records that the connection broke before the client read its last responses. If one of them
    /// may have carried a grant, this is counted and logged: the client may hold a lock without
    /// knowing.
    pub(crate) fn report_unread_responses(&self, peer: SocketAddr, observer: &dyn Observer) {
        if self.0.cancellation.take_possible_grant() {
            observer.grant_unread();
            tracing::info!(
                %peer,
                "client disconnected before reading the response to a request that may have \
                 acquired a lock"
            );
        }
    }

    /// Treats the EOF that has just been read as a disconnect, if a complete request has waited for
    /// too long. Only the protocol knows since when that is.
    pub(crate) fn cancel_after_long_wait(&self, waits_since: Option<Instant>) {
        if waits_since.is_some_and(|since| Instant::now() >= since + HALF_CLOSE_WAIT_MAX) {
            self.cancel();
        }
    }

    /// Whether the latest request may have waited during a pause that outlasts the timeout of any client.
    pub(crate) fn may_have_timed_out(&self) -> bool {
        self.0.pauses.has_paused_long_since(*self.0.cancellation.before_request())
    }
}

/// Keeps the current request of a connection from being dropped at EOF, while it exists.
pub(crate) struct AbortDelay<'a>(&'a Client);

impl Drop for AbortDelay<'_> {
    fn drop(&mut self) {
        self.0.0.abort_delays.fetch_sub(1, Ordering::AcqRel);
    }
}

/// A client connection that reports EOF and read errors to its [`Client`].
pub(crate) struct WatchedStream {
    stream: ClientStream,
    client: Client,
    arrivals: ArrivalTracker,
    /// Time of the first read that returned `Pending` since data last arrived.
    idle_since: Option<Instant>,
    /// Whether the next input continues a request, which is as old as its first byte. The end of a
    /// request that does not fit into the socket's buffer arrives only after a pause has ended.
    is_mid_request: bool,
}

impl WatchedStream {
    pub(crate) fn new(stream: ClientStream, client: Client) -> Self {
        let arrivals =
            ArrivalTracker::new(&client.0.pauses, *client.0.cancellation.before_request());
        Self { stream, client, arrivals, idle_since: None, is_mid_request: false }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Records that the protocol has no partial request, so that the next input starts a new one.
    pub(crate) fn expect_request(&mut self) {
        self.is_mid_request = false;
    }

    /// Records the end of the input, and cancels the requests unless it is a half-close.
    fn record_eof(&self, error: Option<io::ErrorKind>) {
        let ClientState { eof, pauses, cancellation, .. } = &*self.client.0;
        if eof.initialized() {
            return;
        }

        // After a process pause, the request may have been in the socket long before its EOF.
        let is_late =
            self.idle_since.is_some_and(|since| Instant::now() >= since + HALF_CLOSE_WINDOW);
        if error.is_some() || is_late || pauses.has_paused_since(*cancellation.before_request()) {
            cancellation.cancel_after(self.arrivals.empty_at());
        }
        let _ = eof.set(error);
    }
}

impl AsyncRead for WatchedStream {
    /// Reads input, and records how it ends: with a half-close, after which the client still reads
    /// the response, or with a disconnect, which cancels its requests.
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let capacity = buffer.remaining();
        let Self { stream, arrivals, .. } = &mut *self;
        let polled = arrivals.poll(context, |context| Pin::new(stream).poll_read(context, buffer));
        let Poll::Ready(result) = polled else {
            self.idle_since.get_or_insert_with(Instant::now);
            self.client.turn().restart();
            return Poll::Pending;
        };

        // A read of no bytes means EOF, unless the buffer had no space for any.
        let is_eof = capacity > 0 && buffer.remaining() >= capacity;
        match result {
            Ok(()) if !is_eof => {
                self.idle_since = None;
                if !std::mem::replace(&mut self.is_mid_request, true) {
                    *self.client.0.cancellation.before_request() = self.arrivals.empty_at();
                }
            }
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
                self.record_eof(Some(error.kind()));
                return Poll::Ready(Err(error));
            }
            // A TLS client may close without `close_notify`, which is reported as `UnexpectedEof`.
            // Treating that as a normal EOF is safe: no request is delimited by EOF, so a truncated
            // request is still detected.
            Ok(()) | Err(_) => self.record_eof(None),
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
