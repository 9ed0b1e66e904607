//! The responding end of an accepted connection, which dispatches requests to Raft or the service.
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

use futures_util::{FutureExt, StreamExt};
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::messages::{JoinRequest, NodeId, RpcRequest};
use oarlock_storage::identity::Identity;
use oarlock_storage::mutex::lock;
use tokio::io::AsyncRead;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};

use crate::transport::frame::{self, FrameReader, FramedStream, SILENCE_MAX};
use crate::transport::handlers::Handlers;
use crate::transport::handshake::{DIVERGED, InboundPeer};
use crate::transport::heartbeat;
use crate::transport::late_requests::{TransitTracker, is_timed};
use crate::transport::local_node::LocalNode;
use crate::transport::snapshot_receiver::SnapshotAssembler;
use crate::transport::verification::displaced;
use crate::transport::wire::{
    self, JoinReply, KIND_REQUEST, Purpose, Request, Response, misplaced,
};

/// Maximum number of forwarded requests in progress per connection. Most of them wait for a lock.
const FORWARDED_REQUESTS_MAX: usize = 65_536;

/// Maximum number of tasks per connection: the forwarded requests, plus votes and heartbeats.
const TASKS_MAX: usize = FORWARDED_REQUESTS_MAX + 4096;

/// Capacity of the queue for requests that are handled in order.
const ORDERED_REQUESTS_MAX: usize = 256;

/// Maximum number of appends per connection that Raft processes concurrently.
const APPENDS_IN_FLIGHT_MAX: usize = 64;

/// Maximum number of responses that wait to be written to one connection. They wait unencoded, because
/// a response then shares its payloads and metadata with the state machine. Its frame is a copy, and
/// has a megabyte for each reader of a large value.
const QUEUED_RESPONSES_MAX: usize = 4096;

/// The reason why a connection ended abnormally: the peer was rejected, or I/O failed.
#[derive(Debug)]
pub(super) enum ConnectionEnd {
    /// This node rejected the peer for this reason.
    Rejected(String),
    Broken(io::Error),
}

impl From<io::Error> for ConnectionEnd {
    fn from(error: io::Error) -> Self {
        Self::Broken(error)
    }
}

/// Handles the requests of a peer until the connection ends. `peer` is `None` if the peer did not
/// identify its process, for example because it is not a member yet.
pub(super) async fn run(
    local: Arc<LocalNode>,
    handlers: Arc<Handlers>,
    purpose: Purpose,
    peer_id: NodeId,
    peer: Option<InboundPeer>,
    stream: FramedStream,
) -> Result<(), ConnectionEnd> {
    let FramedStream { mut reader, writer } = stream;
    // The peer is accepted, so it may send larger frames than a hello.
    reader.set_bounds(purpose.frame_bytes_max(), SILENCE_MAX);

    let (responses, response_queue) = mpsc::channel(QUEUED_RESPONSES_MAX);
    let (ordered_requests, ordered_queue) = mpsc::channel(ORDERED_REQUESTS_MAX);
    let session = PeerSession {
        purpose,
        peer_id,
        peer: peer.map(Arc::new),
        local,
        handlers,
        responses,
        forwarded_requests: Arc::default(),
        is_member: Arc::default(),
    };

    let encode = |(id, response)| encode_response(purpose, id, &response);

    // The handshake is not repeated, so the connection closes as soon as its result is outdated.
    let guard = session.peer.as_ref().map(|peer| &peer.guard);
    tokio::select! {
        result = frame::write_frames(response_queue, writer, encode) => Ok(result?),
        result = session.read_requests(&mut reader, ordered_requests) => Ok(result?),
        () = session.handle_in_order(ordered_queue) => Ok(()),
        () = displaced(guard) => {
            Err(ConnectionEnd::Rejected(format!("node {peer_id} was replaced by a newer process")))
        }
        reason = session.local.await_removal(peer_id) => Err(ConnectionEnd::Rejected(reason)),
    }
}

type OrderedQueue = mpsc::Receiver<(u64, Request)>;

