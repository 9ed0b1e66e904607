//! The requests that an identity can still send after it has used up a quota.

use std::time::Duration;

use axum::http::Method;
use http_body_util::BodyExt as _;
use oarlock_service::identity::accounts::Resource;
use oarlock_service::identity::auth::credential::Quotas;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;

use super::Node;
use super::connections::read_response;
use super::failures::report;

const QUOTA: u32 = 5;
const UNKNOWN_LEASE: &str = "/v1/leases/0123456789abcdef0123456789abcdef/renew";

/// Returns a node, and a token with a rate quota.
async fn node_with_quota() -> (Node, String) {
    let node = Node::new();
    let admin = node.enable_auth().await;
    let quotas = Quotas { requests_per_second: Some(QUOTA), ..Quotas::default() };
    let (token, _) = node.team(&admin, "team", quotas).await;
    (node, token)
}

impl Node {
    /// Uses up the rate quota, and the separate budget for unknown leases.
    async fn exhaust_quota(&self, token: &str) {
        for (method, path) in [("POST", UNKNOWN_LEASE), ("GET", "/v1/locks/a")] {
            let mut is_exhausted = false;
            for _ in 0..=QUOTA {
                is_exhausted |= self.send_json(method, path, Value::Null, token).await.0 == 429;
            }
            assert!(is_exhausted, "{path}");
        }
    }

    async fn id_of_new(&self, path: &str, body: Value, field: &str, token: &str) -> String {
        let (_, created) = self.send_json("POST", path, body, token).await;
        created[field].as_str().unwrap_or_else(|| panic!("{created}")).to_owned()
    }

    /// Acquires a lock, and keeps it after a failure.
    async fn keep_lock(&self, name: &str, token: &str) {
        let job = json!({ "owner": "me", "ttl_ms": 30_000 });
        let lease = self.id_of_new(&format!("/v1/locks/{name}"), job, "lease_id", token).await;
        let failure = report(&json!(lease), "failed", true);
        let (_, response) = self.send_json("POST", "/v1/failures", failure, token).await;
        assert_eq!(response["leases"][0]["status"], "kept", "{response}");
    }
}

#[tokio::test(start_paused = true)]
async fn exhausted_rate_quota_admits_upkeep_of_leases_sessions_and_holders() {
    let (node, token) = node_with_quota().await;
    let ttl = || json!({ "owner": "me", "ttl_ms": 30_000 });
    let named = json!({ "owner": "me", "as": "run", "ttl_ms": 30_000 });
    let lease = node.id_of_new("/v1/locks/a", ttl(), "lease_id", &token).await;
    let session = node.id_of_new("/v1/sessions", ttl(), "session_id", &token).await;
    node.id_of_new("/v1/locks/b", named, "lease_id", &token).await;
    let failed = node.id_of_new("/v1/locks/c", ttl(), "lease_id", &token).await;
    for (method, path, body) in [
        ("POST", format!("/v1/leases/{lease}/renew"), Value::Null),
        ("PATCH", format!("/v1/leases/{lease}"), json!({ "reason": "why" })),
        ("DELETE", format!("/v1/leases/{lease}"), Value::Null),
        ("POST", "/v1/failures".to_owned(), report(&json!(failed), "failed", true)),
        ("POST", format!("/v1/sessions/{session}/renew"), Value::Null),
        ("DELETE", format!("/v1/sessions/{session}"), Value::Null),
        ("POST", "/v1/holders/renew".to_owned(), json!({ "as": "run" })),
        ("POST", "/v1/holders/release".to_owned(), json!({ "as": "run" })),
    ] {
        node.exhaust_quota(&token).await;
        let (status, response) = node.send_json(method, &path, body.clone(), &token).await;
        assert_eq!(status, 200, "{method} {path}: {response}");
    }
}

