//! The composition root: opens the store, starts Raft, the service and the surfaces, and stops them
//! in reverse order. The only place that knows all parts.

use std::collections::BTreeMap;
use std::io;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use oarlock_observe::audit::Audit;
use oarlock_observe::metrics::Metrics;
use oarlock_raft::applied::for_observers;
use oarlock_raft::birth::{random_u64, random_u128};
use oarlock_raft::clock;
use oarlock_raft::join::{remember_joining, save_joined};
use oarlock_raft::presence;
use oarlock_raft::replicator::{Parts, RaftReplicator};
use oarlock_raft::settings::{self, Timing};
use oarlock_raft::transport::inbound::Handlers;
use oarlock_raft::transport::local::Local;
use oarlock_raft::transport::wire::PROTOCOL;
use oarlock_raft::transport::{NetworkFactory, Peers};
use oarlock_service::call::NodeId;
use oarlock_service::replicator::{BoxFuture, Upcalls};
use oarlock_service::traces::Traces;
use oarlock_service::{Options, Service};
use oarlock_storage::disk::DirectoryLock;
use oarlock_storage::disk::reserve::{DiskReserve, DiskState};
use oarlock_storage::identity::Identity;
use oarlock_storage::log::{LogStore, SyncWaitFn};
use oarlock_storage::snapshot::Snapshots;
use oarlock_storage::state_machine::recovery::{self, LogFacts};
use oarlock_storage::state_machine::{MachineHandle, RaftHandle};
use oarlock_storage::types::Member;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::arrival::{self, FirstStart, own_addresses};
use crate::break_glass;
use crate::config::Config;
use crate::disk;
use crate::error::{NodeError, because};
use crate::listeners::{Backend, Listeners, Secure, serve_clients};
use crate::restore::begin_restored;
use crate::store::{Store, first_members, state_options};
use crate::systemd;

/// Longest time for writing the state to disk at a stop. The next start does the rest.
const VIEW_DEADLINE: Duration = Duration::from_secs(3);

