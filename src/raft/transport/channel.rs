//! One connection to a peer for one purpose, made when it is needed and again after it broke.
//!
//! ```text
//!  start -> queue of frames -> writer          one task per connection; when one of these
//!  wait  <- pending by id   <- reader          ends, the others do, too, and all callers
//!           ping, every second -> queue        that wait learn that the connection broke
//! ```
//! A request that was queued before the connection broke may have arrived: its caller learns that
//! the connection broke, not that the request failed. An attempt to connect belongs to the link,
//! not to the caller that began it, so that callers with short deadlines do not undo each other's
//! attempts.
//!
//! The membership says where a peer is. If it does not answer there, it may have moved: then the
//! link tries the address in this node's own configuration.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{BoxFuture, Shared};
use futures_util::{FutureExt, TryFutureExt};
use oarlock_service::call::{NodeId, Reply};
use oarlock_service::error::ServiceError;
use oarlock_service::replicator::ForwardError;
use oarlock_storage::mutex::lock;
use oarlock_storage::starts::Start;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use crate::transport::admission::displaced;
use crate::transport::frame::{self, FrameReader};
use crate::transport::handshake::{self, HandshakeResult};
use crate::transport::local::{Local, REJECTED_BY_PEER, passes};
use crate::transport::rejection::is_permanent;
use crate::transport::stream::Connector;
use crate::transport::wire::{
    self, Hello, HelloReply, KIND_HELLO, KIND_RESPONSE, KIND_WELCOME, Purpose, Request, Response,
};

/// Longest time to make a connection, hello included.
pub(super) const CONNECT_DEADLINE: Duration = Duration::from_secs(1);

/// Pause before the second attempt in a row. It doubles for each further one, up to eight times as
/// long.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// After this many failures in a row, which take about a second, a link logs that it cannot reach a
/// peer to which the control link has a connection.
const FAILURES_LOGGED: u32 = 10;

/// A member's address counts as silent after this many attempts in a row without a welcome. A single
/// attempt can time out merely because this process was paused.
const SILENT_ATTEMPTS: u32 = 2;

/// Maximum number of frames that wait to be written to one connection. Beyond it callers wait.
const QUEUED_FRAMES_MAX: usize = 4096;

/// Maximum number of requests of one connection that wait for an answer. Beyond it callers are
/// rejected.
const PENDING_MAX: usize = 65_536;

/// Time between pings. They detect within some seconds a peer that is cut off and cannot say so,
/// and they keep the other end from hanging up.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// How long a peer may leave even pings unanswered before it counts as gone. Appends and snapshots
/// are handled in order, so a ping waits for the disk there.
const fn silence_max(purpose: Purpose) -> Duration {
    match purpose {
        Purpose::Control | Purpose::Birth => Duration::from_secs(3),
        Purpose::Append | Purpose::Snapshot => Duration::from_secs(10),
    }
}

/// Waiting callers by request id, in the order of their requests. When the connection ends they
/// learn it in that order. `None` once the connection broke.
type Pending = Arc<Mutex<Option<BTreeMap<u64, oneshot::Sender<Response>>>>>;

/// An open connection. Clones share it; it ends with the last of them.
#[derive(Clone)]
pub(super) struct PeerConnection {
    frames: mpsc::Sender<Vec<u8>>,
    pending: Pending,
    task: Arc<Task>,
}

/// Aborts a task when dropped.
struct Task(AbortHandle);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl PeerConnection {
    /// Closes the connection. All callers that wait learn it, and the next caller makes another
    /// one.
    pub(super) fn close(&self) {
        *lock(&self.pending) = None;
        self.task.0.abort();
    }
}

/// Why there is no connection, shared by all callers that waited for it.
type Failure = Arc<io::Error>;

/// One attempt to connect, running or done.
struct Attempt {
    made: Shared<BoxFuture<'static, Result<PeerConnection, Failure>>>,
    /// How many attempts failed in a row before this one.
    failures: u32,
    _task: Task,
}