#[tokio::test(start_paused = true)]
async fn upkeep_of_unknown_targets_is_rate_limited() {
    let (node, token) = node_with_quota().await;
    let id = "0123456789abcdef0123456789abcdef";
    for (method, path, body) in [
        ("PATCH", format!("/v1/leases/{id}"), json!({ "reason": "why" })),
        ("DELETE", format!("/v1/leases/{id}"), Value::Null),
        ("POST", "/v1/failures".to_owned(), report(&json!(id), "failed", true)),
        ("DELETE", "/v1/kept/c".to_owned(), Value::Null),
        ("POST", format!("/v1/sessions/{id}/renew"), Value::Null),
        ("DELETE", format!("/v1/sessions/{id}"), Value::Null),
        ("POST", "/v1/holders/renew".to_owned(), json!({ "as": "run" })),
        ("POST", "/v1/holders/release".to_owned(), json!({ "as": "run" })),
    ] {
        tokio::time::advance(Duration::from_secs(2)).await;
        node.exhaust_quota(&token).await;
        assert_eq!(node.send_json(method, &path, body, &token).await.0, 429, "{method} {path}");
    }
}

#[tokio::test(start_paused = true)]
async fn release_of_lock_that_another_identity_keeps_is_rate_limited() {
    let node = Node::new();
    let admin = node.enable_auth().await;
    let quotas = Quotas { requests_per_second: Some(QUOTA), ..Quotas::default() };
    let (token, _) = node.team(&admin, "team", quotas).await;
    node.keep_lock("c", &admin).await;

    node.exhaust_quota(&token).await;
    assert_eq!(node.send_json("DELETE", "/v1/kept/c", Value::Null, &token).await.0, 429);
}

#[tokio::test(start_paused = true)]
async fn release_of_kept_lock_has_separate_rate_budget() {
    let (node, token) = node_with_quota().await;
    node.keep_lock("c", &token).await;
    for _ in 0..QUOTA {
        node.send_json("GET", "/v1/locks/c", Value::Null, &token).await;
    }
    assert_eq!(node.send_json("GET", "/v1/locks/c", Value::Null, &token).await.0, 429);

    let (_, response) = node.send_json("DELETE", "/v1/kept/c", Value::Null, &token).await;
    assert_eq!(response["released"].as_array().map(Vec::len), Some(1), "{response}");
}

