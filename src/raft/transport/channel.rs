//! A multiplexed connection to one peer for one purpose, which connects and reconnects on demand.
//!
//! ```text
//! start             -> frame queue         -> writer
//! wait              <- in-flight requests  <- reader
//! ping, each second -> frame queue
//! ```
//!
//! The writer, the reader and the pinger run in one task. When any of them ends, the connection
//! closes and all waiting callers get an error. A request that was already queued may have reached
//! the peer, so that error means an unknown outcome, not a failure.
//!
//! A connection attempt belongs to the channel, not to the caller that triggered it. Otherwise
//! callers with short deadlines would keep cancelling each other's attempts.
//!
//! The peer's address comes from the membership. If the peer does not respond there, it may have
//! moved, and the channel also tries the address that the peer announced or that the configuration
//! lists.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{BoxFuture, Shared};
use futures_util::{FutureExt, TryFutureExt};
use oarlock_service::replicator::ForwardError;
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::messages::{NodeId, RpcResponse};
use oarlock_storage::incarnation::Incarnation;
use oarlock_storage::mutex::lock;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::clock;
use crate::transport::admission::{ConnectionGuard, displaced};
use crate::transport::frame::{self, FrameReader};
use crate::transport::handshake::{self, HandshakeResult};
use crate::transport::late_requests::TimedIds;
use crate::transport::local_node::{LocalNode, REJECTED_BY_PEER, is_transient};
use crate::transport::rejection::is_permanent;
use crate::transport::stream::Connector;
use crate::transport::wire::{
    self, Hello, HelloReply, KIND_HELLO, KIND_RESPONSE, KIND_WELCOME, Purpose, Request, Response,
};

/// Timeout for a connection attempt, including the handshake.
pub(super) const CONNECT_DEADLINE: Duration = Duration::from_secs(1);

/// Backoff before the second consecutive attempt. It doubles with each failure, up to eight times
/// this value.
const BACKOFF_BASE: Duration = Duration::from_millis(10);

/// Number of consecutive failures, about one second's worth, after which a channel warns that it
/// cannot connect although the peer's control connection works.
const FAILURES_LOGGED: u32 = 10;

/// A member's address is treated as unresponsive after this many consecutive attempts without a
/// welcome. A single attempt can time out merely because this process was paused.
const SILENT_ATTEMPTS: u32 = 2;

/// Capacity of the outgoing frame queue. Callers wait when it is full.
const QUEUED_FRAMES_MAX: usize = 4096;

/// Maximum number of in-flight requests per connection. Further requests are rejected.
const PENDING_MAX: usize = 65_536;

/// Interval between pings. They detect a partitioned peer within seconds, and keep the peer's idle
/// timeout from expiring.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the read timeout of a connection. It is longer for appends and snapshots, where a ping
/// can be queued behind requests that wait for the disk.
const fn silence_max(purpose: Purpose) -> Duration {
    match purpose {
        Purpose::Control | Purpose::Bootstrap => Duration::from_secs(3),
        Purpose::Append | Purpose::Snapshot => Duration::from_secs(10),
    }
}

/// The response channels of in-flight requests by request id, or `None` once the connection has
/// closed. The map is ordered, so callers are notified of a failure in request order.
type InflightRequests = Arc<Mutex<Option<BTreeMap<u64, oneshot::Sender<Response>>>>>;

/// A shared handle to an open connection, which closes when the last handle is dropped.
#[derive(Clone)]
pub(super) struct PeerConnection {
    frames: mpsc::Sender<Vec<u8>>,
    inflight: InflightRequests,
    task: Arc<TaskGuard>,
}

/// Aborts a background task of a peer connection when dropped, so that the task does not outlive
/// its owner.
struct TaskGuard(AbortHandle);

impl Drop for TaskGuard {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl PeerConnection {
    /// Closes the connection and fails all in-flight requests. The next request reconnects.
    pub(super) fn close(&self) {
        *lock(&self.inflight) = None;
        self.task.0.abort();
    }