/// A connection to one peer for one purpose.
pub(super) struct Link {
    end: Arc<RemoteEnd>,
    attempt: Mutex<Option<Attempt>>,
    next_id: AtomicU64,
}

/// The other end, and how to reach it.
struct RemoteEnd {
    local: Arc<Local>,
    connector: Arc<dyn Connector>,
    to: NodeId,
    purpose: Purpose,
    place: Mutex<PeerLocation>,
    /// The last refusal, which is logged once.
    refused: Mutex<String>,
    /// Attempts that were started since the peer last sent a welcome.
    attempts_since_welcome: AtomicU32,
}

/// Where a peer is.
#[derive(Default)]
struct PeerLocation {
    /// `host:port`, as the membership says.
    address: String,
    /// The instance that must answer there; zero if none is known.
    instance_id: u128,
    /// Where the peer said that it is, before the membership says so.
    announced: Option<String>,
    /// Whether the peer answered last at the announced or configured address and not at the other one.
    has_moved: bool,
}

/// A request in flight. With `cancel_on_drop`, dropping it before the answer cancels the request.
pub(super) struct PendingResponse {
    reply_rx: oneshot::Receiver<Response>,
    id: u64,
    pub(super) connection: PeerConnection,
    cancel_on_drop: bool,
}

impl PendingResponse {
    /// Waits for the answer. Fails if the connection breaks first.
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
            // A full queue means a dead or stuck peer, which notices when the connection ends.
            let cancel = wire::request(self.id, &Request::Cancel);
            // A cancellation is best effort.
            let _ = self.connection.frames.try_send(cancel);
        }
    }
}

fn broken() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the connection broke")
}

impl Link {
    pub(super) fn new(
        local: Arc<Local>,
        connector: Arc<dyn Connector>,
        to: NodeId,
        address: String,
        purpose: Purpose,
    ) -> Self {
        let place = Mutex::new(PeerLocation { address, ..PeerLocation::default() });
        let end = RemoteEnd {
            local,
            connector,
            to,
            purpose,
            place,
            refused: Mutex::default(),
            attempts_since_welcome: AtomicU32::new(0),
        };
        Self { end: Arc::new(end), attempt: Mutex::default(), next_id: AtomicU64::new(1) }
    }

    pub(super) fn set_place(&self, address: &str, instance_id: u128) {
        let mut place = lock(&self.end.place);
        if place.address != address {
            address.clone_into(&mut place.address);
            place.has_moved = false;
        }
        // The membership has caught up. From here on the configuration has the other address.
        place.announced.take_if(|announced| announced == address);
        place.instance_id = instance_id;
    }

    /// Looks for the peer also at this address.
    pub(super) fn expect_at(&self, address: &str) {
        lock(&self.end.place).announced = Some(address.to_owned());
    }

    /// The address of the peer, as the membership says.
    pub(super) fn address(&self) -> String {
        lock(&self.end.place).address.clone()
    }

    /// Sends a request. After an error nothing was sent; its kind is `QuotaExceeded` if too many
    /// requests already wait for an answer. If the future is dropped early, nothing was sent
    /// either.
    pub(super) async fn start(
        &self,
        request: &Request,
        cancel_on_drop: bool,
    ) -> io::Result<PendingResponse> {
        let connection = self.connection().await?;
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let frame = wire::request(id, request);
        if frame.len() > self.end.purpose.frame_bytes_max() {
            let text = format!("a message of {} bytes is over the bound", frame.len());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }
        let (reply, reply_rx) = oneshot::channel();
        match &mut *lock(&connection.pending) {
            Some(pending) if pending.len() >= PENDING_MAX => {
                let text = format!("{PENDING_MAX} calls to node {} are waiting", self.end.to);
                return Err(io::Error::new(io::ErrorKind::QuotaExceeded, text));
            }
            Some(pending) => pending.insert(id, reply),
            None => return Err(broken()),
        };
        let mut answer = PendingResponse { reply_rx, id, connection, cancel_on_drop: false };
        answer.connection.frames.send(frame).await.map_err(|_| broken())?;
        answer.cancel_on_drop = cancel_on_drop;
        Ok(answer)
    }

