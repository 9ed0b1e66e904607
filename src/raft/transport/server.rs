//! The peer listener: decides which peers may connect, and passes their requests to Raft or the
//! service.
//!
//! ```text
//!  reader ─ append ───> in order, many at once ──┐
//!         ─ snapshot ─> in order, one at a time ─┼─> queue of answers ─> writer
//!         ─ the rest ─> a task for each ─────────┘
//! ```
//! All tasks of a connection end with it, so that no work goes on for a caller that is gone.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use oarlock_service::call::{Call, Join, NodeId, Reply};
use oarlock_service::error::ServiceError;
use oarlock_service::replicator::BoxFuture;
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
use crate::transport::local::{Local, passes};
use crate::transport::raft_peer::RaftPeer;
use crate::transport::receiving::Receiver;
use crate::transport::refusals::Refusals;
use crate::transport::rejection::is_removal;
use crate::transport::stream::{Acceptor, Stream};
use crate::transport::tls::CERTIFICATE_ENDED;
use crate::transport::wire::{
    self, Beacon, Hello, HelloReply, JoinReply, KIND_HELLO, KIND_REQUEST, KIND_WELCOME, Purpose,
    Request, Response, misplaced,
};

/// Longest wait for the hello of a new connection.
const HELLO_DEADLINE: Duration = Duration::from_secs(5);

/// Largest hello. It is small, because the sender is not known yet.
const HELLO_BYTES_MAX: usize = 1024;

/// A connection on which nothing arrives for this long, not even a ping, is closed.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// Maximum number of connections at once: three for each peer, with room for reconnects.
const CONNECTIONS_MAX: usize = 256;

/// Maximum number of calls of one connection in progress. Most of them wait in the queue of a lock.
const CALLS_MAX: usize = 65_536;

/// Maximum number of tasks of one connection. Besides the calls there are only votes and heartbeats.
const TASKS_MAX: usize = CALLS_MAX + 4096;

/// Maximum number of requests of one connection that wait for their turn, where requests are handled in
/// order.
const ORDERED_REQUESTS_MAX: usize = 256;

/// Maximum number of appends of one connection that Raft works on at once.
const APPENDS_IN_FLIGHT_MAX: usize = 64;

/// Maximum number of answers that wait to be written to one connection.
const QUEUED_ANSWERS_MAX: usize = 4096;

type CallHandler =
    Box<dyn Fn(Option<String>, Call) -> BoxFuture<Result<Reply, ServiceError>> + Send + Sync>;
type JoinHandler = Box<dyn Fn(Join) -> BoxFuture<JoinReply> + Send + Sync>;
type BirthHandler = Box<dyn Fn(Identity) -> BoxFuture<Result<(), String>> + Send + Sync>;

/// Receivers of the requests. Each is set once the node has it.
#[derive(Default)]
pub struct Handlers {
    /// Raft, and the directory for received snapshots.
    pub raft: OnceLock<Arc<dyn RaftPeer>>,
    /// Answers forwarded calls. The future is dropped when the caller is gone.
    pub call: OnceLock<CallHandler>,
    /// Receives beacons. Must not block.
    pub beacon: OnceLock<Box<dyn Fn(Beacon) + Send + Sync>>,
    /// Asks the leader to add a machine to the cluster.
    pub join: OnceLock<JoinHandler>,
    /// Accepts or refuses an identity in a new cluster.
    pub birth: OnceLock<BirthHandler>,
}

impl Handlers {
    fn raft(&self) -> io::Result<&Arc<dyn RaftPeer>> {
        self.raft.get().ok_or_else(|| io::Error::other("this node is starting"))
    }
}

