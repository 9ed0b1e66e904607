//! A test fixture: a real Raft node without peers, whose disk writes the test completes manually.

use std::io;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::log::manual_writer::{self, ManualLogWriter};
use oarlock_storage::log::{Fatal, LogOptions, LogStore};
use oarlock_storage::snapshot::SnapshotFile;
use oarlock_storage::state_machine::recovery::LogFacts;
use oarlock_storage::state_machine::{MachineHandle, RaftHandle};
use oarlock_storage::testing::MemoryFiles;
use oarlock_storage::testing::manual_flusher::{self, ManualFlusher};
use oarlock_storage::types::{SeededRuntime, TypeConfig};
use openraft::network::{NetSnapshot, RaftNetworkFactory};
use tokio::task::JoinHandle;

use crate::settings::{self, Timing};
use crate::transport::local_node::LocalNode;
use crate::transport::stream::{Connector, Stream};
use crate::transport::{NetworkFactory, Peers};

pub(crate) const CLUSTER: u128 = 7;

/// Timeouts that no test reaches.
const NEVER: Timing = Timing {
    heartbeat_interval_ms: 100_000,
    election_timeout_min_ms: 500_000,
    election_timeout_max_ms: 600_000,
};

/// A peer connector that fails every connection attempt, for unit tests that run one Raft node in
/// isolation.
struct NoNetwork;

impl Connector for NoNetwork {
    fn connect(&self, _to: NodeId, _address: String) -> BoxFuture<'static, io::Result<Stream>> {
        std::future::ready(Err(io::ErrorKind::ConnectionRefused.into())).boxed()
    }
}

/// A fixture for unit tests of the Raft layer: a real Raft node without peers. The test completes
/// its log writes and state flushes manually, to control when data becomes durable.
pub(crate) struct TestRaft {
    pub(crate) raft: RaftHandle,
    pub(crate) machine: MachineHandle,
    pub(crate) log: LogStore,
    pub(crate) writer: ManualLogWriter,
    pub(crate) keeper: ManualFlusher,
}

impl TestRaft {
    /// Starts a node that never campaigns.
    pub(crate) async fn start(node_id: NodeId) -> Self {
        let peers = Peers::new(LocalNode::new(node_id, Vec::new(), None), Arc::new(NoNetwork));
        Self::start_with(node_id, |log| NetworkFactory::new(peers, log.newest())).await
    }

    /// Starts such a node on the network that `network` creates for its log.
    pub(crate) async fn start_with<N>(node_id: NodeId, network: impl FnOnce(&LogStore) -> N) -> Self
    where
        N: RaftNetworkFactory<TypeConfig>,
        N::Network: NetSnapshot<TypeConfig, SnapshotData = SnapshotFile>,
    {
        let fatal: Fatal = Arc::new(|why: &str| panic!("{why}"));
        let files = || Arc::new(MemoryFiles::new());
        let options = LogOptions { segment_bytes: 1 << 16, ..LogOptions::default() };
        let log = manual_writer::open(files(), options, Arc::clone(&fatal));
        let (log, writer) = log.expect("a log");
        let facts = LogFacts { has: &|id| log.has(id), last_purged: None };
        let state = manual_flusher::open(files(), files(), CLUSTER, &facts, fatal);
        let (state, machine, keeper) = state.expect("a state");
        let config = Arc::new(settings::config(NEVER, 1_000));
        let building = RaftHandle::build(node_id, config, network(&log), log.clone(), state);
        let raft = SeededRuntime::scope(7, building).await.expect("Raft");
        settings::run(&raft, 7).await;
        Self { raft, machine, log, writer, keeper }
    }

    /// Runs the node, with a disk that completes every write, until all its tasks are blocked.
    pub(crate) async fn run_until_idle(&mut self) {
        self.drive(tokio::spawn(settle())).await;
    }

    /// Completes pending log writes and snapshot installations until the task finishes.
    pub(crate) async fn drive<T>(&mut self, task: JoinHandle<T>) -> T {
        while !task.is_finished() {
            self.writer.begin();
            self.writer.finish();
            self.keeper.work();
            tokio::task::yield_now().await;
        }
        task.await.expect("no panic")
    }
}

/// Yields until all other tasks are blocked.
pub(crate) async fn settle() {
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
}