    /// Forwards a call. Dropping the future cancels it at the other node.
    pub(super) async fn call(&self, request: &Request) -> Result<Reply, ForwardError> {
        let not_sent = |error: io::Error| ForwardError::NotSent(error.to_string());
        let started = timeout(CONNECT_DEADLINE, self.start(request, true)).await;
        let mut answer = match started.map_err(|elapsed| not_sent(elapsed.into()))? {
            Err(error) if error.kind() == io::ErrorKind::QuotaExceeded => {
                return Err(ForwardError::Remote(ServiceError::Overloaded(error.to_string())));
            }
            started => started.map_err(not_sent)?,
        };
        match answer.wait().await {
            Ok(Response::Call(result)) => result.map_err(ForwardError::Remote),
            Ok(other) => Err(ForwardError::Broken(other.unexpected().to_string())),
            Err(error) => Err(ForwardError::Broken(error.to_string())),
        }
    }

    /// Sends a request and waits for the answer, within a deadline that includes connecting.
    pub(super) async fn ask(&self, request: &Request, deadline: Duration) -> io::Result<Response> {
        let answer = async { self.start(request, false).await?.wait().await };
        timeout(deadline, answer).await?
    }

    /// Sends a message without an answer if the connection is up and has room.
    pub(super) fn notify(&self, request: &Request) {
        let attempt = lock(&self.attempt);
        if let Some(Attempt { made, .. }) = &*attempt
            && let Some(Ok(connection)) = made.peek()
        {
            let frame = wire::request(0, request);
            // If this message is dropped, the next one makes up for it.
            let _ = connection.frames.try_send(frame);
        }
    }

    /// Starts an attempt to connect unless the link is connected or connecting.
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

