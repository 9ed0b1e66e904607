//! Starts, supervises and stops all components of a node.
//!
//! This is the composition root, the only module that knows all components. Startup proceeds in
//! this order:
//!
//! 1. Lock the data directory, bind the listeners, read the certificates and open the log.
//! 2. Start the peer listener, which a bootstrap needs before Raft exists.
//! 3. Obtain an identity: load it, join a cluster, or bootstrap one. Install a restored state.
//! 4. Recover the state machine, and perform a handshake with the members, so that a node with a
//!    reverted disk is rejected before it votes.
//! 5. Create the service, start Raft and the background tasks, and serve clients.
//!
//! On shutdown, a leader first transfers leadership. The node then drains client requests, stops
//! Raft and the background tasks, and flushes the state store. If Raft stops unexpectedly or a
//! background task panics, the node shuts down with an error.

use std::collections::BTreeMap;
use std::io;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use oarlock_observe::audit::Audit;
use oarlock_observe::metrics::Metrics;
use oarlock_raft::clock;
use oarlock_raft::convert::to_applied_entry;
use oarlock_raft::random::{random_u64, random_u128};
use oarlock_raft::replicator::{RaftReplicator, ReplicatorParams};
use oarlock_raft::settings::{self, Timing};
use oarlock_raft::startup::join::{save_joined, save_joined_when_durable};
use oarlock_raft::startup::peer_check;
use oarlock_raft::transport::local_node::LocalNode;
use oarlock_raft::transport::raft_peer::LocalRaft;
use oarlock_raft::transport::server::Handlers;
use oarlock_raft::transport::wire::PROTOCOL;
use oarlock_raft::transport::{NetworkFactory, Peers};
use oarlock_service::replicator::{BoxFuture, ReplicationCallbacks};
use oarlock_service::rpc::messages::NodeId;
use oarlock_service::telemetry::traces::Traces;
use oarlock_service::{Options, Service};
use oarlock_storage::disk::DirectoryLock;
use oarlock_storage::disk::reserve::{DiskReserve, DiskState};
use oarlock_storage::identity::Identity;
use oarlock_storage::log::LogStore;
use oarlock_storage::state_machine::recovery::{self, LogFacts};
use oarlock_storage::state_machine::{MachineHandle, RaftHandle};
use oarlock_storage::types::Member;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::break_glass;
use crate::config::Config;
use crate::disk;
use crate::error::{NodeError, context};
use crate::https;
use crate::listeners::{Backend, Listeners, TlsConfig, serve_clients};
use crate::restore::install_restored_state;
use crate::startup::{self, FirstStart, own_addresses};
use crate::store::{Store, first_members, state_options};
use crate::systemd;

/// Time limit for flushing the state store at shutdown. The next start replays the rest from the
/// log.
const FLUSH_DEADLINE: Duration = Duration::from_secs(3);

/// Runs a node until `stop` is cancelled. The future is boxed, so that it is compiled only in this
/// crate.
pub fn run(
    config: Config,
    first_start: FirstStart,
    traces: &Traces,
    stop: CancellationToken,
) -> Pin<Box<dyn Future<Output = Result<(), NodeError>> + '_>> {
    Box::pin(run_all(config, first_start, traces, stop))
}

