//! Implements openraft's network traits on the peer transport.
//!
//! Log entries use the append connection, and snapshots the snapshot connection. Heartbeats, votes
//! and leadership transfers use the control connection. A request that could not be sent or was
//! rejected is reported as `Unreachable`, so that openraft backs off before it retries.

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, Stream, StreamExt};
use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::blocking::blocking;
use oarlock_storage::log::SubmittedState;
use oarlock_storage::snapshot::SnapshotFile;
use oarlock_storage::types::{LogId, Member, TypeConfig, Vote};
use openraft::OptionalSend;
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RPCTypes, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use crate::clock;
use crate::entry_size::ENTRY_BYTES_MAX;
use crate::transport::append_pacing::AppendPacer;
use crate::transport::append_timeout;
use crate::transport::channel::PeerChannel;
use crate::transport::connection::PendingResponse;
use crate::transport::local_node::LocalNode;
use crate::transport::peers::{PeerChannels, Peers};
use crate::transport::raft_messages::AppendResponse;
use crate::transport::verification::AppendAck;
use crate::transport::wire::{Bytes, CHUNK_BYTES, Request, Response};

/// Maximum number of appends in flight to one follower. Further entries wait in openraft, which may
/// merge them into one request.
const APPENDS_IN_FLIGHT_MAX: usize = 64;

/// No append is sent to a follower while this many bytes are in flight to it. They take memory on
/// the leader if the link is slow, and on the follower if its disk is. The batcher has less in
/// flight, so this limit delays only a follower that lags.
const APPEND_BYTES_IN_FLIGHT_MAX: usize = 4 * ENTRY_BYTES_MAX;

/// Maximum number of snapshot chunks in flight. Pipelining hides the round trip, and the limit
/// bounds the receiver's memory.
const CHUNKS_IN_FLIGHT_MAX: usize = 4;

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

/// The factory through which openraft creates an RPC client for each other member of the cluster.
pub struct NetworkFactory {
    peers: Arc<Peers>,
    log: watch::Receiver<SubmittedState>,
}

/// The RPC client through which openraft sends appends, votes and snapshots to one other member,
/// over the peer transport.
pub struct Network {
    local: Arc<LocalNode>,
    target: NodeId,
    channels: Arc<PeerChannels>,
    /// Whether openraft uses this client for heartbeats, and not for entries.
    is_heartbeat_client: bool,
    log: watch::Receiver<SubmittedState>,
}

impl NetworkFactory {
    /// `log` watches the latest vote and entry that were submitted to this node's log.
    pub fn new(peers: Arc<Peers>, log: watch::Receiver<SubmittedState>) -> Self {
        Self { peers, log }
    }

    /// Returns a client for entries, votes and snapshots.
    fn client(&self, target: NodeId, member: &Member) -> Network {
        Network {
            local: Arc::clone(&self.peers.local),
            target,
            channels: self.peers.upsert(target, &member.peer_address, member.instance_id),
            is_heartbeat_client: false,
            log: self.log.clone(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = Network;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> Network {
        self.client(target, node)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Member) -> Network {
        Network { is_heartbeat_client: true, ..self.client(target, node) }
    }
}

fn unreachable(error: &io::Error) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(error))
}

fn broken(error: &io::Error) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::new(error))
}

impl Network {
    /// Heartbeats use the control connection, where they do not queue behind entries.
    fn append_channel(&self) -> &PeerChannel {
        if self.is_heartbeat_client { &self.channels.control } else { &self.channels.append }
    }

    /// Sends a request on the control connection and waits for the response.
    async fn request(&self, request: &Request, deadline: Duration) -> RpcResult<Response> {
        let response = self.channels.control.request(request, deadline).await;
        response.map_err(|error| unreachable(&error))
    }