    /// Returns the connection, and makes it if there is none. Concurrent callers wait for the same
    /// attempt, which continues when they give up.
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
                sleep(RETRY_PAUSE * (1 << failures.min(4)) / 2).await;
            }
            end.attempts_since_welcome.fetch_add(1, Ordering::Relaxed);
            let opened = timeout(CONNECT_DEADLINE, end.open()).await.unwrap_or_else(|_| {
                let text = format!("node {} did not answer a hello in time", end.to);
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
    /// Connects to the peer where the membership says that it is, or where the peer or else the
    /// configuration does. Each address gets an equal part of the time.
    async fn open(self: &Arc<Self>) -> io::Result<PeerConnection> {
        let (replicated, announced, has_moved) = {
            let place = lock(&self.place);
            (place.address.clone(), place.announced.clone(), place.has_moved)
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
                    lock(&self.place).has_moved = is_other;
                    return Ok(connection);
                }
                Err(error) => {
                    let source = if is_other { "the node or `members`" } else { "the cluster" };
                    failed = format!("{failed}; at {address}, as {source} says: {error}");
                }
            }
        }
        Err(io::Error::other(failed.trim_start_matches("; ").to_owned()))
    }

    async fn open_at(self: &Arc<Self>, address: &str) -> io::Result<PeerConnection> {
        let connected = self.connector.connect(self.to, address.to_owned()).await;
        let mut stream = connected.inspect_err(|error| {
            if error.kind() == io::ErrorKind::InvalidData {
                self.note(address, Some(&error.to_string()));
            }
        })?;
        let hello = self.local.hello(self.to, self.purpose);
        frame::write_all(&mut stream.writer, &wire::frame(KIND_HELLO, 0, &hello)).await?;
        let bytes_max = self.purpose.frame_bytes_max();
        let silence = silence_max(self.purpose);
        let mut reader = FrameReader::new(stream.reader, bytes_max, silence);
        let (_, reply) = reader.next::<HelloReply>(KIND_WELCOME).await?;
        let met = self.handshake(&hello, reply, &mut reader, &mut stream.writer).await?;
        self.note(address, met.as_ref().err());
        let process = met.map_err(|why| io::Error::other(format!("{address}: {why}")))?;

        let (frames, queue) = mpsc::channel(QUEUED_FRAMES_MAX);
        let pending: Pending = Arc::new(Mutex::new(Some(BTreeMap::new())));
        let pings = frames.clone();
        let waiting = Arc::clone(&pending);
        let end = Arc::clone(self);
        let task = tokio::spawn(async move {
            let ended = tokio::select! {
                written = frame::write_frames(queue, stream.writer) => written,
                read = read_answers(reader, &waiting, &end) => read,
                () = ping(pings) => Ok(()),
                () = displaced(process.as_ref()) => Err(io::Error::other("a later process of that node is there")),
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
        let instance_id = lock(&self.place).instance_id;
        if let Err(why) = local.check(&welcome, self.to, instance_id, self.purpose) {
            return Ok(Err(why));
        }
        self.attempts_since_welcome.store(0, Ordering::Relaxed);
        // Set before the reports: the peer may be waiting to admit this node in the same way.
        if let Some(state) = welcome.mark
            && self.sets_incumbent()
        {
            let start = Start { number: 0, process: state.process };
            local.admission.processes.set_incumbent(self.to, start);
        }
        if handshake::has_reports(hello, &welcome) {
            handshake::dial(local, hello, &welcome, self.sets_incumbent(), reader, writer).await
        } else {
            Ok(handshake::admit_legacy(local, self.to, welcome.mark).await)
        }
    }

    /// Returns whether this link determines which process answers at the member's address.
    fn sets_incumbent(&self) -> bool {
        self.purpose == Purpose::Control && !self.local.is_removed(self.to)
    }

    /// Notes that a connection ended or could not be made, after this many failures in a row. Only
    /// control connections show whether the peer is there, because every node redials them at every
    /// heartbeat.
    fn missed(&self, why: &str, failures: u32) {
        tracing::debug!(peer = self.to, purpose = ?self.purpose, why, "no connection to a peer");
        if self.purpose == Purpose::Control {
            let address = lock(&self.place).address.clone();
            self.local.missed(self.to, &address, why);
        } else if failures == FAILURES_LOGGED && !self.local.contacts.is_missing(self.to) {
            let peer = self.to;
            tracing::warn!(peer, purpose = ?self.purpose, why, "node {peer} answers, but no entry reaches it");
        }
    }

    /// Logs why a peer was refused, or refused this node, once for each reason: attempts repeat. A node that
    /// joins needs no line, and neither does a refusal for good, after which this node stops.
    fn note(&self, address: &str, why: Option<&String>) {
        let why = why.cloned().unwrap_or_default();
        let is_logged = passes(&why) || self.local.rejection.reason().is_some();
        let mut known = lock(&self.refused);
        if !why.is_empty() && *known != why && !is_logged {
            tracing::warn!(peer = self.to, address, why, "no connection to a peer");
        }
        *known = why;
    }
}

async fn read_answers(
    mut reader: FrameReader<impl AsyncRead + Unpin>,
    pending: &Pending,
    end: &RemoteEnd,
) -> io::Result<()> {
    loop {
        let (id, response) = reader.next::<Response>(KIND_RESPONSE).await?;
        if matches!(response, Response::Pong) {
            end.local.contacts.note_activity(end.to);
        }
        let reply = lock(pending).as_mut().and_then(|pending| pending.remove(&id));
        if let Some(reply) = reply {
            // The caller may be gone.
            let _ = reply.send(response);
        }
    }
}

/// Pings until the connection ends. With a full queue no ping is needed: the queue shows whether
/// the peer still reads.
async fn ping(frames: mpsc::Sender<Vec<u8>>) {
    let mut ticks = tokio::time::interval(PING_INTERVAL);
    loop {
        ticks.tick().await;
        if frames.is_closed() {
            return;
        }
        // A full queue needs no ping.
        let _ = frames.try_send(wire::request(0, &Request::Ping));
    }
}
