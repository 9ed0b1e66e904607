//! Implements openraft's network over this transport.
//!
//! The client of a peer uses all its connections. Log entries go over the append stream, snapshots
//! over their own, and heartbeats, votes and transfers of leadership over the control stream. A
//! request that could not be sent or was refused is `Unreachable`, so that openraft waits before it
//! tries again.

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, Stream, StreamExt};
use oarlock_service::call::NodeId;
use oarlock_storage::blocking::blocking;
use oarlock_storage::log::SubmittedState;
use oarlock_storage::runtime::without_raft_timeout;
use oarlock_storage::snapshot::SnapshotFile;
use oarlock_storage::types::{LogId, Member, TypeConfig, Vote};
use openraft::OptionalSend;
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RPCTypes, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use crate::clock;
use crate::transport::admission::AppendAck;
use crate::transport::link::{Link, PendingResponse};
use crate::transport::local::Local;
use crate::transport::pace::Pace;
use crate::transport::peers::{PeerLinks, Peers};
use crate::transport::wire::{Bytes, CHUNK_BYTES, Request, Response};

/// Maximum number of appends in flight to one follower. The rest waits in openraft, which may merge it.
const APPENDS_IN_FLIGHT_MAX: usize = 64;

/// Longest wait for a vote, which the voter has to sync first. Waiting delays no other election:
/// Raft's timer runs on, and it ignores a vote for an election that has ended.
const VOTE_TIMEOUT: Duration = Duration::from_mins(1);

/// Maximum number of pieces of a snapshot in flight. Several hide the round trip; the limit bounds the
/// receiver's memory.
const CHUNKS_IN_FLIGHT_MAX: usize = 4;

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

/// Creates the clients that openraft asks for.
pub struct NetworkFactory {
    peers: Arc<Peers>,
    log: watch::Receiver<SubmittedState>,
}

/// A client of one peer.
pub struct Network {
    local: Arc<Local>,
    target: NodeId,
    links: Arc<PeerLinks>,
    /// Whether its appends are heartbeats.
    heartbeat: bool,
    log: watch::Receiver<SubmittedState>,
}

impl NetworkFactory {
    /// `log` watches the newest vote and entry in this node's log.
    pub fn new(peers: Arc<Peers>, log: watch::Receiver<SubmittedState>) -> Self {
        Self { peers, log }
    }

    fn client(&self, target: NodeId, node: &Member, heartbeat: bool) -> Network {
        let links = self.peers.know(target, &node.peer_address, node.instance_id);
        let local = Arc::clone(&self.peers.local);
        let log = self.log.clone();
        Network { local, target, links, heartbeat, log }
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = Network;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> Network {
        self.client(target, node, false)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Member) -> Network {
        self.client(target, node, true)
    }
}

fn unreachable(error: &io::Error) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(error))
}

fn broken(error: &io::Error) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::new(error))
}

impl Network {
    fn append_link(&self) -> &Link {
        if self.heartbeat { &self.links.control } else { &self.links.append }
    }

    /// Sends a request over the control stream and waits for its answer.
    async fn ask(&self, request: &Request, deadline: Duration) -> RpcResult<Response> {
        let answer = self.links.control.ask(request, deadline).await;
        answer.map_err(|error| unreachable(&error))
    }

    /// Sends a snapshot and waits until the peer has installed it.
    ///
    /// No step has a deadline. The connection breaks when the peer ends or falls silent. Until then the
    /// peer works on the snapshot, and would only begin anew with another copy, on the same slow disk.
    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotFile>,
    ) -> io::Result<SnapshotResponse<TypeConfig>> {
        let file = snapshot.snapshot;
        let link = &self.links.snapshot;
        let total = file.bytes();
        let begin = Request::SnapshotBegin { vote, meta: snapshot.meta, bytes: total };
        let mut offset = 0;
        let mut waiting = VecDeque::from([link.start(&begin, false).await?]);
        while let Some(mut answer) = waiting.pop_front() {
            match answer.wait().await? {
                Response::SnapshotWanted => {}
                Response::Snapshot(done) => return Ok(done),
                other => return Err(other.unexpected()),
            }
            while offset < total && waiting.len() < CHUNKS_IN_FLIGHT_MAX {
                let bytes = read_chunk(file.clone(), offset).await?;
                let length = bytes.len() as u64;
                let chunk = Request::SnapshotChunk { offset, bytes: Bytes(bytes) };
                waiting.push_back(link.start(&chunk, false).await?);
                offset += length;
            }
        }
        Err(io::Error::other("the peer wants more than the snapshot has"))
    }
}

