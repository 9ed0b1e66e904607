//! Tests of forwarded requests on a link that stalls.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use oarlock_core::command::Operation;
use oarlock_core::ids::{LeaseId, LockName};
use oarlock_service::replicator::ForwardError;
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::messages::RpcRequest;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::fake::{CLUSTER, MemoryNetwork, Node, identity};
use crate::transport::local_node::LocalNode;
use crate::transport::peers::Peers;
use crate::transport::stream::Tcp;

/// The response of the leader's service, which shows that a request has reached it.
const SERVED: ForwardError = ForwardError::Remote(ServiceError::NotUpgraded);

/// Connects a dialer to a node, and holds back each of the dialer's writes for the current `delay`.
async fn run_link(dialer: DuplexStream, address: String, delay: watch::Receiver<Duration>) {
    let listener = TcpStream::connect(address).await.expect("the connection opens");
    listener.set_nodelay(true).expect("the option is set");
    let (mut from_listener, mut to_listener) = listener.into_split();
    let (mut from_dialer, mut to_dialer) = tokio::io::split(dialer);
    tokio::spawn(async move { tokio::io::copy(&mut from_listener, &mut to_dialer).await });

    let mut bytes = Vec::new();
    while from_dialer.read_buf(&mut bytes).await.is_ok_and(|count| count > 0) {
        let delay = *delay.borrow();
        tokio::time::sleep(delay).await;
        to_listener.write_all(&std::mem::take(&mut bytes)).await.expect("the write succeeds");
    }
}

#[tokio::test]
async fn leader_rejects_only_delayed_write_by_name() {
    let node = Node::start(2).await;
    let handler = |_, _| async { Err(ServiceError::NotUpgraded) }.boxed();
    assert!(node.handlers.call.set(Box::new(handler)).is_ok());

    let (network, mut connections) = MemoryNetwork::new();
    let (delay, delay_receiver) = watch::channel(Duration::ZERO);
    let address = node.address.clone();
    tokio::spawn(async move {
        while let Some(dialer) = connections.recv().await {
            tokio::spawn(run_link(dialer, address.clone(), delay_receiver.clone()));
        }
    });
    let local = LocalNode::new(1, vec![(2, node.address.clone())], Some(identity(1, CLUSTER)));
    let peers: Arc<Peers> = Peers::new(local, network);

    let name = LockName::new("deploy").expect("the name is valid");
    let by_name = RpcRequest::Propose(Operation::DeleteValue { name }.into());
    let by_id = RpcRequest::Propose(Operation::Release { lease_id: LeaseId(1) }.into());
    let send = |request| peers.forward_since(2, None, request, Some(Instant::now()));
    // A busy host can delay any request, so this retries as the gateway does.
    let is_served_in_time = async || {
        for _ in 0..100 {
            if send(by_name.clone()).await == Err(SERVED) {
                return true;
            }
        }
        false
    };
    assert!(is_served_in_time().await);

    let before_stall = Instant::now();
    delay.send_replace(Duration::from_millis(800));
    let (late_by_name, late_by_id) = tokio::join!(send(by_name.clone()), send(by_id));
    assert_eq!(late_by_name, Err(ForwardError::Remote(ServiceError::NotLeader(None))));
    assert_eq!(late_by_id, Err(SERVED));

    delay.send_replace(Duration::ZERO);
    assert!(is_served_in_time().await);

    // The gateway was paused after it had last seen its client.
    let after_pause = peers.forward_since(2, None, by_name.clone(), Some(before_stall)).await;
    assert_eq!(after_pause, late_by_name);
}

/// The gateway cancels a release whose client has exited right after sending it.
#[tokio::test]
async fn write_by_name_starts_although_its_cancellation_follows_at_once() {
    let node = Node::start(2).await;
    let (started, mut starts) = mpsc::channel(4);
    let handler = move |_, request: RpcRequest| {
        let started = started.clone();
        let call = async move {
            started.try_send(request).expect("the channel has room");
            Err(ServiceError::NotUpgraded)
        };
        call.boxed()
    };
    assert!(node.handlers.call.set(Box::new(handler)).is_ok());
    let local = LocalNode::new(1, vec![(2, node.address.clone())], Some(identity(1, CLUSTER)));
    let peers: Arc<Peers> = Peers::new(local, Arc::new(Tcp));
    let by_id = RpcRequest::Propose(Operation::Release { lease_id: LeaseId(1) }.into());
    while peers.forward(2, None, by_id.clone()).await != Err(SERVED) {}
    assert_eq!(starts.recv().await, Some(by_id.clone()));

    // A time in the future keeps a busy host from making the request late.
    let name = LockName::new("deploy").expect("the name is valid");
    let by_name = RpcRequest::Propose(Operation::DeleteValue { name }.into());
    let connected_at = Some(Instant::now() + Duration::from_hours(1));
    assert!(peers.forward_since(2, None, by_name.clone(), connected_at).now_or_never().is_none());
    assert_eq!(peers.forward(2, None, by_id).await, Err(SERVED));
    assert_eq!(starts.recv().await, Some(by_name));
}
