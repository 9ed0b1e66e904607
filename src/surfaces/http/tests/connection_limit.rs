//! A node at its connection limit serves health probes, and rejects other requests with a readable
//! error.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::connections::{Running, everything, response, running_over};
use super::tls;
use crate::net::listener::Limits;

async fn ask<S: AsyncRead + AsyncWrite + Unpin>(mut stream: S, path: &str) -> (String, String) {
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n");
    stream.write_all(request.as_bytes()).await.expect("a write");
    response(&mut stream).await
}

async fn ask_over(running: &Running, tls: Option<&tls::Pair>, path: &str) -> (String, String) {
    let stream = TcpStream::connect(running.address).await.expect("a connection");
    match tls {
        None => ask(stream, path).await,
        Some(tls) => ask(tls.connect(stream).await, path).await,
    }
}

#[tokio::test]
async fn node_at_connection_limit_serves_only_probes() {
    let pair = tls::Pair::new();
    for tls in [None, Some(&pair)] {
        let limits = Limits { connections_max: 1, ..Limits::default() };
        let running = running_over(limits, tls.map(tls::Pair::material)).await;
        let first = running.connect().await;
        // Open more idle connections than the node serves concurrently above its limit.
        let mut silent = Vec::new();
        for _ in 0..100 {
            silent.push(running.connect().await);
        }
        for path in ["/livez", "/readyz", "/metrics"] {
            let (head, _) = ask_over(&running, tls, path).await;
            assert!(head.starts_with("http/1.1 200 "), "{path}: {head}");
            assert!(head.contains("connection: close"), "{path}: {head}");
        }
        for path in ["/v1/locks/a", "/v1/cluster", "/livez/x"] {
            let (head, body) = ask_over(&running, tls, path).await;
            assert!(head.starts_with("http/1.1 503 ") && head.contains("retry-after: 1"), "{head}");
            let problem: serde_json::Value = serde_json::from_str(&body).expect("JSON");
            assert_eq!(problem["type"], "overloaded");
            assert!(problem["detail"].as_str().is_some_and(|it| it.contains("ask another node")));
        }
        drop(first);
    }
}

#[tokio::test]
async fn idle_connection_above_limit_gets_503() {
    let running = running_over(Limits { connections_max: 1, ..Limits::default() }, None).await;
    let _first = running.connect().await;
    let second = running.connect().await;
    let heard = tokio::time::timeout(Duration::from_secs(20), everything(second)).await;
    let heard = heard.expect("an end in time");
    assert!(heard.starts_with("HTTP/1.1 503 ") && heard.contains("overloaded"), "{heard}");
}
