//! The simulated computer of a node: its disks, its ports, its clocks and its randomness.
//!
//! This is everything in which a simulated node differs from a real one. The node itself is
//! assembled by `oarlock_node::run_on_host`.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use oarlock_core::limits::Limits;
use oarlock_node::{ClientListeners, Host, NodeError};
use oarlock_protocols::net::listener::Acceptor;
use oarlock_raft::transport::handlers::Handlers;
use oarlock_raft::transport::local_node::LocalNode;
use oarlock_raft::transport::server;
use oarlock_raft::transport::stream::Connector;
use oarlock_service::gateway::work_pool::Cpu;
use oarlock_storage::disk::Files;
use oarlock_storage::disk::reserve::DiskState;
use oarlock_storage::identity::Identity;
use oarlock_storage::log::manual_writer::{self, ManualLogWriter};
use oarlock_storage::log::{Fatal, LogObserver, LogOptions, LogStore, SyncObserver};
use oarlock_storage::snapshot::Snapshots;
use oarlock_storage::state_machine::recovery::LogFacts;
use oarlock_storage::state_machine::{MachineHandle, StateMachine};
use oarlock_storage::testing::manual_flusher::{self, ManualFlusher};
use openraft::EntryPayload;

use crate::disk::SimDisk;
use crate::fault_coverage::{FaultId, HEALING};
use crate::faults::upgrades::PINNED_LEVEL;
use crate::net::{API_PORT, PEER_PORT, REDIS_PORT};
use crate::node::{Common, StartConfig};
use crate::random::Random;
use crate::trace::{lock, wall_ms};

/// The disks of a host, which outlive its process. Clones share them.
#[derive(Clone)]
pub(crate) struct Machine {
    /// The top level of the data directory.
    pub(crate) root: SimDisk,
    pub(crate) log: SimDisk,
    pub(crate) snapshots: SimDisk,
    pub(crate) views: SimDisk,
    /// The fault that leaves only the reserve free, or [`HEALING`].
    pub(crate) low_of: Arc<AtomicUsize>,
}

impl Machine {
    pub(crate) fn new(id: u64, common: &Common) -> Self {
        let disk = |id| SimDisk::new(id, common.trace.clone(), common.coverage.clone());
        let [log, snapshots, views, root] = [id, id + 100, id + 200, id + 300].map(disk);
        Self { root, log, snapshots, views, low_of: Arc::default() }
    }

    /// Returns another machine with a copy of the disks.
    pub(crate) fn copied(&self, id: u64) -> Self {
        Self {
            root: self.root.copied(id + 300),
            log: self.log.copied(id),
            snapshots: self.snapshots.copied(id + 100),
            views: self.views.copied(id + 200),
            low_of: Arc::default(),
        }
    }

    pub(crate) fn disks(&self) -> [&SimDisk; 4] {
        [&self.root, &self.log, &self.snapshots, &self.views]
    }

    /// Sets the fault that leaves only the reserve free, and whether `fault` leaves no space at all.
    pub(crate) fn set_room(&self, low_of: FaultId, is_full: bool, fault: FaultId) {
        self.low_of.store(low_of, Ordering::Relaxed);
        for disk in self.disks() {
            disk.set_full(is_full, fault);
        }
    }

    pub(crate) fn has_room(&self) -> bool {
        self.low_of.load(Ordering::Relaxed) == HEALING
    }

    /// Reads the identity file.
    pub(crate) fn identity(&self) -> Option<Identity> {
        Identity::load(&self.root).expect("the identity file is intact")
    }
}

/// The resources of one process. The simulation steps its log writer and its flusher, which are
/// threads in a real node.
pub(crate) struct SimHost {
    start: StartConfig,
    common: Common,
    hardware: Machine,
    random: Mutex<Random>,
    pub(crate) writer: Mutex<Option<ManualLogWriter>>,
    pub(crate) log: OnceLock<LogObserver>,
    pub(crate) flusher: Mutex<Option<ManualFlusher>>,
    /// The storage error after which a real process would have exited.
    pub(crate) fatal: Arc<Mutex<Option<String>>>,
}

impl SimHost {
    pub(crate) fn new(
        start: StartConfig,
        common: Common,
        hardware: Machine,
        random: Random,
    ) -> Self {
        Self {
            start,
            common,
            hardware,
            random: Mutex::new(random),
            writer: Mutex::default(),
            log: OnceLock::new(),
            flusher: Mutex::default(),
            fatal: Arc::default(),
        }
    }

    fn record_fatal_error(&self) -> Fatal {
        let fatal = Arc::clone(&self.fatal);
        Arc::new(move |why: &str| {
            lock(&fatal).get_or_insert_with(|| why.to_owned());
        })
    }

