//! Tests of the replicator over a real Raft of one node. The tests act as its peers.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;

use futures_util::FutureExt;
use oarlock_core::command::Operation;
use oarlock_service::rpc::messages::Query;
use oarlock_service::telemetry::observer::NoopObserver;
use oarlock_service::{Options, Service};
use oarlock_storage::identity::Identity;
use oarlock_storage::log::{LogOptions, LogStore};
use oarlock_storage::options;
use oarlock_storage::state_machine::recovery::{self, LogFacts};
use oarlock_storage::testing::MemoryFiles;
use oarlock_storage::types::{LogEntry, LogId, Member, TypeConfig, Vote};
use openraft::raft::AppendEntriesRequest;
use openraft::vote::RaftLeaderIdExt;
use openraft::{EntryPayload, Membership};
use tokio::task::{JoinHandle, coop};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::clock;
use crate::random::random_u128;
use crate::settings::{self, Timing};
use crate::startup::peer_check;
use crate::transport::NetworkFactory;
use crate::transport::local_node::LocalNode;
use crate::transport::stream::{Connector, Stream, Tcp};

type LeaderId = <TypeConfig as openraft::RaftTypeConfig>::LeaderId;

const CLUSTER: u128 = 7;

/// A timeout that no step reaches, even on a slow host.
const TIMEOUT: Duration = Duration::from_secs(10);

/// An election timeout that no test reaches.
pub(super) const NEVER_MS: u64 = 600_000;

/// A connector that fails for every host name, and records it. It connects to IP addresses.
#[derive(Default)]
struct RecordingConnector(Mutex<BTreeSet<String>>);

impl Connector for RecordingConnector {
    fn connect(&self, to: NodeId, address: String) -> BoxFuture<'static, io::Result<Stream>> {
        if address.parse::<SocketAddr>().is_ok() {
            return Tcp.connect(to, address);
        }
        self.0.lock().expect("no thread panicked").insert(address);
        std::future::ready(Err(io::ErrorKind::ConnectionRefused.into())).boxed()
    }
}

/// A node's storage, which survives restarts.
pub(crate) struct Disk {
    log: MemoryFiles,
    dir: tempfile::TempDir,
}

impl Disk {
    pub(crate) fn new() -> Self {
        Self { log: MemoryFiles::new(), dir: tempfile::tempdir().expect("a temp directory") }
    }
}

/// The node under test, with id 1.
pub(crate) struct Node {
    pub(crate) raft: RaftHandle,
    pub(crate) machine: MachineHandle,
    pub(crate) replicator: Arc<RaftReplicator>,
    connector: Arc<RecordingConnector>,
    pub(crate) running: JoinHandle<()>,
}