/// Runs a node until `stop`. The future is boxed, so that a node is compiled for this package alone.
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
        .map_err(because("read the orders to fail"))?;
    let dir = config.data_dir.clone();
    let _directory_lock = DirectoryLock::take(&dir).map_err(because("open the data directory"))?;
    let (listeners, peer_listener) = Listeners::bind(&config).await?;
    let secure = Secure::read(&config)?;
    let metrics = Metrics::new();
    metrics.speaks(PROTOCOL);
    let store = Store::open(&config, &metrics)?;

    let addresses = first_members(&config).into_iter().map(|(id, m)| (id, m.peer_address));
    let (node_id, token) = first_start.who(&config, store.identity.as_ref())?;
    secure.check_name(node_id, store.identity.is_some())?;
    let local = Local::new(node_id, addresses.collect(), store.identity.clone());
    local.rejection.set_store(store.rejection_writer());
    local.levels.hold_at(config.behaviour_level_max);
    let peers = Peers::new(Arc::clone(&local), secure.connector());
    let handlers = Arc::new(Handlers::default());
    let mut tasks = JoinSet::new();
    presence::show(&store.log, store.snapshots.clone(), &local, store.starts.clone());
    secure.listen_to_peers(&mut tasks, peer_listener, &local, &handlers, &metrics);

    let arriving = first_start.arrive(&config, token, &store, &peers, &handlers);
    let Some(arrived) = stop.run_until_cancelled(arriving).await else { return Ok(()) };
    let identity = arrived.map_err(because("become part of a cluster"))?;

    let log = store.log.clone();
    let reserve = Arc::clone(&store.reserve);
    let identity = begin_restored(identity, &log, &dir, &local, secure.connector()).await?;
    let (raft, machine, audit) = start_raft(&config, store, &identity, &peers, &metrics).await?;
    presence::greet(&identity, &peers, &machine).await?;
    reserve.begin().map_err(because("take the disk reserve"))?;
    let replicator = replicator(&config, &raft, &log, &machine, &reserve, &peers, &metrics);
    let options = Options { auth_required: config.auth_required, ..Options::default() };
    let service =
        Service::new(Arc::clone(&replicator), metrics.clone(), Box::new(random_u128), options);
    let reached = (raft.clone(), machine.snapshots(), log.synced());
    wire(&handlers, traces, &machine, &service, &replicator, reached);
    settings::run(&raft, random_u64(), machine.snapshots(), log.bytes()).await;
    initialise(&identity, &raft).await?;
    let serving = tokio::spawn(until_stopped(Arc::clone(&replicator).run(), stop.clone()));
    tasks.spawn(presence::stop_if_refused(Arc::clone(&local), raft.clone(), stop.clone()));
    let addresses = own_addresses(&config, node_id);
    arrival::warn_of_other_ports(&config, addresses.as_ref());
    look_after_place(&mut tasks, &service, &replicator, &peers, addresses);
    keep_up(&mut tasks, &service, &audit);
    break_glass::keep(&mut tasks, &config, &service, &audit);
    tasks.spawn(disk::watch(reserve, Arc::clone(&replicator), Arc::clone(&metrics)));

    let known = Arc::clone(&local);
    let save = move || save_joined(&identity, &dir, &known).map(drop);
    tasks.spawn(remember_joining(Arc::clone(&local), raft.clone(), log.synced(), save));
    tasks.spawn(disk::measure(log, machine.snapshots(), Arc::clone(&metrics)));
    tasks.spawn(systemd::report_start(Arc::clone(&service), Arc::clone(&replicator)));
    tracing::info!(api = %config.api_address, peers = %config.peer_address, "serving");
    let backend = Backend { service: &service, replicator: &replicator, metrics: &metrics, traces };
    let answers = serve_clients(listeners, secure.api, &config, backend, &stop);
    let attended = attend(&mut tasks, &stop, answers).await;
    shut_down(&replicator, &mut tasks, machine, &audit).await?;
    serving.await.map_err(|error| NodeError::Failed(format!("run Raft: {error}")))??;
    attended.and_then(|()| Ok(presence::refused(&local)?))
}

/// Serves until the stop. If a task panics, the node stops and another node leads: without the
/// task, leases might no longer expire, or a full disk might go unnoticed.
async fn attend(
    tasks: &mut JoinSet<()>,
    stop: &CancellationToken,
    serving: impl Future<Output = ()>,
) -> Result<(), NodeError> {
    tokio::pin!(serving);
    let mut attended = Ok(());
    loop {
        tokio::select! {
            () = &mut serving => return attended,
            Some(ended) = tasks.join_next(), if !tasks.is_empty() => {
                if let Err(error) = ended && error.is_panic() {
                    tracing::error!(%error, "a task panicked: this node stops");
                    stop.cancel();
                    attended = Err(NodeError::Failed(format!("a task panicked: {error}; please report it")));
                }
            }
        }
    }
}

/// Reports all calls to the audit, if there is one, and starts the periodic tasks of the service.
fn keep_up(tasks: &mut JoinSet<()>, service: &Arc<Service<RaftReplicator>>, audit: &Arc<Audit>) {
    if audit.is_on() {
        let observer = Arc::clone(audit);
        service.on_call(Box::new(move |called| observer.called(called, clock::wall_ms())));
    }
    let expires = Arc::clone(service);
    let credentials = Arc::clone(service);
    let ends = Arc::clone(service);
    let pauses = Arc::clone(&service.pauses);
    tasks.spawn(async move { ends.watch_ends().await });
    tasks.spawn(async move { expires.expire().await });
    tasks.spawn(async move { credentials.watch_credentials().await });
    tasks.spawn(async move { pauses.watch().await });
}

