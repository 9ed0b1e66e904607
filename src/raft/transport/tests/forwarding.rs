//! Tests of forwarded requests, their cancellation, and beacons.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use oarlock_core::time::LeaseTime;
use oarlock_service::replicator::ForwardError;
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::messages::{Query, ResponseBody, RpcRequest, RpcResponse};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

use super::fake::{CLUSTER, Node, identity, peers, peers_as};
use crate::transport::Beacon;

const LONG: Duration = Duration::from_secs(5);

fn call(limit: u32) -> RpcRequest {
    RpcRequest::Read(Query::Locks { prefix: "deploy/".to_owned(), after: None, limit })
}

fn reply(now: u64) -> RpcResponse {
    RpcResponse { now: LeaseTime(now), body: ResponseBody::Fence(None) }
}

/// An event in the handler of a forwarded request.
#[derive(Debug, PartialEq, Eq)]
enum Seen {
    Begun(u32),
    Dropped(u32),
}

/// Reports when it is dropped.
struct Guard(u32, mpsc::Sender<Seen>);

impl Drop for Guard {
    fn drop(&mut self) {
        let _test_may_be_over = self.1.try_send(Seen::Dropped(self.0));
    }
}

/// Installs a handler that responds with the query's limit as the lease time. Each response needs a
/// permit.
fn serve_calls(node: &Node) -> (Arc<Semaphore>, mpsc::Receiver<Seen>) {
    let permits = Arc::new(Semaphore::new(0));
    let (seen, seeing) = mpsc::channel(4096);
    let gate = Arc::clone(&permits);
    let result = move |_by: Option<String>, request: RpcRequest| {
        let (gate, seen) = (Arc::clone(&gate), seen.clone());
        async move {
            let RpcRequest::Read(Query::Locks { limit, .. }) = request else {
                return Err(ServiceError::NoLeader);
            };
            assert_ne!(limit, u32::MAX, "a handler that panics");
            let _test_may_be_over = seen.try_send(Seen::Begun(limit));
            let _guard = Guard(limit, seen);
            gate.acquire().await.expect("the gate is open").forget();
            Ok(reply(u64::from(limit)))
        }
        .boxed()
    };
    assert!(node.handlers.call.set(Box::new(result)).is_ok());
    (permits, seeing)
}

#[tokio::test]
async fn forwarded_requests_complete_out_of_order() {
    let node = Node::start(2).await;
    let peers = peers(&node);
    let without_service = peers.forward(2, None, call(1)).await;
    assert_eq!(without_service, Err(ForwardError::Remote(ServiceError::NotLeader(None))));

    let (permits, mut seeing) = serve_calls(&node);
    let waiting = tokio::spawn({
        let peers = Arc::clone(&peers);
        async move { peers.forward(2, None, call(1)).await }
    });
    assert_eq!(seeing.recv().await, Some(Seen::Begun(1)));
    // The first request waits, and a second one overtakes it.
    let command = RpcRequest::Propose(oarlock_core::command::Operation::Advance.into());
    let rejected = peers.forward(2, None, command).await;
    assert_eq!(rejected, Err(ForwardError::Remote(ServiceError::NoLeader)));
    permits.add_permits(1);
    assert_eq!(waiting.await.expect("the task succeeds"), Ok(reply(1)));

    permits.add_permits(1000);
    let all = join_all((0..1000).map(|limit| peers.forward(2, None, call(limit)))).await;
    let expected: Vec<_> = (0..1000).map(|limit| Ok(reply(limit))).collect();
    assert_eq!(all, expected);
}

#[tokio::test]
async fn dropping_forwarded_request_cancels_handler() {
    let node = Node::start(2).await;
    let (permits, mut seeing) = serve_calls(&node);
    let peers = peers(&node);
    let mut given_up = Box::pin(peers.forward(2, None, call(1)));
    tokio::select! {
        result = &mut given_up => panic!("the call was answered: {result:?}"),
        seen = seeing.recv() => assert_eq!(seen, Some(Seen::Begun(1))),
    }
    drop(given_up);
    let seen = timeout(LONG, seeing.recv()).await;
    assert_eq!(seen.expect("the cancel arrives"), Some(Seen::Dropped(1)));
    // The connection still works.
    permits.add_permits(1);
    assert_eq!(peers.forward(2, None, call(2)).await, Ok(reply(2)));
}

#[tokio::test]
async fn connection_loss_cancels_handlers() {
    let node = Node::start(2).await;
    let (_permits, mut seeing) = serve_calls(&node);
    let peers = peers(&node);
    let waiting = tokio::spawn(async move { peers.forward(2, None, call(1)).await });
    assert_eq!(seeing.recv().await, Some(Seen::Begun(1)));
    waiting.abort();
    // The task held the last handle of the connection.
    let seen = timeout(LONG, seeing.recv()).await;
    assert_eq!(seen.expect("the handler is dropped"), Some(Seen::Dropped(1)));
}

