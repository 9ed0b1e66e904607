//! Clients that disconnect while their requests wait: for an election, a paused process or a lock.

use std::sync::Arc;

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use futures_util::FutureExt as _;
use hyper::client::conn::http2::handshake;
use hyper_util::rt::{TokioExecutor, TokioIo};
use oarlock_service::replicator::Leadership;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadBuf, duplex};
use tokio::time::{sleep, timeout};

use super::Node;
use super::connections::{post, read_response};
use super::half_closed::{TAKE, WAIT, for_both_parsers};

impl Node {
    /// Makes the node leaderless, then sends a request on a new connection.
    async fn without_leader(&self, request: &str) -> DuplexStream {
        self.solo.set_leadership(Leadership { leader_id: None, term: 2, serving_here: false });
        let mut client = self.connect();
        client.write_all(request.as_bytes()).await.expect("the write succeeds");
        client
    }

    async fn elect(&self) {
        sleep(Duration::from_secs(1)).await;
        self.solo.set_leadership(Leadership { leader_id: Some(1), term: 3, serving_here: true });
        // Under the paused clock, this sleep lets all other tasks run until they are idle.
        sleep(Duration::from_secs(1)).await;
    }
}

fn acquires() -> Vec<String> {
    let many = r#"{"owner":"you","ttl_ms":30000,"locks":[{"name":"b"},{"name":"a"}]}"#;
    let with_id = TAKE.replacen('{', r#"{"request_id":"8a4f31b4-5a5c-4a3a-9d50-0a54f8f8a111","#, 1);
    let bodies = [TAKE, WAIT, &with_id];
    let mut requests = vec![post("/v1/locks", many)];
    requests
        .extend(bodies.into_iter().flat_map(|body| for_both_parsers(&post("/v1/locks/a", body))));
    requests
}

#[tokio::test(start_paused = true)]
async fn client_disconnected_during_election_gets_no_lock() {
    for request in acquires() {
        let node = Node::new();
        let client = node.without_leader(&request).await;
        sleep(Duration::from_millis(400)).await;
        drop(client);
        node.elect().await;
        let totals = node.service.node_state().totals;
        assert_eq!((totals.leases_held, totals.leases_waiting), (0, 0), "{request}");
        assert!(node.get("/metrics").await.text.contains("oarlock_grants_unheard_total 0"));
    }
}

#[tokio::test(start_paused = true)]
async fn client_half_closed_with_its_request_gets_lock_after_election() {
    for request in acquires() {
        let node = Node::new();
        let mut client = node.without_leader(&request).await;
        client.shutdown().await.expect("the sending side is closed");
        node.elect().await;
        let mut response = String::new();
        client.read_to_string(&mut response).await.expect("the read succeeds");
        assert!(response.starts_with("HTTP/1.1 200 "), "{request}: {response}");
        assert_ne!(node.service.node_state().totals.leases_held, 0, "{request}");
    }
}

#[tokio::test(start_paused = true)]
async fn close_right_after_pipelined_input_is_a_disconnect() {
    for request in acquires() {
        let node = Node::new();
        let mut client = node.without_leader(&request).await;
        sleep(Duration::from_millis(400)).await;
        client.write_all(b"\r\n").await.expect("the write succeeds");
        drop(client);
        node.elect().await;
        assert_eq!(node.service.node_state().totals.leases_held, 0, "{request}");
    }
}

#[tokio::test(start_paused = true)]
async fn half_close_after_slow_body_is_no_disconnect() {
    for request in acquires() {
        let node = Node::new();
        let (start, rest) = request.split_at(request.len() - 5);
        let mut client = node.without_leader(start).await;
        sleep(Duration::from_millis(400)).await;
        client.write_all(rest.as_bytes()).await.expect("the write succeeds");
        client.shutdown().await.expect("the sending side is closed");
        node.elect().await;
        assert_ne!(node.service.node_state().totals.leases_held, 0, "{request}");
    }
}

#[tokio::test(start_paused = true)]
async fn release_is_applied_despite_disconnect() {
    for way in [0, 1] {
        let node = Node::new();
        let (lease_id, _) = node.acquire("/v1/locks/a").await;
        let release = format!("DELETE /v1/leases/{lease_id} HTTP/1.1\r\nhost: x\r\n\r\n");
        let client = node.without_leader(&for_both_parsers(&release)[way]).await;
        sleep(Duration::from_millis(400)).await;
        drop(client);
        node.elect().await;
        assert_eq!(node.service.node_state().totals.leases_held, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn half_close_after_process_pause_cancels_acquires_but_not_reads() {
    let inspect = "GET /v1/locks/a HTTP/1.1\r\nhost: x\r\n\r\n";
    let acquires = acquires().into_iter().map(|request| (request, "HTTP/1.1 503 "));
    for (request, status) in
        acquires.chain(for_both_parsers(inspect).map(|inspect| (inspect, "HTTP/1.1 200 ")))
    {
        let node = Node::new();
        let mut watch = Box::pin(node.service.watch_pauses());
        assert!(watch.as_mut().now_or_never().is_none(), "the watch is still pending");
        // Even this pause outlasts the timeout of some clients.
        sleep(Duration::from_millis(300)).await;
        let mut client = node.connect();
        client.write_all(request.as_bytes()).await.expect("the write succeeds");
        client.shutdown().await.expect("the sending side is closed");
        let mut response = String::new();
        client.read_to_string(&mut response).await.expect("the read succeeds");
        assert!(response.starts_with(status), "{request}: {response}");
        assert_eq!(node.service.node_state().totals.leases_held, 0, "{request}");
    }
}

#[tokio::test(start_paused = true)]
async fn half_close_cancels_only_an_acquire_that_began_to_arrive_during_a_pause() {
    for request in acquires() {
        for (early_bytes, leases) in [(0, 1), (10, 0), (request.len() - 1, 0)] {
            let node = Node::new();
            let service = Arc::clone(&node.service);
            tokio::spawn(async move { service.watch_pauses().await });
            let mut client = node.connect();
            sleep(Duration::from_secs(1)).await;

            let (start, end) = request.as_bytes().split_at(early_bytes);
            client.write_all(start).await.expect("the write succeeds");
            tokio::time::advance(Duration::from_secs(1)).await;
            sleep(Duration::from_millis(200)).await;
            client.write_all(end).await.expect("the write succeeds");
            client.shutdown().await.expect("the sending side is closed");

            client.read_to_end(&mut Vec::new()).await.expect("the read succeeds");
            let leases_held = node.service.node_state().totals.leases_held;
            assert_eq!(leases_held.min(1), leases, "{early_bytes} bytes of {request}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_http2_request_after_process_pause_gets_no_lock() {
    for (timeout_ms, leases) in [(1, 0), (1_000, 1)] {
        let node = Node::new().with_mirror();
        let io = TokioIo::new(node.connect());
        let (mut client, connection) =
            handshake(TokioExecutor::new(), io).await.expect("the handshake succeeds");
        tokio::spawn(connection);
        let mut watch = Box::pin(node.service.watch_pauses());
        assert!(watch.as_mut().now_or_never().is_none(), "the watch is still pending");
        sleep(Duration::from_secs(1)).await;
        let take =
            Request::post("http://x/v1/locks/a").body(Body::from(TAKE)).expect("a valid request");
        // A client that times out resets its stream but keeps the connection open.
        let _ = timeout(Duration::from_millis(timeout_ms), client.send_request(take)).await;
        sleep(Duration::from_secs(1)).await;
        assert_eq!(node.service.node_state().totals.leases_held, leases, "{timeout_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_that_closes_its_connection_leaves_queue_before_its_grace_ends() {
    let wait = r#"{"owner":"you","ttl_ms":30000,"wait_ms":60000,"grace_ms":20000}"#;
    let acquire = post("/v1/locks/a", wait);
    let with_events = acquire.replacen("host: x", "host: x\r\naccept: text/event-stream", 1);
    let hold = "GET /v1/hold/a?owner=you&wait_ms=60000&grace_ms=20000 HTTP/1.1\r\nhost: x\r\n\
                accept: text/plain\r\n\r\n";

    for request in for_both_parsers(&acquire).into_iter().chain([with_events, hold.to_owned()]) {
        let node = Node::new();
        let waiters = || node.service.node_state().totals.leases_waiting;
        node.acquire("/v1/locks/a").await;
        let mut client = node.connect();
        client.write_all(request.as_bytes()).await.expect("the write succeeds");
        sleep(Duration::from_millis(1_500)).await;

        drop(client);
        sleep(Duration::from_secs(2)).await;
        assert_eq!(waiters(), 1, "{request}");
        sleep(Duration::from_secs(2)).await;
        assert_eq!(waiters(), 0, "{request}");
    }
}

/// Fails at the end of its input, like a socket that is reset, or whose keep-alive probes get no response.
struct FailsAtEnd(DuplexStream, io::ErrorKind);

impl AsyncRead for FailsAtEnd {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let capacity = buffer.remaining();
        ready!(Pin::new(&mut self.0).poll_read(context, buffer))?;
        let has_ended = buffer.remaining() == capacity;
        Poll::Ready(if has_ended { Err(self.1.into()) } else { Ok(()) })
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_keeps_its_grace_when_its_connection_times_out() {
    let wait = r#"{"owner":"you","ttl_ms":30000,"wait_ms":60000,"grace_ms":20000}"#;
    let acquire = post("/v1/locks/a", wait);
    let with_events = acquire.replacen("host: x", "host: x\r\naccept: text/event-stream", 1);

    for request in for_both_parsers(&acquire).into_iter().chain([with_events]) {
        let node = Node::new();
        let waiters = || node.service.node_state().totals.leases_waiting;
        node.acquire("/v1/locks/a").await;
        let (mut client, server) = duplex(1 << 16);
        let input = FailsAtEnd(server, io::ErrorKind::TimedOut);
        node.serve(Box::new(tokio::io::join(input, tokio::io::sink())));
        client.write_all(request.as_bytes()).await.expect("the write succeeds");
        sleep(Duration::from_millis(1_500)).await;

        drop(client);
        sleep(Duration::from_secs(19)).await;
        assert_eq!(waiters(), 1, "{request}");
        sleep(Duration::from_secs(3)).await;
        assert_eq!(waiters(), 0, "{request}");
    }
}

#[tokio::test(start_paused = true)]
async fn reset_during_slow_commit_leaves_no_lease_behind() {
    let wait = r#"{"owner":"you","ttl_ms":30000,"wait_ms":60000,"grace_ms":20000}"#;
    let acquire = post("/v1/locks/a", wait);
    let with_events = acquire.replacen("host: x", "host: x\r\naccept: text/event-stream", 1);

    for request in [acquire, with_events] {
        for is_busy in [false, true] {
            let node = Node::new();
            if is_busy {
                node.acquire("/v1/locks/a").await;
            }
            node.solo.delay_commits(Duration::from_millis(150));
            let (mut sender, input) = duplex(1 << 16);
            let (receiver, output) = duplex(1 << 16);
            let input = FailsAtEnd(input, io::ErrorKind::ConnectionReset);
            node.serve(Box::new(tokio::io::join(input, output)));
            sender.write_all(request.as_bytes()).await.expect("the write succeeds");
            sleep(Duration::from_millis(15)).await;

            drop((sender, receiver));
            sleep(Duration::from_secs(5)).await;
            let totals = node.service.node_state().totals;
            let leases = (totals.leases_held, totals.leases_waiting);
            assert_eq!(leases, (is_busy.into(), 0), "{request}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_keeps_its_grace_when_node_ends_its_request() {
    let node = Node::new();
    node.acquire("/v1/locks/a").await;
    let wait = r#"{"owner":"you","ttl_ms":30000,"wait_ms":60000,"grace_ms":20000}"#;
    let mut client = node.connect();
    client.write_all(post("/v1/locks/a", wait).as_bytes()).await.expect("the write succeeds");
    sleep(Duration::from_secs(1)).await;

    node.service.enter_lame_duck();
    let (head, _) = read_response(&mut client).await;
    assert!(head.starts_with("http/1.1 503 "), "{head}");
    drop(client);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(node.service.node_state().totals.leases_waiting, 1);
}
