//! One simulated node: the components that `src/node/server.rs` assembles, on the simulated network
//! and disk. Each node has its own runtime, whose clock the simulation advances. Dropping the
//! runtime kills the process, and not advancing it pauses the process.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use oarlock_core::command::{Command, RecordPrecondition};
use oarlock_core::ids::{LeaseId, RecordKey, RecordValue};
use oarlock_raft::replicator::{RaftReplicator, ReplicatorParams};
use oarlock_raft::settings::{self, Timing};
use oarlock_raft::startup::peer_check;
use oarlock_raft::transport::local_node::LocalNode;
use oarlock_raft::transport::raft_peer::LocalRaft;
use oarlock_raft::transport::server::{self, Handlers};
use oarlock_raft::transport::{NetworkFactory, Peers};
use oarlock_service::replicator::{ReplicationCallbacks, Replicator};
use oarlock_service::rpc::messages::{KnownMember, RpcRequest};
use oarlock_service::telemetry::observer::NoopObserver;
use oarlock_service::{Options, Service};
use oarlock_storage::blocking::work_in_place;
use oarlock_storage::identity::Identity;
use oarlock_storage::incarnation::IncarnationLog;
use oarlock_storage::log::manual_writer;
use oarlock_storage::log::manual_writer::ManualLogWriter;
use oarlock_storage::log::{Fatal, LogOptions, LogStore, SyncWaitFn};
use oarlock_storage::rejection;
use oarlock_storage::state_machine::recovery::LogFacts;
use oarlock_storage::state_machine::{MachineHandle, StateMachine};
use oarlock_storage::testing::manual_flusher::{self, ManualFlusher};
use oarlock_storage::types::{Member, Vote};
use openraft::async_runtime::WatchReceiver;
use openraft::storage::RaftLogReader;
use tokio::runtime::{Builder, Handle, RngSeed, Runtime};

use crate::disk::SimDisk;
use crate::fault_coverage::{FaultCoverage, HEALING};
use crate::net::Net;
use crate::oracle::{Oracle, sum_of};
use crate::random::Random;
use crate::trace::{Trace, lock};

pub(crate) const CLUSTER_ID: u128 = 0x0a71;
/// The maximum election timeout, which is also the leader lease.
pub(crate) const ELECTION_MAX_MS: u64 = 1_000;

/// The values of the sample configuration.
const TIMING: Timing = Timing {
    heartbeat_interval_ms: 100,
    election_timeout_min_ms: 500,
    election_timeout_max_ms: ELECTION_MAX_MS,
};

/// What all nodes share.
#[derive(Clone)]
pub(crate) struct Common {
    pub(crate) members: Vec<u64>,
    pub(crate) net: Net,
    pub(crate) trace: Trace,
    pub(crate) oracle: Arc<Mutex<Oracle>>,
    pub(crate) coverage: FaultCoverage,
    /// Lease ids of forwarded acquires, to detect duplicate forwards. A client's retry has a new
    /// lease id; a node's retry does not.
    pub(crate) forwarded: Arc<Mutex<BTreeSet<LeaseId>>>,
    pub(crate) snapshot_log_entries: u64,
    pub(crate) segment_bytes: u64,
    /// Overrides of the feature level that nodes advertise, by node id.
    pub(crate) builds: Arc<Mutex<BTreeMap<u64, u16>>>,
}

/// The identity and configuration with which a node starts.
pub(crate) struct StartConfig {
    pub(crate) identity: Identity,
    /// Number in its peer address.
    pub(crate) place: u64,
    /// The members in its configuration, each with its peer address.
    pub(crate) listed: Vec<(u64, String)>,
    /// Whether it initialises the cluster, unless that was done before.
    pub(crate) begins: bool,
}

impl StartConfig {
    /// The configuration of a member at its default address, in a cluster that skips bootstrap.
    pub(crate) fn of(id: u64, common: &Common) -> Self {
        Self {
            identity: identity(id, common),
            place: id,
            listed: common.members.iter().map(|id| (*id, member(*id).peer_address)).collect(),
            begins: common.members.first() == Some(&id),
        }
    }
}

/// The disks of a host, which outlive its process.
pub(crate) struct Machine {
    pub(crate) log: SimDisk,
    pub(crate) snapshots: SimDisk,
    pub(crate) views: SimDisk,
    /// The fault that leaves only the reserve free, or [`HEALING`].
    pub(crate) low_of: Arc<AtomicUsize>,
}

impl Machine {
    pub(crate) fn new(id: u64, common: &Common) -> Self {
        let disk = |id| SimDisk::new(id, common.trace.clone(), common.coverage.clone());
        let (log, snapshots, views) = (disk(id), disk(id + 100), disk(id + 200));
        Self { log, snapshots, views, low_of: Arc::default() }
    }

