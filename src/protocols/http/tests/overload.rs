//! Pipelines and TLS handshakes leave room for the node's other work.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use futures_util::FutureExt as _;
use oarlock_service::REQUEST_DEADLINE;
use oarlock_service::replicator::Leadership;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::time::{Instant, timeout};

use super::Node;
use super::connections::{TEST_TIMEOUT, post, read_response, start_server_with_tls};
use super::multiplexed::{acquire_request, read_responses, upgrade};
use super::tls::TlsFixture;
use crate::net::listener::Limits;
use crate::net::protocol::Protocol as _;
use crate::net::test_clients::{crowd, peer};

/// Opens a connection, and counts how often its task runs.
fn connect(node: &Node) -> (DuplexStream, Arc<AtomicUsize>) {
    let (client, server) = duplex(1 << 20);
    let never = Box::pin(std::future::pending());
    let mut connection = node.api.connection(Box::new(server), peer(), never);

    let polls = Arc::<AtomicUsize>::default();
    let counter = Arc::clone(&polls);
    tokio::spawn(poll_fn(move |context| {
        counter.fetch_add(1, Relaxed);
        connection.poll_unpin(context)
    }));
    (client, polls)
}

#[tokio::test(start_paused = true)]
async fn pipeline_of_rejected_requests_yields_between_them() {
    // The fast path serves the first request, and hyper the second.
    for path in ["/v1/locks/a", "/v1/sessions"] {
        let node = Node::new();
        let (mut client, polls) = connect(&node);
        client.write_all(post(path, "no JSON").repeat(30).as_bytes()).await.expect("a write");

        let responses = read_responses(&mut client, 30).await;
        assert!(responses.iter().all(|(status, _)| *status == 400), "{responses:?}");
        assert!(polls.load(Relaxed) >= 15, "{path}: {polls:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn multiplexed_connection_rejects_only_its_share_of_requests_per_turn() {
    let node = Node::new();
    let _others = crowd(&node.service.pipelines, 4);
    let (mut client, polls) = connect(&node);
    upgrade(&mut client).await;
    client.write_all(post("/v1/locks/a", "no JSON").repeat(80).as_bytes()).await.expect("a write");

    read_responses(&mut client, 80).await;
    assert!(polls.load(Relaxed) >= 20, "{polls:?}");
}

#[tokio::test(start_paused = true)]
async fn multiplexed_connection_is_slowed_by_a_full_window_and_misses_no_deadline() {
    for header in ["", "oarlock-call: 1\r\n"] {
        // The commands take longer than one deadline together.
        let node = Node::new();
        node.solo.delay_commits(REQUEST_DEADLINE / 20);
        let _others = crowd(&node.service.pipelines, 4);
        let (mut client, _) = connect(&node);
        upgrade(&mut client).await;

        let requests: String = (0..40).map(|n| acquire_request(&format!("l{n}"), n)).collect();
        let requests = requests.replace("host: x\r\n", header);
        client.write_all(requests.as_bytes()).await.expect("a write");

        let responses = read_responses(&mut client, 40).await;
        assert!(responses.iter().all(|(status, _)| *status == 200), "{responses:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn renewals_of_a_multiplexed_connection_are_not_slowed_by_a_full_window() {
    let node = Node::new();
    let (lease, _) = node.acquire("/v1/locks/a").await;
    // Without a leader, each request ends one deadline after it has started.
    node.solo.set_leadership(Leadership { leader_id: None, term: 2, serving_here: false });
    let _others = crowd(&node.service.pipelines, 4);
    let (mut client, _) = connect(&node);
    upgrade(&mut client).await;

    let started_at = Instant::now();
    let requests = format!("POST /v1/leases/{lease}/renew HTTP/1.1\r\n\r\n").repeat(40);
    client.write_all(requests.as_bytes()).await.expect("a write");

    let responses = read_responses(&mut client, 40).await;
    assert!(responses.iter().all(|(status, _)| *status == 503), "{responses:?}");
    assert_eq!(started_at.elapsed().as_secs() / REQUEST_DEADLINE.as_secs(), 1);
}

#[tokio::test]
async fn stalled_handshakes_block_no_other() {
    let tls = TlsFixture::new();
    let server = start_server_with_tls(Limits::default(), Some(tls.material())).await;

    // One client stops within its first message, and another after the node's response to it.
    let hello = tls.client_hello();
    let (mut within_hello, mut after_hello) = (server.connect().await, server.connect().await);
    within_hello.write_all(&hello[..20]).await.expect("a write");
    after_hello.write_all(&hello).await.expect("a write");
    timeout(TEST_TIMEOUT, after_hello.read_u8()).await.expect("no timeout").expect("a response");

    let mut client = tls.connect(server.connect().await).await;
    client.write_all(b"GET /livez HTTP/1.1\r\nhost: x\r\n\r\n").await.expect("a write");
    assert!(read_response(&mut client).await.0.starts_with("http/1.1 200"));
}
