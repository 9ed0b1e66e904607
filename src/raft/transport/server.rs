//! The peer listener: admits connections and dispatches their requests to Raft or the service.
//!
//! ```text
//! reader ─ append ───> in order, pipelined ─────┐
//!        ─ snapshot ─> in order, one at a time ─┼─> response queue ─> writer
//!        ─ other ────> one task per request ────┘
//! ```
//!
//! All tasks of a connection are aborted when it closes, so no work continues for a disconnected
//! caller.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use oarlock_service::replicator::BoxFuture;
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::messages::{JoinRequest, NodeId, RpcRequest, RpcResponse};
use oarlock_storage::identity::Identity;
use oarlock_storage::mutex::lock;
use tokio::io::AsyncRead;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

use crate::transport::admission::displaced;
use crate::transport::frame::{self, FrameReader};
use crate::transport::handshake::{self, DIVERGED, InboundPeer};
use crate::transport::heartbeat;
use crate::transport::local_node::{LocalNode, STARTING, is_transient};
use crate::transport::raft_peer::RaftPeer;
use crate::transport::rejection::is_removal;
use crate::transport::rejection_log::RejectionLog;
use crate::transport::snapshot_receiver::SnapshotAssembler;
use crate::transport::stream::{Acceptor, Stream};
use crate::transport::tls::CERTIFICATE_ENDED;
use crate::transport::wire::{
    self, Beacon, Hello, HelloReply, JoinReply, KIND_HELLO, KIND_REQUEST, KIND_WELCOME, Purpose,
    Request, Response, misplaced,
};

/// Timeout for the hello of a new connection.
const HELLO_DEADLINE: Duration = Duration::from_secs(5);

/// Maximum size of a hello. It is small, because the sender is not admitted yet.
const HELLO_BYTES_MAX: usize = 1024;

/// Idle timeout of a connection. A healthy peer pings every second.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// Maximum number of concurrent connections. Each peer needs three, plus some for reconnects.
const CONNECTIONS_MAX: usize = 256;

/// Maximum number of forwarded requests in progress per connection. Most of them wait for a lock.
const CALLS_MAX: usize = 65_536;

/// Maximum number of tasks per connection: the forwarded requests, plus votes and heartbeats.
const TASKS_MAX: usize = CALLS_MAX + 4096;

/// Capacity of the queue for requests that are handled in order.
const ORDERED_REQUESTS_MAX: usize = 256;

/// Maximum number of appends per connection that Raft processes concurrently.
const APPENDS_IN_FLIGHT_MAX: usize = 64;

/// Maximum number of responses that wait to be written to one connection.
const QUEUED_RESPONSES_MAX: usize = 4096;

type CallHandler = Box<
    dyn Fn(Option<String>, RpcRequest) -> BoxFuture<Result<RpcResponse, ServiceError>>
        + Send
        + Sync,
>;
type JoinHandler = Box<dyn Fn(JoinRequest) -> BoxFuture<JoinReply> + Send + Sync>;
type BootstrapHandler = Box<dyn Fn(Identity) -> BoxFuture<Result<(), String>> + Send + Sync>;

/// The handlers for peer requests. The listener starts before Raft and the service exist, so each
/// handler is set later, when its component is ready.
#[derive(Default)]
pub struct Handlers {
    /// Handles Raft RPCs and incoming snapshots.
    pub raft: OnceLock<Arc<dyn RaftPeer>>,
    /// Handles forwarded client requests. The future is dropped if the caller cancels or
    /// disconnects.
    pub call: OnceLock<CallHandler>,
    /// Receives beacons. Must not block.
    pub beacon: OnceLock<Box<dyn Fn(Beacon) + Send + Sync>>,
    /// Forwards a join request to the leader.
    pub join: OnceLock<JoinHandler>,
    /// Accepts or rejects an identity that is offered during bootstrap.
    pub bootstrap: OnceLock<BootstrapHandler>,
}

impl Handlers {
    fn raft(&self) -> io::Result<&Arc<dyn RaftPeer>> {
        self.raft.get().ok_or_else(|| io::Error::other(STARTING))
    }
}

