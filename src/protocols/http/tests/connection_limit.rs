//! Connection limits, quotas and shares: which connection is evicted, and which requests are served
//! when none can be.

use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::{TokioExecutor, TokioIo};
use oarlock_service::access::PresentedCredential;
use oarlock_service::gateway::admin::tokens::{CredentialKind, NewCredential};
use oarlock_service::identity::accounts::Resource;
use oarlock_service::identity::auth::credential::Quotas;
use oarlock_service::identity::auth::identity::{IdentityEdit, JwtEdit};
use oarlock_service::request::RequestContext;
use oarlock_service::rpc::messages::IdentitiesRequest;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use super::connections::{
    TEST_TIMEOUT, TestServer, closed, read_response, read_to_close, start_server_with_tls,
};
use super::{Node, tls};
use crate::net::connections::ConnectionTable;
use crate::net::listener::{Limits, serve};
use crate::net::tcp;

const WAIT: &str = r#"{"owner":"me","ttl_ms":30000,"wait_ms":60000}"#;
const ACQUIRE: &str = r#"{"owner":"me","ttl_ms":30000}"#;

async fn write<S: AsyncWrite + Unpin>(stream: &mut S, token: &str, request: &str, body: &str) {
    let header =
        if token.is_empty() { String::new() } else { format!("authorization: Bearer {token}\r\n") };
    let length = body.len();
    let text =
        format!("{request} HTTP/1.1\r\nhost: x\r\n{header}content-length: {length}\r\n\r\n{body}");
    stream.write_all(text.as_bytes()).await.expect("the write succeeds");
}

/// Sends a request, such as `GET /livez`, and returns the status and the JSON body, if any.
async fn send<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    token: &str,
    request: &str,
    body: &str,
) -> (u16, Value) {
    write(stream, token, request, body).await;
    let (head, body) = read_response(stream).await;
    (
        head[9..12].parse().expect("the status parses"),
        serde_json::from_str(&body).unwrap_or_default(),
    )
}

async fn server_with_limit(connections_max: usize) -> (TestServer, ConnectionTable) {
    let table = ConnectionTable::default();
    (start_server_with_tls(Limits::of(&table, connections_max), None).await, table)
}