    /// Shows the recovered state, and every entry that is applied to it, to the oracle.
    fn observe_state(&self, machine: &MachineHandle) {
        let place = self.start.place;
        let index = machine.with_position(|_, at| at.last_log_id.map_or(0, |id| id.index));
        lock(&self.common.oracle).check_full_state(place, index, machine);
        if index > 0 {
            self.common.coverage.reach("a restart compared with the log");
        }

        let (oracle, observed) = (Arc::clone(&self.common.oracle), machine.clone());
        machine.on_entries(Box::new(move |entry, applied| {
            if let EntryPayload::Normal(proposal) = &entry.payload {
                lock(&oracle).applied(place, &observed, proposal.entry(), applied);
            }
        }));
    }
}

impl Host for SimHost {
    fn open_data_directory(&self) -> io::Result<Arc<dyn Files>> {
        Ok(Arc::new(self.hardware.root.clone()))
    }

    fn open_snapshot_directory(&self) -> io::Result<Arc<dyn Files>> {
        Ok(Arc::new(self.hardware.snapshots.clone()))
    }

    fn open_log(&self, _: SyncObserver) -> io::Result<LogStore> {
        let files = Arc::new(self.hardware.log.clone());
        let options =
            LogOptions { segment_bytes: self.common.segment_bytes, cache_bytes: 16 * 1024 };
        let (log, writer) = manual_writer::open(files, options, self.record_fatal_error())?;
        *lock(&self.writer) = Some(writer);
        self.log.get_or_init(|| log.observer());
        if !self.start.is_copy {
            lock(&self.common.oracle).restarted(self.start.place, log.observer().durable().vote);
        }
        Ok(log)
    }

    fn open_state(
        &self,
        cluster_id: u128,
        snapshots: Arc<Snapshots>,
        log: &LogFacts<'_>,
    ) -> io::Result<(StateMachine, MachineHandle)> {
        let (stores, fatal) = (Arc::new(self.hardware.views.clone()), self.record_fatal_error());
        let (state, machine, flusher) =
            manual_flusher::open_with_snapshots(snapshots, stores, cluster_id, log, fatal)?;
        // A run has only a few hundred grants, which must overflow the history and its archive.
        flusher.set_limits(Limits {
            history_max: 16,
            archived_bytes_max: 4_000,
            detailed_locks_max: 3,
            archived_per_lock_max: 4,
            waits_bytes_max: 4_000,
            waits_per_lock_max: 3,
            ..Limits::default()
        });
        *lock(&self.flusher) = Some(flusher);
        self.observe_state(&machine);
        Ok((state, machine))
    }

    fn has_restored_state(&self, _has_joined: bool) -> io::Result<bool> {
        Ok(false)
    }

    fn install_restored_state(
        &self,
        _: Identity,
        _: LogStore,
        _: Arc<LocalNode>,
    ) -> BoxFuture<'static, Result<Identity, NodeError>> {
        unreachable!("a simulated host has no restored state")
    }

    /// The simulated disk has no reserve file. The fault plan decides when the disk is low or full.
    fn allocate_reserve(&self) -> io::Result<()> {
        Ok(())
    }

    fn check_disk_space(&self) -> io::Result<DiskState> {
        Ok(if self.is_disk_low() { DiskState::Low } else { DiskState::Enough })
    }

    fn is_disk_low(&self) -> bool {
        let fault = self.hardware.low_of.load(Ordering::Relaxed);
        self.common.coverage.mark_triggered(fault);
        fault != HEALING
    }

    fn connector(&self, _: u64, _is_member: bool) -> Result<Arc<dyn Connector>, NodeError> {
        Ok(self.common.net.connector(self.start.place))
    }

    fn listen_to_peers(
        &self,
        local: Arc<LocalNode>,
        handlers: Arc<Handlers>,
    ) -> BoxFuture<'static, ()> {
        local.levels.pretend_min(PINNED_LEVEL.into());
        if let Some(level) = lock(&self.common.builds).get(&self.start.node_id) {
            local.levels.pretend(*level);
        }
        let acceptor = self.common.net.listen(self.start.place, PEER_PORT);
        server::listen(Box::new(acceptor), local, handlers)
    }

    fn admin_listener(&self) -> Option<Box<dyn Acceptor>> {
        None
    }

    fn listen_to_clients(&self) -> Result<ClientListeners, NodeError> {
        let listen = |port| Box::new(self.common.net.listen(self.start.place, port));
        Ok(ClientListeners { api: listen(API_PORT), redis: Some(listen(REDIS_PORT)) })
    }

    /// Jobs run inline, and take no time.
    fn cpu(&self) -> Cpu {
        Cpu { thread_time: || Duration::ZERO, start_worker: || Ok(Arc::new(|work| work())) }
    }

    fn wall_clock(&self) -> fn() -> u64 {
        wall_ms
    }

    fn random_u128(&self) -> u128 {
        lock(&self.random).next_u128()
    }
}