/// Serves peers until the future is dropped, which closes all their connections.
pub async fn listen(mut listener: impl Acceptor, local: Arc<LocalNode>, handlers: Arc<Handlers>) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let rejections = Arc::new(Mutex::new(RejectionLog::default()));
    let mut connections = JoinSet::new();
    loop {
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a peer connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        while connections.try_join_next().is_some() {}
        let local = Arc::clone(&local);
        let handlers = Arc::clone(&handlers);
        let rejections = Arc::clone(&rejections);
        connections.spawn(async move {
            match serve(stream, local, handlers).await {
                Ok(()) => {}
                Err(ConnectionEnd::Rejected(why)) if is_transient(&why) => {
                    tracing::debug!(from, why, "peer connection rejected temporarily");
                }
                Err(ConnectionEnd::Rejected(why)) if !lock(&rejections).is_new(&from, &why) => {}
                Err(ConnectionEnd::Rejected(why)) if is_removal(&why) => {
                    tracing::info!(from, why, "rejected a connection from a removed member");
                }
                Err(ConnectionEnd::Rejected(why)) => {
                    tracing::warn!(from, why, "rejected a peer connection");
                }
                Err(ConnectionEnd::Broken(error))
                    if error.kind() == io::ErrorKind::UnexpectedEof => {}
                Err(ConnectionEnd::Broken(error)) if error.kind() == CERTIFICATE_ENDED => {
                    tracing::warn!(%from, why = %error, "closed a peer connection");
                }
                Err(ConnectionEnd::Broken(error)) => {
                    tracing::debug!(%from, %error, "peer connection ended");
                }
            }
            drop(permit);
        });
    }
}

/// The reason why an inbound connection from another node ended abnormally: the peer was rejected,
/// or I/O failed.
#[derive(Debug)]
enum ConnectionEnd {
    /// This node rejected the peer for this reason.
    Rejected(String),
    Broken(io::Error),
}

impl From<io::Error> for ConnectionEnd {
    fn from(error: io::Error) -> Self {
        Self::Broken(error)
    }
}

async fn serve(
    stream: Stream,
    local: Arc<LocalNode>,
    handlers: Arc<Handlers>,
) -> Result<(), ConnectionEnd> {
    let mut writer = stream.writer;
    let mut reader = FrameReader::new(stream.reader, HELLO_BYTES_MAX, HELLO_DEADLINE);
    let hello = timeout(HELLO_DEADLINE, reader.next::<Hello>(KIND_HELLO)).await;
    let admitted = match hello.map_err(io::Error::from)? {
        Ok((_, hello)) => {
            let member = handlers.raft.get().and_then(|raft| raft.member(hello.from));
            match stream.certified {
                Some(id) if id != hello.from => Err(format!(
                    "the peer claims to be node {}, but its certificate was issued for node {id}",
                    hello.from
                )),
                Some(_) | None => local.admit(&hello, member.as_ref()).map(|()| hello),
            }
        }
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            Err(format!("invalid peer handshake ({error})"))
        }
        Err(error) => return Err(error.into()),
    };
    // A starting node has not loaded what it needs to check a member. This is read first, because
    // the welcome of such a node may lack the state of its disk.
    let is_running = handlers.raft.get().is_some();
    let is_starting = |hello: &Hello| !is_running && hello.purpose != Purpose::Bootstrap;
    let welcome = local.welcome();
    let reports = admitted.as_ref().is_ok_and(|hello| handshake::has_reports(hello, &welcome));
    let accepted_hello = match admitted {
        Ok(hello) if reports => Ok((hello, None)),
        Ok(hello) if is_starting(&hello) => Err(STARTING.to_owned()),
        Ok(hello) => {
            let guard = handshake::admit_legacy(&local, hello.from, hello.mark).await;
            guard.map(|guard| (hello, guard.map(InboundPeer::legacy)))
        }
        Err(why) => Err(why),
    };
    let reply: HelloReply = accepted_hello.as_ref().map(|_| welcome).map_err(Clone::clone);
    frame::write_all(&mut writer, &wire::frame(KIND_WELCOME, 0, &reply)).await?;
    let (hello, mut peer) = accepted_hello.map_err(ConnectionEnd::Rejected)?;
    let Hello { purpose, from, .. } = hello;
    if reports {
        let is_starting = is_starting(&hello);
        let accepted = handshake::accept(&local, from, is_starting, &mut reader, &mut writer);
        peer = Some(accepted.await?.map_err(ConnectionEnd::Rejected)?);
    }
    reader.set_bounds(purpose.frame_bytes_max(), SILENCE_MAX);

    let (responses, queue) = mpsc::channel(QUEUED_RESPONSES_MAX);
    let (ordered, ordered_queue) = mpsc::channel(ORDERED_REQUESTS_MAX);
    let removed = Arc::clone(&local);

    let peer = peer.map(Arc::new);
    let session = PeerSession {
        purpose,
        from,
        peer: peer.clone(),
        local,
        handlers,
        responses,
        calls: Arc::default(),
        is_member: Arc::default(),
    };

    tokio::select! {
        written = frame::write_frames(queue, writer) => Ok(written?),
        read = session.read(&mut reader, ordered) => Ok(read?),
        () = session.handle_in_order(ordered_queue) => Ok(()),
        () = displaced(peer.as_ref().map(|peer| &peer.guard)) => Err(ConnectionEnd::Rejected(format!("node {from} was replaced by a newer process"))),
        why = removed.await_removal(from) => Err(ConnectionEnd::Rejected(why)),
    }
}