    fn is_open(&self) -> bool {
        lock(&self.inflight).is_some()
    }
}

/// The error of a connection attempt, shared by all callers that waited for it.
type AttemptError = Arc<io::Error>;

/// A running or completed attempt to connect to a Raft peer. Concurrent RPCs share its result
/// instead of each dialing.
struct Attempt {
    result: Shared<BoxFuture<'static, Result<PeerConnection, AttemptError>>>,
    /// Number of consecutive failures before this attempt.
    failures: u32,
    _task: TaskGuard,
}

/// A multiplexed connection that carries the RPCs of one [`Purpose`], such as appends or snapshots,
/// to another node. It connects and reconnects on demand.
pub(super) struct PeerChannel {
    remote: Arc<RemoteEnd>,
    /// The latest connection attempt. If it succeeded, it holds the connection.
    attempt: Mutex<Option<Attempt>>,
    next_request_id: AtomicU64,
}

/// The peer of a channel, and the state that connection attempts share.
struct RemoteEnd {
    local: Arc<LocalNode>,
    connector: Arc<dyn Connector>,
    peer: NodeId,
    purpose: Purpose,
    location: Mutex<PeerLocation>,
    /// The latest rejection reason, so that each is logged once.
    last_rejection: Mutex<String>,
    /// Attempts that were started since the peer last sent a welcome.
    attempts_since_welcome: AtomicU32,
    timed_ids: TimedIds,
}

/// The addresses at which a peer may be found, and the instance that is expected there.
#[derive(Default)]
struct PeerLocation {
    /// `host:port` according to the membership.
    address: String,
    /// The instance id that the peer must present; zero if unknown.
    instance_id: u128,
    /// A new address that the peer announced, and that is not in the membership yet.
    announced: Option<String>,
    /// Whether the last successful connection used the announced or configured address, which is
    /// then tried first.
    has_moved: bool,
}

/// A request in flight. With `cancel_on_drop`, dropping it before the response cancels the request
/// at the peer.
pub(super) struct PendingResponse {
    reply_rx: oneshot::Receiver<Response>,
    id: u64,
    pub(super) connection: PeerConnection,
    cancel_on_drop: bool,
}

impl PendingResponse {
    /// Waits for the response. Fails if the connection closes first.
    pub(super) async fn wait(&mut self) -> io::Result<Response> {
        let result = (&mut self.reply_rx).await;
        // The request has ended either way, so there is nothing left to cancel.
        self.cancel_on_drop = false;
        result.map_err(|_| broken())
    }
}

impl Drop for PendingResponse {
    fn drop(&mut self) {
        if let Some(inflight) = &mut *lock(&self.connection.inflight) {
            inflight.remove(&self.id);
        }

        if self.cancel_on_drop {
            // If the queue is full, the peer is dead or stuck, and closing the connection cancels
            // the request.
            let cancel = wire::request(self.id, &Request::Cancel);
            let _ = self.connection.frames.try_send(cancel);
        }
    }
}

fn broken() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the connection was lost")
}

impl PeerChannel {
    /// Creates a channel to `peer` for one kind of traffic. It connects on first use.
    pub(super) fn new(
        local: Arc<LocalNode>,
        connector: Arc<dyn Connector>,
        peer: NodeId,
        address: String,
        purpose: Purpose,
    ) -> Self {
        let remote = RemoteEnd {
            local,
            connector,
            peer,
            purpose,
            location: Mutex::new(PeerLocation { address, ..PeerLocation::default() }),
            last_rejection: Mutex::default(),
            attempts_since_welcome: AtomicU32::new(0),
            timed_ids: TimedIds::new(),
        };
        Self {
            remote: Arc::new(remote),
            attempt: Mutex::default(),
            // One-way messages use the request id 0.
            next_request_id: AtomicU64::new(1),
        }
    }

    /// Sets the peer's address and instance id according to the membership.
    pub(super) fn set_location(&self, address: &str, instance_id: u128) {
        let mut location = lock(&self.remote.location);
        location.instance_id = instance_id;

        // A new address in the membership is tried first.
        if location.address != address {
            address.clone_into(&mut location.address);
            location.has_moved = false;
        }

        // The membership has the announced address now, so the fallback is the configured one
        // again.
        if location.announced.as_deref() == Some(address) {
            location.announced = None;
        }
    }

    /// Sets an additional address at which to dial the peer.
    pub(super) fn expect_at(&self, address: &str) {
        lock(&self.remote.location).announced = Some(address.to_owned());
    }