#[tokio::test(start_paused = true)]
async fn request_id_of_renewal_or_release_is_counted_once() {
    let renewal = json!({ "as": "run", "ttl_ms": 60_000, "request_id": REQUEST_ID });
    let release = json!({ "as": "run", "request_id": REQUEST_ID });
    for (method, path, body) in [
        ("POST", "/v1/holders/renew".to_owned(), renewal),
        ("POST", "/v1/holders/release".to_owned(), release),
        ("DELETE", format!("/v1/kept/a?request_id={REQUEST_ID}"), Value::Null),
    ] {
        let (node, token) = node_at_lock_quota().await;
        let request_id_count = || {
            let meters = node.service.meter_readings().into_iter();
            let request_ids = meters.filter(|meter| meter.resource == Resource::RequestIds);
            request_ids.map(|meter| meter.used).sum::<u64>()
        };

        let count_before = request_id_count();
        for attempt in ["original", "retry"] {
            let (status, response) = node.send_json(method, &path, body.clone(), &token).await;
            assert_eq!(status, 200, "{attempt} of {path}: {response}");
            assert_eq!(request_id_count(), count_before + 1, "{attempt} of {path}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn exhausted_rate_quota_admits_renewals_on_fast_path_and_multiplexed_connection() {
    let (node, token) = node_with_quota().await;
    let ttl = json!({ "owner": "me", "ttl_ms": 30_000 });
    let lease = node.id_of_new("/v1/locks/a", ttl, "lease_id", &token).await;
    let head = format!("HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {token}\r\n");
    let renewals = format!("POST /v1/leases/{lease}/renew {head}\r\n").repeat(20);
    for is_multiplexed in [false, true] {
        node.exhaust_quota(&token).await;
        let mut stream = node.connect();
        if is_multiplexed {
            let upgrade = format!("GET /v1/calls {head}upgrade: oarlock-calls\r\n\r\n");
            stream.write_all(upgrade.as_bytes()).await.expect("the write succeeds");
        }
        stream.write_all(renewals.as_bytes()).await.expect("the write succeeds");
        if is_multiplexed {
            skip_head(&mut stream).await;
        }
        for _ in 0..20 {
            let (head, body) = read_response(&mut stream).await;
            assert!(head.starts_with("http/1.1 200 "), "{head}{body}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn request_over_rate_quota_is_admitted_after_its_retry_time() {
    let (node, token) = node_with_quota().await;
    node.exhaust_quota(&token).await;
    let rejected = node.open(&Method::GET, "/v1/locks/a", "", Some(&token)).await;
    assert_eq!(rejected.headers()["retry-after"], "1");

    let (_, rejected) = node.send_json("GET", "/v1/locks/a", Value::Null, &token).await;
    assert_eq!(rejected["retry_after_ms"], 200, "{rejected}");
    tokio::time::advance(Duration::from_millis(200)).await;
    assert_eq!(node.send_json("GET", "/v1/locks/a", Value::Null, &token).await.0, 200);
}

const REQUEST_ID: &str = "00000000-0000-4000-8000-000000000001";
const OTHER_REQUEST_ID: &str = "00000000-0000-4000-8000-000000000002";

fn acquire_with_id(request_id: &str) -> Value {
    json!({ "owner": "me", "ttl_ms": 30_000, "request_id": request_id })
}

#[tokio::test(start_paused = true)]
async fn exhausted_rate_quota_admits_retry_of_each_form_of_acquire() {
    let mut many = acquire_with_id(REQUEST_ID);
    many["locks"] = json!([{ "name": "a" }, { "name": "b" }]);
    for (method, path, body) in [
        (Method::POST, "/v1/locks/a".to_owned(), acquire_with_id(REQUEST_ID).to_string()),
        (Method::POST, "/v1/locks".to_owned(), many.to_string()),
        (Method::GET, format!("/v1/hold/a?owner=me&request_id={REQUEST_ID}"), String::new()),
    ] {
        let (node, token) = node_with_quota().await;

        // A hold acquires its lock only when its response is read.
        let mut original = node.open(&method, &path, &body, Some(&token)).await;
        assert_eq!(original.status(), 200, "{path}");
        assert!(original.body_mut().frame().await.is_some());

        node.exhaust_quota(&token).await;
        let retry = node.open(&method, &path, &body, Some(&token)).await;
        assert_eq!(retry.status(), 200, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn exhausted_rate_quota_admits_retry_of_waiter_and_of_its_duplicate_by_name() {
    let (node, token) = node_with_quota().await;
    let holder = json!({ "owner": "other", "ttl_ms": 30_000 });
    node.id_of_new("/v1/locks/a", holder, "lease_id", &token).await;
    for request_id in [REQUEST_ID, OTHER_REQUEST_ID] {
        let mut waiter = acquire_with_id(request_id);
        waiter["as"] = "run".into();
        waiter["background"] = true.into();

        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(node.send_json("POST", "/v1/locks/a", waiter.clone(), &token).await.0, 202);
        node.exhaust_quota(&token).await;
        assert_eq!(node.send_json("POST", "/v1/locks/a", waiter, &token).await.0, 202);
    }
}

#[tokio::test(start_paused = true)]
async fn ids_of_ended_requests_do_not_multiply_retries_of_waiting_holder() {
    let (node, token) = node_with_quota().await;
    let ended_ids: Vec<String> =
        (1..=20).map(|number| format!("00000000-0000-4000-8000-{number:012x}")).collect();
    for request_id in &ended_ids {
        tokio::time::advance(Duration::from_secs(1)).await;
        let acquire = acquire_with_id(request_id);
        let lease = node.id_of_new("/v1/locks/b", acquire, "lease_id", &token).await;
        node.send_json("DELETE", &format!("/v1/leases/{lease}"), Value::Null, &token).await;
    }
    let holder = json!({ "owner": "other", "ttl_ms": 30_000 });
    node.id_of_new("/v1/locks/a", holder, "lease_id", &token).await;
    let waiter = json!({ "owner": "me", "ttl_ms": 30_000, "as": "run", "background": true });
    assert_eq!(node.send_json("POST", "/v1/locks/a", waiter, &token).await.0, 202);

    node.exhaust_quota(&token).await;
    let mut admitted_count = 0;
    for request_id in &ended_ids {
        let mut acquire = acquire_with_id(request_id);
        acquire["as"] = "run".into();
        let (status, _) = node.send_json("POST", "/v1/locks/c", acquire, &token).await;
        admitted_count += usize::from(status != 429);
    }
    assert!(admitted_count < ended_ids.len(), "all {admitted_count} passed the rate quota");
}

#[tokio::test(start_paused = true)]
async fn exhausted_rate_quota_admits_retry_on_fast_path_and_multiplexed_connection() {
    let (node, token) = node_with_quota().await;
    node.id_of_new("/v1/locks/a", acquire_with_id(REQUEST_ID), "lease_id", &token).await;
    let head = format!("HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {token}\r\n");
    let body = acquire_with_id(REQUEST_ID).to_string();
    let retry = format!("POST /v1/locks/a {head}content-length: {}\r\n\r\n{body}", body.len());
    for is_multiplexed in [false, true] {
        let mut stream = node.connect();
        if is_multiplexed {
            tokio::time::advance(Duration::from_secs(1)).await;
            let upgrade = format!("GET /v1/calls {head}upgrade: oarlock-calls\r\n\r\n");
            stream.write_all(upgrade.as_bytes()).await.expect("the write succeeds");
            skip_head(&mut stream).await;
        }
        node.exhaust_quota(&token).await;
        stream.write_all(retry.as_bytes()).await.expect("the write succeeds");
        let (head, body) = read_response(&mut stream).await;
        assert!(head.starts_with("http/1.1 200 "), "{head}{body}");
    }
}

#[tokio::test(start_paused = true)]
async fn retry_over_rate_quota_starts_no_work_and_is_bounded() {
    let (node, token) = node_with_quota().await;
    let lease =
        node.id_of_new("/v1/locks/a", acquire_with_id(REQUEST_ID), "lease_id", &token).await;
    let status_of = async |path: &str, request_id: &str| {
        node.send_json("POST", path, acquire_with_id(request_id), &token).await.0
    };

    node.exhaust_quota(&token).await;
    assert_eq!(status_of("/v1/locks/b", OTHER_REQUEST_ID).await, 429);
    assert_eq!(status_of("/v1/locks/a?dry_run=true", REQUEST_ID).await, 429);
    assert_ne!(status_of("/v1/locks/b", REQUEST_ID).await, 200);

    for _ in 0..20 {
        status_of("/v1/locks/a", REQUEST_ID).await;
    }
    assert_eq!(status_of("/v1/locks/a", REQUEST_ID).await, 429);

    tokio::time::advance(Duration::from_secs(1)).await;
    node.exhaust_quota(&token).await;
    assert_eq!(status_of("/v1/locks/a", REQUEST_ID).await, 200);

    node.send_json("DELETE", &format!("/v1/leases/{lease}"), Value::Null, &token).await;
    assert_eq!(status_of("/v1/locks/a", REQUEST_ID).await, 429);
}

/// Returns a node, and a token whose named holder `run` has the only lock of its quota.
async fn node_at_lock_quota() -> (Node, String) {
    let node = Node::new();
    let admin = node.enable_auth().await;
    let (token, _) =
        node.team(&admin, "team", Quotas { locks: Some(1), ..Quotas::default() }).await;
    node.id_of_new("/v1/locks/a", json!({ "as": "run", "ttl_ms": 30_000 }), "lease_id", &token)
        .await;
    (node, token)
}

#[tokio::test(start_paused = true)]
async fn exhausted_lock_quota_admits_only_command_under_held_lock() {
    let (node, token) = node_at_lock_quota().await;
    let mut command = json!({ "as": "run", "inside": true, "ttl_ms": 5_000 });
    let (status, rejected) = node.send_json("POST", "/v1/locks/b", command.clone(), &token).await;
    assert_eq!((status, &rejected["retry_after_ms"]), (429, &Value::Null));

    command["held"] = true.into();
    let (status, lease) = node.send_json("POST", "/v1/locks/a", command, &token).await;
    assert_eq!(status, 200, "{lease}");
}

#[tokio::test(start_paused = true)]
async fn dry_run_over_quota_is_not_counted_as_rejection() {
    let (node, token) = node_at_lock_quota().await;
    let rejections =
        || node.service.meter_readings().iter().map(|meter| meter.rejected_total).sum::<u64>();
    let job = || json!({ "owner": "me", "ttl_ms": 5_000 });

    let (_, dry_run) = node.send_json("POST", "/v1/locks/b?dry_run=true", job(), &token).await;
    assert_eq!(dry_run["obstacles"][0]["type"], "quota-exceeded", "{dry_run}");
    assert_eq!(rejections(), 0);
    node.send_json("POST", "/v1/locks/b", job(), &token).await;
    assert_eq!(rejections(), 1);
}

async fn skip_head(stream: &mut tokio::io::DuplexStream) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(tokio::io::AsyncReadExt::read_u8(stream).await.expect("a byte arrives"));
    }
}
