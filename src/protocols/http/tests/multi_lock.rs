//! Multi-lock acquires, re-acquires, hand-overs and deadlock detection over HTTP.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use super::Node;

fn id(lease: &Value) -> String {
    lease["lease_id"].as_str().expect("`lease_id` is a string").to_owned()
}

async fn session(node: &Node, owner: &str) -> String {
    let body = json!({"owner": owner, "ttl_ms": 30_000}).to_string();
    node.post("/v1/sessions", &body).await.ok()["session_id"].as_str().expect("a string").to_owned()
}

#[tokio::test(start_paused = true)]
async fn multi_lock_grants_follow_request_order() {
    let node = Node::new();
    let body = r#"{"owner":"me","ttl_ms":5000,"locks":[{"name":"b"},{"name":"a/x","mode":"shared"},
                  {"name":"c","mode":"permits","permits":2,"limit":3}]}"#;
    let response = node.post("/v1/locks", body).await.ok();
    let leases = response["leases"].as_array().expect("`leases` is an array");
    let granted: Vec<_> = leases.iter().map(|l| (l["lock"].clone(), l["token"].clone())).collect();
    let expected =
        [("b", 1), ("a/x", 2), ("c", 3)].map(|(lock, token)| (json!(lock), json!(token)));
    assert_eq!(granted, expected);
    node.delete(&format!("/v1/leases/{}", id(&leases[1]))).await.ok();
    assert_eq!(node.get("/v1/locks/b").await.ok()["held"], true);
}

#[tokio::test(start_paused = true)]
async fn multi_lock_rejection_is_atomic_and_reports_holder() {
    let node = Node::new();
    node.acquire("/v1/locks/b").await;
    let body = r#"{"owner":"you","ttl_ms":5000,"locks":[{"name":"a"},{"name":"b"}]}"#;
    let problem = node.post("/v1/locks", body).await.expect_error(409, "lock-held");
    assert_eq!((&problem["lock"], &problem["holders"][0]["owner"]), (&json!("b"), &json!("me")));
    assert_eq!(problem["why"]["cause"], "held");
    assert_eq!(problem["why"]["holders"][0]["owner"], "me");
    assert_eq!(node.get("/v1/locks/a").await.ok()["held"], false);
}

#[tokio::test(start_paused = true)]
async fn multi_lock_wait_is_granted_when_all_locks_are_free() {
    let node = Arc::new(Node::new());
    let (first, _) = node.acquire("/v1/locks/a").await;
    let (second, _) = node.acquire("/v1/locks/b").await;
    let waiting = Arc::clone(&node);
    let waiter = tokio::spawn(async move {
        let body =
            r#"{"owner":"you","ttl_ms":5000,"wait_ms":60000,"locks":[{"name":"a"},{"name":"b"}]}"#;
        waiting.post("/v1/locks", body).await.ok()
    });
    sleep(Duration::from_secs(1)).await;
    node.delete(&format!("/v1/leases/{first}")).await.ok();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(node.get("/v1/locks/a").await.ok()["held"], false, "none is held before all are");
    node.delete(&format!("/v1/leases/{second}")).await.ok();
    let response = waiter.await.expect("the task succeeds");
    assert_eq!(response["leases"][1]["lock"], "b");
    assert_eq!(response["leases"][0]["waited_ms"], 2_000);
}

#[tokio::test(start_paused = true)]
async fn multi_lock_timeout_reports_a_held_lock() {
    let node = Node::new();
    node.acquire("/v1/locks/a").await;
    let body =
        r#"{"owner":"you","ttl_ms":5000,"wait_ms":1000,"locks":[{"name":"b"},{"name":"a"}]}"#;
    let problem = node.post("/v1/locks", body).await.expect_error(409, "wait-timeout");
    assert_eq!((&problem["lock"], &problem["holders"][0]["owner"]), (&json!("a"), &json!("me")));
    assert!(problem["detail"].as_str().is_some_and(|detail| detail.contains("`a`")), "{problem}");
    assert_eq!(node.get("/v1/locks/b").await.ok()["queue_length"], 0);
}

#[tokio::test(start_paused = true)]
async fn disconnected_multi_lock_waiter_leaves_all_queues_after_grace() {
    let node = Arc::new(Node::new());
    node.acquire("/v1/locks/a").await;
    let waiting = Arc::clone(&node);
    let waiter = tokio::spawn(async move {
        let body = r#"{"owner":"you","ttl_ms":5000,"wait_ms":60000,"grace_ms":2000,
                      "locks":[{"name":"b"},{"name":"a"}]}"#;
        waiting.post("/v1/locks", body).await
    });
    sleep(Duration::from_millis(100)).await;
    assert_eq!(node.get("/v1/locks/b").await.ok()["queue_length"], 1);
    waiter.abort();
    sleep(Duration::from_millis(3_100)).await;
    assert_eq!(node.get("/v1/locks/b").await.ok()["queue_length"], 0);
}