    /// Sends a snapshot and waits until the peer has installed it.
    ///
    /// There is no deadline: the connection closes if the peer exits or stops responding to pings.
    /// Until then the peer is making progress, and a timeout would only restart the transfer on the
    /// same slow disk.
    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotFile>,
    ) -> io::Result<SnapshotResponse<TypeConfig>> {
        // `Peers::is_sending_snapshot` counts these references.
        let _transfer_guard = Arc::clone(&self.channels.snapshot_transfers);
        let channel = &self.channels.snapshot;
        let file = snapshot.snapshot;
        let total_bytes = file.bytes();

        let header = Request::SnapshotBegin { vote, meta: snapshot.meta, bytes: total_bytes };
        let mut inflight = VecDeque::from([channel.start(&header).await?]);
        let mut offset = 0;
        while let Some(mut pending) = inflight.pop_front() {
            // The response to the last chunk is the result of the installation.
            match pending.wait().await? {
                Response::SnapshotWanted => {}
                Response::Snapshot(response) => return Ok(response),
                other => return Err(other.unexpected()),
            }

            while offset < total_bytes && inflight.len() < CHUNKS_IN_FLIGHT_MAX {
                let chunk = read_chunk(file.clone(), offset).await?;
                let chunk_bytes = chunk.len() as u64;
                let request = Request::SnapshotChunk { offset, bytes: Bytes(chunk) };
                inflight.push_back(channel.start(&request).await?);
                offset += chunk_bytes;
            }
        }
        Err(io::Error::other("the peer requested data beyond the end of the snapshot"))
    }
}

async fn read_chunk(file: SnapshotFile, offset: u64) -> io::Result<Vec<u8>> {
    let remaining_bytes = usize::try_from(file.bytes() - offset).unwrap_or(usize::MAX);
    blocking(move || {
        // The peer would reject a corrupt file every time. It is verified before the last chunk and
        // not the first, so that a peer that fails early does not make this node read all of it.
        if remaining_bytes <= CHUNK_BYTES || file.is_damaged() {
            file.check()?;
        }

        let mut chunk = vec![0; remaining_bytes.min(CHUNK_BYTES)];
        file.read_at(&mut chunk, offset)?;
        Ok(chunk)
    })
    .await
}

/// A pipelined stream of appends to one follower. Responses arrive in request order.
struct Pipeline<'a, S> {
    network: &'a Network,
    /// `None` once the input has ended.
    input: Option<S>,
    inflight: VecDeque<SentAppend>,
    /// openraft's timeout for one request.
    rpc_timeout: Duration,
    /// The time of the last response, or of the first request if the pipeline was idle before.
    progress_at: Instant,
    /// Heartbeat streams record nothing in the pacer, so it never delays them.
    pacer: AppendPacer,
    /// Whether an append has failed or was rejected, which ends the stream.
    has_failed: bool,
}

/// An append that waits for its response. It carries the entries after `prev` up to `last`.
struct SentAppend {
    response: PendingResponse,
    prev: Option<LogId>,
    last: Option<LogId>,
    /// The state that is durable on the follower if it accepts the request.
    acknowledged: AppendAck,
}

/// The next event in the leader's pipelined replication stream to one follower: a new append
/// request from openraft (`None` at the end of the input), or the follower's response.
enum AppendEvent<T> {
    Input(Option<AppendEntriesRequest<TypeConfig>>),
    Response(T),
}

