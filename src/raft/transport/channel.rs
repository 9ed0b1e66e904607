//! The [connection](super::connection) to one peer for one purpose, which connects and reconnects on
//! demand.
//!
//! A connection attempt belongs to the channel, not to the caller that triggered it. Otherwise
//! callers with short deadlines would keep cancelling each other's attempts.
//!
//! The peer's address comes from the membership. If the peer does not respond there, it may have
//! moved, and the channel also tries the address that the peer announced or that the configuration
//! lists.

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
use tokio::time::{Instant, sleep, timeout};

use crate::transport::connection::{
    AcceptedStream, PeerConnection, PendingResponse, TaskGuard, silence_max,
};
use crate::transport::frame::{self, FramedStream};
use crate::transport::handshake::{self, HandshakeResult};
use crate::transport::local_node::{LocalNode, REJECTED_BY_PEER, is_transient};
use crate::transport::rejection::is_permanent;
use crate::transport::stream::Connector;
use crate::transport::wire::{
    self, HelloReply, KIND_HELLO, KIND_WELCOME, Purpose, Request, Response,
};

/// Timeout for opening a stream to one address, and again for the handshake on it. Each step takes
/// two round trips at most, so a common timeout would be too short between distant regions.
const STEP_DEADLINE: Duration = Duration::from_secs(1);

/// Time for which a forwarded request waits for a connection, and for room in its queue.
const SEND_DEADLINE: Duration = Duration::from_secs(1);

/// Backoff before the second consecutive attempt. It doubles with each failure, up to eight times
/// this value.
const BACKOFF_BASE: Duration = Duration::from_millis(10);

/// Number of consecutive failures, at least one second's worth, after which a channel warns that it
/// cannot connect although another connection with the peer works.
const FAILURES_LOGGED: u32 = 10;

