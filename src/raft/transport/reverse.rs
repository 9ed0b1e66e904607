//! Reverse connections, on which the listener sends requests and the dialer responds.
//!
//! Firewalls decide by who opens a connection. With one wrong rule, a leader can connect to its
//! followers, but they cannot connect to it. Its heartbeats then prevent an election, while no
//! forwarded request reaches it. Each node therefore opens one more connection to every peer, on
//! which that peer can forward requests to it:
//!
//! ```text
//!  leader ── control connection ──> follower     heartbeats, from the leader
//!  leader ── reverse connection ──> follower     forwarded requests, from the follower
//!  leader <─ control connection ─X─ follower     blocked
//! ```
//!
//! So a follower that receives heartbeats can also forward. It uses the reverse connection whenever
//! that is open, so forwarding depends on the same direction as the heartbeats, and a rule that comes
//! and goes interrupts nothing. Its own control connection serves only without a reverse one. The
//! requests do not share the leader's control connection, because large responses would delay the heartbeats.
//!
//! The handshake is the usual one, and the roles change after it. The rules for accepting a process
//! depend on who has dialed, and thus apply unchanged.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use oarlock_service::rpc::messages::NodeId;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use crate::transport::channel::PeerChannel;
use crate::transport::connection::silence_max;
use crate::transport::frame::FramedStream;
use crate::transport::handlers::Handlers;
use crate::transport::handshake::InboundPeer;
use crate::transport::local_node::LocalNode;
use crate::transport::peers::Peers;
use crate::transport::session::{self, ConnectionEnd};
use crate::transport::verification::ConnectionGuard;
use crate::transport::wire::Purpose;

/// Interval at which missing reverse connections are opened. Meanwhile, the peer forwards on its own
/// connection, if it can.
const REDIAL_INTERVAL: Duration = Duration::from_millis(500);

/// Keeps a reverse connection open to every connected peer, and serves the requests on it.
/// Dropping the future closes the connections.
pub fn serve_peers(peers: Arc<Peers>, handlers: Arc<Handlers>) -> BoxFuture<'static, ()> {
    // The future is boxed, so that it is compiled only in this crate.
    Box::pin(async move {
        let mut tasks = JoinSet::new();
        let mut task_by_peer: BTreeMap<NodeId, AbortHandle> = BTreeMap::new();
        loop {
            // Forget the connections that have ended, so that their peers are dialed again below.
            while tasks.try_join_next().is_some() {}
            task_by_peer.retain(|_, task| !task.is_finished());

            for (peer, channels) in peers.others() {
                if task_by_peer.contains_key(&peer) || !channels.control.is_connected() {
                    continue;
                }
                let local = Arc::clone(&peers.local);
                let handlers = Arc::clone(&handlers);
                let task = tasks.spawn(async move {
                    // The control connection logs the failures that concern the operator.
                    if let Err(end) = serve_peer(local, handlers, peer, &channels.control).await {
                        tracing::debug!(peer, ?end, "reverse connection ended");
                    }
                });
                task_by_peer.insert(peer, task);
            }
            sleep(REDIAL_INTERVAL).await;
        }
    })
}

/// Opens a reverse connection, and handles the peer's requests until the connection ends.
async fn serve_peer(
    local: Arc<LocalNode>,
    handlers: Arc<Handlers>,
    peer_id: NodeId,
    control: &PeerChannel,
) -> Result<(), ConnectionEnd> {
    let (stream, guard) = control.open_reverse().await?;
    let peer = guard.map(InboundPeer::without_report);
    session::run(local, handlers, Purpose::Reverse, peer_id, peer, stream).await
}

/// Makes a reverse connection that the listener has accepted available for forwarding, until it
/// closes or the peer is removed.
pub(super) async fn adopt(
    local: Arc<LocalNode>,
    peer: NodeId,
    mut stream: FramedStream,
    guard: Option<ConnectionGuard>,
) {
    stream.reader.set_bounds(Purpose::Reverse.frame_bytes_max(), silence_max(Purpose::Reverse));
    let local_node = Arc::clone(&local);
    let on_failure = move |error| {
        tracing::debug!(peer, %error, "reverse connection ended");
        local_node.forwarding_timeouts.record_failure(peer, &error);
    };
    let connection = Arc::new(local.spawn_connection(peer, (stream, guard), on_failure));
    local.reverse_connections.insert(peer, &connection);

    tokio::select! {
        () = connection.closed() => {}
        _ = local.await_removal(peer) => connection.close(),
    }
}
