//! Clients that half-close the connection after their request and keep reading, as `nc -N` and
//! `busybox nc` do.

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::connections::{TestServer, post, read_to_close, start_server, start_server_with_tls};
use super::tls;
use crate::net::listener::Limits;

pub(super) const TAKE: &str = r#"{"owner":"me","ttl_ms":30000}"#;
pub(super) const WAIT: &str = r#"{"owner":"you","ttl_ms":30000,"wait_ms":60000,"grace_ms":0}"#;

/// Sends the bytes, half-closes the connection, and reads until EOF.
async fn send_and_half_close<S: AsyncRead + AsyncWrite + Unpin>(
    mut stream: S,
    sent: &str,
) -> String {
    stream.write_all(sent.as_bytes()).await.expect("the write succeeds");
    stream.shutdown().await.expect("the sending side is closed");
    read_to_close(stream).await
}

/// Returns two equivalent requests: one for the fast path, and one that only hyper accepts.
pub(super) fn for_both_parsers(request: &str) -> [String; 2] {
    [request.to_owned(), request.replacen("host: x", "host: x\r\nconnection: x-none", 1)]
}

/// Connects, in plaintext or over TLS, and sends a request with a half-close.
async fn request_over(server: &TestServer, tls: Option<&tls::TlsFixture>, sent: &str) -> String {
    let stream = TcpStream::connect(server.address).await.expect("the connection opens");
    match tls {
        None => send_and_half_close(stream, sent).await,
        Some(tls) => send_and_half_close(tls.connect(stream).await, sent).await,
    }
}

#[tokio::test]
async fn half_closed_client_gets_response() {
    let pair = tls::TlsFixture::new();
    for tls in [None, Some(&pair)] {
        let server =
            start_server_with_tls(Limits::default(), tls.map(tls::TlsFixture::material)).await;
        let chunked = "POST /v1/locks/chunked HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n\
                       1d\r\n{\"owner\":\"me\",\"ttl_ms\":30000}\r\n0\r\n\r\n";
        let mut requests = vec![
            "GET /v1/locks?limit=9 HTTP/1.1\r\nhost: x\r\n\r\n".to_owned(),
            "GET /livez HTTP/1.0\r\n\r\n".to_owned(),
            chunked.to_owned(),
        ];
        requests.extend(for_both_parsers("GET /v1/locks/a HTTP/1.1\r\nhost: x\r\n\r\n"));
        for (at, take) in [TAKE, WAIT].into_iter().enumerate() {
            let [fast, slow] = for_both_parsers(&post("/v1/locks/NAME", take));
            requests.push(fast.replace("NAME", &format!("fast/{at}")));
            requests.push(slow.replace("NAME", &format!("slow/{at}")));
        }
        for request in requests {
            let received = request_over(&server, tls, &request).await;
            assert!(
                received.starts_with("HTTP/1.1 200 ") || received.starts_with("HTTP/1.0 200 "),
                "{request}: {received}"
            );
        }
        assert_eq!(server.node.service.node_state().totals.leases_held, 5);
    }
}

#[tokio::test]
async fn half_closed_client_gets_all_pipelined_responses() {
    let server = start_server(Limits::default()).await;
    for way in [0, 1] {
        let take = |name: &str| {
            for_both_parsers(&post(&format!("/v1/locks/{way}/{name}"), TAKE))[way].clone()
        };
        let received =
            request_over(&server, None, &[take("a"), take("b"), take("c")].concat()).await;
        assert_eq!(received.matches("HTTP/1.1 200 ").count(), 3, "{received}");
    }
}

#[tokio::test]
async fn queued_request_is_dropped_on_half_close() {
    let pair = tls::TlsFixture::new();
    for tls in [None, Some(&pair)] {
        let server =
            start_server_with_tls(Limits::default(), tls.map(tls::TlsFixture::material)).await;
        server.node.acquire("/v1/locks/a").await;
        let events = post("/v1/locks/a", WAIT).replacen(
            "host: x",
            "host: x\r\naccept: text/event-stream",
            1,
        );
        let many = r#"{"owner":"you","ttl_ms":30000,"wait_ms":60000,"grace_ms":0,"locks":[{"name":"b"},{"name":"a"}]}"#;
        let mut requests = vec![events, post("/v1/locks", many)];
        requests.extend(for_both_parsers(&post("/v1/locks/a", WAIT)));
        for request in requests {
            let received = request_over(&server, tls, &request).await;
            assert!(
                !received.contains("granted") && !received.contains("lease_id"),
                "{request}: {received}"
            );
            server.waiters(0).await;
        }
        // The EOF is detected even behind a pipelined request.
        let two = [post("/v1/locks/a", WAIT), post("/v1/locks/c", TAKE)].concat();
        for request in [two.clone(), for_both_parsers(&two)[1].clone()] {
            assert_eq!(request_over(&server, tls, &request).await, "");
            server.waiters(0).await;
        }
    }
}

#[tokio::test]
async fn truncated_request_is_rejected() {
    let server = start_server(Limits::default()).await;
    let whole = post("/v1/locks/a", TAKE);
    for sent in [&whole[..20], &whole[..whole.len() - 5]] {
        let received = request_over(&server, None, sent).await;
        assert!(received.starts_with("HTTP/1.1 400 "), "{sent}: {received}");
        assert!(received.contains("closed its side of the connection"), "{sent}: {received}");
    }
    assert_eq!(request_over(&server, None, "").await, "");
    assert_eq!(server.node.service.node_state().totals.leases_held, 0);
}

#[tokio::test]
async fn watch_and_hold_stop_on_half_close() {
    let server = start_server(Limits::default()).await;
    let hold = "/v1/hold/b?owner=me&grace_ms=1000&request_id=8a4f31b4-5a5c-4a3a-9d50-0a54f8f8a111";
    for path in ["/v1/watch", hold] {
        // This returns only if the node closes the stream.
        request_over(&server, None, &format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n")).await;
    }
    let free = async {
        while server.node.service.node_state().totals.leases_held != 0 {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(super::connections::TEST_TIMEOUT, free).await.expect("the lock is free");
}