/// A member's address is treated as unresponsive after this many consecutive attempts without a
/// welcome. A single attempt can time out merely because this process was paused.
const SILENT_ATTEMPTS: u32 = 2;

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
    pub(super) async fn start(&self, request: &Request) -> io::Result<PendingResponse> {
        let connection = self.connection().await?;
        let id = self.next_id();
        connection.start(id, self.encode(id, request)?).await
    }

    fn next_id(&self) -> u64 {
        self.next_request_id.fetch_add(1, Ordering::Relaxed)
    }

    fn encode(&self, id: u64, request: &Request) -> io::Result<Vec<u8>> {
        // The peer would close the connection at an oversized frame, and fail all other requests.
        let frame = wire::request(id, request);
        if frame.len() > self.remote.purpose.frame_bytes_max() {
            let message = format!("a message of {} bytes exceeds the size limit", frame.len());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        Ok(frame)
    }

    /// Forwards a client request. Dropping the future cancels the request at the peer. With
    /// `timed_from`, the peer rejects the request if it arrives too long after that time.
    pub(super) async fn call(
        &self,
        request: &Request,
        timed_from: Option<Instant>,
    ) -> Result<RpcResponse, ForwardError> {
        let id = match timed_from {
            Some(time) => self.remote.local.timed_ids.at(time),
            None => self.next_id(),
        };

        // Only the sending has a deadline. The response to an acquire can take hours.
        let sending = async {
            let connection = self.forwarding_connection().await?;
            connection.start(id, self.encode(id, request)?).await
        };
        let mut pending = match timeout(SEND_DEADLINE, sending).await {
            Ok(Ok(pending)) => pending,
            // Too many requests to this peer are in flight. That is an overload and no link
            // failure, so it is reported as if the peer had responded with it.
            Ok(Err(error)) if error.kind() == io::ErrorKind::QuotaExceeded => {
                return Err(ForwardError::Remote(ServiceError::Overloaded(error.to_string())));
            }
            Ok(Err(error)) => return Err(ForwardError::NotSent(error.to_string())),
            Err(elapsed) => {
                return Err(ForwardError::NotSent(io::Error::from(elapsed).to_string()));
            }
        };
        pending.cancel_on_drop();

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
        let response = async { self.start(request).await?.wait().await };
        timeout(deadline, response).await?
    }

    /// Sends a one-way message, or drops it if the connection is down or its queue is full.
    pub(super) fn notify(&self, request: &Request) {
        let attempt = lock(&self.attempt);
        if let Some(attempt) = &*attempt
            && let Some(Ok(connection)) = attempt.result.peek()
        {
            connection.notify(request);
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

    /// Returns the round trips of the latest pings, or none if the channel is not connected.
    pub(super) fn round_trips(&self) -> Vec<Duration> {
        match lock(&self.attempt).as_ref().and_then(|attempt| attempt.result.peek()) {
            Some(Ok(connection)) if connection.is_open() => connection.round_trips(),
            _ => Vec::new(),
        }
    }

    /// Returns whether the [connection for forwarded requests](Self::forwarding_connection) is open,
    /// on a link that carries them.
    pub(super) fn can_forward(&self) -> bool {
        let is_open = self.is_connected() || self.remote.reverse_connection().is_some();
        is_open && !self.remote.local.forwarding_timeouts.keeps_timing_out(self.remote.peer)
    }

    /// Returns the connection for a forwarded request: the [reverse connection](super::reverse) that
    /// the peer has opened, or else that of this channel.
    pub(super) async fn forwarding_connection(&self) -> io::Result<PeerConnection> {
        if let Some(connection) = self.remote.reverse_connection() {
            return Ok(connection);
        }
        self.connection().await
    }

    /// Opens a reverse connection to the peer, which the caller then serves.
    pub(super) async fn open_reverse(&self) -> io::Result<AcceptedStream> {
        self.remote.open(Purpose::Reverse).await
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
        if failures > 0 {
            sleep(BACKOFF_BASE * (1 << failures.min(4)) / 2).await;
        }

        // A welcome, the peer's acceptance of the handshake, resets this counter.
        self.attempts_since_welcome.fetch_add(1, Ordering::Relaxed);
        let error = match self.open(self.purpose).await {
            Ok(stream) => {
                let remote = Arc::clone(&self);
                let on_failure = move |error: io::Error| remote.note_broken_connection(&error);
                return Ok(self.local.spawn_connection(self.peer, stream, on_failure));
            }
            Err(error) => error,
        };
        self.note_failure(&error.to_string(), failures);

        // If there is no incumbent, the member may connect from another address.
        if self.sets_incumbent()
            && self.attempts_since_welcome.load(Ordering::Relaxed) >= SILENT_ATTEMPTS
        {
            self.local.verifier.processes.clear_incumbent(self.peer);
        }
        Err(Arc::new(error))
    }

    /// Connects to the address in the membership, or to the announced or configured address if that
    /// differs.
    async fn open(&self, purpose: Purpose) -> io::Result<AcceptedStream> {
        let (member_address, announced_address, has_moved) = {
            let location = lock(&self.location);
            (location.address.clone(), location.announced.clone(), location.has_moved)
        };
        let member_address = member_address.as_str();

        // The peer may have moved before the membership has recorded its new address.
        let configured_address = self.local.configured_address(self.peer);
        let fallback_address = match announced_address.as_deref().or(configured_address) {
            Some(address) if address != member_address => address,
            Some(_) | None => return self.open_at(member_address, purpose).await,
        };

        // Start with the address that worked last time.
        let mut candidates = [(member_address, false), (fallback_address, true)];
        if has_moved {
            candidates.reverse();
        }

        let mut errors = Vec::new();
        for (address, is_fallback) in candidates {
            let error = match self.open_at(address, purpose).await {
                Ok(verified) => {
                    lock(&self.location).has_moved = is_fallback;
                    return Ok(verified);
                }
                Err(error) => error,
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

    /// Connects to one address, and performs the handshake. Returns the stream and, if the peer is
    /// a member, a guard that counts it among the connections of the peer's process.
    async fn open_at(&self, address: &str, purpose: Purpose) -> io::Result<AcceptedStream> {
        let connecting = self.connector.connect(self.peer, address.to_owned());
        let stream = match timeout(STEP_DEADLINE, connecting).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => {
                // This kind means that TLS could not verify the peer, which the operator must fix.
                if error.kind() == io::ErrorKind::InvalidData {
                    self.log_rejection(address, &error.to_string());
                }
                return Err(error);
            }
            Err(_) => return Err(self.timed_out("the connection to")),
        };

        let mut stream = FramedStream::new(stream, purpose.frame_bytes_max(), silence_max(purpose));
        let Ok(result) = timeout(STEP_DEADLINE, self.handshake(purpose, &mut stream)).await else {
            return Err(self.timed_out("the handshake with"));
        };

        // The inner error is a rejection by either side, and not a failure of the connection.
        match result? {
            Ok(guard) => {
                // If the same rejection happens again later, it is logged again.
                lock(&self.last_rejection).clear();
                Ok((stream, guard))
            }
            Err(reason) => {
                self.log_rejection(address, &reason);
                Err(io::Error::other(format!("{address}: {reason}")))
            }
        }
    }

    fn timed_out(&self, step: &str) -> io::Error {
        io::Error::new(io::ErrorKind::TimedOut, format!("{step} node {} timed out", self.peer))
    }

    /// Performs the dialer's side of the handshake.
    ///
    /// The outer error is an I/O failure, and the inner one is the reason for a rejection.
    async fn handshake(
        &self,
        purpose: Purpose,
        FramedStream { reader, writer }: &mut FramedStream,
    ) -> io::Result<HandshakeResult> {
        let local = &self.local;
        let hello = local.hello(self.peer, purpose);
        frame::write_all(writer, &wire::frame(KIND_HELLO, 0, &hello)).await?;
        let (_, reply) = reader.next::<HelloReply>(KIND_WELCOME).await?;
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

        // Check that the expected node of this cluster has responded, with the right data directory.
        let instance_id = lock(&self.location).instance_id;
        if let Err(reason) = local.check_welcome(&welcome, self.peer, instance_id, purpose) {
            return Ok(Err(reason));
        }

        self.attempts_since_welcome.store(0, Ordering::Relaxed);
        // Only a current member's control channel records the incumbent. It does so before the
        // reports, because the peer may be waiting to accept this node in the same way. `mark`
        // names the peer's process but has no incarnation number, hence the zero.
        if let Some(state) = welcome.mark
            && self.sets_incumbent()
        {
            let incarnation = Incarnation { number: 0, process: state.process };
            local.verifier.processes.set_incumbent(self.peer, incarnation);
        }

        // Members exchange reports on their disks, to detect copied or reverted ones. A node that is
        // not a member yet sends none.
        if handshake::has_reports(&hello, &welcome) {
            handshake::dial(local, self.peer, self.sets_incumbent(), reader, writer).await
        } else {
            Ok(handshake::accept_without_reports(local, self.peer, welcome.mark).await)
        }
    }

    /// Returns whether this channel determines which process responds at the member's address.
    fn sets_incumbent(&self) -> bool {
        self.purpose == Purpose::Control && !self.local.is_removed(self.peer)
    }

    fn reverse_connection(&self) -> Option<PeerConnection> {
        self.local.reverse_connections.get(self.peer)
    }

    fn note_broken_connection(&self, error: &io::Error) {
        // Beside a reverse connection, the control connection carries no forwarded requests.
        if self.purpose == Purpose::Control && self.reverse_connection().is_none() {
            self.local.forwarding_timeouts.record_failure(self.peer, error);
        }
        // The attempt that opened this connection has ended any series of failures.
        self.note_failure(&error.to_string(), 0);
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

            // The peer's own connections work, so it is never logged as lost. Warn here instead,
            // once per series of failures.
            if failures == FAILURES_LOGGED && self.reverse_connection().is_some() {
                tracing::warn!(
                    peer,
                    address,
                    why = reason,
                    "cannot connect to node {peer}, although it connects to this node; check the \
                     firewalls and its peer address"
                );
            }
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