async fn run_all(
    config: Config,
    first_start: FirstStart,
    traces: &Traces,
    stop: CancellationToken,
) -> Result<(), NodeError> {
    #[cfg(feature = "proof")]
    oarlock_storage::disk::faults::obey(std::env::var_os("OARLOCK_FAULTS"))
        .map_err(context("read the failpoint file"))?;
    let dir = config.data_dir.clone();
    let _directory_lock = DirectoryLock::take(&dir).map_err(context("open the data directory"))?;
    let (listeners, peer_listener) = Listeners::bind(&config).await?;
    let tls_config = TlsConfig::read(&config)?;
    let metrics = Metrics::new();
    metrics.speaks(PROTOCOL);
    let store = Store::open(&config, &metrics)?;

    let addresses = first_members(&config).into_iter().map(|(id, m)| (id, m.peer_address));
    let (node_id, token) = first_start.resolve_id(&config, store.identity.as_ref())?;
    tls_config.check_name(node_id, store.identity.is_some())?;
    let local = LocalNode::new(node_id, addresses.collect(), store.identity.clone());
    local.rejection.set_store(store.rejection_writer());
    local.levels.pin_at(config.behaviour_level_max);
    let peers = Peers::new(Arc::clone(&local), tls_config.connector());
    let handlers = Arc::new(Handlers::default());
    let mut tasks = JoinSet::new();
    let incarnations = store.incarnations.clone();
    peer_check::register_disk(&store.log, store.snapshots.clone(), &local, incarnations);
    tls_config.listen_to_peers(&mut tasks, peer_listener, &local, &handlers, &metrics);

    let joining = first_start.join_or_bootstrap(&config, token, &store, &peers, &handlers);
    let Some(joined) = stop.run_until_cancelled(joining).await else { return Ok(()) };
    let identity = joined.map_err(context("join or bootstrap a cluster"))?;

    let log = store.log.clone();
    let reserve = Arc::clone(&store.reserve);
    let identity =
        install_restored_state(identity, &log, &dir, &local, tls_config.connector()).await?;
    let (raft, machine, audit) = start_raft(&config, store, &identity, &peers, &metrics).await?;
    peer_check::handshake_with_members(&identity, &peers, &machine).await?;
    reserve.begin().map_err(context("allocate the disk reserve"))?;
    let replicator = replicator(&config, &raft, &log, &machine, &reserve, &peers, &metrics);
    let options = Options { auth_required: config.auth_required, ..Options::default() };
    let service =
        Service::new(Arc::clone(&replicator), metrics.clone(), Box::new(random_u128), options);
    let raft_peer = LocalRaft::new(raft.clone(), machine.snapshots(), log.observer());
    register_handlers(&handlers, traces, &machine, &service, &replicator, raft_peer);
    settings::run(&raft, random_u64(), machine.snapshots(), log.bytes()).await;
    initialise(&identity, &raft).await?;
    let serving = tokio::spawn(until_stopped(Arc::clone(&replicator).run(), stop.clone()));
    tasks.spawn(peer_check::stop_if_rejected(Arc::clone(&local), raft.clone(), stop.clone()));
    let addresses = own_addresses(&config, node_id);
    startup::warn_of_other_ports(&config, addresses.as_ref());
    spawn_membership_tasks(&mut tasks, &service, &replicator, &peers, addresses);
    spawn_service_tasks(&mut tasks, &service, &audit);
    break_glass::install(&mut tasks, &config, &service, &audit);
    tasks.spawn(disk::watch(reserve, Arc::clone(&replicator), Arc::clone(&metrics)));

    let known = Arc::clone(&local);
    let save = move || save_joined(&identity, &dir, &known).map(drop);
    tasks.spawn(save_joined_when_durable(Arc::clone(&local), raft.clone(), log.synced(), save));
    tasks.spawn(disk::measure(log, machine.snapshots(), Arc::clone(&metrics)));
    tasks.spawn(systemd::report_start(Arc::clone(&service), Arc::clone(&replicator)));
    tracing::info!(api = %config.api_address, peers = %config.peer_address, "serving");
    let backend = Backend { service: &service, replicator: &replicator, metrics: &metrics, traces };
    let clients = serve_clients(listeners, tls_config.api, &config, backend, &stop);
    let supervised = supervise(&mut tasks, &stop, clients).await;
    shut_down(&replicator, &mut tasks, machine, &audit).await?;
    serving.await.map_err(|error| NodeError::Failed(format!("Raft failed: {error}")))??;
    supervised.and_then(|()| Ok(peer_check::check_not_rejected(&local)?))
}

/// Awaits `serving`, and stops the node if a background task panics. Without that task, leases
/// might never expire or a full disk might go undetected, so another node has to take over.
async fn supervise(
    tasks: &mut JoinSet<()>,
    stop: &CancellationToken,
    serving: impl Future<Output = ()>,
) -> Result<(), NodeError> {
    tokio::pin!(serving);
    let mut supervised = Ok(());
    loop {
        tokio::select! {
            () = &mut serving => return supervised,
            Some(ended) = tasks.join_next(), if !tasks.is_empty() => {
                if let Err(error) = ended && error.is_panic() {
                    tracing::error!(%error, "shutting down: a background task panicked");
                    stop.cancel();
                    let why = format!("a background task panicked: {error}; please report this bug");
                    supervised = Err(NodeError::Failed(why));
                }
            }
        }
    }
}

