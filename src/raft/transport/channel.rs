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
use tokio::time::{sleep, timeout};

use crate::transport::admission::displaced;
use crate::transport::frame::{self, FrameReader};
use crate::transport::handshake::{self, HandshakeResult};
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
    pending: InflightRequests,
    task: Arc<Task>,
}

/// Aborts a background task of a peer connection when dropped, so that the task does not outlive
/// its owner.
struct Task(AbortHandle);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl PeerConnection {
    /// Closes the connection and fails all in-flight requests. The next request reconnects.
    pub(super) fn close(&self) {
        *lock(&self.pending) = None;
        self.task.0.abort();
    }
}

/// The error of a connection attempt, shared by all callers that waited for it.
type Failure = Arc<io::Error>;

/// A running or completed attempt to connect to a Raft peer. Concurrent RPCs share its result
/// instead of each dialing.
struct Attempt {
    made: Shared<BoxFuture<'static, Result<PeerConnection, Failure>>>,
    /// Number of consecutive failures before this attempt.
    failures: u32,
    _task: Task,
}

/// A multiplexed connection that carries the RPCs of one [`Purpose`], such as appends or snapshots,
/// to another node. It connects and reconnects on demand.
pub(super) struct PeerChannel {
    end: Arc<RemoteEnd>,
    attempt: Mutex<Option<Attempt>>,
    next_id: AtomicU64,
}

/// The peer of a channel, and the state that connection attempts share.
struct RemoteEnd {
    local: Arc<LocalNode>,
    connector: Arc<dyn Connector>,
    to: NodeId,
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
        self.cancel_on_drop = false;
        result.map_err(|_| broken())
    }
}

impl Drop for PendingResponse {
    fn drop(&mut self) {
        if let Some(pending) = &mut *lock(&self.connection.pending) {
            pending.remove(&self.id);
        }
        if self.cancel_on_drop {
            // If the queue is full, the peer is dead or stuck, and closing the connection cancels
            // the request.
            let cancel = wire::request(self.id, &Request::Cancel);
            // A cancellation is best effort.
            let _ = self.connection.frames.try_send(cancel);
        }
    }
}

fn broken() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the connection was lost")
}

impl PeerChannel {
    pub(super) fn new(
        local: Arc<LocalNode>,
        connector: Arc<dyn Connector>,
        to: NodeId,
        address: String,
        purpose: Purpose,
    ) -> Self {
        let location = Mutex::new(PeerLocation { address, ..PeerLocation::default() });
        let end = RemoteEnd {
            local,
            connector,
            to,
            purpose,
            location,
            last_rejection: Mutex::default(),
            attempts_since_welcome: AtomicU32::new(0),
        };
        Self { end: Arc::new(end), attempt: Mutex::default(), next_id: AtomicU64::new(1) }
    }

    pub(super) fn set_location(&self, address: &str, instance_id: u128) {
        let mut location = lock(&self.end.location);
        if location.address != address {
            address.clone_into(&mut location.address);
            location.has_moved = false;
        }
        // The membership has the announced address now, so the fallback is the configured one
        // again.
        location.announced.take_if(|announced| announced == address);
        location.instance_id = instance_id;
    }

    /// Sets an additional address at which to dial the peer.
    pub(super) fn expect_at(&self, address: &str) {
        lock(&self.end.location).announced = Some(address.to_owned());
    }

    /// Returns the peer's address according to the membership.
    pub(super) fn address(&self) -> String {
        lock(&self.end.location).address.clone()
    }

    /// Queues a request for sending. If this fails or is cancelled, nothing was sent. The error
    /// kind is `QuotaExceeded` if too many requests are in flight.
    pub(super) async fn start(
        &self,
        request: &Request,
        cancel_on_drop: bool,
    ) -> io::Result<PendingResponse> {
        let connection = self.connection().await?;
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let frame = wire::request(id, request);
        if frame.len() > self.end.purpose.frame_bytes_max() {
            let text = format!("a message of {} bytes exceeds the size limit", frame.len());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }
        let (reply, reply_rx) = oneshot::channel();
        match &mut *lock(&connection.pending) {
            Some(pending) if pending.len() >= PENDING_MAX => {
                let text =
                    format!("too many pending RPCs to node {} (limit {PENDING_MAX})", self.end.to);
                return Err(io::Error::new(io::ErrorKind::QuotaExceeded, text));
            }
            Some(pending) => pending.insert(id, reply),
            None => return Err(broken()),
        };
        let mut inflight = PendingResponse { reply_rx, id, connection, cancel_on_drop: false };
        inflight.connection.frames.send(frame).await.map_err(|_| broken())?;
        inflight.cancel_on_drop = cancel_on_drop;
        Ok(inflight)
    }

