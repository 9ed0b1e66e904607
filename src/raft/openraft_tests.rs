//! Tests of the behavior of openraft on which the transport relies without a check of its own.
//!
//! Earlier versions of the library violated each of these properties, so the tests guard its
//! updates. They run a real leader on a network whose responses the test sends by hand.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, Stream, StreamExt};
use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::mutex::lock;
use oarlock_storage::snapshot::SnapshotFile;
use oarlock_storage::types::{Member, TypeConfig, Vote};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::replicator::acknowledged_within;
use crate::test_raft::TestRaft;

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;
type Append = AppendEntriesRequest<TypeConfig>;

/// The follower's end of one replication stream.
struct Replication {
    requests: BoxStream<'static, Append>,
    /// Dropping the sender ends the stream.
    responses: mpsc::Sender<AppendResult<TypeConfig>>,
}

/// A network that grants every vote after `vote_delay`, loses all heartbeats, and passes the
/// replication streams to the test.
#[derive(Clone, Default)]
struct ScriptedNetwork {
    target: Option<NodeId>,
    vote_delay: Duration,
    streams: Arc<Mutex<BTreeMap<NodeId, Replication>>>,
}

fn unreachable() -> Unreachable<TypeConfig> {
    Unreachable::new(&io::Error::other("the scripted network does not carry this RPC"))
}

impl RaftNetworkFactory<TypeConfig> for ScriptedNetwork {
    type Network = Self;

    async fn new_client(&mut self, target: NodeId, _: &Member) -> Self {
        Self { target: Some(target), ..self.clone() }
    }

    async fn new_heartbeat_client(&mut self, _: NodeId, _: &Member) -> Self {
        self.clone()
    }
}

impl RaftNetworkV2<TypeConfig> for ScriptedNetwork {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        _: Append,
        _: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        Err(unreachable().into())
    }

    fn stream_append<S>(
        &mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'_, RpcResult<BoxStream<'_, RpcResult<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = Append> + Send + Unpin + 'static,
    {
        let Some(target) = self.target else {
            return std::future::ready(Err(unreachable().into())).boxed();
        };
        let (responses, mut receiver) = mpsc::channel(16);
        lock(&self.streams).insert(target, Replication { requests: input.boxed(), responses });
        let output = stream::poll_fn(move |context| receiver.poll_recv(context));
        std::future::ready(Ok(output.map(Ok).boxed())).boxed()
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        sleep(self.vote_delay).await;
        Ok(VoteResponse::new(request.vote, None, true))
    }

    async fn pre_vote(
        &mut self,
        _: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        Err(unreachable().into())
    }

    async fn full_snapshot(
        &mut self,
        _: Vote,
        _: SnapshotOf<TypeConfig, SnapshotFile>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        Err(StreamingError::Unreachable(unreachable()))
    }
}

/// Node 1 of three, and the network to the other two.
struct Leader {
    node: TestRaft,
    network: ScriptedNetwork,
}

impl Leader {
    /// Initializes the cluster, and waits for the votes.
    async fn elect(vote_delay: Duration) -> Self {
        let network = ScriptedNetwork { vote_delay, ..ScriptedNetwork::default() };
        let mut node = TestRaft::start_with(1, |_| network.clone()).await;
        let raft = node.raft.clone();
        let members = BTreeMap::from([1, 2, 3].map(|id| (id, Member::default())));
        let initializing = tokio::spawn(async move { raft.initialize(members).await });
        node.drive(initializing).await.expect("the first entry is written");
        node.run_until_idle().await;
        let mut leader = Self { node, network };
        leader.wait(vote_delay + Duration::from_millis(1)).await;
        leader
    }

    async fn wait(&mut self, duration: Duration) {
        sleep(duration).await;
        self.node.run_until_idle().await;
    }

    /// Takes the next request to a follower, if the leader has one.
    async fn next_request(&mut self, follower: NodeId) -> Option<Append> {
        self.node.run_until_idle().await;
        let mut streams = lock(&self.network.streams);
        let request = streams.get_mut(&follower)?.requests.next().now_or_never()?;
        if request.is_none() {
            streams.remove(&follower);
        }
        request
    }

    async fn acknowledge(&mut self, follower: NodeId, request: &Append) {
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        let responses = lock(&self.network.streams)[&follower].responses.clone();
        responses.send(Ok(last)).await.expect("the stream is open");
        drop(responses);
        self.node.run_until_idle().await;
    }

    /// Acknowledges the requests to a follower until the leader has nothing more to send.
    async fn replicate(&mut self, follower: NodeId) {
        for _ in 0..10 {
            if let Some(request) = self.next_request(follower).await {
                self.acknowledge(follower, &request).await;
            }
        }
    }

    /// Appends an entry, without waiting for its commit.
    fn append(&self, learner: NodeId) {
        let raft = self.node.raft.clone();
        tokio::spawn(async move { raft.add_learner(learner, Member::default(), false).await });
    }
}

/// A voter syncs its vote before it responds, which can take longer than any election timeout.
#[tokio::test(start_paused = true)]
async fn vote_that_arrives_after_the_election_timeout_is_counted() {
    let leader = Leader::elect(Duration::from_hours(1)).await;
    assert_eq!(leader.node.raft.current_leader().await, Some(1));
}

/// Otherwise a response that was delayed by a pause would extend the leader lease.
#[tokio::test(start_paused = true)]
async fn late_response_does_not_confirm_newer_request_with_same_last_entry() {
    let mut leader = Leader::elect(Duration::ZERO).await;
    for follower in [2, 3, 2] {
        leader.replicate(follower).await;
    }
    leader.append(4);
    let with_entry = leader.next_request(2).await.expect("the new entry");

    // Node 3 commits the entry, so node 2 gets a request with only the commit index.
    let pause = Duration::from_secs(10);
    leader.wait(pause).await;
    leader.replicate(3).await;
    let commit_only = leader.next_request(2).await.expect("the commit index");
    assert_eq!(commit_only.prev_log_id, with_entry.entries.last().map(|entry| entry.log_id));

    leader.acknowledge(2, &with_entry).await;
    assert!(acknowledged_within(&leader.node.raft, 2 * pause).contains(&2));
    assert!(!acknowledged_within(&leader.node.raft, pause / 2).contains(&2));
}

/// Otherwise it could combine entries of its own term with the commit index of a later term, and a
/// follower would commit entries that no quorum has.
#[tokio::test(start_paused = true)]
async fn stream_of_earlier_leadership_yields_no_request() {
    let mut leader = Leader::elect(Duration::ZERO).await;
    leader.replicate(2).await;
    leader.append(4);
    leader.node.run_until_idle().await;
    let mut old_stream = lock(&leader.network.streams).remove(&2).expect("the stream is open");

    // The node follows another leader, and then wins the next election and commits.
    let raft = leader.node.raft.clone();
    let vote = Vote::new_committed(5, 3);
    let heartbeat = Append { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    let following = tokio::spawn(async move { raft.append_entries(heartbeat).await });
    leader.node.drive(following).await.expect("Raft runs").expect("the vote is accepted");
    leader.node.raft.trigger().elect(false).await.expect("Raft runs");
    leader.node.run_until_idle().await;
    leader.wait(Duration::from_millis(1)).await;
    leader.replicate(3).await;
    let applied = leader.node.machine.with_position(|_, position| position.last_log_id);
    assert_eq!(applied.map(|id| id.committed_leader_id().term), Some(6));

    let request = old_stream.requests.next().await;
    assert!(request.is_none(), "{request:?}");
}
