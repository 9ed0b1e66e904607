//! One node of the benchmark, with the HTTP API.

use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use oarlock_node::config::{Config, MemberConfig};
use oarlock_node::{FirstStart, Node, NodeParts, StartParams};
use oarlock_observe::metrics::Metrics;
use oarlock_protocols::http::{Api, App};
use oarlock_protocols::net::connections::ConnectionTable;
use oarlock_protocols::net::listener::{self, Limits};
use oarlock_protocols::net::tcp;
use oarlock_service::replicator::Replicator as _;
use oarlock_service::telemetry::traces::Traces;
use oarlock_storage::mutex::lock;
use tokio_util::sync::CancellationToken;

use crate::host::SteppedHost;
use crate::participant::{Participant, Turn};

/// The node that initializes the cluster, and so becomes its first leader.
const LEADER_ID: u64 = 1;

const CONNECTIONS_MAX: usize = 4_096;

/// The sockets of a node, which are bound before any node starts, so that all ports are known.
pub(crate) struct NodeSockets {
    pub(crate) id: u64,
    pub(crate) api: TcpListener,
    pub(crate) peer: TcpListener,
}

impl NodeSockets {
    pub(crate) fn name(&self) -> String {
        format!("node-{}", self.id)
    }

    pub(crate) fn to_member(&self) -> MemberConfig {
        let address =
            |socket: &TcpListener| socket.local_addr().expect("the socket is bound").to_string();
        MemberConfig {
            id: self.id,
            peer_address: address(&self.peer),
            api_address: address(&self.api),
        }
    }
}

pub(crate) struct CountedNode {
    host: Arc<SteppedHost>,
    /// Set when the startup has finished.
    parts: Arc<OnceLock<NodeParts>>,
}

impl CountedNode {
    pub(crate) fn start(
        sockets: NodeSockets,
        members: Vec<MemberConfig>,
        data_dir: PathBuf,
    ) -> Self {
        let MemberConfig { id: node_id, peer_address, api_address } = sockets.to_member();
        let host = Arc::new(SteppedHost::new(node_id, data_dir, to_async(sockets.peer)));
        let params = StartParams {
            config: Config { node_id, peer_address, api_address, members, ..Config::default() },
            host: host.clone(),
            metrics: Metrics::new(),
            traces: Traces::default(),
            stop: CancellationToken::new(),
        };
        let parts = Arc::default();
        tokio::spawn(serve(params, to_async(sockets.api), Arc::clone(&parts)));
        Self { host, parts }
    }

    fn write_log(&self) -> bool {
        let mut writer = lock(&self.host.writer);
        let Some(writer) = writer.as_mut() else { return false };
        let has_work = writer.begin();
        writer.finish();
        has_work
    }

    /// Writes all changed rows to the state store.
    fn flush_state(&self) {
        let mut flusher = lock(&self.host.flusher);
        let flusher = flusher.as_mut().expect("the node has started");
        while flusher.has_work() {
            flusher.work();
        }
    }
}

impl Participant for CountedNode {
    fn work_in_background(&self, turn: Turn) -> bool {
        if self.write_log() {
            return true;
        }
        // The flusher wakes no task, so it comes last.
        if turn.ends_window {
            self.flush_state();
        }
        false
    }

    fn progress(&self) -> usize {
        let Some(NodeParts { service, replicator, .. }) = self.parts.get() else { return 0 };
        let has_expected_leader = replicator.leadership().borrow().leader_id == Some(LEADER_ID);
        usize::from(has_expected_leader && service.readiness().is_ok())
    }
}

fn to_async(listener: TcpListener) -> tokio::net::TcpListener {
    listener.set_nonblocking(true).expect("a non-blocking socket");
    tokio::net::TcpListener::from_std(listener).expect("a registered socket")
}

async fn serve(params: StartParams, api: tokio::net::TcpListener, parts: Arc<OnceLock<NodeParts>>) {
    let first_start = FirstStart { join_token: None, new_cluster: true };
    let node = Node::start(params, first_start).await.expect("the node starts");
    let node = node.expect("nothing stops the node");
    let NodeParts { service, .. } = parts.get_or_init(|| node.parts.clone());

    let protocol = Api::new(App::new(Arc::clone(service), Arc::new(|_| String::new())));
    let connections = ConnectionTable::default().add_listener("connections", CONNECTIONS_MAX);
    let limits = Limits { connections, stop_grace: Duration::ZERO };
    let clients = listener::serve(
        tcp::acceptor(api, None),
        Arc::new(protocol),
        limits,
        Box::pin(std::future::pending()),
    );
    node.serve(clients).await.expect("the node keeps running");
}