    /// Returns the peer's address according to the membership.
    pub(super) fn address(&self) -> String {
        lock(&self.remote.location).address.clone()
    }

    /// Queues a request for sending. If this fails or is cancelled, nothing was sent. The error
    /// kind is `QuotaExceeded` if too many requests are in flight.
    pub(super) async fn start(
        &self,
        request: &Request,
        cancel_on_drop: bool,
    ) -> io::Result<PendingResponse> {
        self.start_as(self.next_id(), request, cancel_on_drop).await
    }

    fn next_id(&self) -> u64 {
        self.next_request_id.fetch_add(1, Ordering::Relaxed)
    }

    async fn start_as(
        &self,
        id: u64,
        request: &Request,
        cancel_on_drop: bool,
    ) -> io::Result<PendingResponse> {
        let connection = self.connection().await?;

        // The peer would close the connection at an oversized frame, and fail all other requests.
        let frame = wire::request(id, request);
        if frame.len() > self.remote.purpose.frame_bytes_max() {
            let message = format!("a message of {} bytes exceeds the size limit", frame.len());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }

        // Register the request before it is queued, so that the reader finds it for the response.
        let (reply, reply_rx) = oneshot::channel();
        match &mut *lock(&connection.inflight) {
            Some(inflight) if inflight.len() >= PENDING_MAX => {
                let peer = self.remote.peer;
                let message = format!("too many pending RPCs to node {peer} (limit {PENDING_MAX})");
                return Err(io::Error::new(io::ErrorKind::QuotaExceeded, message));
            }
            Some(inflight) => inflight.insert(id, reply),
            // The connection has closed in the meantime.
            None => return Err(broken()),
        };

        // Until the frame is queued, the peer has no request that could be cancelled.
        let mut pending = PendingResponse { reply_rx, id, connection, cancel_on_drop: false };
        pending.connection.frames.send(frame).await.map_err(|_| broken())?;
        pending.cancel_on_drop = cancel_on_drop;
        Ok(pending)
    }

    /// Forwards a client request. Dropping the future cancels the request at the peer. With
    /// `timed_from`, the peer rejects the request if it arrives too long after that time.
    pub(super) async fn call(
        &self,
        request: &Request,
        timed_from: Option<Instant>,
    ) -> Result<RpcResponse, ForwardError> {
        let id = match timed_from {
            Some(time) => self.remote.timed_ids.at(time),
            None => self.next_id(),
        };

        // Only the sending has a deadline. The response to an acquire can take hours.
        let mut pending = match timeout(CONNECT_DEADLINE, self.start_as(id, request, true)).await {
            Ok(Ok(pending)) => pending,
            Ok(Err(error)) if error.kind() == io::ErrorKind::QuotaExceeded => {
                return Err(ForwardError::Remote(ServiceError::Overloaded(error.to_string())));
            }
            Ok(Err(error)) => return Err(ForwardError::NotSent(error.to_string())),
            Err(elapsed) => {
                return Err(ForwardError::NotSent(io::Error::from(elapsed).to_string()));
            }
        };

        // The request may have reached the peer, so a failure now means an unknown outcome.
        match pending.wait().await {
            Ok(Response::Call(result)) => result.map_err(ForwardError::Remote),
            Ok(other) => Err(ForwardError::Broken(other.unexpected().to_string())),
            Err(error) => Err(ForwardError::Broken(error.to_string())),
        }
    }

    /// Sends a request and waits for the response. The deadline includes connecting.
    pub(super) async fn request(
        &self,
        request: &Request,
        deadline: Duration,
    ) -> io::Result<Response> {
        let response = async { self.start(request, false).await?.wait().await };
        timeout(deadline, response).await?
    }

    /// Sends a one-way message, or drops it if the connection is down or its queue is full.
    pub(super) fn notify(&self, request: &Request) {
        let attempt = lock(&self.attempt);
        if let Some(attempt) = &*attempt
            && let Some(Ok(connection)) = attempt.result.peek()
        {
            let frame = wire::request(0, request);
            // The next message supersedes a dropped one.
            let _ = connection.frames.try_send(frame);
        }
    }