type OrderedQueue = mpsc::Receiver<(u64, Request)>;

/// An admitted inbound connection. Each of its tasks holds a clone.
#[derive(Clone)]
struct PeerSession {
    purpose: Purpose,
    from: NodeId,
    /// `None` if the peer did not identify its process.
    peer: Option<Arc<InboundPeer>>,
    local: Arc<LocalNode>,
    handlers: Arc<Handlers>,
    responses: mpsc::Sender<Vec<u8>>,
    /// Forwarded requests in progress, by request id, so that the peer can cancel them.
    calls: Arc<Mutex<BTreeMap<u64, AbortHandle>>>,
    /// Set once the peer was found in the membership. It is never cleared, because removing a
    /// member closes its connections.
    is_member: Arc<OnceLock<()>>,
}

impl PeerSession {
    /// Handles the requests whose order matters. Never returns on a connection that has none.
    async fn handle_in_order(&self, queue: OrderedQueue) {
        match self.purpose {
            Purpose::Append => self.handle_appends(queue).await,
            Purpose::Snapshot => self.receive_snapshots(queue).await,
            Purpose::Control | Purpose::Bootstrap => std::future::pending().await,
        }
    }

    async fn read(
        &self,
        reader: &mut FrameReader<impl AsyncRead + Unpin>,
        ordered: mpsc::Sender<(u64, Request)>,
    ) -> io::Result<()> {
        let mut tasks = JoinSet::new();
        let mut unconfirmed = self.peer.as_deref();
        loop {
            let (id, request) = tokio::select! {
                biased;
                Some(done) = tasks.join_next() => match done {
                    // The caller would never get a response, so close the connection.
                    Err(error) if error.is_panic() => return Err(io::Error::other(error)),
                    Ok(()) | Err(_) => continue,
                },
                read = reader.next::<Request>(KIND_REQUEST) => read?,
            };
            match (self.purpose, request) {
                (_, Request::Ping) => {
                    self.note_ping(unconfirmed.take());
                    self.send_response(id, &Response::Pong).await;
                }
                (Purpose::Append, request @ Request::Append(_))
                | (
                    Purpose::Snapshot,
                    request @ (Request::SnapshotBegin { .. } | Request::SnapshotChunk { .. }),
                ) => ordered.send((id, request)).await.map_err(io::Error::other)?,
                (Purpose::Control, Request::Cancel) => {
                    if let Some(task) = lock(&self.calls).remove(&id) {
                        task.abort();
                    }
                }
                (Purpose::Control, Request::Report(report)) => {
                    self.local.admission.memory.raise(self.from, report.durable);
                }
                (_, Request::Diverged) => {
                    let process = self.peer.as_ref().map_or(0, |peer| peer.guard.process);
                    self.local.admission.conflicts.diverged(self.from, process);
                    return Err(io::Error::other(DIVERGED));
                }
                (Purpose::Control, Request::Beacon(beacon)) => {
                    if let Some(receive) = self.handlers.beacon.get() {
                        receive(beacon);
                    }
                }
                (Purpose::Control, Request::Call(call)) => {
                    self.begin(id, None, call, &mut tasks).await;
                }
                (Purpose::Control, Request::CallAs(by, call)) => {
                    self.begin(id, Some(by), call, &mut tasks).await;
                }
                (Purpose::Control | Purpose::Bootstrap, request) => {
                    if tasks.len() > TASKS_MAX {
                        return Err(io::Error::other("too many concurrent requests from the peer"));
                    }
                    let session = self.clone();
                    tasks.spawn(async move {
                        let response = session.handle(request).await;
                        session.send_response(id, &response).await;
                    });
                }
                (Purpose::Append | Purpose::Snapshot, _) => {
                    return Err(io::Error::other("request not allowed on this peer connection"));
                }
            }
        }
    }

    /// Records that the peer is alive. The first ping shows that it has accepted this node.
    fn note_ping(&self, unconfirmed: Option<&InboundPeer>) {
        // The node id on a bootstrap connection is not verified.
        if self.purpose == Purpose::Bootstrap {
            return;
        }
        self.local.reachability.note_activity(self.from);
        if let Some(peer) = unconfirmed {
            peer.confirm(&self.local, self.from);
        }
    }

    /// Queues a response. Waits while the queue is full, at most until the connection closes.
    async fn send_response(&self, id: u64, response: &Response) {
        let mut frame = wire::response(id, response);
        if frame.len() > self.purpose.frame_bytes_max() {
            let text = format!("a response of {} bytes exceeds the size limit", frame.len());
            frame = wire::response(id, &Response::Failed(text));
        }
        let _ = self.responses.send(frame).await;
    }