#[tokio::test]
async fn peer_crash_makes_forwarded_request_ambiguous() {
    let node = Node::start(2).await;
    let (_permits, mut seeing) = serve_calls(&node);
    let peers = peers(&node);
    let waiting = tokio::spawn({
        let peers = Arc::clone(&peers);
        async move { peers.forward(2, None, call(1)).await }
    });
    assert_eq!(seeing.recv().await, Some(Seen::Begun(1)));
    let address = node.address.clone();
    node.kill().await;
    let result = timeout(LONG, waiting).await.expect("no timeout").expect("no panic");
    assert!(matches!(result, Err(ForwardError::Broken(_))), "{result:?}");

    let result = peers.forward(2, None, call(2)).await;
    assert!(matches!(result, Err(ForwardError::NotSent(_))), "{result:?}");

    // A node that restarts at its old address is found again.
    let node = Node::start_as(2, Some(identity(2, CLUSTER)), &address).await;
    node.run_raft();
    let (permits, _seeing) = serve_calls(&node);
    permits.add_permits(1);
    assert_eq!(peers.forward(2, None, call(3)).await, Ok(reply(3)));
}

#[tokio::test]
async fn handler_panic_makes_forwarded_request_ambiguous() {
    let node = Node::start(2).await;
    let (_permits, _seeing) = serve_calls(&node);
    let result =
        timeout(LONG, peers(&node).forward(2, None, call(u32::MAX))).await.expect("no timeout");
    assert!(matches!(result, Err(ForwardError::Broken(_))), "{result:?}");
}

#[tokio::test]
async fn request_to_unreachable_peer_is_not_sent() {
    // The address of a closed listener, where connections are refused.
    let free = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
    let address = free.local_addr().expect("the socket is bound").to_string();
    drop(free);
    let peers = peers_as(1, Some(identity(1, CLUSTER)), 2, &address);
    let result = peers.forward(2, None, call(1)).await;
    assert!(matches!(result, Err(ForwardError::NotSent(_))), "{result:?}");
    let result = peers.forward(7, None, call(1)).await;
    assert_eq!(result, Err(ForwardError::NotSent("unknown member".to_owned())));
}

#[tokio::test]
async fn request_above_peer_feature_level_is_not_sent() {
    let node = Node::start(2).await;
    let (_permits, _seeing) = serve_calls(&node);
    let peers = peers(&node);
    peers.local.levels.pretend_min(1);
    let transaction =
        oarlock_core::command::Txn { ops: Vec::new(), messages: Vec::new(), holder: None };
    let request = RpcRequest::LatchedTxn { latch_id: None, command: transaction.into() };
    let newer = || peers.forward(2, None, request.clone());
    let unknown_level = newer().await;
    assert!(matches!(unknown_level, Err(ForwardError::NotSent(_))), "{unknown_level:?}");
    peers.local.levels.announced(2, 2);
    assert_eq!(newer().await, Err(ForwardError::Remote(ServiceError::NotUpgraded)));
    peers.local.levels.announced(2, 3);
    assert_eq!(
        newer().await,
        Err(ForwardError::Remote(ServiceError::NoLeader)),
        "the call reaches the peer"
    );
}

#[tokio::test]
async fn membership_updates_peer_address() {
    let node = Node::start(2).await;
    let (permits, _seeing) = serve_calls(&node);
    permits.add_permits(1);
    let peers = peers_as(1, Some(identity(1, CLUSTER)), 2, "127.0.0.1:1");
    assert!(peers.forward(2, None, call(1)).await.is_err());
    let mut member = super::fake::member(2);
    member.peer_address.clone_from(&node.address);
    peers.set_members([(1, &member), (2, &member)].into_iter());
    assert_eq!(peers.forward(2, None, call(1)).await, Ok(reply(1)));
}

#[tokio::test]
async fn forwarded_request_from_non_member_is_rejected() {
    let node = Node::start(2).await;
    let (permits, _seeing) = serve_calls(&node);
    permits.add_permits(1);
    let stranger = peers_as(7, Some(identity(7, CLUSTER)), 2, &node.address);
    let rejected = Err(ForwardError::Remote(ServiceError::NotLeader(None)));
    assert_eq!(stranger.forward(2, None, call(1)).await, rejected);
    assert_eq!(peers(&node).forward(2, None, call(1)).await, Ok(reply(1)));
}

#[tokio::test]
async fn beacons_are_sent_only_to_connected_peers() {
    let node = Node::start(2).await;
    let (sender, mut beacons) = mpsc::channel(16);
    let hear = move |beacon| sender.try_send(beacon).expect("the channel has room");
    assert!(node.handlers.beacon.set(Box::new(hear)).is_ok());
    let peers = peers(&node);
    let beacon = |term| Beacon {
        leader_id: 1,
        term,
        quorum_age_ms: Some(7),
        lease_time: LeaseTime(1_000_000),
        applied_index: 3,
    };
    peers.broadcast_beacon(&beacon(1));
    assert!(peers.forward(2, None, call(1)).await.is_err(), "no service, but a connection");
    peers.broadcast_beacon(&beacon(2));
    let received = timeout(LONG, beacons.recv()).await.expect("the wait ends in time");
    assert_eq!(received, Some(beacon(2)), "the first found no connection");
}