    /// Forwards a client request. Dropping the future cancels the request at the peer.
    pub(super) async fn call(&self, request: &Request) -> Result<RpcResponse, ForwardError> {
        let not_sent = |error: io::Error| ForwardError::NotSent(error.to_string());
        let started = timeout(CONNECT_DEADLINE, self.start(request, true)).await;
        let mut inflight = match started.map_err(|elapsed| not_sent(elapsed.into()))? {
            Err(error) if error.kind() == io::ErrorKind::QuotaExceeded => {
                return Err(ForwardError::Remote(ServiceError::Overloaded(error.to_string())));
            }
            started => started.map_err(not_sent)?,
        };
        match inflight.wait().await {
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
        let inflight = async { self.start(request, false).await?.wait().await };
        timeout(deadline, inflight).await?
    }

    /// Sends a one-way message, or drops it if the connection is down or its queue is full.
    pub(super) fn notify(&self, request: &Request) {
        let attempt = lock(&self.attempt);
        if let Some(Attempt { made, .. }) = &*attempt
            && let Some(Ok(connection)) = made.peek()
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
        let made = attempt.as_ref().and_then(|attempt| attempt.made.peek());
        matches!(made, Some(Ok(connection)) if lock(&connection.pending).is_some())
    }

    /// Returns the connection, and connects if necessary. Concurrent callers share one attempt,
    /// which continues even if they all time out.
    pub(super) async fn connection(&self) -> io::Result<PeerConnection> {
        let made = {
            let mut slot = lock(&self.attempt);
            let failures = match &*slot {
                None => Some(0),
                Some(attempt) => match attempt.made.peek() {
                    None => None,
                    Some(Ok(connection)) if lock(&connection.pending).is_some() => {
                        return Ok(connection.clone());
                    }
                    Some(Ok(_)) => Some(0),
                    Some(Err(_)) => Some(attempt.failures.saturating_add(1)),
                },
            };
            if let Some(failures) = failures {
                *slot = Some(self.attempt(failures));
            }
            slot.as_ref().map(|attempt| attempt.made.clone())
        };
        made.ok_or_else(broken)?
            .await
            .map_err(|error| io::Error::new(error.kind(), error.to_string()))
    }

    fn attempt(&self, failures: u32) -> Attempt {
        let end = Arc::clone(&self.end);
        let task = tokio::spawn(async move {
            if failures > 0 {
                sleep(BACKOFF_BASE * (1 << failures.min(4)) / 2).await;
            }
            end.attempts_since_welcome.fetch_add(1, Ordering::Relaxed);
            let opened = timeout(CONNECT_DEADLINE, end.open()).await.unwrap_or_else(|_| {
                let text = format!("the handshake with node {} timed out", end.to);
                Err(io::Error::new(io::ErrorKind::TimedOut, text))
            });
            opened.map_err(|error| {
                end.missed(&error.to_string(), failures);
                if end.sets_incumbent()
                    && end.attempts_since_welcome.load(Ordering::Relaxed) >= SILENT_ATTEMPTS
                {
                    end.local.admission.processes.clear_incumbent(end.to);
                }
                Arc::new(error)
            })
        });
        let owner = Task(task.abort_handle());
        let ended = |error| Arc::new(io::Error::other(error));
        let made = task.map_err(ended).map(Result::flatten).boxed().shared();
        Attempt { made, failures, _task: owner }
    }
}

impl RemoteEnd {
    /// Connects to the address in the membership, or to the announced or configured address if that
    /// differs. Each address gets half of the timeout.
    async fn open(self: &Arc<Self>) -> io::Result<PeerConnection> {
        let (replicated, announced, has_moved) = {
            let location = lock(&self.location);
            (location.address.clone(), location.announced.clone(), location.has_moved)
        };
        let mut listed = self.local.first_members.iter().filter(|(id, _)| *id == self.to);
        let other = announced.or_else(|| listed.next().map(|(_, address)| address.clone()));
        let Some(other) = other.filter(|it| *it != replicated) else {
            return self.open_at(&replicated).await;
        };
        let mut addresses = [(&replicated, false), (&other, true)];
        if has_moved {
            addresses.reverse();
        }
        let mut failed = String::new();
        for (address, is_other) in addresses {
            let opened = timeout(CONNECT_DEADLINE / 2, self.open_at(address)).await;
            match opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok(connection) => {
                    lock(&self.location).has_moved = is_other;
                    return Ok(connection);
                }
                Err(error) => {
                    let source = if is_other {
                        "announced or configured address"
                    } else {
                        "address in the membership"
                    };
                    failed = format!("{failed}; at {address} ({source}): {error}");
                }
            }
        }
        Err(io::Error::other(failed.trim_start_matches("; ").to_owned()))
    }