impl<S> Pipeline<'_, S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    /// openraft's timeout is one heartbeat interval. Entries have to be synced, which can take much
    /// longer. So can a round trip to another region, and a late response to a heartbeat still
    /// extends the leader lease.
    fn deadline(&self) -> Duration {
        self.rpc_timeout.max(self.network.channels.append_timeout.get())
    }

    /// Returns the next result, or `None` after the last one or after an error.
    async fn next(&mut self) -> Option<RpcResult<AppendResult<TypeConfig>>> {
        while !self.has_failed && (self.input.is_some() || !self.inflight.is_empty()) {
            match self.next_event().await {
                AppendEvent::Response(response) => {
                    // Later appends build on this one, so a conflict ends the stream as well.
                    let result = self.handle_response(response);
                    self.has_failed = !matches!(result, Ok(Ok(_)));
                    return Some(result);
                }
                AppendEvent::Input(Some(request)) => {
                    if let Err(error) = self.send(request).await {
                        self.has_failed = true;
                        return Some(Err(error));
                    }
                }
                AppendEvent::Input(None) => self.input = None,
            }
        }
        None
    }

    /// Waits for a response, or for the next request if the pipeline has capacity. Cancellation
    /// safe.
    async fn next_event(&mut self) -> AppendEvent<io::Result<Response>> {
        let bytes: usize = self.inflight.iter().map(|append| append.response.request_bytes).sum();
        let is_full =
            self.inflight.len() >= APPENDS_IN_FLIGHT_MAX || bytes >= APPEND_BYTES_IN_FLIGHT_MAX;
        let is_idle = self.inflight.is_empty();

        // The timeout runs from the last response, because an append also waits for earlier ones.
        let mut expires_at = self.progress_at + self.deadline();
        let expires_at_latest = self.progress_at + append_timeout::TIMEOUT_MAX;
        let next_response = async {
            let Some(oldest) = self.inflight.front_mut() else {
                return std::future::pending().await;
            };
            loop {
                if let Ok(response) = timeout_at(expires_at, oldest.response.wait()).await {
                    return response;
                }

                // If pings succeed, the disk is slow. A retry would carry all newer entries too, and
                // so need a further sync each time.
                let alive_until = oldest.response.connection.alive_until();
                match alive_until.map(|until| until.min(expires_at_latest)) {
                    Some(until) if until > expires_at => expires_at = until,
                    Some(_) | None => return Err(io::ErrorKind::TimedOut.into()),
                }
            }
        };

        // The pacer may delay the next request, so that openraft merges more entries into it.
        // `input` is `None` once openraft has no further requests.
        let next_request = async {
            match &mut self.input {
                Some(input) if !is_full => {
                    self.pacer.due(is_idle).await;
                    input.next().await
                }
                Some(_) | None => std::future::pending().await,
            }
        };

        tokio::select! {
            biased;
            response = next_response => AppendEvent::Response(response),
            request = next_request => AppendEvent::Input(request),
        }
    }

    /// Queues an append on the connection, without waiting for the response.
    async fn send(&mut self, request: AppendEntriesRequest<TypeConfig>) -> RpcResult<()> {
        let prev = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(prev);
        // This is what the follower confirms if it accepts the request.
        let acknowledged = AppendAck { vote: request.vote, last, committed: request.leader_commit };

        let request = Request::Append(request.into());
        let channel = self.network.append_channel();
        let response = match timeout(self.deadline(), channel.start(&request)).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return Err(unreachable(&error)),
            Err(elapsed) => return Err(unreachable(&elapsed.into())),
        };

        // Time in which nothing was in flight does not count towards the timeout.
        if self.inflight.is_empty() {
            self.progress_at = clock::timer_now();
        }
        // The pacer delays appends in order to merge them. It must never delay heartbeats, so it is
        // not told of them.
        if !self.network.is_heartbeat_client {
            self.pacer.sent(last);
        }
        self.inflight.push_back(SentAppend { response, prev, last, acknowledged });
        Ok(())
    }

    /// Converts the response to the oldest outstanding request for openraft.
    fn handle_response(
        &mut self,
        response: io::Result<Response>,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        // `next_event` returns a response only while a request is in flight.
        let Some(append) = self.inflight.pop_front() else {
            return Err(broken(&io::ErrorKind::BrokenPipe.into()));
        };
        let now = clock::timer_now();
        let waited = now - self.progress_at;
        self.progress_at = now;

        // openraft backs off at once after `unreachable`, and after `broken` only if it recurs.
        // After an I/O error, a new connection may work right away.
        let response = match response {
            Ok(Response::Append(response)) => response,
            Ok(other) => return Err(unreachable(&other.unexpected())),
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                return Err(self.handle_timeout(&append, waited));
            }
            Err(error) => return Err(broken(&error)),
        };

        // Remember what the follower has synced, to detect a later rollback of its disk, and adapt
        // the timeout and the pacing to its speed. A heartbeat is acknowledged without a sync, so
        // it shows nothing about the disk.
        let network = self.network;
        if response == AppendResponse::Success && !network.is_heartbeat_client {
            network.local.verifier.memory.acknowledged(network.target, append.acknowledged);
            network.channels.append_timeout.responded_after(waited);
            self.pacer.stored(append.prev, append.last);
        }

        // A conflict needs a previous entry, so no correct follower reports one without it.
        let hint = || network.channels.log_end.hint(append.acknowledged.vote);
        response.into_raft(append.prev, append.last, hint).ok_or_else(|| {
            broken(&io::Error::other("the peer reported a conflict at the start of the log"))
        })
    }

    /// Closes the connection on which an append got no response, and returns openraft's error.
    fn handle_timeout(&self, append: &SentAppend, waited: Duration) -> RPCError<TypeConfig> {
        // Forwarded requests share the control connection, so a heartbeat timeout leaves it open.
        // Pings detect a lost peer there.
        if !self.network.is_heartbeat_client {
            append.response.connection.close();
            self.network.channels.append_timeout.expired();
        }

        RPCError::Timeout(Timeout {
            action: RPCTypes::AppendEntries,
            id: self.network.local.node_id,
            target: self.network.target,
            timeout: waited,
        })
    }
}