/// Serves peers until the future is dropped, which ends all their connections.
pub async fn listen(mut listener: impl Acceptor, local: Arc<Local>, handlers: Arc<Handlers>) {
    let room = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let refused = Arc::new(Mutex::new(Refusals::default()));
    let mut connections = JoinSet::new();
    loop {
        let Ok(permit) = Arc::clone(&room).acquire_owned().await else { return };
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "accepting a peer failed");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        while connections.try_join_next().is_some() {}
        let local = Arc::clone(&local);
        let handlers = Arc::clone(&handlers);
        let refused = Arc::clone(&refused);
        connections.spawn(async move {
            match serve(stream, local, handlers).await {
                Ok(()) => {}
                Err(ConnectionEnd::Refused(why)) if passes(&why) => {
                    tracing::debug!(from, why, "a peer has to try again");
                }
                Err(ConnectionEnd::Refused(why)) if !lock(&refused).is_news(&from, &why) => {}
                Err(ConnectionEnd::Refused(why)) if is_removal(&why) => {
                    tracing::info!(from, why, "a removed member was turned away");
                }
                Err(ConnectionEnd::Refused(why)) => tracing::warn!(from, why, "a peer was refused"),
                Err(ConnectionEnd::Broken(error))
                    if error.kind() == io::ErrorKind::UnexpectedEof => {}
                Err(ConnectionEnd::Broken(error)) if error.kind() == CERTIFICATE_ENDED => {
                    tracing::warn!(%from, why = %error, "a peer connection was closed");
                }
                Err(ConnectionEnd::Broken(error)) => {
                    tracing::debug!(%from, %error, "a peer connection ended");
                }
            }
            drop(permit);
        });
    }
}

/// Why a connection ended.
#[derive(Debug)]
enum ConnectionEnd {
    /// This node refused the peer, and told it why.
    Refused(String),
    Broken(io::Error),
}

impl From<io::Error> for ConnectionEnd {
    fn from(error: io::Error) -> Self {
        Self::Broken(error)
    }
}

async fn serve(
    stream: Stream,
    local: Arc<Local>,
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
                    "it calls itself node {}, its certificate is of node {id}",
                    hello.from
                )),
                Some(_) | None => local.admit(&hello, member.as_ref()).map(|()| hello),
            }
        }
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            Err(format!("what it says is not a hello of this protocol ({error})"))
        }
        Err(error) => return Err(error.into()),
    };
    let welcome = local.welcome();
    let reports = admitted.as_ref().is_ok_and(|hello| handshake::has_reports(hello, &welcome));
    let greeted = match admitted {
        Ok(hello) if reports => Ok((hello, None)),
        Ok(hello) => {
            let guard = handshake::admit_legacy(&local, hello.from, hello.mark).await;
            guard.map(|guard| (hello, guard.map(InboundPeer::legacy)))
        }
        Err(why) => Err(why),
    };
    let reply: HelloReply = greeted.as_ref().map(|_| welcome).map_err(Clone::clone);
    frame::write_all(&mut writer, &wire::frame(KIND_WELCOME, 0, &reply)).await?;
    let (Hello { purpose, from, .. }, mut peer) = greeted.map_err(ConnectionEnd::Refused)?;
    if reports {
        let is_starting = purpose != Purpose::Birth && handlers.raft.get().is_none();
        let accepted = handshake::accept(&local, from, is_starting, &mut reader, &mut writer);
        peer = Some(accepted.await?.map_err(ConnectionEnd::Refused)?);
    }
    reader.set_bounds(purpose.frame_bytes_max(), SILENCE_MAX);

    let (answers, queue) = mpsc::channel(QUEUED_ANSWERS_MAX);
    let (ordered, ordered_queue) = mpsc::channel(ORDERED_REQUESTS_MAX);
    let removed = Arc::clone(&local);

    let peer = peer.map(Arc::new);
    let session = PeerSession {
        purpose,
        from,
        peer: peer.clone(),
        local,
        handlers,
        answers,
        calls: Arc::default(),
        is_member: Arc::default(),
    };

    tokio::select! {
        written = frame::write_frames(queue, writer) => Ok(written?),
        read = session.read(&mut reader, ordered) => Ok(read?),
        () = session.handle_in_order(ordered_queue) => Ok(()),
        () = displaced(peer.as_ref().map(|peer| &peer.guard)) => Err(ConnectionEnd::Refused(format!("a later process of node {from} is there"))),
        why = removed.removed(from) => Err(ConnectionEnd::Refused(why)),
    }
}

