//! A host with real files and sockets, whose log writer and flusher are stepped by the benchmark.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use oarlock_node::{ClientListeners, Host, NodeError};
use oarlock_protocols::net::listener::Acceptor;
use oarlock_raft::transport::handlers::Handlers;
use oarlock_raft::transport::local_node::LocalNode;
use oarlock_raft::transport::server;
use oarlock_raft::transport::stream::{Connector, Tcp};
use oarlock_service::gateway::work_pool::Cpu;
use oarlock_storage::disk::Files;
use oarlock_storage::disk::directory::on_disk;
use oarlock_storage::disk::reserve::DiskState;
use oarlock_storage::identity::Identity;
use oarlock_storage::log::manual_writer::{self, ManualLogWriter};
use oarlock_storage::log::{Fatal, LogOptions, LogStore, SyncObserver};
use oarlock_storage::mutex::lock;
use oarlock_storage::snapshot::Snapshots;
use oarlock_storage::state_machine::recovery::LogFacts;
use oarlock_storage::state_machine::{MachineHandle, StateMachine};
use oarlock_storage::testing::manual_flusher::{self, ManualFlusher};
use tokio::net::TcpListener;

/// Large enough for the entries of all windows, so that no segment is created while counting.
const SEGMENT_BYTES: u64 = 32 * 1024 * 1024;

/// An odd constant with mixed bits, which spreads consecutive numbers over all 128 bits.
const SPREAD: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

pub(crate) struct SteppedHost {
    data_dir: PathBuf,
    /// The bound socket, until the node starts to listen on it.
    peer_listener: Mutex<Option<TcpListener>>,
    /// The number from which the next random value is derived.
    random_counter: AtomicU64,
    pub(crate) writer: Mutex<Option<ManualLogWriter>>,
    pub(crate) flusher: Mutex<Option<ManualFlusher>>,
}

impl SteppedHost {
    pub(crate) fn new(node_id: u64, data_dir: PathBuf, peer_listener: TcpListener) -> Self {
        Self {
            data_dir,
            peer_listener: Mutex::new(Some(peer_listener)),
            random_counter: AtomicU64::new(node_id << 48),
            writer: Mutex::default(),
            flusher: Mutex::default(),
        }
    }
}

fn panic_on_storage_error() -> Fatal {
    Arc::new(|reason: &str| panic!("storage error: {reason}"))
}

impl Host for SteppedHost {
    fn open_data_directory(&self) -> io::Result<Arc<dyn Files>> {
        on_disk(&self.data_dir, None)
    }

    fn open_snapshot_directory(&self) -> io::Result<Arc<dyn Files>> {
        on_disk(&self.data_dir.join("snapshots"), None)
    }

    fn open_log(&self, _: SyncObserver) -> io::Result<LogStore> {
        let files = on_disk(&self.data_dir.join("log"), None)?;
        let options = LogOptions { segment_bytes: SEGMENT_BYTES, ..LogOptions::default() };
        let (log, writer) = manual_writer::open(files, options, panic_on_storage_error())?;
        *lock(&self.writer) = Some(writer);
        Ok(log)
    }

    fn open_state(
        &self,
        cluster_id: u128,
        snapshots: Arc<Snapshots>,
        log: &LogFacts<'_>,
    ) -> io::Result<(StateMachine, MachineHandle)> {
        let (data_dir, fatal) = (self.data_dir.clone(), panic_on_storage_error());
        let (state, machine, flusher) =
            manual_flusher::open_with_sled(snapshots, data_dir, cluster_id, log, fatal)?;
        *lock(&self.flusher) = Some(flusher);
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
        unreachable!("this host has no restored state")
    }

    fn allocate_reserve(&self) -> io::Result<()> {
        Ok(())
    }

    fn check_disk_space(&self) -> io::Result<DiskState> {
        Ok(DiskState::Enough)
    }

    fn is_disk_low(&self) -> bool {
        false
    }

    fn connector(&self, _: u64, _is_member: bool) -> Result<Arc<dyn Connector>, NodeError> {
        Ok(Arc::new(Tcp))
    }

    fn listen_to_peers(
        &self,
        local: Arc<LocalNode>,
        handlers: Arc<Handlers>,
    ) -> BoxFuture<'static, ()> {
        let listener = lock(&self.peer_listener).take().expect("a node listens once");
        server::listen(Box::new(listener), local, handlers)
    }

    fn admin_listener(&self) -> Option<Box<dyn Acceptor>> {
        None
    }

    fn listen_to_clients(&self) -> Result<ClientListeners, NodeError> {
        unreachable!("the benchmark has its own listener")
    }

    fn cpu(&self) -> Cpu {
        Cpu::default()
    }

    fn wall_clock(&self) -> fn() -> u64 {
        || 1_800_000_000_000
    }

    fn random_u128(&self) -> u128 {
        let number = self.random_counter.fetch_add(1, Ordering::Relaxed);
        let product = u128::from(number).wrapping_mul(SPREAD);
        (product ^ (product >> 61)).wrapping_mul(SPREAD)
    }
}
