//! The normal behaviour of the basic endpoints.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, Request};
use oarlock_service::replicator::Leadership;
use serde_json::json;
use tokio::time::sleep;

use super::Node;
use crate::http::handlers::fast_dispatch::{FastPathOp, FastPathRequest, FastPathTarget, dispatch};
use crate::net::http::encode;

#[tokio::test(start_paused = true)]
async fn acquire_returns_lease_and_leader_header() {
    let node = Node::new();
    let body = r#"{"owner":"ci-42","ttl_ms":30000,"metadata":{"job":"17"}}"#;
    let response = node.post("/v1/locks/deploy/prod", body).await;
    assert_eq!(response.headers["oarlock-leader"], "1");
    let lease = response.ok();
    assert_eq!(lease["lock"], "deploy/prod");
    assert_eq!(lease["mode"], "exclusive");
    assert_eq!(lease["owner"], "ci-42");
    assert_eq!(lease["token"], 1);
    assert_eq!(lease["ttl_ms"], 30_000);
    assert_eq!(lease["remaining_ms"], 30_000);
    assert_eq!(lease["waited_ms"], 0);
    assert_eq!(lease["metadata"], json!({"job": "17"}));
    assert_eq!(lease["lease_id"].as_str().map(str::len), Some(32));
}

#[tokio::test(start_paused = true)]
async fn fast_path_and_router_agree_on_every_path() {
    let id = "0123456789abcdef0123456789abcdef";
    let ids = ["leases", "sessions"].map(|kind| format!("/v1/{kind}/{id}"));
    let mut paths = vec!["/v1/locks/".to_owned(), "/v1/locks/a%2F/b".into(), "/v1/locks".into()];
    for path in &ids {
        let ends = ["", "/", "/renew", "/renew/", "//renew", "/hand-over", "/x/renew"];
        paths.extend(ends.map(|end| format!("{path}{end}")));
        paths.push(path.replace(id, "/renew"));
        paths.push(path.replace(id, ""));
    }
    let mut matched = 0;
    for (path, method) in paths
        .iter()
        .flat_map(|path| [Method::POST, Method::DELETE, Method::GET].map(|method| (path, method)))
    {
        let Some((kind, argument)) = FastPathOp::of(&method, path) else { continue };
        matched += 1;
        let node = Node::new();
        let result = match FastPathTarget::new(kind, argument) {
            Ok(target) => {
                let (is_stale, idempotency_key) = (false, None);
                let request = FastPathRequest {
                    target,
                    is_stale,
                    may_wait: true,
                    idempotency_key,
                    body: &[],
                };
                dispatch(&node.api.app, request).await
            }
            Err(error) => Err(error),
        };
        let (status, json) = match result {
            Ok(response) => (response.status.as_u16(), response.json),
            Err(error) => {
                (error.status(), encode(error.with_feature_level(&node.service).problem()))
            }
        };
        let routed = Node::new().send(method.as_str(), path, "").await;
        assert_eq!(routed.status.as_u16(), status, "{method} {path}");
        assert_eq!(routed.text.as_bytes(), json, "{method} {path}");
    }
    assert_eq!(matched, 7, "requests for the fast path");
}