    /// Starts a connection attempt unless the channel is connected or connecting.
    pub(super) fn keep_connected(&self) {
        // The first poll collects the result of a finished attempt, and the second one retries.
        for _ in 0..2 {
            let _ = self.connection().now_or_never();
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        let attempt = lock(&self.attempt);
        let Some(attempt) = &*attempt else { return false };
        matches!(attempt.result.peek(), Some(Ok(connection)) if connection.is_open())
    }

    /// Returns the connection, and connects if necessary. Concurrent callers share one attempt,
    /// which continues even if they all time out.
    pub(super) async fn connection(&self) -> io::Result<PeerConnection> {
        let result = {
            let mut attempt = lock(&self.attempt);
            let attempt = attempt.get_or_insert_with(|| self.start_attempt(0));
            match attempt.result.peek() {
                // The attempt is still running, or no caller has collected its result yet.
                None => {}
                Some(Ok(connection)) if connection.is_open() => return Ok(connection.clone()),
                // The connection has closed. Only a failed attempt causes a backoff.
                Some(Ok(_)) => *attempt = self.start_attempt(0),
                Some(Err(_)) => *attempt = self.start_attempt(attempt.failures.saturating_add(1)),
            }
            attempt.result.clone()
        };

        // All callers share the error, and an `io::Error` cannot be cloned.
        result.await.map_err(|error| io::Error::new(error.kind(), error.to_string()))
    }

    /// Spawns a connection attempt that follows this many consecutive failures.
    fn start_attempt(&self, failures: u32) -> Attempt {
        let task = tokio::spawn(Arc::clone(&self.remote).run_attempt(failures));
        let task_guard = TaskGuard(task.abort_handle());

        // Joining fails if the task has panicked or was aborted.
        let result = task.map_err(|error| Arc::new(io::Error::other(error))).map(Result::flatten);
        Attempt { result: result.boxed().shared(), failures, _task: task_guard }
    }
}

impl RemoteEnd {
    /// Waits for the backoff, connects, and records a failure.
    ///
    /// `failures` is the number of consecutive failed attempts before this one.
    async fn run_attempt(self: Arc<Self>, failures: u32) -> Result<PeerConnection, AttemptError> {
        // The backoff doubles with each failure, up to eight times its base.
        if failures > 0 {
            sleep(BACKOFF_BASE * (1 << failures.min(4)) / 2).await;
        }

        // A welcome, the peer's acceptance of the handshake, resets this counter.
        self.attempts_since_welcome.fetch_add(1, Ordering::Relaxed);
        let error = match timeout(CONNECT_DEADLINE, self.open()).await {
            Ok(Ok(connection)) => return Ok(connection),
            Ok(Err(error)) => error,
            Err(_) => {
                let message = format!("the handshake with node {} timed out", self.peer);
                io::Error::new(io::ErrorKind::TimedOut, message)
            }
        };
        self.note_failure(&error.to_string(), failures);

        // The incumbent is the process that responds at the member's address, as seen by the
        // control channel. If there is none, the member may connect from another address. One
        // failed attempt is no proof, because this process may have been paused.
        if self.sets_incumbent()
            && self.attempts_since_welcome.load(Ordering::Relaxed) >= SILENT_ATTEMPTS
        {
            self.local.admission.processes.clear_incumbent(self.peer);
        }
        Err(Arc::new(error))
    }

    /// Connects to the address in the membership, or to the announced or configured address if that
    /// differs. Each address gets half of the timeout.
    async fn open(self: &Arc<Self>) -> io::Result<PeerConnection> {
        let (member_address, announced_address, has_moved) = {
            let location = lock(&self.location);
            (location.address.clone(), location.announced.clone(), location.has_moved)
        };
        let member_address = member_address.as_str();

        // The peer may have moved before the membership has recorded its new address.
        let configured_address = self.local.configured_address(self.peer);
        let fallback_address = match announced_address.as_deref().or(configured_address) {
            Some(address) if address != member_address => address,
            Some(_) | None => return self.open_at(member_address).await,
        };

        // Start with the address that worked last time.
        let mut candidates = [(member_address, false), (fallback_address, true)];
        if has_moved {
            candidates.reverse();
        }

        let mut errors = Vec::new();
        for (address, is_fallback) in candidates {
            let error = match timeout(CONNECT_DEADLINE / 2, self.open_at(address)).await {
                Ok(Ok(connection)) => {
                    lock(&self.location).has_moved = is_fallback;
                    return Ok(connection);
                }
                Ok(Err(error)) => error,
                Err(_) => io::ErrorKind::TimedOut.into(),
            };
            let source = if is_fallback {
                "announced or configured address"
            } else {
                "address in the membership"
            };
            errors.push(format!("at {address} ({source}): {error}"));
        }
        Err(io::Error::other(errors.join("; ")))
    }

