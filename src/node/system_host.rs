//! The production implementation of [`Host`], on the operating system.

use std::io;
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use oarlock_observe::metrics::Metrics;
use oarlock_protocols::net::listener::Acceptor;
use oarlock_protocols::net::tcp;
use oarlock_raft::transport::handlers::Handlers;
use oarlock_raft::transport::local_node::LocalNode;
use oarlock_raft::transport::stream::Connector;
use oarlock_raft::{clock, random};
use oarlock_service::gateway::work_pool::Cpu;
use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::disk::Files;
use oarlock_storage::disk::directory::on_disk;
use oarlock_storage::disk::reserve::{DiskReserve, DiskState};
use oarlock_storage::identity::Identity;
use oarlock_storage::log::{Fatal, LogOptions, LogStore, SyncObserver};
use oarlock_storage::mutex::lock;
use oarlock_storage::options::Options;
use oarlock_storage::snapshot::Snapshots;
use oarlock_storage::state_machine::recovery::{self, LogFacts};
use oarlock_storage::state_machine::{MachineHandle, StateMachine};
use tokio::net::TcpListener;

use crate::client_sockets::{ClientSockets, NodeSockets};
use crate::config::Config;
use crate::error::NodeError;
use crate::host::{ClientListeners, Host};
use crate::listeners::TlsConfig;
use crate::restore::install_restored_state;
use crate::store::initial_members;

/// A node's real data directory, TCP connections, wall clock and random number generator.
pub(crate) struct SystemHost {
    config: Config,
    reserve: Arc<DiskReserve>,
    tls_config: TlsConfig,
    /// The bound sockets, until the node takes them.
    peer_listener: Mutex<Option<TcpListener>>,
    admin_listener: Mutex<Option<TcpListener>>,
    client_sockets: Mutex<Option<ClientSockets>>,
    metrics: Arc<Metrics>,
}

impl SystemHost {
    pub(crate) fn new(
        config: &Config,
        tls_config: TlsConfig,
        sockets: NodeSockets,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self {
            config: config.clone(),
            reserve: Arc::new(DiskReserve::find(&config.data_dir, config.reserve_bytes)),
            tls_config,
            peer_listener: Mutex::new(Some(sockets.peer)),
            admin_listener: Mutex::new(sockets.admin),
            client_sockets: Mutex::new(Some(sockets.clients)),
            metrics,
        }
    }
}

fn exit_on_storage_error() -> Fatal {
    Arc::new(|reason: &str| {
        tracing::error!(why = reason, "exiting after a fatal storage error");
        #[expect(
            clippy::disallowed_methods,
            reason = "after a failed write nothing of this process may be trusted"
        )]
        std::process::exit(70);
    })
}

impl Host for SystemHost {
    fn open_data_directory(&self) -> io::Result<Arc<dyn Files>> {
        on_disk(&self.config.data_dir, Some(Arc::clone(&self.reserve)))
    }

    fn open_snapshot_directory(&self) -> io::Result<Arc<dyn Files>> {
        on_disk(&self.config.data_dir.join("snapshots"), None)
    }

    fn open_log(&self, observe: SyncObserver) -> io::Result<LogStore> {
        let files = on_disk(&self.config.data_dir.join("log"), Some(Arc::clone(&self.reserve)))?;
        let segment_bytes = self.config.log_segment_bytes;
        let options = LogOptions { segment_bytes, ..LogOptions::default() };
        LogStore::open(files, options, observe, exit_on_storage_error())
    }

    fn open_state(
        &self,
        cluster_id: u128,
        snapshots: Arc<Snapshots>,
        log: &LogFacts<'_>,
    ) -> io::Result<(StateMachine, MachineHandle)> {
        let options = Options {
            cache_bytes: self.config.sled_cache_bytes,
            ..Options::new(self.config.data_dir.clone(), cluster_id)
        };
        recovery::open(&options, snapshots, log, exit_on_storage_error())
    }

    fn has_restored_state(&self, has_joined: bool) -> io::Result<bool> {
        let Config { data_dir, node_id, .. } = &self.config;
        oarlock_storage::restore::check(
            data_dir,
            has_joined,
            *node_id,
            &initial_members(&self.config),
        )
    }

    fn install_restored_state(
        &self,
        identity: Identity,
        log: LogStore,
        local: Arc<LocalNode>,
    ) -> BoxFuture<'static, Result<Identity, NodeError>> {
        let dir = self.config.data_dir.clone();
        let connector = self.tls_config.connector();
        Box::pin(
            async move { install_restored_state(identity, &log, &dir, &local, connector).await },
        )
    }

    fn allocate_reserve(&self) -> io::Result<()> {
        self.reserve.begin()
    }

    fn check_disk_space(&self) -> io::Result<DiskState> {
        let state = self.reserve.check()?;
        if state == DiskState::Low {
            self.reserve.release()?;
        }
        Ok(state)
    }

    fn is_disk_low(&self) -> bool {
        self.reserve.state() == DiskState::Low
    }

    fn connector(&self, node_id: NodeId, is_member: bool) -> Result<Arc<dyn Connector>, NodeError> {
        self.tls_config.check_name(node_id, is_member)?;
        Ok(self.tls_config.connector())
    }

    fn listen_to_peers(
        &self,
        local: Arc<LocalNode>,
        handlers: Arc<Handlers>,
    ) -> BoxFuture<'static, ()> {
        let Some(listener) = lock(&self.peer_listener).take() else {
            unreachable!("a node starts its peer listener once");
        };
        self.tls_config.listen_to_peers(listener, local, handlers, &self.metrics)
    }

    fn admin_listener(&self) -> Option<Box<dyn Acceptor>> {
        let listener = lock(&self.admin_listener).take()?;
        Some(tcp::acceptor(listener, self.tls_config.api.clone()))
    }

    fn listen_to_clients(&self) -> Result<ClientListeners, NodeError> {
        let Some(sockets) = lock(&self.client_sockets).take() else {
            unreachable!("a node starts its client listeners once");
        };
        sockets.listen(self.tls_config.api.as_ref())
    }

    fn cpu(&self) -> Cpu {
        Cpu::default()
    }

    fn wall_clock(&self) -> fn() -> u64 {
        clock::wall_ms
    }

    fn random_u128(&self) -> u128 {
        random::random_u128()
    }
}