    /// Returns whether the peer is a member. A valid certificate may be issued for any id.
    fn is_of_member(&self) -> bool {
        let find_member = || self.handlers.raft.get()?.member(self.from);
        let noted = |_| *self.is_member.get_or_init(|| ());
        self.is_member.get().is_some() || find_member().map(noted).is_some()
    }

    /// Spawns the task for a forwarded client request.
    async fn begin(&self, id: u64, by: Option<String>, call: RpcRequest, tasks: &mut JoinSet<()>) {
        if !self.is_of_member() {
            // The error is retryable, because this node may not have received a new member's entry
            // yet.
            return self
                .send_response(id, &Response::Call(Err(ServiceError::NotLeader(None))))
                .await;
        }
        if lock(&self.calls).len() >= CALLS_MAX {
            let why = format!("too many forwarded requests from one node (limit {CALLS_MAX})");
            return self
                .send_response(id, &Response::Call(Err(ServiceError::Overloaded(why))))
                .await;
        }
        let session = self.clone();
        let mut calls = lock(&self.calls);
        let task = tasks.spawn(async move {
            let result = match session.handlers.call.get() {
                Some(handler) => handler(by, call).await,
                None => Err(ServiceError::NotLeader(None)),
            };
            lock(&session.calls).remove(&id);
            session.send_response(id, &Response::Call(result)).await;
        });
        calls.insert(id, task);
    }

    /// Passes appends to Raft in order, without waiting for earlier ones, and responds in order.
    async fn handle_appends(&self, queue: OrderedQueue) {
        let requests = futures_util::stream::unfold(queue, |mut queue| async move {
            queue.recv().await.map(|request| (request, queue))
        });
        let pending = requests.map(|(id, request)| {
            // Each future is polled once before the next one is created, which fixes the order in
            // which Raft receives them. tokio's cooperative budget could make that poll yield
            // early, so it is disabled.
            let mut reply = tokio::task::unconstrained(self.pass_to_raft(request)).boxed();
            let at_once = (&mut reply).now_or_never();
            async move {
                match at_once {
                    Some(response) => (id, response),
                    None => (id, reply.await),
                }
            }
        });
        let mut responses = std::pin::pin!(pending.buffered(APPENDS_IN_FLIGHT_MAX));
        while let Some((id, response)) = responses.next().await {
            self.send_response(id, &response).await;
        }
    }

    /// Passes a request to Raft and returns the response.
    async fn pass_to_raft(&self, request: Request) -> Response {
        let response = async { self.handlers.raft()?.respond(request).await };
        failed(response.await)
    }

    /// Handles snapshot chunks sequentially, so that they are written in order.
    async fn receive_snapshots(&self, mut queue: OrderedQueue) {
        let mut receiver = SnapshotAssembler::default();
        while let Some((id, request)) = queue.recv().await {
            let response = async { receiver.take(request, self.handlers.raft()?).await };
            self.send_response(id, &failed(response.await)).await;
        }
    }

    async fn handle(&self, request: Request) -> Response {
        match (self.purpose, request) {
            (Purpose::Bootstrap, Request::Probe) => Response::Probe(self.local.probe()),
            (Purpose::Bootstrap, Request::Bootstrap(identity)) => {
                Response::Bootstrap(self.bootstrap(identity).await)
            }
            (Purpose::Bootstrap, Request::Join(join)) => Response::Join(self.join(*join).await),
            (Purpose::Control, Request::Append(rpc)) => {
                let response = async { heartbeat::respond(&**self.handlers.raft()?, rpc).await };
                failed(response.await)
            }
            (Purpose::Control, Request::PreVote(_))
                if self.local.are_elections_paused.load(Ordering::Relaxed) =>
            {
                Response::Failed("an election is in progress".to_owned())
            }
            (Purpose::Control, request) => {
                if let Request::Transfer(offer) = &request {
                    self.local.record_transfer(self.from, offer.from_leader().leader_id().term);
                }
                self.pass_to_raft(request).await
            }
            (Purpose::Bootstrap | Purpose::Append | Purpose::Snapshot, _) => {
                failed(Err(misplaced()))
            }
        }
    }

    async fn join(&self, join: JoinRequest) -> JoinReply {
        // A node may join only under its own id, for which its certificate, if any, was verified.
        if join.token.node_id != self.from {
            return Err(format!("node {} sent the join token of another node", self.from));
        }
        let handler = self.handlers.join.get().ok_or("the peer is still starting")?;
        handler(join).await
    }

    /// Accepts or rejects an offered identity.
    async fn bootstrap(&self, offer: Identity) -> Result<(), String> {
        // The offer may be a retry after a lost response.
        if let Some(known) = self.local.confirm(&offer) {
            return known;
        }
        let accept = self.handlers.bootstrap.get().ok_or("the peer is still starting")?;
        accept(offer).await
    }
}

fn failed(response: io::Result<Response>) -> Response {
    response.unwrap_or_else(|error| Response::Failed(error.to_string()))
}