type Ordered = mpsc::Receiver<(u64, Request)>;

#[derive(Clone)]
struct PeerSession {
    purpose: Purpose,
    from: NodeId,
    /// `None` if the other end does not say which process it is.
    peer: Option<Arc<InboundPeer>>,
    local: Arc<Local>,
    handlers: Arc<Handlers>,
    answers: mpsc::Sender<Vec<u8>>,
    /// Calls in progress, so that their callers can cancel them.
    calls: Arc<Mutex<BTreeMap<u64, AbortHandle>>>,
    /// Set once the other end was seen among the members. If it is removed, the connection ends.
    is_member: Arc<OnceLock<()>>,
}

impl PeerSession {
    /// Handles the requests whose order matters. Never returns on a connection that has none.
    async fn handle_in_order(&self, queue: Ordered) {
        match self.purpose {
            Purpose::Append => self.answer_appends(queue).await,
            Purpose::Snapshot => self.receive_snapshots(queue).await,
            Purpose::Control | Purpose::Birth => std::future::pending().await,
        }
    }

    async fn read(
        &self,
        reader: &mut FrameReader<impl AsyncRead + Unpin>,
        ordered: mpsc::Sender<(u64, Request)>,
    ) -> io::Result<()> {
        let mut tasks = JoinSet::new();
        loop {
            let (id, request) = tokio::select! {
                biased;
                Some(done) = tasks.join_next() => match done {
                    // The caller of a panicked task would wait for ever, so end the connection.
                    Err(error) if error.is_panic() => return Err(io::Error::other(error)),
                    Ok(()) | Err(_) => continue,
                },
                read = reader.next::<Request>(KIND_REQUEST) => read?,
            };
            match (self.purpose, request) {
                (_, Request::Ping) => {
                    // Before birth a node may claim any id.
                    if self.purpose != Purpose::Birth {
                        self.local.contacts.note_activity(self.from);
                        if let Some(peer) = &self.peer {
                            peer.confirm(&self.local, self.from);
                        }
                    }
                    self.answer(id, &Response::Pong).await;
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
                (Purpose::Control | Purpose::Birth, request) => {
                    if tasks.len() > TASKS_MAX {
                        return Err(io::Error::other("the peer asks too much at once"));
                    }
                    let session = self.clone();
                    tasks.spawn(async move {
                        let response = session.handle(request).await;
                        session.answer(id, &response).await;
                    });
                }
                (Purpose::Append | Purpose::Snapshot, _) => {
                    return Err(io::Error::other("the peer asks what this connection is not for"));
                }
            }
        }
    }

    /// Queues an answer. While the queue is full this waits, at most until the connection ends.
    async fn answer(&self, id: u64, response: &Response) {
        let mut frame = wire::response(id, response);
        if frame.len() > self.purpose.frame_bytes_max() {
            let text = format!("an answer of {} bytes is over the bound", frame.len());
            frame = wire::response(id, &Response::Failed(text));
        }
        let _ = self.answers.send(frame).await;
    }

    /// Whether the other end is a member. A certificate may name an id that no member has.
    fn is_of_member(&self) -> bool {
        let look = || self.handlers.raft.get()?.member(self.from);
        let noted = |_| *self.is_member.get_or_init(|| ());
        self.is_member.get().is_some() || look().map(noted).is_some()
    }

    /// Starts a forwarded call.
    async fn begin(&self, id: u64, by: Option<String>, call: Call, tasks: &mut JoinSet<()>) {
        if !self.is_of_member() {
            // This node may also learn of a new member later than others do.
            return self.answer(id, &Response::Call(Err(ServiceError::NotLeader(None)))).await;
        }
        if lock(&self.calls).len() >= CALLS_MAX {
            let why = format!("{CALLS_MAX} calls of one node are being worked on");
            return self.answer(id, &Response::Call(Err(ServiceError::Overloaded(why)))).await;
        }
        let session = self.clone();
        let mut calls = lock(&self.calls);
        let task = tasks.spawn(async move {
            let result = match session.handlers.call.get() {
                Some(answer) => answer(by, call).await,
                None => Err(ServiceError::NotLeader(None)),
            };
            lock(&session.calls).remove(&id);
            session.answer(id, &Response::Call(result)).await;
        });
        calls.insert(id, task);
    }

    /// Passes the appends of one connection to Raft in order, many at once, and answers them in
    /// order.
    async fn answer_appends(&self, queue: Ordered) {
        let requests = futures_util::stream::unfold(queue, |mut queue| async move {
            queue.recv().await.map(|request| (request, queue))
        });
        let pending = requests.map(|(id, request)| {
            // Each future is polled once before the next one is created, which fixes their order.
            // tokio's budget for one turn could end in between, so it must not count here.
            let mut answer = tokio::task::unconstrained(self.ask_raft(request)).boxed();
            let at_once = (&mut answer).now_or_never();
            async move {
                match at_once {
                    Some(response) => (id, response),
                    None => (id, answer.await),
                }
            }
        });
        let mut answers = std::pin::pin!(pending.buffered(APPENDS_IN_FLIGHT_MAX));
        while let Some((id, response)) = answers.next().await {
            self.answer(id, &response).await;
        }
    }

    /// Lets Raft answer a request.
    async fn ask_raft(&self, request: Request) -> Response {
        let response = async { self.handlers.raft()?.answer(request).await };
        failed(response.await)
    }

    /// Receives one piece after the other, so that they cannot be mixed up.
    async fn receive_snapshots(&self, mut queue: Ordered) {
        let mut receiver = Receiver::default();
        while let Some((id, request)) = queue.recv().await {
            let response = async { receiver.take(request, self.handlers.raft()?).await };
            self.answer(id, &failed(response.await)).await;
        }
    }

    async fn handle(&self, request: Request) -> Response {
        match (self.purpose, request) {
            (Purpose::Birth, Request::Probe) => Response::Probe(self.local.probe()),
            (Purpose::Birth, Request::Birth(identity)) => {
                Response::Birth(self.birth(identity).await)
            }
            (Purpose::Birth, Request::Join(join)) => Response::Join(self.join(*join).await),
            (Purpose::Control, Request::Append(rpc)) => {
                let Local { sync_progress, admission, .. } = &*self.local;
                let response = async {
                    heartbeat::respond(sync_progress, admission, &**self.handlers.raft()?, rpc)
                        .await
                };
                failed(response.await)
            }
            (Purpose::Control, Request::PreVote(_))
                if self.local.are_elections_paused.load(Ordering::Relaxed) =>
            {
                Response::Failed("an election is in progress".to_owned())
            }
            (Purpose::Control, request) => {
                if let Request::Transfer(offer) = &request {
                    self.local.offers(self.from, offer.from_leader().leader_id().term);
                }
                self.ask_raft(request).await
            }
            (Purpose::Birth | Purpose::Append | Purpose::Snapshot, _) => failed(Err(misplaced())),
        }
    }

    async fn join(&self, join: Join) -> JoinReply {
        // The certificate of the sender, if there is one, is for this id.
        if join.token.node_id != self.from {
            return Err(format!("node {} asks for another one", self.from));
        }
        let ask = self.handlers.join.get().ok_or("it is starting")?;
        ask(join).await
    }

    /// Accepts or refuses an identity.
    async fn birth(&self, offer: Identity) -> Result<(), String> {
        // The node that offers may not have heard that this one has its identity already.
        if let Some(known) = self.local.confirm(&offer) {
            return known;
        }
        let accept = self.handlers.birth.get().ok_or("it is starting")?;
        accept(offer).await
    }
}

fn failed(response: io::Result<Response>) -> Response {
    response.unwrap_or_else(|error| Response::Failed(error.to_string()))
}