    /// Returns another machine with a copy of the disks.
    pub(crate) fn copied(&self, id: u64) -> Self {
        Self {
            log: self.log.copied(id),
            snapshots: self.snapshots.copied(id + 100),
            views: self.views.copied(id + 200),
            low_of: Arc::default(),
        }
    }

    pub(crate) fn has_room(&self) -> bool {
        self.low_of.load(Ordering::Relaxed) == HEALING
    }
}

/// A running process.
pub(crate) struct Process {
    // Dropped first, because its tasks use the fields below.
    runtime: Runtime,
    pub(crate) service: Arc<Service<RaftReplicator>>,
    pub(crate) replicator: Arc<RaftReplicator>,
    pub(crate) local: Arc<LocalNode>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) machine: MachineHandle,
    pub(crate) writer: ManualLogWriter,
    /// Waits until the log writer has synced.
    pub(crate) synced: SyncWaitFn,
    pub(crate) flusher: ManualFlusher,
    /// The vote on its disk at the start.
    pub(crate) vote_at_start: Option<Vote>,
    /// The reason why the process exited.
    pub(crate) fatal: Arc<Mutex<Option<String>>>,
}

/// Creates a single-threaded runtime with a paused clock, whose random choices all derive from the
/// seed.
pub(crate) fn runtime(random: &mut Random) -> Runtime {
    work_in_place();
    let seed = RngSeed::from_bytes(&random.next().to_le_bytes());
    let mut builder = Builder::new_current_thread();
    builder.enable_time().start_paused(true).rng_seed(seed);
    builder.build().expect("a runtime")
}

/// A constant: no decision depends on the wall clock.
fn wall_ms() -> u64 {
    1_800_000_000_000
}

fn member(id: u64) -> Member {
    Member {
        peer_address: format!("node-{id}:1"),
        api_address: format!("node-{id}:2"),
        instance_id: 0x1000 + u128::from(id),
    }
}

/// The member record of a joining host.
pub(crate) fn known_member(node_id: u64) -> KnownMember {
    let Member { peer_address, api_address, instance_id } = member(node_id);
    KnownMember { node_id, peer_address, api_address, instance_id }
}

/// The identity file of an initial member, or of a node that has joined.
fn identity(node_id: u64, common: &Common) -> Identity {
    let others = common.members.iter().filter(|id| **id != node_id);
    let members = others.chain([&node_id]).map(|id| (*id, member(*id))).collect();
    Identity { cluster_id: CLUSTER_ID, node_id, members, joined: true, ..Identity::default() }
}

impl Process {
    /// Starts a process from the machine's disks.
    pub(crate) fn start_at(
        home: StartConfig,
        common: &Common,
        hardware: &Machine,
        mut random: Random,
    ) -> io::Result<Self> {
        if let Some(why) = rejection::load(&hardware.log)? {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
        }
        let runtime = runtime(&mut random);
        let fatal: Arc<Mutex<Option<String>>> = Arc::default();
        let noted = Arc::clone(&fatal);
        let end: Fatal = Arc::new(move |why: &str| {
            lock(&noted).get_or_insert_with(|| why.to_owned());
        });
        let options = LogOptions { segment_bytes: common.segment_bytes, cache_bytes: 16 * 1024 };
        let files = Arc::new(hardware.log.clone());
        let (mut log, writer) = manual_writer::open(files, options, Arc::clone(&end))?;
        let (vote_at_start, synced) = (runtime.block_on(log.read_vote())?, log.synced());
        let cluster_id = home.identity.cluster_id;
        let snapshots = Arc::new(hardware.snapshots.clone());
        let views = Arc::new(hardware.views.clone());
        let facts = LogFacts { has: &|id| log.has(id), last_purged: log.bounds().1 };
        let (state, machine, flusher) =
            manual_flusher::open(snapshots, views, cluster_id, &facts, end)?;
        let starts = IncarnationLog::begin(&hardware.log, random.next())?;
        let low = Arc::clone(&hardware.low_of);
        let plan = Plan { home, common, low, ended: &fatal, starts };
        let parts = (log, state, machine.clone());
        let assembled = runtime.block_on(plan.assemble(parts, &mut random))?;
        let NodeParts { service, replicator, peers } = assembled;
        let disk = hardware.log.clone();
        // The simulated disk may be full or without power.
        peers.local.rejection.set_store(move |why| drop(rejection::save(&disk, why)));
        Ok(Self {
            runtime,
            service,
            replicator,
            local: Arc::clone(&peers.local),
            peers,
            machine,
            writer,
            synced,
            flusher,
            vote_at_start,
            fatal,
        })
    }

    /// Advances the node's clock by `ms` and runs all tasks that become ready.
    pub(crate) fn tick(&self, ms: u64) {
        self.runtime.block_on(async { tokio::time::sleep(Duration::from_millis(ms)).await });
    }