#[tokio::test(start_paused = true)]
async fn invalid_multi_lock_requests_are_rejected() {
    let node = Node::new();
    let many: Vec<Value> = (0..65).map(|n| json!({"name": format!("l{n}")})).collect();
    for body in [
        json!({"owner": "me", "ttl_ms": 5000, "locks": []}),
        json!({"owner": "me", "ttl_ms": 5000, "locks": many}),
        json!({"owner": "me", "ttl_ms": 5000, "locks": [{"name": "a"}, {"name": "a"}]}),
        json!({"owner": "me", "ttl_ms": 5000, "locks": [{"name": "a", "ttl_ms": 1}]}),
        json!({"owner": "me", "locks": [{"name": "a"}]}),
        json!({"ttl_ms": 5000, "locks": [{"name": "a"}]}),
        json!({"owner": "me", "ttl_ms": 5000}),
    ] {
        node.post("/v1/locks", &body.to_string()).await.expect_error(400, "bad-request");
    }
    let bad = json!({"owner": "me", "ttl_ms": 5000, "locks": [{"name": "a//b"}]}).to_string();
    node.post("/v1/locks", &bad).await.expect_error(400, "bad-name");
}

#[tokio::test(start_paused = true)]
async fn session_can_reacquire_its_lock() {
    let node = Node::new();
    let session_id = session(&node, "worker").await;
    let body = json!({"session_id": session_id}).to_string();
    let first = node.post("/v1/locks/a", &body).await.ok();
    let second = node.post("/v1/locks/a", &body).await.ok();
    assert_eq!(first["token"], second["token"]);
    assert_ne!(first["lease_id"], second["lease_id"]);
    node.delete(&format!("/v1/leases/{}", id(&first))).await.ok();
    assert_eq!(node.get("/v1/locks/a").await.ok()["held"], true);
    node.delete(&format!("/v1/leases/{}", id(&second))).await.ok();
    assert_eq!(node.get("/v1/locks/a").await.ok()["held"], false);
}

#[tokio::test(start_paused = true)]
async fn hand_over_issues_new_token() {
    let node = Node::new();
    let (lease_id, token) = node.acquire("/v1/locks/a").await;
    let path = format!("/v1/leases/{lease_id}/hand-over");
    let lease = node.post(&path, r#"{"owner":"next","ttl_ms":60000}"#).await.ok();
    assert_eq!((&lease["owner"], &lease["ttl_ms"]), (&json!("next"), &json!(60_000)));
    assert!(lease["token"].as_u64() > Some(token));
    let gone = node.post(&format!("/v1/leases/{lease_id}/renew"), "").await;
    assert_eq!(gone.expect_error(410, "lease-gone")["how"], "handed-over");
    node.post(&path, r#"{"owner":"next","ttl_ms":60000}"#).await.expect_error(410, "lease-gone");
    node.post(&path, r#"{"owner":"next"}"#).await.expect_error(400, "bad-request");
    node.post("/v1/leases/nonsense/hand-over", r#"{"owner":"next","ttl_ms":1000}"#)
        .await
        .expect_error(400, "bad-request");
}

#[tokio::test(start_paused = true)]
async fn deadlock_error_lists_the_cycle() {
    let node = Arc::new(Node::new());
    let (ann, ben) = (session(&node, "ann").await, session(&node, "ben").await);
    let acquire_body = |session: &str, wait_ms: u64| {
        json!({"session_id": session, "wait_ms": wait_ms}).to_string()
    };
    node.post("/v1/locks/a", &acquire_body(&ann, 0)).await.ok();
    node.post("/v1/locks/b", &acquire_body(&ben, 0)).await.ok();
    let (waiting, body) = (Arc::clone(&node), acquire_body(&ann, 60_000));
    let waiter = tokio::spawn(async move { waiting.post("/v1/locks/b", &body).await });
    sleep(Duration::from_millis(100)).await;
    let problem = node.post("/v1/locks/a", &acquire_body(&ben, 60_000)).await;
    assert!(!problem.text.contains(&ann) && !problem.text.contains(&ben), "ids are rights");
    let problem = problem.expect_error(409, "deadlock");
    assert_eq!(problem["cycle"][0], json!({"owner": "ben", "waits_for": "a", "held_by": "ann"}));
    assert_eq!(problem["cycle"][1], json!({"owner": "ann", "waits_for": "b", "held_by": "ben"}));
    waiter.abort();
}
