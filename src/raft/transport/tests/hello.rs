//! Tests of the identity checks in the handshake, and of the reasons given to rejected nodes.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use oarlock_core::command::LEVEL;
use oarlock_service::replicator::ForwardError;
use oarlock_service::rpc::messages::{
    JoinRequest, JoinToken, MembershipResponse, Query, RpcRequest, Secret,
};
use oarlock_storage::identity::Identity;
use oarlock_storage::incarnation::IncarnationLog;
use oarlock_storage::log::DurableState;
use oarlock_storage::testing::MemoryFiles;
use oarlock_storage::types::{LogId, Vote};
use openraft::vote::RaftLeaderId;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};

use super::fake::{CLUSTER, Node, identity, log_id, member, peers, peers_as};
use crate::transport::frame::FrameReader;
use crate::transport::local_node::LocalNode;
use crate::transport::peers::Peers;
use crate::transport::rejection::is_removal;
use crate::transport::stream::Tcp;
use crate::transport::verification::OwnDisk;
use crate::transport::wire::{
    self, Hello, HelloReply, KIND_HELLO, KIND_WELCOME, PROTOCOL, Purpose, Welcome,
};

fn call() -> RpcRequest {
    RpcRequest::Read(Query::Locks { prefix: String::new(), after: None, limit: 1 })
}

/// Returns the reason why a request could not be sent.
async fn rejection_reason(peers: &Peers) -> String {
    match peers.forward(2, None, call()).await {
        Err(ForwardError::NotSent(why)) => why,
        other => panic!("the call was sent: {other:?}"),
    }
}

#[tokio::test]
async fn peer_of_another_cluster_is_rejected() {
    let node = Node::start(2).await;
    let why = rejection_reason(&peers_as(1, Some(identity(1, 8)), 2, &node.address)).await;
    assert!(why.contains("it refused this node: node 1 belongs to a different cluster"), "{why}");
}

#[tokio::test]
async fn peer_with_unexpected_node_id_is_rejected() {
    let node = Node::start(3).await;
    let why = rejection_reason(&peers_as(1, Some(identity(1, CLUSTER)), 2, &node.address)).await;
    assert!(why.contains("it looks for node 2, this is node 3"), "{why}");
    let why = rejection_reason(&peers_as(3, Some(identity(3, CLUSTER)), 2, &node.address)).await;
    assert!(why.contains("it looks for node 2"), "{why}");
    let node = Node::start(2).await;
    let why = rejection_reason(&peers_as(2, Some(identity(2, CLUSTER)), 2, &node.address)).await;
    assert!(why.contains("both nodes have the ID 2"), "{why}");
}

#[tokio::test]
async fn peer_with_different_instance_id_is_rejected() {
    let node = Node::start(2).await;
    let mut another = identity(1, CLUSTER);
    another.members[0].1.instance_id = 999;
    let why = rejection_reason(&peers_as(1, Some(another), 2, &node.address)).await;
    assert!(why.contains("different data directory"), "{why}");
}

#[tokio::test]
async fn instance_id_of_joined_node_is_checked_against_membership() {
    let node = Node::start(2).await;
    let joined = |instance_id| {
        let mut identity = identity(9, CLUSTER);
        identity.members.push((9, oarlock_storage::types::Member { instance_id, ..member(9) }));
        peers_as(9, Some(identity), 2, &node.address)
    };
    let why = rejection_reason(&joined(1)).await;
    assert!(why.contains("different data directory"), "{why}");
    let sent = joined(member(9).instance_id).forward(2, None, call()).await;
    assert!(matches!(sent, Err(ForwardError::Remote(_))), "{sent:?}");
}

#[tokio::test]
async fn removed_member_is_disconnected_and_rejected_permanently() {
    let node = Node::start(2).await;
    let local = LocalNode::new(1, vec![(2, node.address.clone())], Some(identity(1, CLUSTER)));
    let peers = Peers::new(Arc::clone(&local), Arc::new(Tcp));
    let sent = peers.forward(2, None, call()).await;
    assert!(matches!(sent, Err(ForwardError::Remote(_))), "{sent:?}");
    node.local.set_removed([3].into());
    let sent = peers.forward(2, None, call()).await;
    assert!(matches!(sent, Err(ForwardError::Remote(_))), "another one was: {sent:?}");
    assert_eq!(local.rejection.reason(), None);

    node.local.set_removed([1, 3].into());
    let why = loop {
        // The existing connection closes, and the next one is rejected.
        match peers.forward(2, None, call()).await {
            Err(ForwardError::NotSent(why)) => break why,
            Err(ForwardError::Broken(_) | ForwardError::Remote(_)) | Ok(_) => {}
        }
    };
    assert!(why.contains("it was removed from this cluster"), "{why}");
    assert!(is_removal(&local.rejection.reason().expect("the node has a reason to stop")));
    let probed = peers.probe(2).await.expect_err("the probe is rejected").to_string();
    assert!(probed.contains("it was removed"), "{probed}");
}