async fn until(condition: impl Fn() -> bool) {
    let polling = async {
        while !condition() {
            sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(TEST_TIMEOUT, polling).await.expect("the condition in time");
}

fn open_connections(table: &ConnectionTable) -> u64 {
    table.utilization().iter().map(|(_, usage)| usage.used).sum()
}

impl Node {
    /// Creates a token that may acquire and inspect all locks. Returns its secret and its id.
    pub(super) async fn team(&self, admin: &str, name: &str, quotas: Quotas) -> (String, String) {
        let request = self.request_of(admin);
        let rights =
            ["acquire", "inspect"].map(|right| right.parse().expect("the right parses")).into();
        let name = name.to_owned();
        let wanted =
            NewCredential { name, kind: CredentialKind::Token, rights, ttl_ms: None, quotas };
        let created = self.service.create_credential(&request, wanted, false).await;
        let (id, key) = created.expect("the request is answered").expect("the token is created");
        (key.expect("the token has a key").to_text(), id)
    }

    async fn set_connection_quota(&self, admin: &str, name: &str, quota: u32) {
        let quotas = vec![(Resource::Connections, Some(quota))];
        let edits =
            vec![IdentityEdit { name: name.to_owned(), rights: None, quotas, jwt: JwtEdit::Keep }];
        let change = IdentitiesRequest { edits, ..IdentitiesRequest::default() };
        let changed = self.service.change_identities(&self.request_of(admin), change).await;
        assert!(matches!(changed, Ok(Ok(_))), "{changed:?}");
    }

    fn request_of(&self, token: &str) -> RequestContext {
        let caller = self.service.identify(PresentedCredential::Token(token), format_args!("test"));
        RequestContext::new(caller.expect("the caller is known"))
    }

    fn connections_of(&self, token: &str) -> u64 {
        self.request_of(token)
            .caller
            .account()
            .expect("the caller has an account")
            .used(Resource::Connections)
    }
}

impl TestServer {
    /// Opens a connection, and leaves it idle after one successful request.
    async fn leak(&self, token: &str) -> TcpStream {
        let mut stream = self.connect().await;
        assert_eq!(send(&mut stream, token, "GET /v1/locks/a", "").await.0, 200);
        stream
    }

    /// Opens connections that wait for the held lock `busy`.
    async fn wait_on(&self, token: &str, count: u64) -> Vec<TcpStream> {
        let mut streams = Vec::new();
        for waiters in 1..=count {
            let mut stream = self.connect().await;
            write(&mut stream, token, "POST /v1/locks/busy", WAIT).await;
            self.waiters(waiters).await;
            streams.push(stream);
        }
        streams
    }

    async fn status_on_new_connection(&self, token: &str, request: &str, body: &str) -> u16 {
        send(&mut self.connect().await, token, request, body).await.0
    }
}

#[tokio::test]
async fn full_listener_evicts_longest_idle_connection() {
    let (server, table) = server_with_limit(2).await;
    let (mut first, mut second) = (server.leak("").await, server.leak("").await);
    assert_eq!(send(&mut first, "", "GET /livez", "").await.0, 200);
    let _third = server.leak("").await;
    assert_eq!(closed(&mut second).await, "");
    assert_eq!(send(&mut first, "", "GET /v1/locks/a", "").await.0, 200);
    assert_eq!(open_connections(&table), 2);
}

#[tokio::test]
async fn leak_without_quota_spares_older_connection_of_another_identity() {
    let (server, _) = server_with_limit(10).await;
    let admin = server.node.enable_auth().await;
    let (leaky, _) = server.node.team(&admin, "leaky", Quotas::default()).await;
    let mut oldest = server.leak(&admin).await;
    let mut leaked = Vec::new();
    for _ in 0..30 {
        leaked.push(server.leak(&leaky).await);
    }
    assert_eq!(send(&mut oldest, &admin, "GET /v1/locks/a", "").await.0, 200);
    assert_eq!(server.status_on_new_connection(&admin, "POST /v1/locks/a", ACQUIRE).await, 200);
}

#[tokio::test]
async fn connections_that_send_nothing_lock_nobody_out() {
    let (server, _) = server_with_limit(10).await;
    let admin = server.node.enable_auth().await;
    let (team, _) = server.node.team(&admin, "team", Quotas::default()).await;
    let mut own = vec![server.leak(&team).await, server.leak(&team).await];
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(server.connect().await);
    }
    own.push(server.leak(&team).await);
    for stream in &mut own {
        assert_eq!(send(stream, &team, "GET /v1/locks/a", "").await.0, 200);
    }
    closed(&mut silent[0]).await;
}

#[tokio::test]
async fn identity_at_connection_quota_loses_its_longest_idle_connection() {
    let (server, _) = server_with_limit(100).await;
    let admin = server.node.enable_auth().await;
    let (team, _) = server.node.team(&admin, "team", Quotas::default()).await;
    let (rotated, _) = server.node.team(&admin, "team", Quotas::default()).await;
    server.node.set_connection_quota(&admin, "team", 2).await;
    let (mut first, mut second) = (server.leak(&team).await, server.leak(&team).await);
    let _third = server.leak(&rotated).await;
    assert_eq!(closed(&mut first).await, "");
    assert_eq!(server.node.connections_of(&team), 2);
    server.node.set_connection_quota(&admin, "team", 1).await;
    assert_eq!(closed(&mut second).await, "");
    assert_eq!(server.node.connections_of(&team), 1);
}

#[tokio::test]
async fn busy_connections_beyond_share_are_rejected_but_renewals_are_served() {
    let (server, _) = server_with_limit(20).await;
    let admin = server.node.enable_auth().await;
    let (hog, _) = server.node.team(&admin, "hog", Quotas::default()).await;
    let (other, _) = server.node.team(&admin, "other", Quotas::default()).await;
    let wanted = json!({ "owner": "me", "ttl_ms": 30_000 });
    let (_, lease) = server.node.send_json("POST", "/v1/locks/busy", wanted, &hog).await;
    let _waits = server.wait_on(&hog, 18).await;
    let mut rejected = server.connect().await;
    let (status, problem) = send(&mut rejected, &hog, "POST /v1/locks/busy", WAIT).await;
    assert_eq!((status, problem["type"].as_str()), (429, Some("quota-exceeded")), "{problem}");
    closed(&mut rejected).await;
    let renew = format!("POST /v1/leases/{}/renew", lease["lease_id"].as_str().expect("a string"));
    assert_eq!(server.status_on_new_connection(&hog, &renew, "").await, 200);
    assert_eq!(server.status_on_new_connection(&other, "POST /v1/locks/b", ACQUIRE).await, 200);
}

#[tokio::test]
async fn operator_gets_in_while_all_connections_are_busy() {
    let (server, _) = server_with_limit(1).await;
    let admin = server.node.enable_auth().await;
    let (team, _) = server.node.team(&admin, "team", Quotas::default()).await;
    let wanted = json!({ "owner": "me", "ttl_ms": 30_000 });
    server.node.send_json("POST", "/v1/locks/busy", wanted, &admin).await;
    let _wait = server.wait_on(&team, 1).await;
    assert_eq!(server.status_on_new_connection(&team, "GET /v1/cluster", "").await, 503);
    assert_eq!(server.status_on_new_connection(&admin, "POST /v1/locks/busy", WAIT).await, 503);
    for request in ["GET /v1/cluster", "GET /v1/tokens"] {
        assert_eq!(server.status_on_new_connection(&admin, request, "").await, 200, "{request}");
    }
}

#[tokio::test]
async fn revocation_closes_connections_but_not_the_request_of_another_identity() {
    let (server, _) = server_with_limit(100).await;
    let admin = server.node.enable_auth().await;
    let (revoked, id) = server.node.team(&admin, "revoked", Quotas::default()).await;
    let wanted = json!({ "owner": "me", "ttl_ms": 30_000 });
    let (_, lease) = server.node.send_json("POST", "/v1/locks/busy", wanted, &admin).await;
    let (mut own, mut proxy) = (server.leak(&revoked).await, server.leak(&revoked).await);
    write(&mut proxy, &admin, "POST /v1/locks/busy", WAIT).await;
    server.waiters(1).await;
    server.node.send_json("DELETE", &format!("/v1/tokens/{id}"), Value::Null, &admin).await;
    assert_eq!(closed(&mut own).await, "");
    let release = format!("/v1/leases/{}", lease["lease_id"].as_str().expect("a string"));
    server.node.send_json("DELETE", &release, Value::Null, &admin).await;
    let (head, _) = read_response(&mut proxy).await;
    assert!(head.starts_with("http/1.1 200 ") && !head.contains("connection: close"), "{head}");
}

#[tokio::test]
async fn http2_connection_is_evicted_only_without_a_stream() {
    let node = Node::new().with_mirror();
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
    let address = listener.local_addr().expect("the socket is bound");
    let limits = Limits::of(&ConnectionTable::default(), 1);
    tokio::spawn(serve(
        tcp::acceptor(listener, None),
        Arc::new(node.api.clone()),
        limits,
        Box::pin(std::future::pending()),
    ));
    let connect = async || TcpStream::connect(address).await.expect("the connection opens");
    let io = TokioIo::new(connect().await);
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await;
    let (mut client, connection) = handshake.expect("the handshake succeeds");
    let connection = tokio::spawn(connection);
    let watch = axum::http::Request::get("http://x/v1/watch").body(axum::body::Body::empty());
    let stream =
        client.send_request(watch.expect("the request is valid")).await.expect("the stream opens");
    assert_eq!(send(&mut connect().await, "", "GET /v1/locks/a", "").await.0, 503);
    drop(stream);
    let evicting = async {
        while send(&mut connect().await, "", "GET /v1/locks/a", "").await.0 != 200 {}
        connection.await
    };
    let _closed = timeout(TEST_TIMEOUT, evicting).await.expect("an eviction in time");
}

#[tokio::test]
async fn closed_connections_leave_the_table() {
    let (server, table) = server_with_limit(10).await;
    let admin = server.node.enable_auth().await;
    let streams = (server.leak(&admin).await, server.connect().await);
    until(|| open_connections(&table) == 2).await;
    drop(streams);
    until(|| open_connections(&table) == 0).await;
    assert_eq!(server.node.connections_of(&admin), 0);
}

/// Starts a server whose only connection is busy, and returns that connection too.
async fn full_server(tls: Option<&tls::TlsFixture>) -> (TestServer, Arc<dyn Send + Sync>) {
    let limits = Limits::of(&ConnectionTable::default(), 1);
    let server = start_server_with_tls(limits, tls.map(tls::TlsFixture::material)).await;
    server.node.acquire("/v1/locks/busy").await;
    let Some(tls) = tls else {
        let waits = server.wait_on("", 1).await;
        return (server, Arc::new(waits));
    };
    let mut stream = tls.connect(server.connect().await).await;
    write(&mut stream, "", "POST /v1/locks/busy", WAIT).await;
    server.waiters(1).await;
    (server, Arc::new(stream))
}

async fn get<S: AsyncRead + AsyncWrite + Unpin>(mut stream: S, path: &str) -> (String, String) {
    write(&mut stream, "", &format!("GET {path}"), "").await;
    read_response(&mut stream).await
}

async fn request_over(
    server: &TestServer,
    tls: Option<&tls::TlsFixture>,
    path: &str,
) -> (String, String) {
    let stream = server.connect().await;
    match tls {
        None => get(stream, path).await,
        Some(tls) => get(tls.connect(stream).await, path).await,
    }
}

#[tokio::test]
async fn node_with_only_busy_connections_serves_probes() {
    let pair = tls::TlsFixture::new();
    for tls in [None, Some(&pair)] {
        let (server, _busy) = full_server(tls).await;
        // Open more idle connections than the node serves concurrently above its limit.
        let mut idle = Vec::new();
        for _ in 0..100 {
            idle.push(server.connect().await);
        }
        for path in ["/livez", "/readyz", "/metrics"] {
            let (head, _) = request_over(&server, tls, path).await;
            assert!(head.starts_with("http/1.1 200 "), "{path}: {head}");
            assert!(head.contains("connection: close"), "{path}: {head}");
        }
        for path in ["/v1/locks/a", "/v1/cluster", "/livez/x"] {
            let (head, body) = request_over(&server, tls, path).await;
            assert!(head.starts_with("http/1.1 503 ") && head.contains("retry-after: 1"), "{head}");
            let problem: Value = serde_json::from_str(&body).expect("the JSON parses");
            assert_eq!(problem["type"], "overloaded");
            assert!(
                problem["detail"]
                    .as_str()
                    .is_some_and(|detail| detail.contains("try another node"))
            );
        }
    }
}

#[tokio::test]
async fn idle_connection_above_limit_gets_503() {
    let (server, _busy) = full_server(None).await;
    let second = server.connect().await;
    let received = timeout(TEST_TIMEOUT, read_to_close(second)).await.expect("no timeout");
    assert!(received.starts_with("HTTP/1.1 503 ") && received.contains("overloaded"), "{received}");
}