    /// Advances the clock without running tasks in between, as after a process pause.
    pub(crate) fn skip(&self, ms: u64) {
        self.runtime.block_on(async { tokio::time::advance(Duration::from_millis(ms)).await });
    }

    /// Starts a leadership transfer, even if the target has just crashed.
    pub(crate) fn hand_over(&self, to: u64) {
        let replicator = Arc::clone(&self.replicator);
        self.runtime.spawn(async move { replicator.trigger_transfer(to).await.is_ok() });
    }

    pub(crate) fn handle(&self) -> Handle {
        self.runtime.handle().clone()
    }

    pub(crate) fn serves(&self) -> bool {
        self.replicator.leadership().borrow().serving_here
    }

    /// Proposes a command that changes no lock.
    pub(crate) fn propose(&self) {
        let replicator = Arc::clone(&self.replicator);
        self.runtime.spawn(async move { replicator.propose(Command::Advance).await.is_ok() });
    }

    /// Proposes a command that does not fit into one packet.
    pub(crate) fn propose_large(&self) {
        let key = RecordKey::new("large").expect("a key");
        let value = Some(RecordValue::new(&[b'x'; 2_000]).expect("a value"));
        let command = Command::PutRecord { key, value, expected: RecordPrecondition::Anything };
        let replicator = Arc::clone(&self.replicator);
        self.runtime.spawn(async move { replicator.propose(command).await.is_ok() });
    }

    /// Lease time now. Only a serving leader's lease clock runs.
    pub(crate) fn lease_now_us(&self) -> u64 {
        let _inside = self.runtime.enter();
        self.replicator.lease_now().0
    }

    /// The reason why a peer permanently rejected this node, if one did.
    pub(crate) fn refusal(&self) -> Option<String> {
        self.local.rejection.reason()
    }

    /// Returns the members for which this node has detected a clone.
    pub(crate) fn conflicting_peers(&self) -> Vec<u64> {
        let _inside = self.runtime.enter();
        self.local.admission.conflicting_peers()
    }

    /// Whether a peer reported that the node is no longer a member.
    pub(crate) fn was_removed(&self) -> bool {
        self.refusal().is_some_and(|why| why.contains("was removed"))
    }

    /// The node's voter sets: two during a joint configuration, otherwise one.
    pub(crate) fn voters(&self) -> Vec<BTreeSet<u64>> {
        let metrics = self.replicator.raft().server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().get_joint_config().clone()
    }

    /// If the node has a snapshot newer than `seen`, checks it and the state machine against the
    /// oracle. Returns the index of the latest snapshot checked.
    pub(crate) fn compare_snapshot(&self, id: u64, seen: u64, common: &Common) -> u64 {
        let Some(file) = self.machine.snapshots().current() else { return seen };
        let index = file.meta().last_log_id.map_or(0, |id| id.index);
        if index <= seen {
            return seen;
        }
        let mut oracle = lock(&common.oracle);
        match file.rows().and_then(Iterator::collect::<io::Result<Vec<_>>>) {
            Ok(rows) => oracle.compare(id, index, sum_of(rows), "snapshot"),
            Err(error) => oracle.report_violation(format!("snapshot: of node {id}: {error}")),
        }
        oracle.check_full_state(id, self.applied_index(), &self.machine);
        common.coverage.reach("a snapshot compared with the log");
        index
    }

    pub(crate) fn applied_index(&self) -> u64 {
        self.machine.with_position(|_, position| position.last_log_id.map_or(0, |id| id.index))
    }
}

/// The running parts of a node.
struct NodeParts {
    service: Arc<Service<RaftReplicator>>,
    replicator: Arc<RaftReplicator>,
    peers: Arc<Peers>,
}

/// Inputs of [`Plan::assemble`].
struct Plan<'a> {
    home: StartConfig,
    common: &'a Common,
    low: Arc<AtomicUsize>,
    ended: &'a Arc<Mutex<Option<String>>>,
    starts: IncarnationLog,
}

