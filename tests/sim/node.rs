//! One simulated process, which runs `oarlock_node::Node` on a simulated host. Each process has its
//! own runtime, whose clock the simulation advances. Dropping the runtime kills the process, and not
//! advancing it pauses the process.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use oarlock_core::command::{Command, Operation, RecordPrecondition};
use oarlock_core::ids::{RecordKey, RecordValue};
use oarlock_node::config::{Config, MemberConfig, Protocol};
use oarlock_node::{FirstStart, Node, NodeError, NodeParts, StartParams, run_on_host};
use oarlock_observe::metrics::Metrics;
use oarlock_raft::replicator::RaftReplicator;
use oarlock_raft::transport::local_node::LocalNode;
use oarlock_service::Service;
use oarlock_service::access::PresentedCredential;
use oarlock_service::identity::auth::access_token::AccessToken;
use oarlock_service::replicator::Replicator;
use oarlock_service::request::RequestContext;
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::messages::{RpcRequest, RpcResponse};
use oarlock_service::telemetry::traces::Traces;
use oarlock_storage::blocking::work_in_place;
use oarlock_storage::log::DurableState;
use oarlock_storage::log::manual_writer::ManualLogWriter;
use oarlock_storage::state_machine::MachineHandle;
use oarlock_storage::testing::manual_flusher::ManualFlusher;
use oarlock_storage::types::{LogId, Member};
use openraft::async_runtime::WatchReceiver;
use tokio::runtime::{Builder, Handle, RngSeed, Runtime};
use tokio_util::sync::CancellationToken;

use crate::clock::ProcessClock;
use crate::fault_coverage::FaultCoverage;
use crate::host::{Machine, SimHost};
use crate::net::{Net, REDIS_PORT};
use crate::oracle::{Oracle, sum_of};
use crate::random::Random;
use crate::trace::{Trace, lock};

/// The maximum election timeout, which is also the leader lease.
pub(crate) const ELECTION_MAX_MS: u64 = 1_000;

/// What all nodes share.
#[derive(Clone)]
pub(crate) struct Common {
    pub(crate) members: Vec<u64>,
    pub(crate) net: Net,
    pub(crate) trace: Trace,
    pub(crate) oracle: Arc<Mutex<Oracle>>,
    pub(crate) coverage: FaultCoverage,
    pub(crate) snapshot_log_entries: u64,
    pub(crate) segment_bytes: u64,
    /// Overrides of the feature level that nodes advertise, by node id.
    pub(crate) builds: Arc<Mutex<BTreeMap<u64, u16>>>,
    pub(crate) auth_required: bool,
}

/// Returns the break-glass token of all nodes.
pub(crate) fn admin_token() -> AccessToken {
    AccessToken::new(1, 1)
}

/// Calls the service of a node, whether or not it requires authentication.
pub(crate) async fn call_as_admin(
    service: &Service,
    request: RpcRequest,
) -> Result<RpcResponse, ServiceError> {
    let token = admin_token().to_text();
    let caller = service.identify(PresentedCredential::Token(&token), format_args!("a call"))?;
    service.call_as(&RequestContext::new(caller), request).await
}

/// The part of a node's configuration that differs between the nodes of a run.
#[derive(Clone)]
pub(crate) struct StartConfig {
    pub(crate) node_id: u64,
    /// The number in its addresses.
    pub(crate) place: u64,
    /// The members in its configuration: each node id, and the number in its addresses.
    pub(crate) listed: BTreeMap<u64, u64>,
    /// The flag `--new-cluster`, with which a bootstrap does not wait for an older cluster.
    pub(crate) new_cluster: bool,
    /// Whether the node runs from a clone or an old image of a member's disks.
    pub(crate) is_copy: bool,
    /// The setting `behaviour_level_max`; 0 for no pin.
    pub(crate) level_max: u8,
}

impl StartConfig {
    /// The configuration of a member at its default address.
    pub(crate) fn of(node_id: u64, common: &Common) -> Self {
        let listed = common.members.iter().map(|id| (*id, *id)).collect();
        Self { node_id, place: node_id, listed, new_cluster: true, is_copy: false, level_max: 0 }
    }