impl RaftNetworkV2<TypeConfig> for Network {
    type SnapshotData = SnapshotFile;

    /// openraft never calls this method, because `stream_append` is implemented.
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let mut responses = self.stream_append(stream::iter([rpc]), option).await?;
        responses.next().await.unwrap_or_else(|| Err(broken(&io::ErrorKind::BrokenPipe.into())))
    }

    /// Sends the appends from `input` to the follower without waiting for earlier responses, and
    /// returns the results in order. The stream ends after the first failure.
    fn stream_append<S>(
        &mut self,
        input: S,
        option: RPCOption,
    ) -> futures_util::future::BoxFuture<
        '_,
        RpcResult<BoxStream<'_, RpcResult<AppendResult<TypeConfig>>>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        // The pacer delays and merges appends that no commit waits for, so it watches the log.
        let pacer = AppendPacer::new(self.log.clone());
        let pipeline = Pipeline {
            network: self,
            input: Some(input),
            inflight: VecDeque::new(),
            // Only a minimum: the pipeline allows more time for a slow disk or link.
            rpc_timeout: option.hard_ttl(),
            progress_at: clock::timer_now(),
            pacer,
            has_failed: false,
        };

        let responses = stream::unfold(pipeline, |mut pipeline| async move {
            pipeline.next().await.map(|result| (result, pipeline))
        });
        std::future::ready(Ok(responses.boxed())).boxed()
    }

    /// There is no deadline, because the voter has to sync its vote first. Waiting delays no other
    /// election, and pings detect a dead connection.
    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let vote = rpc.vote;
        let request = Request::Vote(rpc.into());
        let response = async { self.channels.control.start(&request).await?.wait().await };

        match response.await.map_err(|error| unreachable(&error))? {
            Response::Vote(response) => {
                self.channels.log_end.record(vote, response.last_log_id);
                // The voter has synced this vote. If it ever lacks it, its disk was reverted.
                if response.vote_granted {
                    self.local.verifier.memory.voted(self.target, vote);
                }
                Ok(response.into())
            }
            other => Err(unreachable(&other.unexpected())),
        }
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        match self.request(&Request::PreVote(rpc.into()), option.soft_ttl()).await? {
            Response::Vote(response) => Ok(response.into()),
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
            result = self.send_snapshot(vote, snapshot) => {
                result.map_err(|error| StreamingError::Unreachable(Unreachable::new(&error)))
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        match self.request(&Request::Transfer(rpc), option.soft_ttl()).await? {
            Response::Transfer(response) => Ok(response),
            other => Err(unreachable(&other.unexpected())),
        }
    }
}