impl Plan<'_> {
    async fn assemble(
        self,
        (log, state, machine): (LogStore, StateMachine, MachineHandle),
        random: &mut Random,
    ) -> io::Result<NodeParts> {
        let (StartConfig { identity, place, listed, begins }, common) = (self.home, self.common);
        let (id, members) = (identity.node_id, identity.members.clone());
        let local = LocalNode::new(id, listed, Some(identity));
        if let Some(level) = lock(&common.builds).get(&id) {
            local.levels.pretend(*level);
        }
        let peers = Peers::new(Arc::clone(&local), common.net.connector(place));
        let seed = random.next();
        peer_check::register_disk(&log, Some(machine.snapshots()), &local, self.starts);
        let (observer, log_bytes) = (log.observer(), log.bytes());
        let is_saving_vote = log.is_saving_vote();
        let handlers = Arc::new(Handlers::default());
        let inbound = (Arc::clone(&local), Arc::clone(&handlers));
        tokio::spawn(server::listen(common.net.listen(place), inbound.0, inbound.1));
        let network = NetworkFactory::new(Arc::clone(&peers), log.newest());
        let every = common.snapshot_log_entries;
        let raft = settings::build(id, seed, TIMING, every, network, log, state).await;
        let raft = raft.map_err(io::Error::other)?;
        let (low, coverage) = (self.low, common.coverage.clone());
        let disk_is_low = move || {
            let fault = low.load(Ordering::Relaxed);
            coverage.mark_triggered(fault);
            fault != HEALING
        };
        let replicator = RaftReplicator::new(ReplicatorParams {
            raft: raft.clone(),
            machine: machine.clone(),
            peers: Arc::clone(&peers),
            is_saving_vote,
            heartbeat_interval: Duration::from_millis(TIMING.heartbeat_interval_ms),
            election_timeout_min: Duration::from_millis(TIMING.election_timeout_min_ms),
            election_timeout_max: Duration::from_millis(ELECTION_MAX_MS),
            disk_is_low: Box::new(disk_is_low),
            wall_ms,
            observe_commit: Box::new(|_, _| {}),
        });
        let ids = Mutex::new(random.fork());
        let ids = Box::new(move || lock(&ids).next_u128());
        let options = Options::default();
        let service = Service::new(Arc::clone(&replicator), Arc::new(NoopObserver), ids, options);
        wire(id, common, &machine, &service, &replicator, &handlers);
        let _first = handlers.raft.set(Arc::new(LocalRaft::new(
            raft.clone(),
            machine.snapshots(),
            observer,
        )));
        settings::run(&raft, random.next(), machine.snapshots(), log_bytes).await;
        if begins {
            let members: BTreeMap<u64, Member> = members.into_iter().collect();
            // Rejected if the cluster was initialized before.
            tokio::spawn(async move { raft.initialize(members).await.is_ok() });
        }
        let (running, ended) = (Arc::clone(&replicator), Arc::clone(self.ended));
        tokio::spawn(async move {
            running.run().await;
            lock(&ended).get_or_insert_with(|| "Raft ended by itself".to_owned());
        });
        let expires = Arc::clone(&service);
        tokio::spawn(async move { expires.expire().await });
        Ok(NodeParts { service, replicator, peers })
    }
}

fn wire(
    id: u64,
    common: &Common,
    machine: &MachineHandle,
    service: &Arc<Service<RaftReplicator>>,
    replicator: &Arc<RaftReplicator>,
    handlers: &Handlers,
) {
    let upcalls = Arc::clone(service);
    let (oracle, looks) = (Arc::clone(&common.oracle), machine.clone());
    machine.on_events(Box::new(move |events, outcomes| {
        lock(&oracle).applied(id, &looks, &events, outcomes);
        upcalls.applied(events, outcomes);
    }));
    let upcalls = Arc::clone(service);
    let (coverage, forwarded) = (common.coverage.clone(), Arc::clone(&common.forwarded));
    let answer = move |by: Option<String>, call: RpcRequest| {
        if lease_of(&call).is_some_and(|lease| !lock(&forwarded).insert(lease)) {
            coverage.reach("a forward that arrived twice");
        }
        ReplicationCallbacks::call(&*upcalls, by, call)
    };
    let _first = handlers.call.set(Box::new(answer));
    let asks = Arc::clone(service);
    let _first = handlers.join.set(Box::new(move |join| {
        let asks = Arc::clone(&asks);
        Box::pin(async move { asks.forward_join(join).await.map_err(|error| error.to_string()) })
    }));
    let hears = Arc::clone(replicator);
    let _first = handlers.beacon.set(Box::new(move |beacon| hears.receive_beacon(beacon)));
}

/// The first lease id of an acquire request.
fn lease_of(call: &RpcRequest) -> Option<LeaseId> {
    match call {
        RpcRequest::Propose(Command::Acquire(acquire)) => Some(acquire.lease_id),
        RpcRequest::Propose(Command::AcquireMany(many)) => {
            many.claims.first().map(|it| it.lease_id)
        }
        RpcRequest::Propose(_)
        | RpcRequest::ProposeAll(_)
        | RpcRequest::Read(_)
        | RpcRequest::Position
        | RpcRequest::Alarms
        | RpcRequest::MeterReadings(_)
        | RpcRequest::WallClock
        | RpcRequest::FetchKeys(_)
        | RpcRequest::LatchedTxn { .. }
        | RpcRequest::TransferLeader(_)
        | RpcRequest::Members(_)
        | RpcRequest::StateHashes
        | RpcRequest::ClientQuery(_)
        | RpcRequest::Tokens(_)
        | RpcRequest::Schedules(_) => None,
    }
}