/// Tells the leader where this node is now, and gives way to an older cluster of the same nodes.
fn look_after_place(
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
            service.announce_addresses(peer_address, api_address, through_members).await;
        });
    }
    let replicator = Arc::clone(replicator);
    tasks.spawn(presence::give_way(Arc::clone(&peers.local), move || replicator.cluster_age()));
}

/// Runs everything that depends on Raft, which must not end or panic before the stop: Raft would keep
/// leadership while no task proposes entries, or the node could only reject requests. Then the node
/// stops with an error, because the operator has to know.
async fn until_stopped(
    runs: impl Future<Output = ()>,
    stop: CancellationToken,
) -> Result<(), NodeError> {
    let ran = AssertUnwindSafe(runs).catch_unwind().await;
    if ran.is_ok() && stop.is_cancelled() {
        return Ok(());
    }
    stop.cancel();
    tracing::error!(panicked = ran.is_err(), "Raft ended by itself: this node stops");
    Err(NodeError::Failed("run Raft: it ended by itself; the lines before this say why".to_owned()))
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
    RaftReplicator::new(Parts {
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
    let opened =
        opening.await.map_err(|error| NodeError::Failed(format!("open the state: {error}")))?;
    let (machine, handle) = opened.map_err(because("open the state"))?;
    let audit =
        audit(config, identity.cluster_id, &handle, metrics).map_err(because("open audit_file"))?;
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
    let raft = building.await.map_err(|error| NodeError::Failed(format!("start Raft: {error}")))?;
    Ok((raft, handle, audit))
}

/// Starts the audit, before the first entry is applied.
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
        observer.record_entry(entry.log_id.index, &for_observers(entry, applied));
    }));
    Ok(audit)
}

/// Passes calls of peers and applied entries to the service.
fn wire(
    handlers: &Handlers,
    traces: &Traces,
    machine: &MachineHandle,
    service: &Arc<Service<RaftReplicator>>,
    replicator: &Arc<RaftReplicator>,
    raft: (RaftHandle, Arc<Snapshots>, SyncWaitFn),
) {
    // Weak, because the service holds the state machine: they would keep each other alive.
    let upcalls = Arc::downgrade(service);
    machine.on_events(Box::new(move |events, outcomes| {
        if let Some(upcalls) = upcalls.upgrade() {
            upcalls.applied(events, outcomes);
        }
    }));
    let upcalls = Arc::clone(service);
    let traces = traces.clone();
    let answer = move |by, call| traces.forwarded(Upcalls::call(&*upcalls, by, call));
    let _ = handlers.call.set(Box::new(answer));
    let receiver = Arc::clone(replicator);
    let _ = handlers.beacon.set(Box::new(move |beacon| receiver.receive_beacon(beacon)));
    let _ = handlers.raft.set(Arc::new(raft));
    let asks = Arc::downgrade(service);
    let _ = handlers.join.set(Box::new(move |join| {
        let asks = Weak::clone(&asks);
        Box::pin(async move {
            let service = asks.upgrade().ok_or("it is stopping")?;
            service.join_elsewhere(join).await.map_err(|error| error.to_string())
        })
    }));
}

/// The first member with the lowest id initialises Raft once. If it crashed before that, it does so
/// now.
async fn initialise(identity: &Identity, raft: &RaftHandle) -> Result<(), NodeError> {
    let lowest = identity.members.iter().map(|(id, _)| *id).min() == Some(identity.node_id);
    if !lowest || identity.joined || identity.invited {
        return Ok(());
    }
    let initialised = raft.is_initialized().await;
    if initialised.map_err(|error| NodeError::Failed(format!("ask Raft: {error}")))? {
        return Ok(());
    }
    let members: BTreeMap<NodeId, Member> = identity.members.iter().cloned().collect();
    let done = raft.initialize(members).await;
    done.map_err(|error| NodeError::Failed(format!("initialise the cluster: {error}")))
}