    /// Connects to one address, and performs the handshake.
    async fn open_at(self: &Arc<Self>, address: &str) -> io::Result<PeerConnection> {
        let mut stream = match self.connector.connect(self.peer, address.to_owned()).await {
            Ok(stream) => stream,
            Err(error) => {
                // This kind means that TLS could not verify the peer, which the operator must fix.
                if error.kind() == io::ErrorKind::InvalidData {
                    self.log_rejection(address, &error.to_string());
                }
                return Err(error);
            }
        };

        let hello = self.local.hello(self.peer, self.purpose);
        frame::write_all(&mut stream.writer, &wire::frame(KIND_HELLO, 0, &hello)).await?;
        let bytes_max = self.purpose.frame_bytes_max();
        let mut reader = FrameReader::new(stream.reader, bytes_max, silence_max(self.purpose));
        let (_, reply) = reader.next::<HelloReply>(KIND_WELCOME).await?;

        // The inner error is a rejection by either side, and not a failure of the connection.
        match self.handshake(&hello, reply, &mut reader, &mut stream.writer).await? {
            Ok(guard) => {
                // If the same rejection happens again later, it is logged again.
                lock(&self.last_rejection).clear();
                Ok(self.spawn_connection(reader, stream.writer, guard))
            }
            Err(reason) => {
                self.log_rejection(address, &reason);
                Err(io::Error::other(format!("{address}: {reason}")))
            }
        }
    }

    /// Spawns the task that writes the requests, reads the responses and sends the pings of an
    /// admitted connection.
    fn spawn_connection(
        self: &Arc<Self>,
        reader: FrameReader<impl AsyncRead + Send + Unpin + 'static>,
        writer: impl AsyncWrite + Send + Unpin + 'static,
        guard: Option<ConnectionGuard>,
    ) -> PeerConnection {
        let (frames, frame_queue) = mpsc::channel(QUEUED_FRAMES_MAX);
        let inflight: InflightRequests = Arc::new(Mutex::new(Some(BTreeMap::new())));
        // The peer needs the transit of a ping before it can tell whether a request is late.
        self.ping(&frames);

        let task = tokio::spawn({
            let frames = frames.clone();
            let inflight = Arc::clone(&inflight);
            let remote = Arc::clone(self);
            async move {
                let result = tokio::select! {
                    result = frame::write_frames(frame_queue, writer) => result,
                    result = read_responses(reader, &inflight, &remote) => result,
                    () = remote.keep_pinging(frames) => Ok(()),
                    () = displaced(guard.as_ref()) => {
                        Err(io::Error::other("the peer was replaced by a newer process"))
                    }
                };

                // Dropping the response channels fails all requests in flight. The connection had
                // been established, so no failed attempts precede its failure.
                *lock(&inflight) = None;
                if let Err(error) = result {
                    remote.note_failure(&error.to_string(), 0);
                }
            }
        });
        PeerConnection { frames, inflight, task: Arc::new(TaskGuard(task.abort_handle())) }
    }

    /// Sends pings until the connection closes.
    async fn keep_pinging(&self, frames: mpsc::Sender<Vec<u8>>) {
        while !frames.is_closed() {
            sleep(PING_INTERVAL).await;
            self.ping(&frames);
        }
    }

    fn ping(&self, frames: &mpsc::Sender<Vec<u8>>) {
        // A full queue needs no ping: the write timeout detects a peer that stops reading.
        let id = self.timed_ids.at(clock::timer_now());
        let _ = frames.try_send(wire::request(id, &Request::Ping));
    }