    fn to_config(&self, common: &Common) -> Config {
        let members = self.listed.iter().map(|(id, place)| {
            let Member { peer_address, api_address, .. } = member_at(*place);
            MemberConfig { id: *id, peer_address, api_address }
        });
        let Member { peer_address, api_address, .. } = member_at(self.place);
        Config {
            node_id: self.node_id,
            peer_address,
            api_address,
            members: members.collect(),
            election_timeout_min_ms: ELECTION_MAX_MS / 2,
            election_timeout_max_ms: ELECTION_MAX_MS,
            behaviour_level_max: self.level_max,
            snapshot_log_entries: common.snapshot_log_entries,
            insecure_bind: true,
            redis_address: format!("node-{}:{REDIS_PORT}", self.place),
            surfaces: vec![Protocol::Lockgate, Protocol::Terraform, Protocol::Tracker],
            auth_required: common.auth_required,
            ..Config::default()
        }
    }
}

/// Returns the addresses with this number, without an instance id.
pub(crate) fn member_at(place: u64) -> Member {
    let (peer_address, api_address) = (format!("node-{place}:1"), format!("node-{place}:2"));
    Member { peer_address, api_address, instance_id: 0 }
}

/// Creates a single-threaded runtime with a paused clock, whose random choices all derive from the
/// seed.
pub(crate) fn runtime(random: &mut Random) -> Runtime {
    let seed = RngSeed::from_bytes(&random.next().to_le_bytes());
    let mut builder = Builder::new_current_thread();
    builder.enable_time().start_paused(true).rng_seed(seed);
    builder.build().expect("the runtime starts")
}

/// A process, from its start until the simulation removes it.
pub(crate) struct Process {
    // Dropped first, because its tasks use the fields below.
    runtime: Runtime,
    host: Arc<SimHost>,
    /// Set when the startup has finished.
    node: Arc<OnceLock<RunningNode>>,
    stop: CancellationToken,
    /// Set when the node has shut down.
    exit: Arc<Mutex<Option<Result<(), NodeError>>>>,
    clock: Mutex<ProcessClock>,
}

/// The components of a process that has finished its startup.
pub(crate) struct RunningNode {
    pub(crate) handle: Handle,
    pub(crate) service: Arc<Service>,
    pub(crate) replicator: Arc<RaftReplicator>,
    pub(crate) local: Arc<LocalNode>,
    pub(crate) machine: MachineHandle,
}

impl Process {
    /// Starts a process on the machine's disks. It runs only while it is ticked.
    pub(crate) fn start(
        start: StartConfig,
        common: &Common,
        hardware: &Machine,
        mut random: Random,
    ) -> Self {
        common.net.start(start.place);
        let runtime = runtime(&mut random);
        let clock = Mutex::new(ProcessClock::new(&runtime, random.fork()));
        let config = start.to_config(common);
        let first_start = FirstStart { join_token: None, new_cluster: start.new_cluster };
        let host = Arc::new(SimHost::new(start, common.clone(), hardware.clone(), random));
        let params = StartParams {
            config,
            host: host.clone(),
            metrics: Metrics::new(),
            traces: Traces::default(),
            stop: CancellationToken::new(),
        };

        let stop = params.stop.clone();
        let (node, exit) = (Arc::default(), Arc::default());
        let process = Self { runtime, host, node, stop, exit, clock };
        let (running, exit) = (Arc::clone(&process.node), Arc::clone(&process.exit));
        let on_start = Box::new(move |node: &mut Node, _serving| {
            node.parts.service.set_break_glass(Some(admin_token().hash()));
            running.get_or_init(|| RunningNode::of(node));
        });
        process.runtime.spawn(async move {
            let result = run_on_host(params, first_start, on_start).await;
            *lock(&exit) = Some(result);
        });
        process
    }

