//! The interface between a node and the computer on which it runs.
//!
//! [`run_on_host`](crate::run_on_host) reaches disks, peers, clients, threads, the wall clock and
//! randomness only through [`Host`]. The simulation implements the trait too, so it tests the same
//! startup, wiring and shutdown as production. A host only provides resources; it must not connect
//! components to each other.

use std::io;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use oarlock_protocols::net::listener::Acceptor;
use oarlock_raft::transport::handlers::Handlers;
use oarlock_raft::transport::local_node::LocalNode;
use oarlock_raft::transport::stream::Connector;
use oarlock_service::gateway::work_pool::Cpu;
use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::disk::Files;
use oarlock_storage::disk::reserve::DiskState;
use oarlock_storage::identity::Identity;
use oarlock_storage::log::{LogStore, SyncObserver};
use oarlock_storage::snapshot::Snapshots;
use oarlock_storage::state_machine::recovery::LogFacts;
use oarlock_storage::state_machine::{MachineHandle, StateMachine};

use crate::error::NodeError;

/// The listeners on which a node serves clients: the HTTP API, and optionally Redis.
pub struct ClientListeners {
    pub api: Box<dyn Acceptor>,
    pub redis: Option<Box<dyn Acceptor>>,
}

/// The disks, the network, the CPU, the wall clock and the randomness of one node. The methods that
/// access a disk block.
pub trait Host: Send + Sync + 'static {
    /// Opens the top level of the data directory, which has the files `identity`, `starts` and
    /// `rejected`.
    fn open_data_directory(&self) -> io::Result<Arc<dyn Files>>;

    fn open_snapshot_directory(&self) -> io::Result<Arc<dyn Files>>;

    /// Recovers the log, and starts its writer.
    fn open_log(&self, observe: SyncObserver) -> io::Result<LogStore>;

    /// Loads the state machine, and starts its flusher, which writes changed state to disk in the
    /// background. The stored state is used only if `log` shows that the log continues from its
    /// position. Otherwise the state is rebuilt from the snapshot and the log.
    fn open_state(
        &self,
        cluster_id: u128,
        snapshots: Arc<Snapshots>,
        log: &LogFacts<'_>,
    ) -> io::Result<(StateMachine, MachineHandle)>;

    /// Returns whether a restored state waits for the first start. `has_joined` says whether the
    /// node's log was ever in use.
    fn has_restored_state(&self, has_joined: bool) -> io::Result<bool>;

    /// Installs the state that `oarlock restore` has left in the data directory as the first
    /// snapshot, and makes `log` continue from that snapshot. Returns the identity, which is then
    /// marked as joined, both on disk and in `local`.
    fn install_restored_state(
        &self,
        identity: Identity,
        log: LogStore,
        local: Arc<LocalNode>,
    ) -> BoxFuture<'static, Result<Identity, NodeError>>;

    /// Allocates the disk reserve, unless it exists. That is a file whose space is freed when the
    /// disk is full, so that the node can still write its log and a snapshot.
    fn allocate_reserve(&self) -> io::Result<()>;

    /// Measures the free disk space, and releases the reserve if the space is low.
    fn check_disk_space(&self) -> io::Result<DiskState>;

    /// Returns whether the disk was nearly full when it was last used or checked. Does not block.
    fn is_disk_low(&self) -> bool;

    /// Returns the connector for outbound peer connections. Fails if peers would never accept a
    /// connection of a node with this id. A node that `is_member` already only logs a warning.
    fn connector(&self, node_id: NodeId, is_member: bool) -> Result<Arc<dyn Connector>, NodeError>;

    /// Returns the task that serves inbound peer connections. It is called once.
    fn listen_to_peers(
        &self,
        local: Arc<LocalNode>,
        handlers: Arc<Handlers>,
    ) -> BoxFuture<'static, ()>;

    /// Returns the listener for administration and metrics, if one is configured. It is called
    /// once.
    fn admin_listener(&self) -> Option<Box<dyn Acceptor>>;

    /// Starts to accept the connections of clients, which are refused until then. It is called
    /// once.
    fn listen_to_clients(&self) -> Result<ClientListeners, NodeError>;

    /// Returns the threads and the clock for expensive client work.
    fn cpu(&self) -> Cpu;

    /// Returns the function that reads the wall clock, in Unix milliseconds.
    fn wall_clock(&self) -> fn() -> u64;

    /// Returns 128 random bits, for an id.
    fn random_u128(&self) -> u128;

    /// Returns 64 random bits, for a seed or the id of an incarnation.
    fn random_u64(&self) -> u64 {
        u64::try_from(self.random_u128() >> 64).unwrap_or_default()
    }
}