    /// Completes the handshake after the peer has responded to the hello.
    ///
    /// The outer error is an I/O failure, and the inner one is the reason for a rejection.
    async fn handshake(
        &self,
        hello: &Hello,
        reply: HelloReply,
        reader: &mut FrameReader<impl AsyncRead + Unpin>,
        writer: &mut (impl AsyncWrite + Unpin),
    ) -> io::Result<HandshakeResult> {
        let local = &self.local;
        let welcome = match reply {
            Ok(welcome) => welcome,
            Err(reason) => {
                // A permanent rejection (this node was removed, or its disk was reverted) stops
                // this node. A removed member is not believed: anything may run at its address,
                // including a clone.
                if is_permanent(&reason) && !local.is_removed(self.peer) {
                    local.reject(&reason);
                }
                return Ok(Err(format!("{REJECTED_BY_PEER}: {reason}")));
            }
        };

        // Check that the expected node of this cluster has answered, with the right data directory.
        let instance_id = lock(&self.location).instance_id;
        if let Err(reason) = local.check_welcome(&welcome, self.peer, instance_id, self.purpose) {
            return Ok(Err(reason));
        }

        // The member responds at its address, which makes its process the incumbent: the one that
        // may act as that member. Record it before the reports, because the peer may be waiting to
        // admit this node in the same way. A welcome has no incarnation number, hence the zero.
        self.attempts_since_welcome.store(0, Ordering::Relaxed);
        if let Some(state) = welcome.mark
            && self.sets_incumbent()
        {
            let incarnation = Incarnation { number: 0, process: state.process };
            local.admission.processes.set_incumbent(self.peer, incarnation);
        }

        // Members exchange reports on their disks, to detect copied or reverted ones. An older
        // release, or a node that is not a member yet, sends none.
        if handshake::has_reports(hello, &welcome) {
            handshake::dial(local, hello, &welcome, self.sets_incumbent(), reader, writer).await
        } else {
            Ok(handshake::admit_legacy(local, self.peer, welcome.mark).await)
        }
    }

    /// Returns whether this channel determines which process responds at the member's address.
    fn sets_incumbent(&self) -> bool {
        self.purpose == Purpose::Control && !self.local.is_removed(self.peer)
    }

    /// Records that a connection ended or could not be established, after `failures` earlier
    /// attempts had failed.
    fn note_failure(&self, reason: &str, failures: u32) {
        let peer = self.peer;
        let purpose = self.purpose.name();
        tracing::debug!(peer, purpose, why = reason, "cannot connect to peer");

        // Only control connections affect the peer's reachability, because every node redials them
        // at every heartbeat.
        if self.purpose == Purpose::Control {
            let address = lock(&self.location).address.clone();
            self.local.note_failure(peer, &address, reason);
            return;
        }

        // Warn once per series of failures. If the control connection fails too, the peer is logged
        // as lost instead.
        if failures == FAILURES_LOGGED && !self.local.reachability.is_missing(peer) {
            tracing::warn!(
                peer,
                purpose,
                why = reason,
                "node {peer} is reachable, but the connection for replication keeps failing"
            );
        }
    }

    /// Logs a failed handshake once per reason.
    fn log_rejection(&self, address: &str, reason: &str) {
        // Transient rejections are normal during startup. A permanent rejection of this node is
        // logged when the node stops.
        let is_suppressed = is_transient(reason) || self.local.rejection.reason().is_some();

        let mut last_rejection = lock(&self.last_rejection);
        let is_new = !reason.is_empty() && *last_rejection != reason;
        if is_new && !is_suppressed {
            tracing::warn!(peer = self.peer, address, why = reason, "cannot connect to peer");
        }
        reason.clone_into(&mut last_rejection);
    }
}

/// Passes each response to the caller that waits for it, until the connection fails.
async fn read_responses(
    mut reader: FrameReader<impl AsyncRead + Unpin>,
    inflight: &InflightRequests,
    remote: &RemoteEnd,
) -> io::Result<()> {
    loop {
        let (id, response) = reader.next::<Response>(KIND_RESPONSE).await?;
        if matches!(response, Response::Pong) {
            remote.local.reachability.note_activity(remote.peer);
        }

        // No caller waits for a pong, and the caller of a request may have stopped waiting.
        let reply = lock(inflight).as_mut().and_then(|inflight| inflight.remove(&id));
        if let Some(reply) = reply {
            let _ = reply.send(response);
        }
    }
}