impl Node {
    /// Starts the node with this minimum election timeout.
    pub(crate) async fn start(disk: &Disk, election_timeout_ms: u64) -> Self {
        let log = LogStore::open(
            Arc::new(disk.log.clone()),
            LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() },
            Box::new(|_, _| {}),
            Arc::new(|why| panic!("{why}")),
        )
        .expect("the log opens");
        let options = options::Options::new(disk.dir.path().to_owned(), CLUSTER);
        let last_purged = log.bounds().1;
        let snapshots = recovery::open_snapshots(&options, last_purged).expect("the store opens");
        let facts = LogFacts { has: &|id| log.has(id), last_purged };
        let fatal = Arc::new(|why: &str| panic!("{why}"));
        let (state, machine) =
            recovery::open(&options, snapshots, &facts, fatal).expect("the stores open");
        let connector = Arc::new(RecordingConnector::default());
        let identity = Identity { cluster_id: CLUSTER, node_id: 1, ..Identity::default() };
        let local = LocalNode::new(1, vec![(1, "p1:1".to_owned())], Some(identity));
        let peers = Peers::new(local, Arc::clone(&connector) as Arc<dyn Connector>);
        let timing = Timing {
            heartbeat_interval_ms: 50,
            election_timeout_min_ms: election_timeout_ms,
            election_timeout_max_ms: 2 * election_timeout_ms,
        };
        let network = NetworkFactory::new(Arc::clone(&peers), log.newest());
        let observer = log.observer();
        let is_saving_vote = log.is_saving_vote();
        let hung_disk = Arc::new(HungDiskDetector::new(log.observer()));
        let raft =
            settings::build(1, 7, timing, 1_000, network, log, state).await.expect("Raft starts");
        let replicator = RaftReplicator::new(ReplicatorParams {
            raft: raft.clone(),
            log: observer,
            machine: machine.clone(),
            peers,
            is_saving_vote,
            heartbeat_interval: Duration::from_millis(timing.heartbeat_interval_ms),
            election_timeout_min: Duration::from_millis(timing.election_timeout_min_ms),
            election_timeout_max: Duration::from_millis(timing.election_timeout_max_ms),
            disk_is_low: Box::new(|| false),
            hung_disk,
            wall_ms: clock::wall_ms,
            observe_commit: Box::new(|_, _| {}),
        });
        settings::run(&raft, 7).await;
        let running = tokio::spawn(Arc::clone(&replicator).run());
        Self { raft, machine, replicator, connector, running }
    }

    /// Stops Raft, the replicator and the state machine, in the same order as a real node.
    pub(crate) async fn stop(self) {
        self.raft.shutdown().await.expect("Raft stops");
        self.running.abort();
        let _cancelled = self.running.await;
        self.machine.close(Duration::MAX);
    }

    /// Waits until the node tries to reach node `id` at `address`.
    async fn await_dial(&self, id: NodeId, address: &str) {
        let query = Query::Locks { prefix: String::new(), after: None, limit: 1 };
        let found = async {
            while !self.connector.0.lock().expect("no thread panicked").contains(address) {
                let _nobody =
                    self.replicator.forward(id, None, RpcRequest::Read(query.clone())).await;
                tokio::task::yield_now().await;
            }
        };
        let waited = tokio::time::timeout(TIMEOUT, found).await;
        assert!(waited.is_ok(), "node {id} was not looked for at {address}");
    }
}

fn member(address: &str) -> Member {
    Member { peer_address: address.to_owned(), ..Member::default() }
}

pub(super) fn log_id(index: u64) -> LogId {
    LogId::new(LeaderId::new_committed(1, 2), index)
}

