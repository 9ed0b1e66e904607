//! Tests of reverse connections, on which a node forwards to a peer that it cannot connect to.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use oarlock_core::command::Operation;
use oarlock_core::ids::LeaseId;
use oarlock_service::replicator::ForwardError;
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::messages::RpcRequest;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::fake::{MemoryNetwork, Node};
use crate::transport::peers::Peers;
use crate::transport::reverse::serve_peers;
use crate::transport::stream::Tcp;

/// The response of the leader's handler, which no other layer produces.
const REACHED: ServiceError = ServiceError::Revoked;

/// A leader that connects to a follower, whose own connections are refused.
struct OneWayPair {
    leader: Node,
    follower: Node,
    follower_peers: Arc<Peers>,
    serving: JoinHandle<()>,
}

impl OneWayPair {
    async fn start() -> Self {
        let (leader, follower) = (Node::start(2).await, Node::start(1).await);
        let handler = |_, _| std::future::ready(Err(REACHED)).boxed();
        assert!(leader.handlers.call.set(Box::new(handler)).is_ok());

        let leader_peers = Peers::new(Arc::clone(&leader.local), Arc::new(Tcp));
        let to_follower = leader_peers.upsert(follower.id, &follower.address, 0);
        while to_follower.control.connection().await.is_err() {}
        let serving = tokio::spawn(serve_peers(leader_peers, Arc::clone(&leader.handlers)));

        let (blocked_network, _) = MemoryNetwork::new();
        let follower_peers = Peers::new(Arc::clone(&follower.local), blocked_network);
        follower_peers.upsert(leader.id, &leader.address, 0);

        let pair = Self { leader, follower, follower_peers, serving };
        pair.wait_until_can_forward(true).await;
        pair
    }

    async fn wait_until_can_forward(&self, expected: bool) {
        let waiting = async {
            while self.follower_peers.can_forward_to(self.leader.id) != expected {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(Duration::from_mins(1), waiting).await.expect("the condition holds in time");
    }

    async fn forward_release(&self) -> Result<(), ForwardError> {
        let release = RpcRequest::Propose(Operation::Release { lease_id: LeaseId(1) }.into());
        self.follower_peers.forward(self.leader.id, None, release).await.map(drop)
    }
}

#[tokio::test]
async fn single_and_batched_requests_use_reverse_connection() {
    let pair = OneWayPair::start().await;
    assert_eq!(pair.forward_release().await, Err(ForwardError::Remote(REACHED)));
    for result in join_all((0..10).map(|_| pair.forward_release())).await {
        assert_eq!(result, Err(ForwardError::Remote(REACHED)));
    }
}

/// A firewall rule that comes and goes would interrupt every request on the follower's own connection.
#[tokio::test]
async fn reverse_connection_is_used_although_own_connection_is_open() {
    let pair = OneWayPair::start().await;
    let follower_peers = Peers::new(Arc::clone(&pair.follower.local), Arc::new(Tcp));
    let to_leader = follower_peers.upsert(pair.leader.id, &pair.leader.address, 0);
    let own = to_leader.control.connection().await.expect("the leader accepts the connection");

    let in_use = to_leader.control.forwarding_connection().await.expect("a connection is open");
    own.close();
    assert!(in_use.is_open());
}

#[tokio::test]
async fn broken_reverse_connection_is_reopened() {
    let pair = OneWayPair::start().await;
    pair.follower
        .local
        .reverse_connections
        .get(pair.leader.id)
        .expect("the stream is open")
        .close();
    pair.wait_until_can_forward(true).await;
    assert_eq!(pair.forward_release().await, Err(ForwardError::Remote(REACHED)));
}

#[tokio::test]
async fn node_cannot_forward_after_reverse_connection_has_closed() {
    let pair = OneWayPair::start().await;
    pair.serving.abort();
    pair.wait_until_can_forward(false).await;
    assert!(matches!(pair.forward_release().await, Err(ForwardError::NotSent(_))));
}

#[tokio::test]
async fn removed_member_loses_its_reverse_connection() {
    let pair = OneWayPair::start().await;
    pair.leader.local.set_removed([pair.follower.id].into());
    pair.wait_until_can_forward(false).await;
}