async fn read_chunk(file: SnapshotFile, offset: u64) -> io::Result<Vec<u8>> {
    let left = usize::try_from(file.bytes() - offset).unwrap_or(usize::MAX);
    blocking(move || {
        let mut bytes = vec![0; left.min(CHUNK_BYTES)];
        file.read_at(&mut bytes, offset)?;
        Ok(bytes)
    })
    .await
}

/// Appends in flight, answered in the order in which they were sent.
struct Pipeline<'a, S> {
    network: &'a Network,
    /// `None` once the input has ended.
    input: Option<S>,
    waiting: VecDeque<Sent>,
    /// openraft's timeout for one request.
    rpc_timeout: Duration,
    /// When the last answer came, or the first of the waiting requests was sent.
    progress_at: Instant,
    /// A stream of heartbeats tells it nothing, and so never waits.
    pace: Pace,
    ended: bool,
}

struct Sent {
    answer: PendingResponse,
    prev: Option<LogId>,
    last: Option<LogId>,
    /// What the follower has durably if it accepts.
    acknowledged: AppendAck,
}

enum AppendEvent<T> {
    Input(Option<AppendEntriesRequest<TypeConfig>>),
    Answered(T),
}

impl<S> Pipeline<'_, S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    /// Heartbeats keep openraft's timeout of one heartbeat interval. Entries have to be synced, which
    /// can take much longer.
    fn deadline(&self) -> Duration {
        if self.network.heartbeat {
            return self.rpc_timeout;
        }
        self.rpc_timeout.max(self.network.links.append_timeout.get())
    }

    /// Returns the next answer, or `None` once all were returned or one was an error.
    async fn next(&mut self) -> Option<RpcResult<StreamAppendResult<TypeConfig>>> {
        loop {
            if self.ended || (self.input.is_none() && self.waiting.is_empty()) {
                return None;
            }
            let result = match self.step().await {
                AppendEvent::Answered(answer) => self.take(answer),
                AppendEvent::Input(Some(request)) if self.is_outdated(&request) => {
                    self.ended = true;
                    None
                }
                AppendEvent::Input(Some(request)) => self.send(request).await.err().map(Err),
                AppendEvent::Input(None) => {
                    self.input = None;
                    None
                }
            };
            if let Some(result) = result {
                self.ended = !matches!(result, Ok(Ok(_)));
                return Some(result);
            }
        }
    }

    /// Waits for an answer, or for the next request while there is room. Cancelling it loses
    /// nothing.
    async fn step(&mut self) -> AppendEvent<io::Result<Response>> {
        let full = self.waiting.len() >= APPENDS_IN_FLIGHT_MAX;
        let is_answered = self.waiting.is_empty();
        let give_up_at = self.progress_at + self.deadline();
        let answered = async {
            match self.waiting.front_mut() {
                Some(sent) => timeout_at(give_up_at, sent.answer.wait()).await,
                None => std::future::pending().await,
            }
        };
        let input = async {
            match &mut self.input {
                Some(input) if !full => {
                    self.pace.due(is_answered).await;
                    input.next().await
                }
                Some(_) | None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            answer = answered => AppendEvent::Answered(answer.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))),
            request = input => AppendEvent::Input(request),
        }
    }

    /// Whether this node has voted since its leadership for which the request was made.
    ///
    /// openraft checks that the node leads, and then reads the commit index. A thread may stand still
    /// in between while the node loses an election and wins another. The request then has entries of
    /// the former leadership and the commit index of the later one, and a follower would commit what
    /// no majority has. A node saves its vote before it commits anything as the next leader, so the
    /// log has a newer vote by now.
    fn is_outdated(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        self.network.log.borrow().vote > Some(request.vote)
    }

    async fn send(&mut self, request: AppendEntriesRequest<TypeConfig>) -> RpcResult<()> {
        let prev = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(prev);
        let acknowledged = AppendAck { vote: request.vote, last, committed: request.leader_commit };
        let request = Request::Append(request);
        let starting = timeout(self.deadline(), self.network.append_link().start(&request, false));
        let started = starting.await.map_err(io::Error::from).flatten();
        let answer = started.map_err(|error| unreachable(&error))?;
        if self.waiting.is_empty() {
            self.progress_at = clock::timer_now();
        }
        if !self.network.heartbeat {
            self.pace.sent(last);
        }
        self.waiting.push_back(Sent { answer, prev, last, acknowledged });
        Ok(())
    }

    /// Returns the meaning of an answer, or `None` if a later answer will give it.
    ///
    /// openraft identifies an answered request by its last entry alone. It assumes that the
    /// follower heard this leader when the newest request with that entry was sent. A request
    /// without entries has the last entry of the one before it. So when both are in flight the
    /// first answer is held back: after a pause it may be old, and would count as a recent one.
    fn take(
        &mut self,
        answer: io::Result<Response>,
    ) -> Option<RpcResult<StreamAppendResult<TypeConfig>>> {
        let Some(sent) = self.waiting.pop_front() else {
            return Some(Err(broken(&io::ErrorKind::BrokenPipe.into())));
        };
        let result = self.meaning(&sent, answer);
        let repeated = self.waiting.iter().any(|later| later.last <= sent.last);
        if repeated && matches!(result, Ok(Ok(_))) { None } else { Some(result) }
    }

    fn meaning(
        &mut self,
        sent: &Sent,
        answer: io::Result<Response>,
    ) -> RpcResult<StreamAppendResult<TypeConfig>> {
        let now = clock::timer_now();
        let waited = now - std::mem::replace(&mut self.progress_at, now);
        match answer {
            Ok(Response::Append(AppendEntriesResponse::Conflict)) if sent.prev.is_none() => {
                Err(broken(&io::Error::other("the peer disagrees about the start of the log")))
            }
            Ok(Response::Append(response)) => {
                if matches!(response, AppendEntriesResponse::Success) && !self.network.heartbeat {
                    let network = &self.network;
                    network.local.admission.memory.acknowledged(network.target, sent.acknowledged);
                    network.links.append_timeout.responded_after(waited);
                    self.pace.stored(sent.prev, sent.last);
                }
                Ok(response.into_stream_result(sent.prev, sent.last))
            }
            Ok(other) => Err(unreachable(&other.unexpected())),
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                // Forwarded calls share the control stream, so it stays open. Pings detect a lost
                // peer there.
                if !self.network.heartbeat {
                    sent.answer.connection.close();
                    self.network.links.append_timeout.expired();
                }
                let id = self.network.local.node_id;
                let target = self.network.target;
                let action = RPCTypes::AppendEntries;
                Err(RPCError::Timeout(Timeout { action, id, target, timeout: waited }))
            }
            Err(error) => Err(broken(&error)),
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Network {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<AppendEntriesResponse<TypeConfig>> {
        let answer = self.append_link().ask(&Request::Append(rpc), option.soft_ttl()).await;
        match answer.map_err(|error| unreachable(&error))? {
            Response::Append(response) => Ok(response),
            other => Err(unreachable(&other.unexpected())),
        }
    }

    fn stream_append<S>(
        &mut self,
        input: S,
        option: RPCOption,
    ) -> futures_util::future::BoxFuture<
        '_,
        RpcResult<BoxStream<'_, RpcResult<StreamAppendResult<TypeConfig>>>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let pace = Pace::new(self.log.clone());
        let pipeline = Pipeline {
            network: self,
            input: Some(input),
            waiting: VecDeque::new(),
            rpc_timeout: option.hard_ttl(),
            progress_at: clock::timer_now(),
            pace,
            ended: false,
        };
        let answers = stream::unfold(pipeline, |mut pipeline| async move {
            pipeline.next().await.map(|answer| (answer, pipeline))
        });
        std::future::ready(Ok(answers.boxed())).boxed()
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let vote = rpc.vote;
        match without_raft_timeout(self.ask(&Request::Vote(rpc), VOTE_TIMEOUT)).await? {
            Response::Vote(response) => {
                if response.vote_granted {
                    self.local.admission.memory.voted(self.target, vote);
                }
                Ok(response)
            }
            other => Err(unreachable(&other.unexpected())),
        }
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        match self.ask(&Request::PreVote(rpc), option.soft_ttl()).await? {
            Response::Vote(response) => Ok(response),
            other => Err(unreachable(&other.unexpected())),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.send_snapshot(vote, snapshot) => {
                sent.map_err(|error| StreamingError::Unreachable(Unreachable::new(&error)))
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        match self.ask(&Request::Transfer(req), option.soft_ttl()).await? {
            Response::Transfer(response) => Ok(response),
            other => Err(unreachable(&other.unexpected())),
        }
    }
}
