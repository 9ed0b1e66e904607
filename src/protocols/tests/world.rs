//! A node with all protocols and an issuer, on which one run of a workload has work of every kind.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use axum::body::Body;
use axum::http::Request;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http_body_util::BodyExt as _;
use hyper::body::Frame;
use oarlock_core::ids::LockName;
use oarlock_observe::metrics::Metrics;
use oarlock_service::Service;
use oarlock_service::pause_detector::Checkpoint;
use oarlock_service::single_node::{self, SingleNode};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::http::{Api, App};
use crate::lockgate::Lockgate;
use crate::net::connections::ConnectionSlot;
use crate::net::http::HttpProtocol;
use crate::net::protocol::{Peer, Protocol};
use crate::net::slow_reader::WriteTimeoutMode;
use crate::net::test_identities::Identities;
use crate::terraform::Terraform;
use crate::tracker::Tracker;

pub(super) const ISSUER: &str = "https://issuer.invalid";
pub(super) const DAY_S: i64 = 86_400;
/// The status of a request that is still waiting for its lock.
pub(super) const WAITING: u16 = 202;

/// The state of the JWT that sends a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Jwt {
    Valid,
    Expired,
    RetiredKey,
    Revoked,
    ExpiredForADay,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Run {
    Own,
    Other,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Plain,
    /// With `Accept: text/event-stream`.
    Events,
    /// On a multiplexed connection, in one write after the request of a valid JWT.
    Multiplexed,
}

