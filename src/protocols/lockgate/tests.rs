//! Tests with the requests that lockgate and werf send, against an in-memory single-node cluster.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::Request as HttpRequest;
use http_body_util::BodyExt as _;
use oarlock_service::Service;
use oarlock_service::identity::accounts::Resource;
use oarlock_service::request::RequestContext;
use oarlock_service::single_node;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::*;
use crate::net::http::{AuthResult, HttpProtocol as _};
use crate::net::test_identities::Identities;

struct Node(Lockgate);

/// Must be called in a runtime with paused time.
fn node(open: fn(Arc<Service>) -> Lockgate) -> Node {
    let service = single_node::service();
    let leader = Arc::clone(&service);
    tokio::spawn(async move { leader.run_leader_tasks().await });
    Node(open(service))
}

impl Node {
    async fn send(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        self.send_as(Ok(RequestContext::default()), method, path, body).await
    }

    async fn send_as(
        &self,
        auth: AuthResult,
        method: &str,
        path: &str,
        body: &str,
    ) -> (u16, String) {
        let request = HttpRequest::builder().method(method).uri(path);
        let request = request.body(Body::from(body.to_owned())).expect("the request is valid");
        let response = self.0.handle(auth, request).await;
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.expect("the body arrives").to_bytes();
        (status, String::from_utf8(body.to_vec()).expect("the text is UTF-8"))
    }

    async fn post(&self, path: &str, body: &Value) -> Value {
        let (status, text) = self.send("POST", path, &body.to_string()).await;
        assert_eq!(status, 200, "{text}");
        serde_json::from_str(&text).expect("the JSON parses")
    }

    async fn acquire(&self, name: &str, is_shared: bool) -> Value {
        let opts = json!({ "shared": is_shared, "acquirerId": "" });
        self.post("/lockgate/ci/acquire", &json!({ "lockName": name, "opts": opts })).await
    }

    async fn with(&self, call: &str, acquired: &Value) -> String {
        let body = json!({ "lockHandle": acquired["lockHandle"] });
        let response = self.post(&format!("/lockgate/ci/{call}"), &body).await;
        response["err"].as_str().expect("`err` is a string").to_owned()
    }
}

#[tokio::test(start_paused = true)]
async fn held_lock_returns_should_wait_until_released() {
    let node = node(Lockgate::new);
    let first = node.acquire("build", false).await;
    assert_eq!((&first["err"], &first["lockHandle"]["lockName"]), (&json!(""), &json!("build")));
    let rejected = node.acquire("build", false).await;
    let empty = json!({ "uuid": "", "lockName": "" });
    assert_eq!(rejected, json!({ "lockHandle": empty, "err": "should wait" }));
    assert_eq!(node.with("release", &first).await, "");
    assert_eq!(node.with("release", &first).await, "", "a duplicate release succeeds");
    assert_eq!(node.acquire("build", false).await["err"], "");
    assert_eq!(node.with("renew-lease", &first).await, "lock already leased");
}

