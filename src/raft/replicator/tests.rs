//! Tests of the replicator over a real Raft of one node. The tests act as its peers.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use futures_util::FutureExt;
use oarlock_service::call::Query;
use oarlock_service::observer::Silent;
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
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::birth::random_u128;
use crate::clock;
use crate::presence;
use crate::settings::{self, Timing};
use crate::transport::NetworkFactory;
use crate::transport::local::Local;
use crate::transport::stream::{Connector, Stream};

type LeaderId = <TypeConfig as openraft::RaftTypeConfig>::LeaderId;

const CLUSTER: u128 = 7;

/// Longer than anything here takes, on any machine.
const PATIENCE: Duration = Duration::from_secs(10);

/// Longer than any test.
const NEVER_MS: u64 = 600_000;

/// Refuses every connection, and records the addresses.
#[derive(Default)]
struct Nobody(Mutex<BTreeSet<String>>);

impl Connector for Nobody {
    fn connect(
        &self,
        _to: NodeId,
        address: String,
    ) -> futures_util::future::BoxFuture<'static, io::Result<Stream>> {
        self.0.lock().expect("unpoisoned").insert(address);
        std::future::ready(Err(io::ErrorKind::ConnectionRefused.into())).boxed()
    }
}

/// The disk of a node, which outlives it.
pub(crate) struct Disk {
    log: MemoryFiles,
    dir: tempfile::TempDir,
}

impl Disk {
    pub(crate) fn new() -> Self {
        Self { log: MemoryFiles::new(), dir: tempfile::tempdir().expect("directory") }
    }
}

/// The node under test, with id 1.
pub(crate) struct Node {
    pub(crate) raft: RaftHandle,
    pub(crate) machine: MachineHandle,
    pub(crate) replicator: Arc<RaftReplicator>,
    asked: Arc<Nobody>,
    pub(crate) running: JoinHandle<()>,
}

impl Node {
    /// `patience_ms` is the shortest election timeout.
    pub(crate) async fn start(disk: &Disk, patience_ms: u64) -> Self {
        let log = LogStore::open(
            Arc::new(disk.log.clone()),
            LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() },
            Box::new(|_, _| {}),
            Arc::new(|why| panic!("{why}")),
        )
        .expect("a log");
        let options = options::Options::new(disk.dir.path().to_owned(), CLUSTER);
        let last_purged = log.bounds().1;
        let snapshots = recovery::open_snapshots(&options, last_purged).expect("snapshots");
        let facts = LogFacts { has: &|id| log.has(id), last_purged };
        let fatal = Arc::new(|why: &str| panic!("{why}"));
        let (state, machine) = recovery::open(&options, snapshots, &facts, fatal).expect("a state");
        let asked = Arc::new(Nobody::default());
        let identity = Identity { cluster_id: CLUSTER, node_id: 1, ..Identity::default() };
        let local = Local::new(1, vec![(1, "p1:1".to_owned())], Some(identity));
        let peers = Peers::new(local, Arc::clone(&asked) as Arc<dyn Connector>);
        let timing = Timing {
            heartbeat_interval_ms: 50,
            election_timeout_min_ms: patience_ms,
            election_timeout_max_ms: 2 * patience_ms,
        };
        let network = NetworkFactory::new(Arc::clone(&peers), log.newest());
        let log_bytes = log.bytes();
        let is_saving_vote = log.is_saving_vote();
        let raft = settings::build(1, 7, timing, 1_000, network, log, state).await.expect("Raft");
        let replicator = RaftReplicator::new(Parts {
            raft: raft.clone(),
            machine: machine.clone(),
            peers,
            is_saving_vote,
            heartbeat_interval: Duration::from_millis(timing.heartbeat_interval_ms),
            election_timeout_min: Duration::from_millis(timing.election_timeout_min_ms),
            election_timeout_max: Duration::from_millis(timing.election_timeout_max_ms),
            disk_is_low: Box::new(|| false),
            wall_ms: clock::wall_ms,
            observe_commit: Box::new(|_, _| {}),
        });
        settings::run(&raft, 7, machine.snapshots(), log_bytes).await;
        let running = tokio::spawn(Arc::clone(&replicator).run());
        Self { raft, machine, replicator, asked, running }
    }

    /// Stops Raft first, then the replicator and the machine, as a node does.
    pub(crate) async fn stop(self) {
        self.raft.shutdown().await.expect("Raft stops");
        self.running.abort();
        let _cancelled = self.running.await;
        self.machine.close(Duration::MAX);
    }

    /// Waits until the node tries to reach node `id` at `address`.
    async fn finds(&self, id: NodeId, address: &str) {
        let query = Query::Locks { prefix: String::new(), after: None, limit: 1 };
        let found = async {
            while !self.asked.0.lock().expect("unpoisoned").contains(address) {
                let _nobody = self.replicator.forward(id, None, Call::Read(query.clone())).await;
                tokio::task::yield_now().await;
            }
        };
        let waited = tokio::time::timeout(PATIENCE, found).await;
        assert!(waited.is_ok(), "node {id} was not looked for at {address}");
    }
}