/// Returns the peers of a clone of node 1.
fn process(number: u64, to: &Node) -> Arc<Peers> {
    let peers = peers(to);
    let incarnations =
        IncarnationLog::begin(&MemoryFiles::new(), number).expect("the incarnation is saved");
    peers.local.verifier.set_own(incarnations, DurableState::default());
    peers
}

#[tokio::test]
async fn rejected_clone_cannot_change_member_address() {
    let node = Node::start(2).await;
    let accept =
        |_| -> BoxFuture<'static, _> { Box::pin(async { Ok(MembershipResponse::Changed) }) };
    assert!(node.handlers.join.set(Box::new(accept)).is_ok());
    let token = JoinToken { cluster_id: CLUSTER, node_id: 1, secret: Secret(0) };
    let request = JoinRequest {
        token,
        instance_id: 101,
        peer_address: "127.0.0.1:9".to_owned(),
        api_address: "127.0.0.1:8".to_owned(),
    };
    let original = process(11, &node);
    let sent = original.forward(2, None, call()).await;
    assert!(matches!(sent, Err(ForwardError::Remote(_))), "{sent:?}");
    let moved = original.join(2, request.clone()).await.expect("the request is answered");
    assert_eq!(moved, Ok(MembershipResponse::Changed));
    let rejected =
        process(12, &node).join(2, request).await.expect_err("a copy cannot join").to_string();
    assert!(rejected.contains("another process is already connected as node 1"), "{rejected}");
}

#[tokio::test]
async fn stale_clone_detects_rollback_from_rejecting_peer() {
    let node = Node::start(2).await;
    let own = IncarnationLog::begin(&MemoryFiles::new(), 5).expect("the incarnation is saved");
    node.local.verifier.set_own(own, DurableState::default());
    let original = process(11, &node);
    let sent = original.forward(2, None, call()).await;
    assert!(matches!(sent, Err(ForwardError::Remote(_))), "{sent:?}");
    let copy = process(12, &node);
    assert!(rejection_reason(&copy).await.contains("copied data directory"));
    assert_eq!(copy.local.rejection.reason(), None, "as far as anybody knows it has all");

    let granted = Vote::new(3, 2);
    node.local.verifier.memory.voted(1, granted);
    rejection_reason(&copy).await;
    assert!(
        copy.local
            .rejection
            .reason()
            .expect("the node has a reason to stop")
            .contains("it is a copy")
    );
    let sent = original.forward(2, None, call()).await;
    assert!(matches!(sent, Err(ForwardError::Remote(_))), "{sent:?}");
}

#[tokio::test]
async fn removed_member_is_dropped_from_peers() {
    let node = Node::start(2).await;
    let peers = peers(&node);
    let sent = peers.forward(2, None, call()).await;
    assert!(matches!(sent, Err(ForwardError::Remote(_))), "{sent:?}");
    peers.set_removed([2].into());
    peers.set_members([(2, &member(2))].into_iter());
    assert!(rejection_reason(&peers).await.contains("unknown member"));
}

#[tokio::test]
async fn node_without_identity_serves_only_bootstrap_requests() {
    let without_identity = Node::start_as(2, None, "127.0.0.1:0").await;
    let why = rejection_reason(&peers(&without_identity)).await;
    assert!(why.contains("this node is not part of a cluster yet"), "{why}");
    let reply = peers(&without_identity).probe(2).await.expect("the request is answered");
    assert_eq!((reply.node_id, reply.identity), (2, None));
    assert_eq!(reply.first_members, [(2, without_identity.address.clone())]);

    let born = Node::start(2).await;
    let why = rejection_reason(&peers_as(1, None, 2, &born.address)).await;
    assert!(why.contains("node 1 is not part of a cluster yet"), "{why}");
    let reply =
        peers_as(1, None, 2, &born.address).probe(2).await.expect("the request is answered");
    assert_eq!(reply.identity, Some(identity(2, CLUSTER)));
}

#[tokio::test]
async fn channel_works_once_peer_has_identity_and_has_started() {
    let node = Node::start_as(2, None, "127.0.0.1:0").await;
    let peers = peers(&node);
    rejection_reason(&peers).await;
    node.local.set_identity(identity(2, CLUSTER));
    let why = rejection_reason(&peers).await;
    assert!(why.contains("this node is starting"), "a starting node cannot check its peers: {why}");
    node.run_raft();
    let sent = peers.forward(2, None, call()).await;
    assert!(matches!(sent, Err(ForwardError::Remote(_))), "{sent:?}");
}