    async fn open_at(self: &Arc<Self>, address: &str) -> io::Result<PeerConnection> {
        let connected = self.connector.connect(self.to, address.to_owned()).await;
        let mut stream = connected.inspect_err(|error| {
            if error.kind() == io::ErrorKind::InvalidData {
                self.log_rejection(address, Some(&error.to_string()));
            }
        })?;
        let hello = self.local.hello(self.to, self.purpose);
        frame::write_all(&mut stream.writer, &wire::frame(KIND_HELLO, 0, &hello)).await?;
        let bytes_max = self.purpose.frame_bytes_max();
        let silence = silence_max(self.purpose);
        let mut reader = FrameReader::new(stream.reader, bytes_max, silence);
        let (_, reply) = reader.next::<HelloReply>(KIND_WELCOME).await?;
        let admitted = self.handshake(&hello, reply, &mut reader, &mut stream.writer).await?;
        self.log_rejection(address, admitted.as_ref().err());
        let process = admitted.map_err(|why| io::Error::other(format!("{address}: {why}")))?;

        let (frames, queue) = mpsc::channel(QUEUED_FRAMES_MAX);
        let pending: InflightRequests = Arc::new(Mutex::new(Some(BTreeMap::new())));
        let pings = frames.clone();
        let waiting = Arc::clone(&pending);
        let end = Arc::clone(self);
        let task = tokio::spawn(async move {
            let ended = tokio::select! {
                written = frame::write_frames(queue, stream.writer) => written,
                read = read_responses(reader, &waiting, &end) => read,
                () = ping(pings) => Ok(()),
                () = displaced(process.as_ref()) => Err(io::Error::other("the peer was replaced by a newer process")),
            };
            *lock(&waiting) = None;
            if let Err(error) = ended {
                end.missed(&error.to_string(), 0);
            }
        });
        Ok(PeerConnection { frames, pending, task: Arc::new(Task(task.abort_handle())) })
    }

    /// Completes the handshake after the peer has responded to the hello.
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
            Err(why) => {
                // Anything may run at the address of a removed member, including a clone.
                if is_permanent(&why) && !local.is_removed(self.to) {
                    local.reject(&why);
                }
                return Ok(Err(format!("{REJECTED_BY_PEER}: {why}")));
            }
        };
        let instance_id = lock(&self.location).instance_id;
        if let Err(why) = local.check_welcome(&welcome, self.to, instance_id, self.purpose) {
            return Ok(Err(why));
        }
        self.attempts_since_welcome.store(0, Ordering::Relaxed);
        // Set before the reports: the peer may be waiting to admit this node in the same way.
        if let Some(state) = welcome.mark
            && self.sets_incumbent()
        {
            let incarnation = Incarnation { number: 0, process: state.process };
            local.admission.processes.set_incumbent(self.to, incarnation);
        }
        if handshake::has_reports(hello, &welcome) {
            handshake::dial(local, hello, &welcome, self.sets_incumbent(), reader, writer).await
        } else {
            Ok(handshake::admit_legacy(local, self.to, welcome.mark).await)
        }
    }

    /// Returns whether this channel determines which process responds at the member's address.
    fn sets_incumbent(&self) -> bool {
        self.purpose == Purpose::Control && !self.local.is_removed(self.to)
    }

    /// Records that a connection ended or could not be established. Only control connections affect
    /// the peer's reachability, because every node redials them at every heartbeat.
    fn missed(&self, why: &str, failures: u32) {
        tracing::debug!(
            peer = self.to,
            purpose = self.purpose.name(),
            why,
            "cannot connect to peer"
        );
        if self.purpose == Purpose::Control {
            let address = lock(&self.location).address.clone();
            self.local.note_failure(self.to, &address, why);
        } else if failures == FAILURES_LOGGED && !self.local.reachability.is_missing(self.to) {
            let peer = self.to;
            tracing::warn!(
                peer,
                purpose = self.purpose.name(),
                why,
                "node {peer} is reachable, but the connection for replication keeps failing"
            );
        }
    }

    /// Logs a failed handshake once per reason. Transient rejections are not logged, and neither is
    /// a permanent rejection of this node, which is logged when the node stops.
    fn log_rejection(&self, address: &str, why: Option<&String>) {
        let why = why.cloned().unwrap_or_default();
        let is_logged = is_transient(&why) || self.local.rejection.reason().is_some();
        let mut known = lock(&self.last_rejection);
        if !why.is_empty() && *known != why && !is_logged {
            tracing::warn!(peer = self.to, address, why, "cannot connect to peer");
        }
        *known = why;
    }
}

async fn read_responses(
    mut reader: FrameReader<impl AsyncRead + Unpin>,
    pending: &InflightRequests,
    end: &RemoteEnd,
) -> io::Result<()> {
    loop {
        let (id, response) = reader.next::<Response>(KIND_RESPONSE).await?;
        if matches!(response, Response::Pong) {
            end.local.reachability.note_activity(end.to);
        }
        let reply = lock(pending).as_mut().and_then(|pending| pending.remove(&id));
        if let Some(reply) = reply {
            // The caller may have stopped waiting.
            let _ = reply.send(response);
        }
    }
}

/// Sends pings until the connection closes.
async fn ping(frames: mpsc::Sender<Vec<u8>>) {
    let mut ticks = tokio::time::interval(PING_INTERVAL);
    loop {
        ticks.tick().await;
        if frames.is_closed() {
            return;
        }
        // A full queue needs no ping: the write timeout detects a peer that stops reading.
        let _ = frames.try_send(wire::request(0, &Request::Ping));
    }
}