/// Connects the audit log to client requests, and spawns the service's periodic tasks.
fn spawn_service_tasks(
    tasks: &mut JoinSet<()>,
    service: &Arc<Service<RaftReplicator>>,
    audit: &Arc<Audit>,
) {
    if audit.is_on() {
        let observer = Arc::clone(audit);
        service.on_call(Box::new(move |called| observer.called(called, clock::wall_ms())));
        let counts = Arc::clone(audit);
        let meters = Arc::clone(service);
        tasks.spawn(async move {
            counts.write_counts_periodically(|| meters.meter_readings(), clock::wall_ms).await;
        });
    }
    service.fetch_keys_with(Box::new(|document| Box::pin(https::get_document(document))));
    let clocks = Arc::clone(service);
    tasks.spawn(async move { clocks.watch_clocks().await });
    let expires = Arc::clone(service);
    let credentials = Arc::clone(service);
    let ends = Arc::clone(service);
    let pauses = Arc::clone(&service.pauses);
    tasks.spawn(async move { ends.watch_credential_expiry().await });
    tasks.spawn(async move { expires.expire().await });
    tasks.spawn(async move { credentials.watch_credentials().await });
    tasks.spawn(async move { pauses.watch().await });
}

/// Spawns the tasks that announce this node's addresses to the leader, and that stop the node if an
/// older cluster of the same hosts returns.
fn spawn_membership_tasks(
    tasks: &mut JoinSet<()>,
    service: &Arc<Service<RaftReplicator>>,
    replicator: &Arc<RaftReplicator>,
    peers: &Arc<Peers>,
    addresses: Option<Member>,
) {
    if let Some(Member { peer_address, api_address, .. }) = addresses {
        let service = Arc::clone(service);
        let peers = Arc::clone(peers);
        let through_members = move |join| -> BoxFuture<_> {
            let peers = Arc::clone(&peers);
            Box::pin(async move { peers.join_through_any(join).await })
        };
        tasks.spawn(async move {
            service.advertise_addresses(peer_address, api_address, through_members).await;
        });
    }
    let replicator = Arc::clone(replicator);
    tasks.spawn(peer_check::stop_if_older_cluster_returns(Arc::clone(&peers.local), move || {
        replicator.cluster_age()
    }));
}

/// Runs the replicator, and stops the node with an error if it returns or panics before `stop`.
///
/// Otherwise Raft could keep its leadership while no task proposes entries, or the node could keep
/// running and reject every request.
async fn until_stopped(
    runs: impl Future<Output = ()>,
    stop: CancellationToken,
) -> Result<(), NodeError> {
    let ran = AssertUnwindSafe(runs).catch_unwind().await;
    if ran.is_ok() && stop.is_cancelled() {
        return Ok(());
    }
    stop.cancel();
    tracing::error!(panicked = ran.is_err(), "shutting down: Raft stopped unexpectedly");
    Err(NodeError::Failed(
        "Raft stopped unexpectedly; see the preceding log lines for the cause".to_owned(),
    ))
}

fn replicator(
    config: &Config,
    raft: &RaftHandle,
    log: &LogStore,
    machine: &MachineHandle,
    reserve: &Arc<DiskReserve>,
    peers: &Arc<Peers>,
    metrics: &Arc<Metrics>,
) -> Arc<RaftReplicator> {
    let metrics = Arc::clone(metrics);
    let reserve = Arc::clone(reserve);
    RaftReplicator::new(ReplicatorParams {
        raft: raft.clone(),
        machine: machine.clone(),
        peers: Arc::clone(peers),
        is_saving_vote: log.is_saving_vote(),
        heartbeat_interval: Duration::from_millis(config.heartbeat_interval_ms),
        election_timeout_min: Duration::from_millis(config.election_timeout_min_ms),
        election_timeout_max: Duration::from_millis(config.election_timeout_max_ms),
        disk_is_low: Box::new(move || reserve.state() == DiskState::Low),
        wall_ms: clock::wall_ms,
        observe_commit: Box::new(move |took, commands| metrics.commit(took, commands)),
    })
}