/// An accepted connection. Each of its tasks holds a clone.
#[derive(Clone)]
struct PeerSession {
    purpose: Purpose,
    peer_id: NodeId,
    /// `None` if the peer did not identify its process.
    peer: Option<Arc<InboundPeer>>,
    local: Arc<LocalNode>,
    handlers: Arc<Handlers>,
    responses: mpsc::Sender<(u64, Response)>,
    /// Forwarded requests in progress, by request id, so that the peer can cancel them.
    forwarded_requests: Arc<Mutex<BTreeMap<u64, AbortHandle>>>,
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
            Purpose::Control | Purpose::Reverse | Purpose::Bootstrap => {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Reads and dispatches requests until the connection fails. Each request is valid only on a
    /// connection of its purpose. Raft messages never use a `Reverse` connection.
    async fn read_requests(
        &self,
        reader: &mut FrameReader<impl AsyncRead + Unpin>,
        ordered_requests: mpsc::Sender<(u64, Request)>,
    ) -> io::Result<()> {
        let mut tasks = JoinSet::new();
        let mut unconfirmed_peer = self.peer.as_deref();
        let mut transit = TransitTracker::new();
        loop {
            // Finished tasks are joined first, so that they do not count against the limit.
            let (id, request) = tokio::select! {
                biased;
                Some(result) = tasks.join_next() => match result {
                    // The caller would never get a response, so close the connection.
                    Err(error) if error.is_panic() => return Err(io::Error::other(error)),
                    Ok(()) | Err(_) => continue,
                },
                result = reader.next::<Request>(KIND_REQUEST) => result?,
            };

            let is_late = transit.record_arrival(id, reader.last_transfer());
            match (self.purpose, request) {
                (_, Request::Ping) => {
                    self.note_ping(unconfirmed_peer.take());
                    self.send_response(id, Response::Pong).await;
                }
                // The peer's committed entries differ. 0 stands for an unidentified process.
                (_, Request::Diverged) => {
                    let process = self.peer.as_ref().map_or(0, |peer| peer.guard.process);
                    self.local.verifier.conflicts.diverged(self.peer_id, process);
                    return Err(io::Error::other(DIVERGED));
                }

                // Entries and chunks must reach Raft and the disk in the order of their arrival.
                (Purpose::Append, request @ Request::Append(_))
                | (
                    Purpose::Snapshot,
                    request @ (Request::SnapshotBegin { .. } | Request::SnapshotChunk { .. }),
                ) => ordered_requests.send((id, request)).await.map_err(io::Error::other)?,

                // One-way messages need no task, because they never wait.
                (Purpose::Control | Purpose::Reverse, Request::Cancel) => {
                    if let Some(task) = lock(&self.forwarded_requests).remove(&id) {
                        task.abort();
                    }
                }
                // Remember what the peer has synced, to detect a later rollback of its disk.
                (Purpose::Control, Request::Report(report)) => {
                    self.local.verifier.memory.raise(self.peer_id, report.durable);
                }
                // The leader's periodic status. It has no handler while this node is starting.
                (Purpose::Control, Request::Beacon(beacon)) => {
                    if let Some(receive) = self.handlers.beacon.get() {
                        receive(beacon);
                    }
                }

                // The client of a forwarded write that was delayed on the link may have retried
                // elsewhere. This copy could undo what has happened since. Only writes that act on
                // a name carry a send time, so no other forwarded request is ever late.
                (Purpose::Control | Purpose::Reverse, Request::Call(_) | Request::CallAs(..))
                    if is_late =>
                {
                    self.reject_late(id).await;
                }

                // Any other request gets a task, so that it does not delay the following ones.
                (Purpose::Control | Purpose::Reverse, Request::Call(request)) => {
                    self.spawn_forwarded(id, None, request, &mut tasks).await;
                }
                (Purpose::Control | Purpose::Reverse, Request::CallAs(credential_id, request)) => {
                    self.spawn_forwarded(id, Some(credential_id), request, &mut tasks).await;
                }
                (Purpose::Control | Purpose::Bootstrap, request) => {
                    self.spawn_handler(id, request, &mut tasks)?;
                }
                (Purpose::Append | Purpose::Snapshot | Purpose::Reverse, _) => {
                    return Err(misplaced());
                }
            }
        }
    }

    /// Spawns the task for a request that is not a forwarded one.
    fn spawn_handler(&self, id: u64, request: Request, tasks: &mut JoinSet<()>) -> io::Result<()> {
        // Forwarded requests have a lower limit of their own. This one leaves ample room for votes
        // and heartbeats, so exceeding it closes the connection.
        if tasks.len() > TASKS_MAX {
            return Err(io::Error::other("too many concurrent requests from the peer"));
        }
        let session = self.clone();
        tasks.spawn(async move {
            let response = session.handle(request).await;
            session.send_response(id, response).await;
        });
        Ok(())
    }

    /// Records that the peer is alive. The first ping shows that it has accepted this node.
    fn note_ping(&self, unconfirmed_peer: Option<&InboundPeer>) {
        // The node id on a bootstrap connection is not verified.
        if self.purpose == Purpose::Bootstrap {
            return;
        }

        self.local.reachability.note_activity(self.peer_id);
        if let Some(peer) = unconfirmed_peer {
            peer.confirm(&self.local, self.peer_id);
        }
    }

    /// Queues a response. Waits while the queue is full, at most until the connection closes.
    async fn send_response(&self, id: u64, response: Response) {
        let _ = self.responses.send((id, response)).await;
    }

    /// Returns whether the peer is a member. A valid certificate may be issued for any id.
    fn is_peer_member(&self) -> bool {
        if self.is_member.get().is_some() {
            return true;
        }

        let is_member = self.handlers.member(self.peer_id).is_some();
        if is_member {
            let _ = self.is_member.set(());
        }
        is_member
    }

    /// Rejects a forwarded request that was delayed. After this error, the gateway sends the
    /// request again, if its client is still connected.
    async fn reject_late(&self, id: u64) {
        tracing::debug!(peer = self.peer_id, "rejected a late forwarded request");
        if let Some(count) = self.handlers.late_request.get() {
            count();
        }
        self.send_response(id, Response::Call(Err(ServiceError::NotLeader(None)))).await;
    }

    /// Spawns the task for a forwarded client request.
    async fn spawn_forwarded(
        &self,
        id: u64,
        credential_id: Option<String>,
        request: RpcRequest,
        tasks: &mut JoinSet<()>,
    ) {
        // Only members may forward requests. The error is retryable, because this node may not have
        // received a new member's entry yet.
        if !self.is_peer_member() {
            self.send_response(id, Response::Call(Err(ServiceError::NotLeader(None)))).await;
            return;
        }
        if lock(&self.forwarded_requests).len() >= FORWARDED_REQUESTS_MAX {
            let reason = format!(
                "too many forwarded requests from one node (limit {FORWARDED_REQUESTS_MAX})"
            );
            self.send_response(id, Response::Call(Err(ServiceError::Overloaded(reason)))).await;
            return;
        }

        // The service has not started yet.
        let Some(handler) = self.handlers.call.get() else {
            self.send_response(id, Response::Call(Err(ServiceError::NotLeader(None)))).await;
            return;
        };

        // A client may exit right after its release, so that the cancellation follows the request at
        // once. It must stop only a release that has to wait, as for a client of this node. A write by
        // name is not late here, so it starts before the next message is read.
        let mut call = handler(credential_id, request);
        if is_timed(id)
            && let Some(result) = call.as_mut().now_or_never()
        {
            self.send_response(id, Response::Call(result)).await;
            return;
        }

        // Hold the lock while spawning, so that the task cannot remove its entry before it exists.
        let session = self.clone();
        let mut forwarded_requests = lock(&self.forwarded_requests);
        let task = tasks.spawn(async move {
            let result = call.await;
            lock(&session.forwarded_requests).remove(&id);
            session.send_response(id, Response::Call(result)).await;
        });
        forwarded_requests.insert(id, task);
    }

    /// Passes appends to Raft in order, without waiting for earlier ones, and responds in order.
    async fn handle_appends(&self, queue: OrderedQueue) {
        let requests = futures_util::stream::unfold(queue, |mut queue| async move {
            queue.recv().await.map(|request| (request, queue))
        });

        let pending_responses = requests.map(|(id, request)| {
            // Each future is polled once before the next one is created, which fixes the order in
            // which Raft receives them. tokio's cooperative budget could make that poll yield
            // early, so it is disabled.
            let mut response = tokio::task::unconstrained(self.pass_to_raft(request)).boxed();
            let immediate_response = (&mut response).now_or_never();
            async move {
                match immediate_response {
                    Some(response) => (id, response),
                    None => (id, response.await),
                }
            }
        });

        let mut responses = std::pin::pin!(pending_responses.buffered(APPENDS_IN_FLIGHT_MAX));
        while let Some((id, response)) = responses.next().await {
            self.send_response(id, response).await;
        }
    }

    /// Passes a request to Raft and returns the response.
    async fn pass_to_raft(&self, request: Request) -> Response {
        let result = async { self.handlers.raft()?.respond(request).await };
        response_or_failure(result.await)
    }

    /// Handles snapshot chunks sequentially, so that they are written in order.
    async fn receive_snapshots(&self, mut queue: OrderedQueue) {
        let mut assembler = SnapshotAssembler::default();
        while let Some((id, request)) = queue.recv().await {
            let result = async { assembler.handle(request, self.handlers.raft()?).await };
            self.send_response(id, response_or_failure(result.await)).await;
        }
    }

    /// Handles a request whose order does not matter, other than a forwarded client request.
    async fn handle(&self, request: Request) -> Response {
        match (self.purpose, request) {
            (Purpose::Bootstrap, Request::Probe) => Response::Probe(self.local.probe()),
            (Purpose::Bootstrap, Request::Contacts) => {
                Response::Contacts(self.handlers.contacts.get().map_or(Vec::new(), |list| list()))
            }
            (Purpose::Bootstrap, Request::Bootstrap(offer)) => {
                Response::Bootstrap(self.bootstrap(offer).await)
            }
            (Purpose::Bootstrap, Request::Join(request)) => {
                Response::Join(self.join(*request).await)
            }

            // An append on the control connection is a heartbeat. It has its own handler, because
            // openraft would not acknowledge it while it waits for the disk.
            (Purpose::Control, Request::Append(request)) => {
                let result = async { heartbeat::respond(&**self.handlers.raft()?, request).await };
                response_or_failure(result.await)
            }
            // On slow disks, a new candidate would keep the current election from completing.
            (Purpose::Control, Request::PreVote(_))
                if self.local.are_elections_paused.load(Ordering::Relaxed) =>
            {
                Response::Failed("an election is in progress".to_owned())
            }
            (Purpose::Control, request) => {
                // The log line for the next leader names the transfer as the cause.
                if let Request::Transfer(transfer) = &request {
                    let term = transfer.from_leader().leader_id().term;
                    self.local.record_transfer(self.peer_id, term);
                }
                self.pass_to_raft(request).await
            }

            // The request does not belong on a connection with this purpose.
            (Purpose::Bootstrap | Purpose::Append | Purpose::Snapshot | Purpose::Reverse, _) => {
                Response::Failed(misplaced().to_string())
            }
        }
    }

    async fn join(&self, request: JoinRequest) -> JoinReply {
        // A node may join only under its own id, for which its certificate, if any, was verified.
        if request.token.node_id != self.peer_id {
            return Err(format!("node {} sent the join token of another node", self.peer_id));
        }

        let handler = self.handlers.join.get().ok_or("the peer is still starting")?;
        handler(request).await
    }

    /// Accepts or rejects an offered identity.
    async fn bootstrap(&self, offer: Identity) -> Result<(), String> {
        // The offer may be a retry after a lost response.
        if let Some(decision) = self.local.confirm(&offer) {
            return decision;
        }

        let handler = self.handlers.bootstrap.get().ok_or("the peer is still starting")?;
        handler(offer).await
    }
}

fn encode_response(purpose: Purpose, id: u64, response: &Response) -> Vec<u8> {
    // The peer would close the connection at an oversized frame, and fail all other requests.
    let frame = wire::response(id, response);
    if frame.len() > purpose.frame_bytes_max() {
        let message = format!("a response of {} bytes exceeds the size limit", frame.len());
        return wire::response(id, &Response::Failed(message));
    }
    frame
}

fn response_or_failure(result: io::Result<Response>) -> Response {
    result.unwrap_or_else(|error| Response::Failed(error.to_string()))
}
