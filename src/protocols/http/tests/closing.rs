//! A response either leaves its connection usable, or announces that it closes.

use std::sync::Arc;
use std::time::Duration;

use oarlock_service::identity::auth::credential::Quotas;
use oarlock_service::pause_detector::Checkpoint;
use serde_json::Value;
use tokio::io::{AsyncWriteExt as _, DuplexStream, duplex};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::Node;
use super::connections::{post, read_response, read_to_close, start_server};
use crate::net::listener::{Limits, serve};
use crate::net::protocol::{CloseReason, LAST_REQUEST_WAIT, Peer, Protocol as _};
use crate::net::tcp;

const CLOSE: &str = "connection: close";
const LIVE: &str = "GET /livez HTTP/1.1\r\nhost: x\r\n\r\n";
const MIRROR: &str = "GET /mirror HTTP/1.1\r\nhost: x\r\n\r\n";

/// Sends text, and lets the node process it before anything else is sent.
async fn send(stream: &mut DuplexStream, text: &str) {
    stream.write_all(text.as_bytes()).await.expect("the connection is open");
    sleep(Duration::from_millis(1)).await;
}

#[tokio::test(start_paused = true)]
async fn rejection_before_the_body_arrives_keeps_the_connection() {
    let node = Node::new().with_mirror();
    let admin = node.enable_auth().await;
    let (team, _) = node.team(&admin, "team", Quotas::default()).await;
    for (request, token, status) in [
        ("POST /v1/locks/a", "wrong", 401),
        ("POST /v1/tokens", team.as_str(), 403),
        ("POST /v1/nothing", admin.as_str(), 404),
        ("POST /livez", admin.as_str(), 405),
        ("POST /mirror", "wrong", 200),
    ] {
        for (length, pieces) in [
            ("content-length: 2", ["{", "}"]),
            ("transfer-encoding: chunked", ["1\r\n{\r\n1\r\n}\r\n", "0\r\n\r\n"]),
        ] {
            let mut stream = node.connect();
            let headers = format!("host: x\r\nauthorization: Bearer {token}\r\n{length}");
            send(&mut stream, &format!("{request} HTTP/1.1\r\n{headers}\r\n\r\n")).await;
            for piece in pieces {
                send(&mut stream, piece).await;
            }
            let (head, _) = read_response(&mut stream).await;
            assert!(head.starts_with(&format!("http/1.1 {status} ")), "{request}: {head}");
            assert!(!head.contains(CLOSE), "{request}: {head}");
            send(&mut stream, LIVE).await;
            assert_eq!(read_response(&mut stream).await.1, "alive\n");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn rejection_with_unfinished_body_announces_the_close_quickly() {
    let node = Node::new().with_mirror();
    node.enable_auth().await;
    for path in ["/v1/locks/a", "/mirror"] {
        for rest in [
            "content-length: 2\r\n\r\n{",
            "content-length: 99999999\r\n\r\n",
            "content-length: 2\r\nexpect: 100-continue\r\n\r\n",
            "transfer-encoding: chunked\r\n\r\n1\r\n{\r\n",
            "transfer-encoding: chunked\r\n\r\nno length\r\n",
        ] {
            let mut stream = node.connect();
            let started = Instant::now();
            send(&mut stream, &format!("POST {path} HTTP/1.1\r\nhost: x\r\n{rest}")).await;
            let (head, _) = read_response(&mut stream).await;
            assert!(head.contains(CLOSE), "{path} {rest}: {head}");
            assert_eq!(read_to_close(stream).await, "");
            assert!(started.elapsed() < Duration::from_secs(1), "{path} {rest}");
        }
    }
}

#[tokio::test]
async fn rejection_of_revoked_token_announces_the_close() {
    let node = Node::new();
    let admin = node.enable_auth().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
    let address = listener.local_addr().expect("the socket is bound");
    let api = node.api.clone();
    tokio::spawn(serve(
        tcp::acceptor(listener, None),
        Arc::new(api),
        Limits::default(),
        Box::pin(std::future::pending()),
    ));
    // The query moves the connection from the fast path to hyper.
    for (name, query) in [("fast", ""), ("hyper", "?consistency=stale")] {
        let (token, id) = node.team(&admin, name, Quotas::default()).await;
        let request = format!(
            "GET /v1/locks/a{query} HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {token}\r\n\r\n"
        );
        let mut stream = TcpStream::connect(address).await.expect("the connection opens");
        stream.write_all(request.as_bytes()).await.expect("the write succeeds");
        assert!(!read_response(&mut stream).await.0.contains(CLOSE));
        node.send_json("DELETE", &format!("/v1/tokens/{id}"), Value::Null, &admin).await;
        stream.write_all(request.as_bytes()).await.expect("the write succeeds");
        // The node sends nothing if it has already closed the idle connection.
        let response = read_to_close(stream).await;
        assert!(response.is_empty() || response.contains(CLOSE), "{response}");
    }
}

/// Connects, sends `request` unless it is empty, and starts the shutdown.
async fn connection_of_stopping_node(node: &Node, request: &str) -> DuplexStream {
    let (mut stream, server) = duplex(1 << 16);
    let peer = Peer {
        address: "127.0.0.1:5".parse().expect("the address parses"),
        local_address: None,
        certificate: None,
        slot: crate::net::connections::ConnectionSlot::default(),
        write_timeout: crate::net::slow_reader::WriteTimeoutMode::default(),
        connected_after: Checkpoint::default(),
    };
    let (stop, stopped) = oneshot::channel::<()>();
    let end = async {
        let _ = stopped.await;
        CloseReason::Stop
    };
    tokio::spawn(node.api.connection(Box::new(server), peer, Box::pin(end)));
    if !request.is_empty() {
        send(&mut stream, request).await;
        read_response(&mut stream).await;
    }
    node.service.enter_lame_duck();
    drop(stop);
    sleep(Duration::from_millis(1)).await;
    stream
}

#[tokio::test(start_paused = true)]
async fn shutdown_serves_last_request_of_client_with_one_address() {
    let acquire = post("/v1/locks/a", r#"{"owner":"me","ttl_ms":30000}"#);
    for (first, last) in [(MIRROR, MIRROR), ("", MIRROR), ("", acquire.as_str())] {
        let node = Node::new().with_mirror();
        let mut stream = connection_of_stopping_node(&node, first).await;
        send(&mut stream, last).await;
        let response = read_to_close(stream).await;
        assert!(response.starts_with("HTTP/1.1 200 ") && response.contains(CLOSE), "{response}");
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_waits_only_for_idle_clients_with_one_address() {
    for (request, expected) in [(MIRROR, LAST_REQUEST_WAIT), (LIVE, Duration::ZERO)] {
        let node = Node::new().with_mirror();
        let started = Instant::now();
        let stream = connection_of_stopping_node(&node, request).await;
        assert_eq!(read_to_close(stream).await, "");
        assert_eq!(started.elapsed().as_secs(), expected.as_secs(), "{request}");
    }
}

#[tokio::test]
async fn shutdown_serves_connections_in_the_backlog() {
    let mut server = start_server(Limits::default()).await;
    // These calls do not yield, so the listener has not accepted the connection when it stops.
    let mut stream = std::net::TcpStream::connect(server.address).expect("the connection opens");
    std::io::Write::write_all(&mut stream, LIVE.as_bytes()).expect("the write succeeds");
    server.stop();
    stream.set_nonblocking(true).expect("a socket option");
    let mut stream = TcpStream::from_std(stream).expect("a runtime is running");
    assert_eq!(read_response(&mut stream).await.1, "alive\n");
}