async fn start_raft(
    config: &Config,
    store: Store,
    identity: &Identity,
    peers: &Arc<Peers>,
    metrics: &Arc<Metrics>,
) -> Result<(RaftHandle, MachineHandle, Arc<Audit>), NodeError> {
    let Store { log, snapshots, fatal, .. } = store;
    let options = state_options(config, identity);
    let opening = {
        let log = log.clone();
        tokio::task::spawn_blocking(move || {
            let last_purged = log.bounds().1;
            let snapshots =
                snapshots.map_or_else(|| recovery::open_snapshots(&options, last_purged), Ok)?;
            let facts = LogFacts { has: &|id| log.has(id), last_purged };
            recovery::open(&options, snapshots, &facts, fatal)
        })
    };
    let opened = opening
        .await
        .map_err(|error| NodeError::Failed(format!("cannot load the state: {error}")))?;
    let (machine, handle) = opened.map_err(context("load the state"))?;
    let audit =
        audit(config, identity.cluster_id, &handle, metrics).map_err(context("open audit_file"))?;
    let building = settings::build(
        identity.node_id,
        random_u64(),
        Timing {
            heartbeat_interval_ms: config.heartbeat_interval_ms,
            election_timeout_min_ms: config.election_timeout_min_ms,
            election_timeout_max_ms: config.election_timeout_max_ms,
        },
        config.snapshot_log_entries,
        NetworkFactory::new(Arc::clone(peers), log.newest()),
        log,
        machine,
    );
    let raft =
        building.await.map_err(|error| NodeError::Failed(format!("cannot start Raft: {error}")))?;
    Ok((raft, handle, audit))
}

/// Starts the audit log. This must happen before the first entry is applied.
fn audit(
    config: &Config,
    cluster_id: u128,
    machine: &MachineHandle,
    metrics: &Arc<Metrics>,
) -> io::Result<Arc<Audit>> {
    if config.audit_file.as_os_str().is_empty() {
        return Ok(Audit::off(Arc::clone(metrics)));
    }
    let applied = machine.with_position(|_, at| at.last_log_id.map_or(0, |last| last.index));
    let retention = config.audit_retention();
    let audit =
        Audit::start(&config.audit_file, retention, cluster_id, applied, Arc::clone(metrics))?;
    let observer = Arc::clone(&audit);
    machine.on_entries(Box::new(move |entry, applied| {
        observer.record_entry(entry.log_id.index, &to_applied_entry(entry, applied));
    }));
    Ok(audit)
}

/// Connects peer requests and applied entries to the service.
fn register_handlers(
    handlers: &Handlers,
    traces: &Traces,
    machine: &MachineHandle,
    service: &Arc<Service<RaftReplicator>>,
    replicator: &Arc<RaftReplicator>,
    raft: LocalRaft,
) {
    // The service holds the state machine, so a strong reference would create a cycle.
    let upcalls = Arc::downgrade(service);
    machine.on_events(Box::new(move |events, outcomes| {
        if let Some(upcalls) = upcalls.upgrade() {
            upcalls.applied(events, outcomes);
        }
    }));
    let upcalls = Arc::clone(service);
    let traces = traces.clone();
    let handler = move |by, call| traces.forwarded(ReplicationCallbacks::call(&*upcalls, by, call));
    let _ = handlers.call.set(Box::new(handler));
    let receiver = Arc::clone(replicator);
    let _ = handlers.beacon.set(Box::new(move |beacon| receiver.receive_beacon(beacon)));
    let _ = handlers.raft.set(Arc::new(raft));
    let weak_service = Arc::downgrade(service);
    let _ = handlers.join.set(Box::new(move |join| {
        let weak_service = Weak::clone(&weak_service);
        Box::pin(async move {
            let service = weak_service.upgrade().ok_or("the peer is shutting down")?;
            service.forward_join(join).await.map_err(|error| error.to_string())
        })
    }));
}

/// Initializes Raft's membership on the initial member with the lowest id. This runs at every
/// start, in case the node crashed between bootstrap and initialization.
async fn initialise(identity: &Identity, raft: &RaftHandle) -> Result<(), NodeError> {
    let lowest = identity.members.iter().map(|(id, _)| *id).min() == Some(identity.node_id);
    if !lowest || identity.joined || identity.invited {
        return Ok(());
    }
    let initialised = raft.is_initialized().await;
    if initialised.map_err(|error| NodeError::Failed(format!("cannot query Raft: {error}")))? {
        return Ok(());
    }
    let members: BTreeMap<NodeId, Member> = identity.members.iter().cloned().collect();
    let done = raft.initialize(members).await;
    done.map_err(|error| NodeError::Failed(format!("cannot initialize the cluster: {error}")))
}