/// Stops Raft and everything that this node runs.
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
    let closed = tokio::task::spawn_blocking(move || machine.close(VIEW_DEADLINE)).await;
    audit.finish().await;
    closed.map_err(|error| NodeError::Failed(format!("close the state: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What a node without other members runs on.
    struct Alone {
        _dir: tempfile::TempDir,
        raft: RaftHandle,
        machine: MachineHandle,
        replicator: Arc<RaftReplicator>,
        synced: SyncWaitFn,
    }

    async fn alone() -> Alone {
        let dir = tempfile::tempdir().expect("a directory");
        let config =
            Config { data_dir: dir.path().to_owned(), reserve_bytes: 0, ..Config::default() };
        let metrics = Metrics::new();
        let store = Store::open(&config, &metrics).expect("a store");
        let (reserve, synced) = (Arc::clone(&store.reserve), store.log.synced());
        let log_bytes = store.log.bytes();
        let log = store.log.clone();
        let identity = Identity { node_id: config.node_id, cluster_id: 7, ..Identity::default() };
        let local = Local::new(config.node_id, Vec::new(), Some(identity.clone()));
        let peers = Peers::new(local, Secure::read(&config).expect("no certificates").connector());
        let raft = start_raft(&config, store, &identity, &peers, &metrics).await;
        let (raft, machine, _) = raft.expect("Raft starts");
        let replicator = replicator(&config, &raft, &log, &machine, &reserve, &peers, &metrics);
        settings::run(&raft, 7, machine.snapshots(), log_bytes).await;
        Alone { _dir: dir, raft, machine, replicator, synced }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stopped_node_leaves_nothing_behind() {
        let Alone { _dir, raft, machine, replicator, synced } = alone().await;
        let running = tokio::spawn(Arc::clone(&replicator).run());
        let observer = Metrics::new();
        let ids = Box::new(random_u128);
        let service = Service::new(Arc::clone(&replicator), observer, ids, Options::default());
        let handlers = Handlers::default();
        let reached = (raft.clone(), machine.snapshots(), synced);
        wire(&handlers, &Traces::default(), &machine, &service, &replicator, reached);
        raft.shutdown().await.expect("Raft stops");
        running.await.expect("it runs to its end");
        machine.close(Duration::MAX);
        let kept = (Arc::downgrade(&service), Arc::downgrade(&replicator));
        drop((handlers, service, replicator, machine, raft));
        assert!(kept.0.upgrade().is_none(), "the service is gone");
        assert!(kept.1.upgrade().is_none(), "and what it stands on");
    }

    #[tokio::test]
    async fn a_task_that_panics_ends_the_node_with_an_error() {
        let (mut tasks, stop) = (JoinSet::new(), CancellationToken::new());
        tasks.spawn(async {});
        tasks.spawn(async { panic!("injected") });
        tasks.spawn(std::future::pending());
        let ended = attend(&mut tasks, &stop, stop.cancelled()).await;
        let ended = ended.expect_err("nobody asked for it");
        assert!(stop.is_cancelled() && ended.to_string().contains("a task panicked"), "{ended}");
    }

    #[tokio::test]
    async fn a_panic_beside_raft_ends_the_node_with_an_error() {
        let stop = CancellationToken::new();
        let ended = until_stopped(async { panic!("injected") }, stop.clone()).await;
        assert!(ended.is_err() && stop.is_cancelled());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_raft_that_ends_by_itself_ends_the_node_with_an_error() {
        let Alone { _dir, raft, machine, replicator, .. } = alone().await;
        let stop = CancellationToken::new();
        let serving = tokio::spawn(until_stopped(replicator.run(), stop.clone()));
        raft.shutdown().await.expect("Raft stops");
        let ended = serving.await.expect("no panic").expect_err("nobody asked for it");
        assert!(ended.to_string().contains("ended by itself"), "{ended}");
        assert!(stop.is_cancelled(), "the rest of the node stops as well");
        machine.close(Duration::MAX);
    }
}
