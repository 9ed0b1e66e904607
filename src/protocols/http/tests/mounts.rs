//! Other protocols that are mounted on the API's listener.

use std::future::pending;
use std::sync::Arc;

use axum::body::Body;
use axum::http::{Request, StatusCode};
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::BoxFuture;
use http_body_util::BodyExt as _;
use hyper_util::rt::{TokioExecutor, TokioIo};
use oarlock_service::pause_detector::Checkpoint;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

use super::Node;
use crate::net::http::{AuthResult, HttpProtocol, HttpRequest, typed_response};
use crate::net::protocol::{ClientStream, CloseReason, Peer, Protocol as _};

/// A mounted protocol that responds with the caller's name, or with the authentication error.
struct Mirror;

impl HttpProtocol for Mirror {
    fn prefixes(&self) -> &'static [&'static str] {
        &["/mirror"]
    }

    fn needs_http2(&self) -> bool {
        true
    }

    fn handle(&self, request: AuthResult, _http: HttpRequest) -> BoxFuture<'_, Response> {
        let text = request
            .map_or_else(|error| error.to_string(), |request| request.caller.name().to_owned());
        Box::pin(async { typed_response(StatusCode::OK, "text/plain", text) })
    }
}

impl Node {
    pub(super) fn with_mirror(mut self) -> Self {
        self.api = self.api.clone().mount(Arc::new([Box::new(Mirror)]));
        self
    }

    pub(super) fn connect(&self) -> DuplexStream {
        let (client, server) = duplex(1 << 16);
        self.serve(Box::new(server));
        client
    }

    pub(super) fn serve(&self, stream: ClientStream) {
        let address = "127.0.0.1:5".parse().expect("the address parses");
        let peer = Peer {
            address,
            local_address: None,
            certificate: None,
            slot: crate::net::connections::ConnectionSlot::default(),
            write_timeout: crate::net::slow_reader::WriteTimeoutMode::default(),
            connected_after: Checkpoint::default(),
        };
        let never = pending::<CloseReason>();
        tokio::spawn(self.api.connection(stream, peer, Box::pin(never)));
    }
}

#[tokio::test]
async fn mounted_protocol_receives_authenticated_caller() {
    let node = Node::new().with_mirror();
    assert_eq!(node.get("/mirror").await.text, "-");
    let admin = node.enable_auth().await;
    let (token, _) = node.token(&admin, &["acquire"], json!({})).await;
    let basic = |token: &str| format!("Basic {}", STANDARD.encode(format!("any:{token}")));
    for (header, expected) in [
        (format!("Bearer {token}"), "one"),
        (basic(&token), "one"),
        (basic("guessed"), "token"),
        (String::new(), "Bearer"),
    ] {
        let request = Request::builder().uri("/mirror/a/b").header("authorization", &header);
        let response = node.request(request.body(Body::empty()).expect("a valid request")).await;
        assert!(response.text.contains(expected), "{header}: {}", response.text);
    }
    assert_eq!(node.get("/mirrors").await.status, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn listener_serves_both_http1_and_http2() {
    let node = Node::new().with_mirror();
    let io = TokioIo::new(node.connect());
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await;
    let (mut client, connection) = handshake.expect("the handshake succeeds");
    tokio::spawn(connection);
    for (path, expected) in [("/mirror", "-"), ("/livez", "alive\n"), ("/mirror", "-")] {
        let request = Request::builder().uri(format!("http://x{path}"));
        let request = request.body(Body::empty()).expect("the request is valid");
        let response = client.send_request(request).await.expect("the request is answered");
        let body = response.into_body().collect().await.expect("the body arrives").to_bytes();
        assert_eq!(body, expected, "{path}");
    }
    let mut old = node.connect();
    for piece in ["P", "UT /mirror HTTP/1.1\r\nhost: x\r\n", "connection: close\r\n\r\n"] {
        old.write_all(piece.as_bytes()).await.expect("the write succeeds");
        tokio::task::yield_now().await;
    }
    let mut response = String::new();
    old.read_to_string(&mut response).await.expect("the read succeeds");
    assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("\r\n\r\n-"), "{response}");
}