/// Stops Raft and the background tasks, and closes the state machine and the audit log.
async fn shut_down(
    replicator: &Arc<RaftReplicator>,
    tasks: &mut JoinSet<()>,
    machine: MachineHandle,
    audit: &Audit,
) -> Result<(), NodeError> {
    if let Err(error) = replicator.raft().shutdown().await {
        tracing::warn!(%error, "Raft did not stop cleanly");
    }
    tasks.shutdown().await;
    let closed = tokio::task::spawn_blocking(move || machine.close(FLUSH_DEADLINE)).await;
    audit.finish().await;
    closed.map_err(|error| NodeError::Failed(format!("cannot close the state store: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The components of a node without peers.
    struct SingleNode {
        _dir: tempfile::TempDir,
        raft: RaftHandle,
        machine: MachineHandle,
        replicator: Arc<RaftReplicator>,
        log: LogStore,
    }

    async fn alone() -> SingleNode {
        let dir = tempfile::tempdir().expect("a directory");
        let config =
            Config { data_dir: dir.path().to_owned(), reserve_bytes: 0, ..Config::default() };
        let metrics = Metrics::new();
        let store = Store::open(&config, &metrics).expect("a store");
        let reserve = Arc::clone(&store.reserve);
        let log_bytes = store.log.bytes();
        let log = store.log.clone();
        let identity = Identity { node_id: config.node_id, cluster_id: 7, ..Identity::default() };
        let local = LocalNode::new(config.node_id, Vec::new(), Some(identity.clone()));
        let peers =
            Peers::new(local, TlsConfig::read(&config).expect("no certificates").connector());
        let raft = start_raft(&config, store, &identity, &peers, &metrics).await;
        let (raft, machine, _) = raft.expect("Raft starts");
        let replicator = replicator(&config, &raft, &log, &machine, &reserve, &peers, &metrics);
        settings::run(&raft, 7, machine.snapshots(), log_bytes).await;
        SingleNode { _dir: dir, raft, machine, replicator, log }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn stopped_node_drops_service_and_replicator() {
        let SingleNode { _dir, raft, machine, replicator, log } = alone().await;
        let running = tokio::spawn(Arc::clone(&replicator).run());
        let observer = Metrics::new();
        let ids = Box::new(random_u128);
        let service = Service::new(Arc::clone(&replicator), observer, ids, Options::default());
        let handlers = Handlers::default();
        let raft_peer = LocalRaft::new(raft.clone(), machine.snapshots(), log.observer());
        register_handlers(
            &handlers,
            &Traces::default(),
            &machine,
            &service,
            &replicator,
            raft_peer,
        );
        raft.shutdown().await.expect("Raft stops");
        running.await.expect("it runs to its end");
        machine.close(Duration::MAX);
        let kept = (Arc::downgrade(&service), Arc::downgrade(&replicator));
        drop((handlers, service, replicator, machine, raft));
        assert!(kept.0.upgrade().is_none(), "the service is gone");
        assert!(kept.1.upgrade().is_none(), "and what it stands on");
    }

    #[tokio::test]
    async fn task_panic_stops_node_with_error() {
        let (mut tasks, stop) = (JoinSet::new(), CancellationToken::new());
        tasks.spawn(async {});
        tasks.spawn(async { panic!("injected") });
        tasks.spawn(std::future::pending());
        let ended = supervise(&mut tasks, &stop, stop.cancelled()).await;
        let ended = ended.expect_err("nobody asked for it");
        assert!(stop.is_cancelled() && ended.to_string().contains("task panicked"), "{ended}");
    }

    #[tokio::test]
    async fn replicator_panic_stops_node_with_error() {
        let stop = CancellationToken::new();
        let ended = until_stopped(async { panic!("injected") }, stop.clone()).await;
        assert!(ended.is_err() && stop.is_cancelled());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn unexpected_raft_shutdown_stops_node_with_error() {
        let SingleNode { _dir, raft, machine, replicator, .. } = alone().await;
        let stop = CancellationToken::new();
        let serving = tokio::spawn(until_stopped(replicator.run(), stop.clone()));
        raft.shutdown().await.expect("Raft stops");
        let ended = serving.await.expect("no panic").expect_err("nobody asked for it");
        assert!(ended.to_string().contains("stopped unexpectedly"), "{ended}");
        assert!(stop.is_cancelled(), "the rest of the node stops as well");
        machine.close(Duration::MAX);
    }
}