    /// Starts a planned stop, as SIGTERM does.
    pub(crate) fn stop(&self) {
        self.stop.cancel();
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Returns the components, once the startup has finished.
    pub(crate) fn node(&self) -> Option<&RunningNode> {
        self.node.get()
    }

    /// Returns the result with which the process has exited, if it has.
    pub(crate) fn take_exit(&self) -> Option<Result<(), NodeError>> {
        let fatal = lock(&self.host.fatal).take().map(|why| Err(NodeError::Failed(why)));
        fatal.or_else(|| lock(&self.exit).take())
    }

    /// Advances the node's clock by `ms` and runs all tasks that become ready. Disk operations
    /// outside the log and the flusher, such as storing a received snapshot, take `disk_delay`.
    pub(crate) fn tick(&self, ms: u64, disk_delay: Duration) {
        work_in_place(disk_delay);
        lock(&self.clock).run(&self.runtime, ms);
    }

    /// Advances the clock without running tasks in between, as after a process pause.
    pub(crate) fn skip(&self, ms: u64, disk_delay: Duration) {
        work_in_place(disk_delay);
        lock(&self.clock).skip(&self.runtime, ms);
    }

    /// Starts to write the queued log records. Returns false if there are none.
    pub(crate) fn begin_log_write(&self) -> bool {
        lock(&self.host.writer).as_mut().is_some_and(ManualLogWriter::begin)
    }

    /// Makes the records of the last [`Self::begin_log_write`] durable.
    pub(crate) fn finish_log_write(&self) {
        let _inside = self.runtime.enter();
        if let Some(writer) = &mut *lock(&self.host.writer) {
            writer.finish();
        }
    }

    /// Returns what the log reports as synced, unless it is not open yet or storage has failed.
    pub(crate) fn durable(&self) -> Option<DurableState> {
        let log = self.host.log.get().filter(|_| lock(&self.host.fatal).is_none())?;
        Some(log.durable())
    }

    /// Returns the last entry that the log has reported as synced, also after a fatal error.
    pub(crate) fn last_synced(&self) -> Option<LogId> {
        self.host.log.get()?.durable().last
    }

    pub(crate) fn has_state_to_flush(&self) -> bool {
        lock(&self.host.flusher).as_ref().is_some_and(ManualFlusher::has_work)
    }

    /// Performs the flusher's next task, if it has one.
    pub(crate) fn flush_state(&self) {
        let _inside = self.runtime.enter();
        if let Some(flusher) = &mut *lock(&self.host.flusher) {
            flusher.work();
        }
    }
}

impl RunningNode {
    fn of(node: &Node) -> Self {
        let NodeParts { service, replicator, machine, peers } = node.parts.clone();
        let (handle, local) = (Handle::current(), Arc::clone(&peers.local));
        Self { handle, service, replicator, local, machine }
    }

    /// Starts a leadership transfer, even if the target has just crashed.
    pub(crate) fn hand_over(&self, to: u64) {
        let replicator = Arc::clone(&self.replicator);
        self.handle.spawn(async move { replicator.trigger_transfer(to).await.is_ok() });
    }

    pub(crate) fn serves(&self) -> bool {
        self.replicator.leadership().borrow().serving_here
    }

    /// Proposes a command that changes no lock.
    pub(crate) fn propose(&self) {
        let replicator = Arc::clone(&self.replicator);
        self.handle
            .spawn(async move { replicator.propose(Operation::Advance.into()).await.is_ok() });
    }

    /// Proposes a command that does not fit into one packet.
    pub(crate) fn propose_large(&self) {
        let key = RecordKey::new("large").expect("the key is valid");
        let value = Some(RecordValue::new(&[b'x'; 2_000]).expect("the value is valid"));
        let command = Command::from(Operation::PutRecord {
            key,
            value,
            precondition: RecordPrecondition::Anything,
        });
        let replicator = Arc::clone(&self.replicator);
        self.handle.spawn(async move { replicator.propose(command).await.is_ok() });
    }

    /// Lease time now. Only a serving leader's lease clock runs.
    pub(crate) fn lease_now_us(&self) -> u64 {
        let _inside = self.handle.enter();
        self.replicator.lease_now().0
    }

    /// Returns the members for which this node has detected a clone.
    pub(crate) fn conflicting_peers(&self) -> Vec<u64> {
        let _inside = self.handle.enter();
        self.local.verifier.conflicting_peers()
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

    pub(crate) fn last_log(&self) -> Option<LogId> {
        self.replicator.raft().data_metrics().borrow_watched().last_log
    }

    /// Returns the index of the last entry that the log has purged, or 0.
    pub(crate) fn purged_index(&self) -> u64 {
        self.replicator.raft().data_metrics().borrow_watched().purged.map_or(0, |id| id.index)
    }

    pub(crate) fn applied(&self) -> Option<LogId> {
        self.machine.with_position(|_, position| position.last_log_id)
    }

    pub(crate) fn applied_index(&self) -> u64 {
        self.applied().map_or(0, |id| id.index)
    }
}