#[tokio::test(start_paused = true)]
async fn acquire_of_held_lock_reports_holder_and_queue_length() {
    let node = Node::new();
    let (lease_id, token) = node.acquire("/v1/locks/a").await;
    let response = node.post("/v1/locks/a", r#"{"owner":"you","ttl_ms":1000}"#).await;
    let problem = response.expect_error(409, "lock-held");
    assert_eq!(problem["holders"][0]["owner"], "me");
    assert_eq!(problem["holders"][0]["token"], token);
    assert_eq!(problem["holders"][0]["remaining_ms"], 30_000);
    assert_eq!(problem["queue_length"], 0);
    assert!(!response.text.contains(&lease_id), "the lease id is the holder's alone");
}

#[tokio::test(start_paused = true)]
async fn waiter_is_granted_on_release() {
    let node = Arc::new(Node::new());
    let (lease_id, _) = node.acquire("/v1/locks/a").await;
    let waiting = Arc::clone(&node);
    let waiter = tokio::spawn(async move {
        let body = r#"{"owner":"you","ttl_ms":1000,"wait_ms":60000}"#;
        waiting.post("/v1/locks/a", body).await.ok()
    });
    sleep(Duration::from_secs(5)).await;
    let inspected = node.get("/v1/locks/a").await.ok();
    assert_eq!(inspected["waiters"][0]["owner"], "you");
    assert_eq!(inspected["waiters"][0]["position"], 1);
    assert_eq!(node.delete(&format!("/v1/leases/{lease_id}")).await.ok()["released"], true);
    let lease = waiter.await.expect("the task succeeds");
    assert_eq!(lease["token"], 2);
    assert_eq!(lease["waited_ms"], 5_000);
}

#[tokio::test(start_paused = true)]
async fn wait_timeout_reports_current_holder() {
    let node = Node::new();
    node.acquire("/v1/locks/a").await;
    let body = r#"{"owner":"you","ttl_ms":1000,"wait_ms":2000}"#;
    let problem = node.post("/v1/locks/a", body).await.expect_error(409, "wait-timeout");
    assert_eq!(problem["holders"][0]["owner"], "me");
    assert_eq!(problem["queue_length"], 0);
    assert_eq!(problem["how"], "wait-timeout");
}

#[tokio::test(start_paused = true)]
async fn shared_lock_with_null_ttl_has_multiple_holders_without_expiry() {
    let node = Node::new();
    let body = r#"{"owner":"r","ttl_ms":null,"mode":"shared"}"#;
    let first = node.post("/v1/locks/a", body).await.ok();
    assert_eq!(first["ttl_ms"], json!(null));
    assert_eq!(first["remaining_ms"], json!(null));
    assert_eq!(node.post("/v1/locks/a", body).await.ok()["token"], 2);
    let inspected = node.get("/v1/locks/a").await.ok();
    assert_eq!(inspected["holder_count"], 2);
    assert_eq!(inspected["last_token"], 2);
}

#[tokio::test(start_paused = true)]
async fn lease_can_be_inspected_renewed_and_released() {
    let node = Node::new();
    let (id, token) = node.acquire("/v1/locks/a").await;
    sleep(Duration::from_secs(10)).await;
    let inspected = node.get(&format!("/v1/leases/{id}")).await.ok();
    assert_eq!(inspected["state"], "held");
    assert_eq!(inspected["remaining_ms"], 20_000);
    let renewed = node.post(&format!("/v1/leases/{id}/renew"), "{}").await.ok();
    assert_eq!(renewed["remaining_ms"], 30_000);
    assert_eq!(node.post(&format!("/v1/leases/{id}/renew"), "").await.ok()["token"], token);
    for _ in 0..2 {
        let released = node.delete(&format!("/v1/leases/{id}")).await.ok();
        assert_eq!(released, json!({"released":true,"lease_id":id,"lock":"a","token":token}));
    }
    let gone = node.get(&format!("/v1/leases/{id}")).await.expect_error(410, "lease-gone");
    assert_eq!(gone["how"], "released");
    let gone = node.post(&format!("/v1/leases/{id}/renew"), "").await;
    gone.expect_error(410, "lease-gone");
}

#[tokio::test(start_paused = true)]
async fn expired_lease_gets_410_with_cause() {
    let node = Node::new();
    let (id, _) = node.acquire("/v1/locks/a").await;
    sleep(Duration::from_secs(31)).await;
    let gone = node.delete(&format!("/v1/leases/{id}")).await.expect_error(410, "lease-gone");
    assert_eq!(gone["how"], "expired");
    assert_eq!(node.get("/v1/locks/a").await.ok()["held"], false);
}

#[tokio::test(start_paused = true)]
async fn retry_with_same_request_id_returns_same_lease() {
    let node = Node::new();
    let id = "6fa459ea-ee8a-3ca4-894e-db77e160355e";
    let body = format!(r#"{{"owner":"me","ttl_ms":30000,"request_id":"{id}"}}"#);
    let first = node.post("/v1/locks/a", &body).await.ok();
    let by_header = Request::post("/v1/locks/a")
        .header("Idempotency-Key", id)
        .body(Body::from(r#"{"owner":"me","ttl_ms":30000}"#));
    let second = node.request(by_header.expect("the request is valid")).await.ok();
    assert_eq!(first["lease_id"], second["lease_id"]);
    assert_eq!(first["token"], second["token"]);
    node.post("/v1/locks/b", &body).await.expect_error(422, "request-id-reused");
}

#[tokio::test(start_paused = true)]
async fn lock_list_paginates_within_prefix() {
    let node = Node::new();
    for name in ["a/1", "a/2", "a/3", "b/1"] {
        node.acquire(&format!("/v1/locks/{name}")).await;
    }
    let page = node.get("/v1/locks?prefix=a%2F&limit=2").await.ok();
    assert_eq!(page["locks"][0]["lock"], "a/1");
    assert_eq!(page["locks"][1]["lock"], "a/2");
    let cursor = page["cursor"].as_str().expect("`cursor` is a string");
    let rest = node.get(&format!("/v1/locks?prefix=a/&limit=2&cursor={cursor}")).await.ok();
    assert_eq!(rest["locks"].as_array().map(Vec::len), Some(1));
    assert_eq!(rest["locks"][0]["lock"], "a/3");
    assert_eq!(rest["cursor"], json!(null));
}

#[tokio::test(start_paused = true)]
async fn force_release_is_idempotent_and_reported_to_holder() {
    let node = Node::new();
    let (id, token) = node.acquire("/v1/locks/a").await;
    let path = format!("/v1/locks/a?token={token}&reason=stuck&lock_delay_ms=0");
    let ended = node.delete(&path).await.ok();
    assert_eq!((&ended["lock"], &ended["released"]), (&json!("a"), &json!([{"token":token}])));
    assert_eq!(node.delete(&path).await.ok()["released"], json!([]));
    let gone =
        node.post(&format!("/v1/leases/{id}/renew"), "").await.expect_error(410, "lease-gone");
    assert_eq!(gone["how"], "forced");
    node.acquire("/v1/locks/a").await;
    let all = node.delete("/v1/locks/a?all=true").await.ok();
    assert_eq!(all["released"].as_array().map(Vec::len), Some(1));
}

#[tokio::test(start_paused = true)]
async fn session_keeps_leases_alive_until_closed() {
    let node = Node::new();
    let session = node.post("/v1/sessions", r#"{"owner":"svc","ttl_ms":10000}"#).await.ok();
    let id = session["session_id"].as_str().expect("`session_id` is a string").to_owned();
    let body = format!(r#"{{"session_id":"{id}"}}"#);
    let lease = node.post("/v1/locks/a", &body).await.ok();
    assert_eq!(lease["owner"], "svc", "defaults to the session's");
    assert_eq!(lease["session_id"], id.as_str());
    sleep(Duration::from_secs(9)).await;
    node.post(&format!("/v1/sessions/{id}/renew"), "{}").await.ok();
    sleep(Duration::from_secs(9)).await;
    let inspected = node.get(&format!("/v1/sessions/{id}")).await.ok();
    assert_eq!(inspected["leases"], 1);
    assert_eq!(inspected["remaining_ms"], 1_000);
    let closed = node.delete(&format!("/v1/sessions/{id}")).await.ok();
    assert_eq!(closed["leases_ended"], 1);
    assert_eq!(node.delete(&format!("/v1/sessions/{id}")).await.ok()["closed"], true);
    node.get(&format!("/v1/sessions/{id}")).await.expect_error(410, "session-gone");
    node.post("/v1/locks/a", &body).await.expect_error(410, "session-gone");
    assert_eq!(node.get("/v1/locks/a").await.ok()["held"], false);
}

#[tokio::test(start_paused = true)]
async fn fence_check_succeeds_only_while_token_holds_lock() {
    let node = Node::new();
    let (id, token) = node.acquire("/v1/locks/a").await;
    let body = format!(r#"{{"name":"a","token":{token}}}"#);
    let held = node.post("/v1/fence", &body).await.ok();
    assert_eq!(held["held"], true);
    assert!(held["note"].as_str().is_some_and(|note| note.contains("can be lost right after")));
    node.post("/v1/fence", r#"{"name":"a","token":99}"#).await.expect_error(409, "token-stale");
    node.delete(&format!("/v1/leases/{id}")).await.ok();
    node.post("/v1/fence", &body).await.expect_error(409, "token-stale");
}

#[tokio::test(start_paused = true)]
async fn only_stale_reads_report_staleness() {
    let node = Node::new();
    node.acquire("/v1/locks/a").await;
    let fresh = node.get("/v1/locks/a").await.ok();
    assert_eq!(fresh.get("staleness_ms"), None);
    let stale = node.get("/v1/locks/a?consistency=stale").await.ok();
    assert_eq!(stale["staleness_ms"], 0);
    node.solo.set_leadership(Leadership::default());
    let lost = node.get("/v1/locks?consistency=stale").await.ok();
    assert_eq!(lost["staleness_ms"], "unknown");
}

#[tokio::test(start_paused = true)]
async fn node_without_leader_rejects_requests_and_is_not_ready() {
    let node = Node::new();
    node.get("/readyz").await.headers.get("oarlock-leader").expect("a leader is elected");
    node.solo.set_leadership(Leadership::default());
    let response = node.post("/v1/locks/a", r#"{"owner":"me","ttl_ms":1000}"#).await;
    response.expect_error(503, "no-leader");
    assert_eq!(response.headers["retry-after"], "1");
    assert_eq!(response.headers.get("oarlock-leader"), None);
    node.get("/readyz").await.expect_error(503, "not-ready");
    assert_eq!(node.get("/livez").await.status, 200);
}

#[tokio::test(start_paused = true)]
async fn shutdown_instructs_waiter_to_retry() {
    let node = Arc::new(Node::new());
    node.acquire("/v1/locks/a").await;
    let waiting = Arc::clone(&node);
    let waiter = tokio::spawn(async move {
        let body = r#"{"owner":"you","ttl_ms":1000,"wait_ms":60000}"#;
        waiting.post("/v1/locks/a", body).await
    });
    sleep(Duration::from_secs(1)).await;
    node.service.drain();
    let response = waiter.await.expect("the task succeeds");
    assert_eq!(response.status, 503);
    let problem = response.json();
    assert_eq!(problem["type"], "shutting-down");
    assert_eq!(problem["outcome"], "unknown");
    assert!(problem["detail"].as_str().is_some_and(|text| text.contains("same request ID")));
    node.get("/v1/locks/a").await.expect_error(503, "shutting-down");
}

#[tokio::test(start_paused = true)]
async fn cluster_index_and_metrics_endpoints_describe_the_node() {
    let node = Node::new();
    node.acquire("/v1/locks/secret-name").await;
    node.post("/v1/locks/secret-name", r#"{"owner":"you","ttl_ms":1000}"#).await;
    let cluster = node.get("/v1/cluster").await.ok();
    assert_eq!(cluster["leader_id"], 1);
    assert_eq!(cluster["members"][0]["voter"], true);
    assert_eq!(cluster["cluster_id"], format!("{:032x}", 1));
    assert!(node.get("/").await.text.contains("POST   /v1/locks/{name}"));
    let page = node.get("/metrics").await.text;
    for line in [
        "oarlock_grants_total 1",
        "oarlock_refusals_total{reason=\"lock-held\"} 1",
        "oarlock_leases_held 1",
        "oarlock_http_requests_total{route=\"/v1/locks/{name}\",status=\"409\"} 1",
        "oarlock_is_leader 1",
    ] {
        assert!(page.contains(line), "{line} is missing in\n{page}");
    }
    assert!(!page.contains("secret-name"));
}