#[tokio::test]
async fn identity_offer_is_idempotent_across_restart() {
    let offer = |cluster| Identity { joined: false, ..identity(1, cluster) };
    let node = Node::start_as(2, None, "127.0.0.1:0").await;
    let (heard, mut offers) = tokio::sync::mpsc::channel(1);
    let accept = move |identity| -> BoxFuture<'static, _> {
        let heard = heard.try_send(identity).map_err(|error| error.to_string());
        Box::pin(std::future::ready(heard))
    };
    assert!(node.handlers.bootstrap.set(Box::new(accept)).is_ok());
    let without_identity = peers_as(1, None, 2, &node.address);
    without_identity.offer_identity(2, offer(CLUSTER)).await.expect("the offer is accepted");
    assert_eq!(offers.recv().await, Some(offer(CLUSTER)));

    // After a restart with its identity, the node has no handler for offers.
    let node = Node::start_as(2, Some(identity(2, CLUSTER)), "127.0.0.1:0").await;
    let without_identity = peers_as(1, None, 2, &node.address);
    without_identity.offer_identity(2, offer(CLUSTER)).await.expect("the offer is accepted");
    let error = without_identity
        .offer_identity(2, offer(8))
        .await
        .expect_err("another cluster is rejected");
    assert!(error.to_string().contains("different cluster"), "{error}");
}

#[tokio::test]
async fn dialer_verifies_welcome() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
    let address = listener.local_addr().expect("the socket is bound").to_string();
    let answers = [
        (Some(CLUSTER), 3, 103, LEVEL, "expected node 2 at this address, but found node 3"),
        (Some(8), 2, 102, LEVEL, "node 2 belongs to a different cluster"),
        (None, 2, 0, LEVEL, "node 2 is not part of a cluster yet"),
        (Some(CLUSTER), 2, 999, LEVEL, "node 2 has a different data directory"),
        (Some(CLUSTER), 2, 102, 0, "node 2 supports feature levels up to 0"),
    ];
    let serving = tokio::spawn(async move {
        for (cluster_id, node_id, instance_id, level, _) in answers {
            let (mut stream, _) = listener.accept().await.expect("a client connects");
            let reply: HelloReply =
                Ok(Welcome { cluster_id, node_id, instance_id, mark: None, level });
            stream
                .write_all(&wire::frame(KIND_WELCOME, 0, &reply))
                .await
                .expect("the write succeeds");
        }
    });
    let peers = peers_as(1, Some(identity(1, CLUSTER)), 2, &address);
    for (.., expected) in answers {
        let why = rejection_reason(&peers).await;
        assert!(why.contains(expected), "{why}");
    }
    serving.await.expect("the node serves");
}

#[tokio::test]
async fn other_protocol_is_rejected_with_reason() {
    let node = Node::start(2).await;
    let hello = Hello {
        protocol: PROTOCOL + 1,
        purpose: Purpose::Control,
        cluster_id: Some(CLUSTER),
        from: 1,
        instance_id: 101,
        to: 2,
        mark: None,
        level: LEVEL,
    };
    let newer = wire::frame(KIND_HELLO, 0, &hello);
    for (bytes, expected) in [
        (newer, "uses version 7, the listening node version 6"),
        (b"GET / HTTP/1.1\r\nHost: oarlock\r\n\r\n".to_vec(), "invalid peer handshake"),
    ] {
        let mut stream = TcpStream::connect(&node.address).await.expect("the connection opens");
        stream.write_all(&bytes).await.expect("the write succeeds");
        let mut reader = FrameReader::new(stream, 1024, Duration::from_secs(5));
        let (_, reply) =
            reader.next::<HelloReply>(KIND_WELCOME).await.expect("the request is answered");
        let why = reply.expect_err("the peer is rejected");
        assert!(why.contains(expected), "{why}");
    }
}

/// A disk whose state the test changes.
struct ChangingDisk(Arc<Mutex<DurableState>>);

impl OwnDisk for ChangingDisk {
    fn durable(&self) -> DurableState {
        *self.0.lock().expect("no thread panicked")
    }

    fn committed_near(&self, _index: u64) -> Vec<LogId> {
        Vec::new()
    }
}

#[tokio::test]
async fn divergence_alarm_ends_on_both_sides_with_its_evidence() {
    let committed = |id| DurableState { vote: None, last: Some(id), committed: Some(id) };
    let incarnations = |process| {
        IncarnationLog::begin(&MemoryFiles::new(), process).expect("the incarnation is saved")
    };
    let node = Node::start(2).await;
    node.local.verifier.set_own(incarnations(20), committed(log_id(9)));
    let other_entry = LogId::new(Vote::new(2, 1).leader_id().to_committed(), 9);
    let disk = Arc::new(Mutex::new(committed(other_entry)));
    let peers = peers(&node);
    peers.local.verifier.set_own(incarnations(10), ChangingDisk(Arc::clone(&disk)));

    let why = rejection_reason(&peers).await;
    assert!(why.contains("committed different entries"), "{why}");
    assert_eq!(node.local.verifier.conflicting_peers(), [1]);
    assert_eq!(peers.local.verifier.conflicting_peers(), [2]);

    *disk.lock().expect("no thread panicked") = committed(log_id(9));
    let sent = peers.forward(2, None, call()).await;
    assert!(matches!(sent, Err(ForwardError::Remote(_))), "{sent:?}");
    assert_eq!(peers.local.verifier.conflicting_peers(), [0; 0]);
    // The listener learns from the first ping that the dialer has accepted it.
    let is_resolved = async {
        while !node.local.verifier.conflicting_peers().is_empty() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), is_resolved).await.expect("the alarm ends");
}