#[tokio::test(start_paused = true)]
async fn acquire_waits_at_rate_quota_but_fails_at_lock_quota() {
    let service = single_node::service();
    let node = Node(Lockgate::new(Arc::clone(&service)));
    let permissions = ["acquire:lockgate/".to_owned()];
    let quotas = [(Resource::Requests, 1), (Resource::Locks, 1)];
    let (_, team) = Identities::new(&service).await.create("team", &permissions, &quotas).await;

    // Like the listener, apply the rate quota before the protocol gets the request.
    let acquire_error = async |name: &str| {
        let auth = team.count_request().map(|()| RequestContext::new(team.clone()));
        let body = json!({ "lockName": name }).to_string();
        let (_, text) = node.send_as(auth, "POST", "/lockgate/ci/acquire", &body).await;
        let response: Value = serde_json::from_str(&text).expect("the JSON parses");
        response["err"].as_str().expect("`err` is a string").to_owned()
    };
    assert_eq!(acquire_error("a").await, "");
    assert_eq!(acquire_error("b").await, "should wait");

    tokio::time::advance(Duration::from_secs(2)).await;
    let error = acquire_error("b").await;
    assert!(error.contains("quota of 1 locks"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn lease_expires_ten_seconds_after_last_renewal() {
    let node = node(Lockgate::new);
    let lease = node.acquire("build", false).await;
    for _ in 0..3 {
        sleep(Duration::from_secs(9)).await;
        assert_eq!(node.with("renew-lease", &lease).await, "");
    }
    sleep(Duration::from_secs(11)).await;
    assert_eq!(node.with("renew-lease", &lease).await, "no existing lock lease found");
    assert_eq!(node.with("release", &lease).await, "no existing lock lease found");
}

#[tokio::test(start_paused = true)]
async fn each_shared_holder_has_its_own_lease() {
    let node = node(Lockgate::new);
    let (one, two) = (node.acquire("cache", true).await, node.acquire("cache", true).await);
    assert_ne!(one["lockHandle"]["uuid"], two["lockHandle"]["uuid"]);
    assert_eq!(node.with("release", &one).await, "");
    assert_eq!(node.acquire("cache", false).await["err"], "should wait");
    assert_eq!(node.with("release", &two).await, "");
    assert_eq!(node.acquire("cache", false).await["err"], "");
}

#[tokio::test(start_paused = true)]
async fn handle_is_rejected_for_another_lock() {
    let node = node(Lockgate::new);
    let lease = node.acquire("a", false).await;
    let mut other = lease.clone();
    other["lockHandle"]["lockName"] = json!("b");
    assert_eq!(node.with("release", &other).await, "no existing lock lease found");
    other["lockHandle"] = json!({ "uuid": "none", "lockName": "a" });
    assert_eq!(node.with("renew-lease", &other).await, "lock already leased");
    assert_eq!(node.with("renew-lease", &lease).await, "");
}

#[tokio::test(start_paused = true)]
async fn request_parsing_matches_go_server() {
    let node = node(Lockgate::new);
    let (status, text) = node.send("PUT", "/lockgate/ci//acquire", r#"{"LOCKNAME":"a"} x"#).await;
    assert!(status == 200 && text.ends_with("\"err\":\"\"}\n"), "{text}");
    let unreadable = (400, "unable to unmarshal request json: EOF\n".to_owned());
    assert_eq!(node.send("GET", "/lockgate/ci/acquire", "").await, unreadable);
    for path in ["/lockgate", "/lockgate/acquire", "/lockgate/ci/steal"] {
        assert_eq!(node.send("POST", path, "{}").await.0, 404, "{path}");
    }
    let long = json!({ "lockName": "x".repeat(600) });
    let response = node.post("/lockgate/ci/acquire", &long).await;
    assert!(response["err"].as_str().is_some_and(|err| err.contains("512 bytes")), "{response}");
}

#[tokio::test(start_paused = true)]
async fn werf_client_gets_id_and_locks_under_it() {
    let node = node(Lockgate::of_werf);
    let id = node.post("/werf/new-client-id", &json!({})).await;
    let id = id["clientID"].as_str().expect("`clientID` is a string");
    let uuid = uuid::Uuid::parse_str(id).expect("the UUID is valid");
    assert_eq!(uuid.get_version_num(), 4);
    let acquire = format!("/werf/{id}/locker/acquire");
    let body = json!({ "lockName": "project.digest", "opts": { "shared": false } });
    assert_eq!(node.post(&acquire, &body).await["err"], "");
    assert_eq!(node.post(&acquire, &body).await["err"], "should wait");
    let health = node.post("/werf/health", &json!({ "echo": "hi" })).await;
    assert_eq!(health, json!({ "err": "", "echo": "hi", "status": "OK" }));
    assert_eq!(node.send("GET", "/werf/health", "").await.0, 200);
    assert_eq!(node.send("POST", "/werf/health", "").await.0, 400);
}
