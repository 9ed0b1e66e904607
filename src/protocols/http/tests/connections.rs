//! Connection handling over real sockets: framing, keep-alive, limits, disconnects and shutdown.

use std::sync::Arc;
use std::time::Duration;

use oarlock_tls::cert_store::CertStore;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::{Node, tls};
use crate::net::connections::ConnectionTable;
use crate::net::listener::{Limits, serve};
use crate::net::tcp;

/// An upper bound for every wait in these tests, generous enough for a loaded machine.
pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A node that listens on a loopback port.
pub(super) struct TestServer {
    pub(super) node: Node,
    pub(super) address: std::net::SocketAddr,
    stop: Option<oneshot::Sender<()>>,
    serving: JoinHandle<()>,
}

impl Limits {
    pub(crate) fn of(table: &ConnectionTable, connections_max: usize) -> Self {
        let connections = table.add_listener("connections", connections_max);
        Self { connections, stop_grace: Duration::from_secs(5) }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self::of(&ConnectionTable::default(), 20_000)
    }
}

pub(super) async fn start_server(limits: Limits) -> TestServer {
    start_server_with_tls(limits, None).await
}

pub(super) async fn start_server_with_tls(
    limits: Limits,
    tls: Option<Arc<CertStore>>,
) -> TestServer {
    let node = Node::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
    let address = listener.local_addr().expect("the socket is bound");
    let (stop, stopped) = oneshot::channel();
    let stopped = Box::pin(async move {
        let _dropped_counts_too = stopped.await;
    });
    let serving = tokio::spawn(serve(
        tcp::acceptor(listener, tls),
        Arc::new(node.api.clone()),
        limits,
        stopped,
    ));
    TestServer { node, address, stop: Some(stop), serving }
}