fn member(address: &str) -> Member {
    Member { peer_address: address.to_owned(), ..Member::default() }
}

fn log_id(index: u64) -> LogId {
    LogId::new(LeaderId::new_committed(1, 2), index)
}

/// Returns a request of node 2, the leader: an entry with the members 1 to 3, the last at `third`.
fn told_members(index: u64, third: &str) -> AppendEntriesRequest<TypeConfig> {
    let nodes = BTreeMap::from([(1, member("p1:1")), (2, member("p2:1")), (3, member(third))]);
    let voters = vec![BTreeSet::from([1, 2, 3])];
    let membership = Membership::new(voters, nodes).expect("a membership");
    let payload = EntryPayload::Membership(membership);
    AppendEntriesRequest {
        vote: Vote::new_committed(1, 2),
        prev_log_id: index.checked_sub(1).map(log_id),
        entries: vec![LogEntry { log_id: log_id(index), payload }],
        leader_commit: None,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_finds_the_members_of_which_the_log_tells() {
    let disk = Disk::new();
    // This node never stands for election, because openraft would then pass all voters to the
    // transport.
    let node = Node::start(&disk, NEVER_MS).await;
    let answer = node.raft.append_entries(told_members(0, "p3:1")).await;
    assert!(answer.expect("Raft runs").is_success());
    node.finds(2, "p2:1").await;
    node.finds(3, "p3:1").await;
    let answer = node.raft.append_entries(told_members(1, "moved:1")).await;
    assert!(answer.expect("Raft runs").is_success());
    node.finds(3, "moved:1").await;
    node.stop().await;

    // After a restart the node knows the members from its own log.
    let node = Node::start(&disk, NEVER_MS).await;
    node.finds(3, "moved:1").await;
    node.stop().await;
}

impl Node {
    /// Starts a cluster of this node alone.
    pub(crate) async fn alone(disk: &Disk) -> Self {
        let node = Self::start(disk, 100).await;
        let members = BTreeMap::from([(1, member("p1:1"))]);
        node.raft.initialize(members).await.expect("a cluster");
        let mut leadership = node.replicator.leadership();
        let serving = leadership.wait_for(|now| now.serving_here);
        tokio::time::timeout(PATIENCE, serving).await.expect("it leads").expect("it runs");
        node
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_steps_down_knows_the_age_of_its_state() {
    let disk = Disk::new();
    let node = Node::alone(&disk).await;
    let has_beaten = async {
        while node.replicator.beacon_age().is_none() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(PATIENCE, has_beaten).await.expect("it hears itself");
    let answer = node.raft.append_entries(AppendEntriesRequest {
        vote: Vote::new_committed(9, 2),
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    });
    assert!(answer.await.expect("Raft runs").is_success());
    let mut leadership = node.replicator.leadership();
    let follows = leadership.wait_for(|now| !now.serving_here);
    tokio::time::timeout(PATIENCE, follows).await.expect("in time").expect("it runs");
    assert!(node.replicator.staleness().is_some_and(|age| age < PATIENCE));
    node.stop().await;
}

/// If `status` borrowed the metrics in the wrong order, Raft would deadlock within a second.
#[tokio::test(flavor = "multi_thread")]
async fn looks_at_the_status_never_hold_up_raft() {
    let disk = Disk::new();
    let node = Node::alone(&disk).await;
    // A node that is alone does not read the age of its quorum.
    node.replicator.alone.store(false, Ordering::Release);
    let replicator = Arc::clone(&node.replicator);
    let looks = std::thread::spawn(move || {
        for _ in 0..50_000 {
            assert_eq!(replicator.status().node_id, 1);
        }
    });
    while !looks.is_finished() {
        let answered = node.replicator.propose(Command::Advance);
        let _done_or_refused = tokio::time::timeout(PATIENCE, answered).await.expect("in time");
    }
    looks.join().expect("no panic");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_raft_stopped_serves_no_more_and_says_so() {
    let disk = Disk::new();
    let mut node = Node::alone(&disk).await;
    assert_eq!(node.replicator.propose(Command::Advance).await, Ok(Outcome::Done));
    node.raft.shutdown().await.expect("Raft stops");
    let ended = tokio::time::timeout(PATIENCE, &mut node.running).await;
    ended.expect("run returns").expect("without a panic");
    let now = *node.replicator.leadership().borrow();
    assert_eq!((now.leader_id, now.serving_here), (None, false));
    let refused = node.replicator.propose(Command::Advance).await;
    assert_eq!(refused, Err(ProposeError::NotLeader(None)));
    node.machine.close(Duration::MAX);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_has_every_write_that_was_acknowledged_before_it() {
    let disk = Disk::new();
    let node = Node::alone(&disk).await;
    let ids = Box::new(random_u128);
    let replicator = Arc::clone(&node.replicator);
    let service = Service::new(replicator, Arc::new(Silent), ids, Options::default());
    let mut before = 0;
    for _ in 0..3 {
        // From the second round on there is an older snapshot.
        assert_eq!(node.replicator.propose(Command::Advance).await, Ok(Outcome::Done));
        let acknowledged = node.replicator.status().applied_index;
        assert!(acknowledged > before);
        let backup = tokio::time::timeout(
            PATIENCE,
            service.backup(&oarlock_service::request::Request::default()),
        )
        .await
        .expect("in time");
        before = backup.expect("a copy").applied_index;
        assert!(before >= acknowledged, "{before} of {acknowledged}");
    }
    drop(service);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_without_a_target_is_given_to_nobody_who_is_not_heard_from() {
    let disk = Disk::new();
    let node = Node::alone(&disk).await;
    let learner = openraft::ChangeMembers::AddNodes([(2, member("p2:1"))].into());
    node.raft.change_membership(learner, false).await.expect("it is a learner");
    let raft = node.raft.clone();
    // The change is never committed, because the second voter never responds, but it counts at
    // once.
    let voter = openraft::ChangeMembers::AddVoterIds([2].into());
    let waits = tokio::spawn(async move { raft.change_membership(voter, false).await.is_ok() });
    let is_voter = async {
        while !node.replicator.status().members.iter().any(|it| it.id == 2 && it.voter) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(PATIENCE, is_voter).await.expect("it votes");
    for to in [None, Some(2)] {
        assert_eq!(node.replicator.transfer_leader(to).await, Ok(Transfer::Unresponsive), "{to:?}");
    }
    assert_eq!(node.replicator.transfer_leader(Some(3)).await, Ok(Transfer::NoSuchVoter));
    waits.abort();
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn raft_of_a_node_that_is_refused_ends_before_the_rest_of_it() {
    let disk = Disk::new();
    let mut node = Node::alone(&disk).await;
    let (local, stop) = (Local::new(1, Vec::new(), None), CancellationToken::new());
    let raft = node.raft.clone();
    let refused = presence::stop_if_refused(Arc::clone(&local), raft, stop.clone());
    let refused = tokio::spawn(refused);
    local.reject("its disk went back to an earlier state: …");
    tokio::time::timeout(PATIENCE, refused).await.expect("in time").expect("no panic");
    assert!(stop.is_cancelled(), "the rest of the node stops, too");
    let ended = tokio::time::timeout(PATIENCE, &mut node.running).await;
    ended.expect("nothing votes or acknowledges any more").expect("no panic");
    node.machine.close(Duration::MAX);
}

#[test]
fn only_a_committed_vote_for_this_node_means_that_it_leads() {
    let leads = |vote| leads_by(&vote, 1).map(|id| id.term);
    assert_eq!(leads(Vote::new_committed(3, 1)), Some(3));
    assert_eq!(leads(Vote::new(3, 1)), None, "a candidate does not lead");
    assert_eq!(leads(Vote::new_committed(3, 2)), None, "another one does");
}