/// The requests of the own run. The first column names the placeholder for the last column's field
/// of the response.
#[rustfmt::skip]
const WORK: &[(&str, &str, &str)] = &[
    ("$LEASE", r#"POST /v1/locks/plain {"owner":"me","ttl_ms":600000,"request_id":"$ID1"}"#, "/lease_id"),
    ("$TOKEN", "GET /v1/leases/$LEASE", "/token"),
    ("", r#"PUT /v1/values/plain {"lease_id":"$LEASE","value":"1"}"#, ""),
    ("$ENDED", r#"POST /v1/locks/ended {"owner":"me","ttl_ms":600000,"request_id":"$ID2"}"#, "/lease_id"),
    ("", "DELETE /v1/leases/$ENDED", ""),
    ("$SESSION", r#"POST /v1/sessions {"owner":"me","ttl_ms":600000,"request_id":"$ID3"}"#, "/session_id"),
    ("$FREEZE", r#"POST /v1/freezes {"name":"own","owner":"me","for_ms":600000,"request_id":"$ID4"}"#, "/lease_id"),
    ("", r#"POST /v1/locks/kept {"as":"job","ttl_ms":600000}"#, ""),
    ("$COMMAND", r#"POST /v1/locks/command {"as":"job","inside":true,"ttl_ms":30000}"#, "/lease_id"),
    ("", r#"POST /v1/locks/busy {"as":"job","background":true}"#, ""),
    ("", r#"POST /v1/locks/frozen {"as":"job","background":true}"#, ""),
    ("", r#"POST /v1/locks/mine {"as":"mixed","ttl_ms":600000}"#, ""),
    ("", r#"LOCK /terraform/net {"ID":"apply","Who":"me"}"#, ""),
    ("$TRACKER", r#"POST /api/v1alpha1/lock {"service":"shop","who":"me"}"#, "/id"),
    ("$HANDLE", r#"POST /lockgate/ci/acquire {"lockName":"a"}"#, "/lockHandle/uuid"),
];

/// The requests with which the own run is still waiting.
const WAITS: [&str; 2] = [
    r#"POST /v1/locks/busy {"owner":"me","ttl_ms":600000,"wait_ms":600000,"request_id":"$ID5"}"#,
    r#"POST /v1/locks/busy {"as":"queue","ttl_ms":600000,"wait_ms":600000,"request_id":"$ID6"}"#,
];

pub(super) struct World {
    pub(super) solo: Arc<SingleNode>,
    pub(super) service: Arc<Service>,
    pub(super) api: Api,
    pub(super) admin: String,
    key: EcdsaKeyPair,
    placeholders: Vec<(&'static str, String)>,
    waits: JoinSet<(u16, String)>,
}

pub(super) fn github(run_id: &str) -> Value {
    json!({"run_id": run_id, "run_attempt": "1"})
}

impl World {
    /// Creates a node with an issuer and a credential, but without locks.
    pub(super) async fn empty() -> Self {
        let solo = SingleNode::new();
        let service = single_node::serve(&solo);
        let identities = Identities::new(&service).await;
        let rights = ["admin", "acquire", "inspect", "force"].map(str::to_owned);
        let (admin, _) = identities.create("operator", &rights, &[]).await;
        let protocols: [Box<dyn HttpProtocol>; 4] = [
            Box::new(Terraform::new(Arc::clone(&service))),
            Box::new(Lockgate::new(Arc::clone(&service))),
            Box::new(Lockgate::of_werf(Arc::clone(&service))),
            Box::new(Tracker::new(Arc::clone(&service), || 0)),
        ];
        let metrics = Metrics::new();
        let app = App::new(Arc::clone(&service), Arc::new(move |state: &_| metrics.render(state)));
        let api = Api::new(app).mount(Arc::new(protocols));
        let placeholders = vec![("$ID", "8a4f31b4-5a5c-4a3a-9d50-0a54f8f8a11".to_owned())];
        let waits = JoinSet::new();
        let world = Self { solo, service, api, admin, key: new_key(), placeholders, waits };
        world.put_issuer(ISSUER).await;
        world.create_credential().await;
        world
    }

    /// Creates a node on which the run with these claims has started its work.
    pub(super) async fn with_work_of(claims: &Value) -> Self {
        let mut world = Self::empty().await;
        world.administer(r#"POST /v1/locks/busy {"owner":"operator","ttl_ms":600000}"#).await;
        world.administer(r#"POST /v1/freezes {"name":"frozen","owner":"a","for_ms":null}"#).await;
        let third_run = world.jwt(&github("19"), 300);
        world.must(&third_run, r#"POST /v1/locks/theirs {"as":"mixed","ttl_ms":600000}"#).await;
        let jwt = world.jwt(claims, 300);
        for (placeholder, request, field) in WORK {
            let body = world.must(&jwt, request).await;
            if !placeholder.is_empty() {
                let response: Value = serde_json::from_str(&body).expect(request);
                let value = response.pointer(field).expect(request).to_string();
                world.placeholders.push((placeholder, value.replace('"', "")));
            }
        }
        for request in WAITS {
            let request = build(&jwt, &world.expand(request), Transport::Plain);
            world.waits.spawn(respond(world.api.clone(), request));
        }
        while world.solo.with_machine(|machine| machine.totals().leases_waiting) < 4 {
            assert!(world.waits.try_join_next().is_none(), "a request does not wait");
            sleep(Duration::from_millis(1)).await;
        }
        world
    }

    /// Creates a node with the work of the own run, and a JWT in this state.
    pub(super) async fn with_jwt(jwt: Jwt, run: Run) -> (Self, String) {
        let mut world = Self::with_work_of(&github("17")).await;
        let left_s = match jwt {
            Jwt::Valid | Jwt::RetiredKey | Jwt::Revoked => 300,
            Jwt::Expired => -3_600,
            Jwt::ExpiredForADay => -DAY_S - 1,
        };
        let token = world.jwt(&github(if run == Run::Own { "17" } else { "18" }), left_s);
        match jwt {
            Jwt::RetiredKey => world.rotate_key().await,
            Jwt::Revoked => {
                world.administer("DELETE /v1/tokens/oidc-shop").await;
                world.end_waits().await;
            }
            Jwt::Valid | Jwt::Expired | Jwt::ExpiredForADay => {}
        }
        (world, token)
    }

    /// Ends the requests that wait, which detaches their leases.
    pub(super) async fn end_waits(&mut self) {
        self.waits.shutdown().await;
        sleep(Duration::from_millis(1)).await;
    }

    /// Returns a JWT that expires `left_s` seconds from now.
    pub(super) fn jwt(&self, claims: &Value, left_s: i64) -> String {
        let mut payload = claims.clone();
        payload["iss"] = json!(ISSUER);
        payload["aud"] = json!("shop");
        payload["sub"] = claims.get("sub").cloned().unwrap_or_else(|| json!("shop"));
        payload["team"] = json!("shop");
        payload["exp"] = json!((self.service.wall_ms() / 1_000).saturating_add_signed(left_s));
        let parts = [json!({"alg": "ES256"}), payload];
        let message = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let signature =
            self.key.sign(&SystemRandom::new(), message.as_bytes()).expect("the signing succeeds");
        format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature))
    }

    pub(super) async fn rotate_key(&mut self) {
        self.replace_key();
        self.put_issuer(ISSUER).await;
    }

    /// Changes the issuer's key without telling the node.
    pub(super) fn replace_key(&mut self) {
        self.key = new_key();
    }

    /// Returns the issuer's public key as a JSON Web Key Set.
    pub(super) fn key_set(&self) -> Value {
        let (x, y) = self.key.public_key().as_ref()[1..].split_at(32);
        let [x, y] = [x, y].map(|bytes| URL_SAFE_NO_PAD.encode(bytes));
        json!({"keys": [{"kty": "EC", "crv": "P-256", "x": x, "y": y}]})
    }

    pub(super) async fn put_issuer(&self, url: &str) {
        let issuer = json!({"name": "ci", "url": url, "keys": self.key_set()});
        self.administer(&format!("POST /v1/issuers {issuer}")).await;
    }

    pub(super) async fn create_credential(&self) {
        let jwt = json!({"issuer": "ci", "audience": "shop", "claims": {"team": "shop"}});
        let token = json!({"name": "shop", "rights": ["acquire", "inspect", "force"], "jwt": jwt});
        self.administer(&format!("POST /v1/tokens {token}")).await;
    }

    pub(super) async fn administer(&self, request: &str) -> String {
        self.must(&self.admin, request).await
    }

    pub(super) async fn must(&self, token: &str, request: &str) -> String {
        let (status, body) = self.send(Transport::Plain, token, request).await;
        assert!(status < 300, "{request}: {status} {body}");
        body
    }

    /// Returns the revision of the state, and the latest fencing token.
    pub(super) fn progress(&self) -> (u64, u64) {
        let name = LockName::new("any").expect("the name is valid");
        self.solo.with_machine(|machine| {
            (machine.revision().0, machine.lock(&name, 0, 0).token_ceiling.0)
        })
    }

    /// Returns the status and the start of the body.
    pub(super) async fn send(
        &self,
        transport: Transport,
        token: &str,
        request: &str,
    ) -> (u16, String) {
        let request = self.expand(request);
        if transport == Transport::Multiplexed {
            return self.multiplex(token, &request).await;
        }
        let response = respond(self.api.clone(), build(token, &request, transport));
        if !request.contains("wait_ms") {
            return response.await;
        }
        timeout(Duration::from_secs(2), response).await.unwrap_or((WAITING, String::new()))
    }

    async fn multiplex(&self, token: &str, request: &str) -> (u16, String) {
        let mut stream = connect(&self.api);
        let upgrade = "GET /v1/calls HTTP/1.1\r\nhost: x\r\nconnection: upgrade\r\n\
                       upgrade: oarlock-calls\r\n\r\n";
        stream.write_all(upgrade.as_bytes()).await.expect("the write succeeds");
        assert_eq!(read_status(&mut stream).await, 101);
        let encode = |token: &str, request: &str| {
            let (method, path, body) = split(request);
            format!(
                "{method} {path} HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {token}\r\n\
                 content-length: {}\r\n\r\n{body}",
                body.len()
            )
        };
        // If both shared a batch, the second request would have the authority of the first.
        let first = encode(&self.jwt(&github("17"), 300), &self.expand("DELETE /v1/leases/$ENDED"));
        let both = [first, encode(token, request)].concat();
        stream.write_all(both.as_bytes()).await.expect("the write succeeds");
        read_status(&mut stream).await;
        (read_status(&mut stream).await, String::new())
    }

    pub(super) fn expand(&self, request: &str) -> String {
        let replace = |text: String, (name, value): &(&str, String)| text.replace(name, value);
        self.placeholders.iter().fold(request.to_owned(), replace)
    }
}

fn new_key() -> EcdsaKeyPair {
    EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).expect("a key is generated")
}

pub(super) fn connect(protocol: &dyn Protocol) -> DuplexStream {
    let (client, server) = duplex(1 << 16);
    let peer = Peer {
        address: "127.0.0.1:5".parse().expect("the address parses"),
        local_address: None,
        certificate: None,
        slot: ConnectionSlot::default(),
        write_timeout: WriteTimeoutMode::default(),
        connected_after: Checkpoint::default(),
    };
    tokio::spawn(protocol.connection(Box::new(server), peer, Box::pin(pending())));
    client
}

/// Splits a request into its method, path and body.
pub(super) fn split(request: &str) -> (&str, &str, &str) {
    let (method, rest) = request.split_once(' ').expect("the request has a method");
    let (path, body) = rest.split_once(' ').unwrap_or((rest, ""));
    (method, path, body)
}

/// A path that ends in `?Idempotency-Key=…` stands for that header. The body of a gRPC request is the
/// text of its first field.
pub(super) fn build(token: &str, request: &str, transport: Transport) -> Request<Body> {
    let (method, target, body) = split(request);
    let (path, key) = target.split_once("?Idempotency-Key=").unwrap_or((target, ""));
    let mut builder = Request::builder()
        .method(method)
        .uri(path)
        .header("authorization", format!("Bearer {token}"));
    if !key.is_empty() {
        builder = builder.header("idempotency-key", key);
    }
    if transport == Transport::Events {
        builder = builder.header("accept", "text/event-stream");
    }
    let mut bytes = body.as_bytes().to_vec();
    if path.starts_with("/tracker.") {
        let length = u8::try_from(body.len()).expect("the number fits");
        bytes.splice(..0, [0, 0, 0, 0, length + 2, 0x0a, length]);
    }
    builder.body(bytes.into()).expect("the request is valid")
}

/// Returns the status and the first part of the body. An error in an event or in a gRPC status counts
/// as the status.
async fn respond(api: Api, request: Request<Body>) -> (u16, String) {
    let (parts, mut body) = api.handle(request).await.into_parts();
    let frame = body.frame().await.map(|frame| frame.expect("a frame arrives"));
    let data = frame.as_ref().and_then(Frame::data_ref);
    let mut text = data.map_or_default(|data| String::from_utf8_lossy(data).into_owned());
    // A stream of events does not end, but one with a length does.
    if parts.headers.contains_key("content-length") {
        let rest = body.collect().await.expect("the body arrives").to_bytes();
        text.push_str(&String::from_utf8_lossy(&rest));
    }
    let trailers = frame.as_ref().and_then(Frame::trailers_ref).unwrap_or(&parts.headers);
    let status =
        match trailers.get("grpc-status").map(|code| code.to_str().expect("the path is UTF-8")) {
            Some("16") => 401,
            Some(code) if code != "0" => 500,
            _ if text.lines().any(|line| line == "event: refused") => {
                text.split_once("\"status\":").expect("the response has a status").1[..3]
                    .parse()
                    .expect("the text is a number")
            }
            _ => parts.status.as_u16(),
        };
    (status, text)
}

async fn read_status(stream: &mut DuplexStream) -> u16 {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.expect("a byte arrives").into());
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().expect("a number"))];
    stream.read_exact(&mut body).await.expect("the body");
    head[9..12].parse().expect("the status parses")
}