impl TestServer {
    pub(super) async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.address).await.expect("the connection opens")
    }

    /// Starts a graceful shutdown of the listener.
    pub(super) fn stop(&mut self) {
        drop(self.stop.take());
    }

    /// Waits until the listener has shut down.
    pub(super) async fn ended(self) {
        timeout(TEST_TIMEOUT, self.serving).await.expect("no timeout").expect("no panic");
    }

    pub(super) async fn waiters(&self, count: u64) {
        let all_there = async {
            while self.node.service.node_state().totals.leases_waiting != count {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(TEST_TIMEOUT, all_there).await.expect("the waiters in time");
    }
}

pub(super) fn post(path: &str, body: &str) -> String {
    format!("POST {path} HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

/// Reads one response that has a `Content-Length`. Returns the head in lower case, and the body.
pub(super) async fn read_response<S: AsyncRead + Unpin>(stream: &mut S) -> (String, String) {
    let read = async {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.expect("a byte arrives"));
        }
        let head = String::from_utf8(head).expect("the text is UTF-8").to_lowercase();
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "))
            .unwrap_or_else(|| panic!("no length in {head}"));
        let mut body = vec![0; length.parse().expect("the text is a number")];
        stream.read_exact(&mut body).await.expect("the body");
        (head, String::from_utf8(body).expect("the text is UTF-8"))
    };
    timeout(TEST_TIMEOUT, read).await.expect("a response in time")
}

pub(super) async fn closed(stream: &mut TcpStream) -> String {
    let mut rest = Vec::new();
    let end = timeout(TEST_TIMEOUT, stream.read_to_end(&mut rest)).await.expect("no timeout");
    // A reset also counts as a close.
    drop(end);
    String::from_utf8_lossy(&rest).into_owned()
}

#[tokio::test]
async fn keep_alive_connection_serves_multiple_requests() {
    let server = start_server(Limits::default()).await;
    let mut stream = server.connect().await;
    for name in ["a", "b", "c"] {
        let request = post(&format!("/v1/locks/{name}"), r#"{"owner":"me","ttl_ms":30000}"#);
        stream.write_all(request.as_bytes()).await.expect("the write succeeds");
        let (head, body) = read_response(&mut stream).await;
        assert!(head.starts_with("http/1.1 200"), "{head}");
        assert!(body.contains("lease_id"), "{body}");
    }
}

/// Reads a response and normalizes it for comparison: sorts the headers, and removes the date, the
/// length and all digits of the body, which depend on timing.
async fn normalized_response(stream: &mut TcpStream) -> (Vec<String>, String) {
    let (head, body) = read_response(stream).await;
    let mut lines: Vec<String> = head.lines().map(str::to_owned).collect();
    assert!(lines.iter().any(|line| line.starts_with("date: ")), "{head}");
    lines.retain(|line| !line.starts_with("date: ") && !line.starts_with("content-length: "));
    lines.sort();
    (lines, body.replace(|character: char| character.is_ascii_digit(), ""))
}

#[tokio::test]
async fn fast_path_and_hyper_send_identical_responses() {
    let id = "0123456789abcdef0123456789abcdef";
    let lease = r#"{"owner":"say \"me\"","ttl_ms":30000,"metadata":{"job":"1"}}"#;
    for (method, path, body) in [
        ("POST", "/v1/locks/a%2Fb", lease),
        ("POST", "/v1/locks/held", lease),
        ("POST", "/v1/locks/a//b", lease),
        ("POST", "/v1/locks/a", r#"{"owner":"me"}"#),
        ("POST", "/v1/locks/a", "[]"),
        ("POST", "/v1/locks/a", ""),
        ("DELETE", &format!("/v1/leases/{id}"), ""),
        ("DELETE", "/v1/leases/1", "x"),
        ("POST", &format!("/v1/leases/{id}/renew"), "{}"),
        ("POST", &format!("/v1/sessions/{id}/renew"), ""),
        ("GET", "/v1/locks/held", ""),
        ("GET", "/v1/locks/free", ""),
        ("GET", "/v1/locks/a//b", ""),
    ] {
        let mut responses = Vec::new();
        // The second value is valid too, but makes the fast path leave the request to hyper.
        for connection in ["keep-alive", "keep-alive, x-none"] {
            let server = start_server(Limits::default()).await;
            server.node.acquire("/v1/locks/held").await;
            let mut stream = server.connect().await;
            let request = format!(
                "{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: {connection}\r\n\
                 content-length: {}\r\n\r\n{body}",
                body.len()
            );
            stream.write_all(request.as_bytes()).await.expect("the write succeeds");
            responses.push(normalized_response(&mut stream).await);
        }
        assert_eq!(responses[0], responses[1], "{method} {path} {body}");
    }
}

#[tokio::test]
async fn pipelined_responses_stay_in_order_across_switch_to_hyper() {
    let server = start_server(Limits::default()).await;
    let mut stream = server.connect().await;
    let take = |name: &str| post(&format!("/v1/locks/{name}"), r#"{"owner":"me","ttl_ms":30000}"#);
    let inspect = |query: &str| format!("GET /v1/locks/b{query} HTTP/1.1\r\nhost: x\r\n\r\n");
    // A query string moves the connection to hyper.
    let all = [take("a"), take("b"), inspect(""), inspect("?consistency=linearizable"), take("c")]
        .concat();
    // The last request arrives in two pieces.
    let (now, later) = all.split_at(all.len() - 9);
    stream.write_all(now.as_bytes()).await.expect("the write succeeds");
    for lock in ["a", "b", "b", "b"] {
        let (head, body) = read_response(&mut stream).await;
        assert!(head.starts_with("http/1.1 200"), "{head}");
        assert!(body.contains(&format!(r#""lock":"{lock}""#)), "{body}");
    }
    stream.write_all(later.as_bytes()).await.expect("the write succeeds");
    assert!(read_response(&mut stream).await.1.contains(r#""lock":"c""#));
}

#[tokio::test]
async fn disconnected_waiter_is_removed_from_queue() {
    let server = start_server(Limits::default()).await;
    server.node.acquire("/v1/locks/a").await;
    let mut stream = server.connect().await;
    let body = r#"{"owner":"you","ttl_ms":30000,"wait_ms":60000,"grace_ms":0}"#;
    stream.write_all(post("/v1/locks/a", body).as_bytes()).await.expect("the write succeeds");
    server.waiters(1).await;
    drop(stream);
    server.waiters(0).await;
}

#[tokio::test]
async fn large_body_is_drained_and_huge_body_closes_connection() {
    let server = start_server(Limits::default()).await;
    let mut stream = server.connect().await;
    let large = "x".repeat(500 * 1024);
    stream.write_all(post("/v1/locks/a", &large).as_bytes()).await.expect("the write succeeds");
    let (head, body) = read_response(&mut stream).await;
    assert!(head.starts_with("http/1.1 413"), "{head}");
    assert!(body.contains("body-too-large"), "{body}");
    let again = post("/v1/locks/a", r#"{"owner":"me","ttl_ms":30000}"#);
    stream.write_all(again.as_bytes()).await.expect("the connection still works");
    assert!(read_response(&mut stream).await.0.starts_with("http/1.1 200"));

    let mut stream = server.connect().await;
    let head = "POST /v1/locks/a HTTP/1.1\r\nhost: x\r\ncontent-length: 99999999\r\n\r\n";
    stream.write_all(head.as_bytes()).await.expect("the write succeeds");
    let (head, _) = read_response(&mut stream).await;
    assert!(head.starts_with("http/1.1 413") && head.contains("connection: close"), "{head}");
    closed(&mut stream).await;
}

#[tokio::test]
async fn incomplete_request_head_times_out() {
    let server = start_server(Limits::default()).await;
    let mut stream = server.connect().await;
    stream.write_all(b"GET /livez HTTP/1.1\r\nhost: x\r\n").await.expect("the write succeeds");
    let began = std::time::Instant::now();
    let received = closed(&mut stream).await;
    assert!(
        received.starts_with("HTTP/1.1 408 ") && received.contains("head-timeout"),
        "{received}"
    );
    assert!(began.elapsed() >= Duration::from_secs(4), "the client had its time");
}

#[tokio::test]
async fn shutdown_responds_to_waiters_and_closes_idle_connections() {
    let mut server = start_server(Limits::default()).await;
    server.node.acquire("/v1/locks/a").await;
    let mut idle = server.connect().await;
    let mut waiting = server.connect().await;
    let body = r#"{"owner":"you","ttl_ms":30000,"wait_ms":60000}"#;
    waiting.write_all(post("/v1/locks/a", body).as_bytes()).await.expect("the write succeeds");
    server.waiters(1).await;
    server.node.service.drain();
    server.stop();
    let (head, body) = read_response(&mut waiting).await;
    assert!(head.starts_with("http/1.1 503"), "{head}");
    assert!(body.contains("same request ID"), "{body}");
    assert_eq!(closed(&mut idle).await, "");
    server.ended().await;
}

#[tokio::test]
async fn stream_outlives_idle_timeout_and_stops_on_disconnect() {
    let server = start_server(Limits::default()).await;
    let mut stream = server.connect().await;
    stream.write_all(b"GET /v1/watch HTTP/1.1\r\nhost: x\r\n\r\n").await.expect("no I/O error");
    read_until(&mut stream, ": ping").await;
    tokio::time::pause();
    for _ in 0..20 {
        tokio::time::advance(Duration::from_secs(5)).await;
    }
    tokio::time::resume();
    server.node.acquire("/v1/locks/a").await;
    read_until(&mut stream, "event: granted").await;

    let hold = "GET /v1/hold/b?owner=me&grace_ms=1000\
                &request_id=8a4f31b4-5a5c-4a3a-9d50-0a54f8f8a111 HTTP/1.1\r\nhost: x\r\n\r\n";
    let mut stream = server.connect().await;
    stream.write_all(hold.as_bytes()).await.expect("the write succeeds");
    read_until(&mut stream, "event: granted").await;
    drop(stream);
    let free = async {
        while server.node.service.node_state().totals.leases_held != 1 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TEST_TIMEOUT, free).await.expect("the hold ends");
}

/// Reads until `text` has arrived.
async fn read_until(stream: &mut TcpStream, text: &str) {
    let read = async {
        let mut seen = Vec::new();
        while !String::from_utf8_lossy(&seen).contains(text) {
            seen.push(stream.read_u8().await.expect("a byte arrives"));
        }
    };
    timeout(TEST_TIMEOUT, read).await.expect("the text in time");
}

/// Reads until the connection closes.
pub(super) async fn read_to_close<S: AsyncRead + Unpin>(mut stream: S) -> String {
    let mut bytes = Vec::new();
    let reading = timeout(TEST_TIMEOUT, stream.read_to_end(&mut bytes));
    let _may_be_reset = reading.await.expect("the stream ends in time");
    String::from_utf8_lossy(&bytes).into_owned()
}

#[tokio::test]
async fn ambiguous_body_length_is_rejected_and_closes_connection() {
    let server = start_server(Limits::default()).await;
    let hidden = "DELETE /v1/locks/a?all=true HTTP/1.1\r\nhost: x\r\n\r\n";
    for lengths in [
        "content-length: 2\r\ncontent-length: 60",
        "content-length: 2, 60",
        "content-length: +2",
        "content-length: 2\r\ntransfer-encoding: identity",
        "transfer-encoding: chunked, identity",
        "transfer-encoding: xchunked",
    ] {
        let mut stream = server.connect().await;
        let sent = format!("POST /v1/locks/a HTTP/1.1\r\nhost: x\r\n{lengths}\r\n\r\n{{}}{hidden}");
        stream.write_all(sent.as_bytes()).await.expect("the write succeeds");
        let received = read_to_close(stream).await;
        assert!(received.starts_with("HTTP/1.1 400 "), "{lengths}: {received}");
        assert!(received.contains(r#""type":"bad-request""#), "{lengths}: {received}");
        assert_eq!(received.matches("HTTP/1.1 ").count(), 1, "{lengths}: {received}");
    }
}

#[tokio::test]
async fn unparsable_request_head_gets_problem_document() {
    let server = start_server(Limits::default()).await;
    let good = "GET /livez HTTP/1.1\r\nhost: x\r\n\r\n";
    let long = format!("GET /livez HTTP/1.1\r\nhost: x\r\nx-long: {}\r\n\r\n", "x".repeat(99_999));
    let many = format!("GET /livez HTTP/1.1\r\n{}\r\n", "x-many: 1\r\n".repeat(101));
    for (sent, status, kind) in [
        ("GET /livez\r\n\r\n", 400, "bad-request"),
        ("GET /v1/locks/a b HTTP/1.1\r\nhost: x\r\n\r\n", 400, "bad-request"),
        ("GET /livez HTTP/1.1\r\nno colon\r\n\r\n", 400, "bad-request"),
        ("GET /livez HTTP/7.3\r\nhost: x\r\n\r\n", 400, "bad-request"),
        ("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 400, "bad-request"),
        ("\u{16}\u{3}\u{1}\u{2}\u{0}\u{1}", 400, "bad-request"),
        (&long, 431, "head-too-large"),
        (&many, 431, "head-too-large"),
    ] {
        for before in ["", good] {
            let mut stream = server.connect().await;
            stream.write_all(before.as_bytes()).await.expect("the write succeeds");
            if !before.is_empty() {
                read_response(&mut stream).await;
            }
            stream.write_all(sent.as_bytes()).await.expect("the write succeeds");
            let (head, body) = read_response(&mut stream).await;
            assert!(head.starts_with(&format!("http/1.1 {status} ")), "{sent:.40}: {head}");
            assert!(head.contains("content-type: application/problem+json"), "{sent:.40}: {head}");
            assert!(head.contains("connection: close"), "{sent:.40}: {head}");
            let problem: serde_json::Value = serde_json::from_str(&body).expect("the JSON parses");
            assert_eq!((&problem["type"], &problem["status"]), (&kind.into(), &status.into()));
            drop(stream);
        }
    }
}

#[tokio::test]
async fn plaintext_request_to_tls_listener_gets_readable_error() {
    let pair = tls::TlsFixture::new();
    let server = start_server_with_tls(Limits::default(), Some(pair.material())).await;
    let mut stream = server.connect().await;
    stream.write_all(b"GET /livez HTTP/1.1\r\nhost: x\r\n\r\n").await.expect("the write succeeds");
    let (head, body) = read_response(&mut stream).await;
    assert!(head.starts_with("http/1.1 400 ") && body.contains("https://"), "{head}{body}");
}