/// Builds an append from leader 2 with a membership of nodes 1 to 3. Node 3 has the address
/// `third`.
pub(super) fn membership_append(index: u64, third: &str) -> AppendEntriesRequest<TypeConfig> {
    let nodes = BTreeMap::from([(1, member("p1:1")), (2, member("p2:1")), (3, member(third))]);
    let voters = vec![BTreeSet::from([1, 2, 3])];
    let membership = Membership::new(voters, nodes).expect("the membership is valid");
    let payload = EntryPayload::Membership(membership);
    AppendEntriesRequest {
        vote: Vote::new_committed(1, 2),
        prev_log_id: index.checked_sub(1).map(log_id),
        entries: vec![LogEntry { log_id: log_id(index), payload }],
        leader_commit: None,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_dials_members_from_its_log() {
    let disk = Disk::new();
    // This node must not campaign, because openraft would then pass all voters to the transport.
    let node = Node::start(&disk, NEVER_MS).await;
    let response = node.raft.append_entries(membership_append(0, "p3:1")).await;
    assert!(response.expect("Raft runs").is_ok());
    node.await_dial(2, "p2:1").await;
    node.await_dial(3, "p3:1").await;
    let response = node.raft.append_entries(membership_append(1, "moved:1")).await;
    assert!(response.expect("Raft runs").is_ok());
    node.await_dial(3, "moved:1").await;
    node.stop().await;

    // After a restart the node reads the members from its own log.
    let node = Node::start(&disk, NEVER_MS).await;
    node.await_dial(3, "moved:1").await;
    node.stop().await;
}

impl Node {
    /// Starts a single-node cluster and waits until it serves.
    pub(crate) async fn alone(disk: &Disk) -> Self {
        let node = Self::start(disk, 100).await;
        let members = BTreeMap::from([(1, member("p1:1"))]);
        node.raft.initialize(members).await.expect("the cluster initializes");
        let mut leadership = node.replicator.leadership();
        let serving = leadership.wait_for(|now| now.serving_here);
        tokio::time::timeout(TIMEOUT, serving)
            .await
            .expect("a leader is elected")
            .expect("Raft runs");
        node
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deposed_leader_has_staleness_bound() {
    let disk = Disk::new();
    let node = Node::alone(&disk).await;
    let has_beaten = async {
        while node.replicator.beacon_age().is_none() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, has_beaten).await.expect("the leader records its own beacon");
    let response = node.raft.append_entries(AppendEntriesRequest {
        vote: Vote::new_committed(9, 2),
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    });
    assert!(response.await.expect("Raft runs").is_ok());
    let mut leadership = node.replicator.leadership();
    let follows = leadership.wait_for(|now| !now.serving_here);
    tokio::time::timeout(TIMEOUT, follows)
        .await
        .expect("the node follows in time")
        .expect("Raft runs");
    assert!(node.replicator.staleness().is_some_and(|age| age < TIMEOUT));
    node.stop().await;
}

/// Leaves one unit of tokio's cooperative budget. The current task can then complete one more wait,
/// and yields at the next one.
async fn leave_budget_for_one_wait() {
    tokio::task::yield_now().await;
    let mut budget = 0;
    while coop::has_budget_remaining() {
        coop::consume_budget().await;
        budget += 1;
    }
    tokio::task::yield_now().await;
    for _ in 1..budget {
        coop::consume_budget().await;
    }
}

/// A second vote sync starts during the pause after the first one, and finishes while the task that
/// pauses elections is descheduled. If the pause did not end, the node would never campaign or
/// grant a pre-vote.
#[tokio::test(flavor = "multi_thread")]
async fn elections_resume_if_vote_sync_finishes_while_task_is_descheduled() {
    let disk = Disk::new();
    let mut node = Node::start(&disk, NEVER_MS).await;
    // Stop the background loops, so that the test controls the flag and polls the loop itself.
    let running = std::mem::replace(&mut node.running, tokio::spawn(async {}));
    running.abort();
    let _cancelled = running.await;
    let (is_saving, receiver) = watch::channel(true);
    Arc::get_mut(&mut node.replicator).expect("no other owner").is_saving_vote = receiver;
    let replicator = Arc::clone(&node.replicator);
    let is_paused = || replicator.peers.local.are_elections_paused.load(Ordering::Relaxed);
    let mut pausing = replicator.pause_elections_during_vote_syncs().boxed();

    assert!((&mut pausing).now_or_never().is_none());
    assert!(is_paused());
    tokio::time::sleep(Duration::from_millis(100)).await;
    is_saving.send_replace(false);
    assert!((&mut pausing).now_or_never().is_none());

    // The loop sees the second sync start, and yields before it can read the flag again.
    is_saving.send_replace(true);
    leave_budget_for_one_wait().await;
    assert!((&mut pausing).now_or_never().is_none());
    is_saving.send_replace(false);

    let resumed = async {
        while is_paused() {
            let _elapsed = tokio::time::timeout(Duration::from_millis(10), &mut pausing).await;
        }
    };
    tokio::time::timeout(TIMEOUT, resumed).await.expect("elections resume");
    node.stop().await;
}

/// If `status` borrowed the metrics in the wrong order, Raft would deadlock within a second.
#[tokio::test(flavor = "multi_thread")]
async fn status_reads_do_not_deadlock_raft() {
    let disk = Disk::new();
    let node = Node::alone(&disk).await;
    // A single voter would skip reading the quorum age.
    node.replicator.is_only_voter.store(false, Ordering::Release);
    let replicator = Arc::clone(&node.replicator);
    let reader = std::thread::spawn(move || {
        for _ in 0..50_000 {
            assert_eq!(replicator.status().node_id, 1);
        }
    });
    while !reader.is_finished() {
        let proposal = node.replicator.propose(Operation::Advance.into());
        let _done_or_rejected =
            tokio::time::timeout(TIMEOUT, proposal).await.expect("the node follows in time");
    }
    reader.join().expect("the thread succeeds");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicator_stops_serving_after_raft_shutdown() {
    let disk = Disk::new();
    let mut node = Node::alone(&disk).await;
    assert_eq!(node.replicator.propose(Operation::Advance.into()).await, Ok(Outcome::Done));
    node.raft.shutdown().await.expect("Raft stops");
    let ended = tokio::time::timeout(TIMEOUT, &mut node.running).await;
    ended.expect("run returns").expect("the task succeeds");
    let now = *node.replicator.leadership().borrow();
    assert_eq!((now.leader_id, now.serving_here), (None, false));
    let rejected = node.replicator.propose(Operation::Advance.into()).await;
    assert_eq!(rejected, Err(ProposeError::NotLeader(None)));
    node.machine.close(Duration::MAX);
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_contains_all_acknowledged_writes() {
    let disk = Disk::new();
    let node = Node::alone(&disk).await;
    let ids = Box::new(random_u128);
    let replicator = Arc::clone(&node.replicator);
    let service = Service::new(replicator, Arc::new(NoopObserver), ids, Options::default());
    let mut before = 0;
    for _ in 0..3 {
        // From the second round on there is an older snapshot.
        assert_eq!(node.replicator.propose(Operation::Advance.into()).await, Ok(Outcome::Done));
        let acknowledged = node.replicator.status().applied_index;
        assert!(acknowledged > before);
        let backup = tokio::time::timeout(
            TIMEOUT,
            service.backup(&oarlock_service::request::RequestContext::default()),
        )
        .await
        .expect("the node follows in time");
        before = backup.expect("the backup is taken").applied_index;
        assert!(before >= acknowledged, "{before} of {acknowledged}");
    }
    drop(service);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_replaces_truncated_snapshot() {
    let disk = Disk::new();
    let node = Node::alone(&disk).await;
    let applied_index = node.replicator.status().applied_index;
    node.replicator.backup(applied_index).await.expect("a first backup");
    for entry in std::fs::read_dir(disk.dir.path().join("snapshots")).expect("a listing") {
        std::fs::write(entry.expect("a snapshot exists").path(), b"short").expect("no I/O error");
    }

    let backup = node.replicator.backup(applied_index).await.expect("a second backup");
    let mut bytes = vec![0; usize::try_from(backup.bytes).expect("the number fits")];
    (backup.read_at)(&mut bytes, 0).expect("the backup is complete");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_not_transferred_to_unresponsive_voter() {
    let disk = Disk::new();
    let node = Node::alone(&disk).await;
    let learner = openraft::ChangeMembers::AddNodes([(2, member("p2:1"))].into());
    node.raft.change_membership(learner, false).await.expect("node 2 becomes a learner");
    let raft = node.raft.clone();
    // The change never commits, because the second voter does not respond, but it takes effect
    // immediately.
    let voter = openraft::ChangeMembers::AddVoterIds([2].into());
    let waits = tokio::spawn(async move { raft.change_membership(voter, false).await.is_ok() });
    let is_voter = async {
        while !node.replicator.status().members.iter().any(|member| member.id == 2 && member.voter)
        {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, is_voter).await.expect("node 2 becomes a voter");
    for to in [None, Some(2)] {
        assert_eq!(
            node.replicator.transfer_leader(to).await,
            Ok(TransferResult::Unresponsive),
            "{to:?}"
        );
    }
    assert_eq!(node.replicator.transfer_leader(Some(3)).await, Ok(TransferResult::NoSuchVoter));
    waits.abort();
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejection_shuts_down_raft_immediately() {
    let disk = Disk::new();
    let mut node = Node::alone(&disk).await;
    let (local, stop) = (LocalNode::new(1, Vec::new(), None), CancellationToken::new());
    let raft = node.raft.clone();
    let rejected = peer_check::stop_if_rejected(Arc::clone(&local), raft, stop.clone());
    let rejected = tokio::spawn(rejected);
    local.reject("its disk went back to an earlier state: …");
    tokio::time::timeout(TIMEOUT, rejected)
        .await
        .expect("the node follows in time")
        .expect("the task succeeds");
    assert!(stop.is_cancelled(), "the rest of the node stops, too");
    let ended = tokio::time::timeout(TIMEOUT, &mut node.running).await;
    ended.expect("nothing votes or acknowledges any more").expect("the task succeeds");
    node.machine.close(Duration::MAX);
}

#[test]
fn only_committed_own_vote_means_leadership() {
    let leads = |vote| own_leader_id(&vote, 1).map(|id| id.term);
    assert_eq!(leads(Vote::new_committed(3, 1)), Some(3));
    assert_eq!(leads(Vote::new(3, 1)), None, "a candidate does not lead");
    assert_eq!(leads(Vote::new_committed(3, 2)), None, "another node leads");
}
