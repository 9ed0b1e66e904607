//! Numbered acquires, which wait briefly on a multiplexed connection and get their responses out of
//! order.

use std::sync::Arc;
use std::time::Duration;

use oarlock_core::ids::LockName;
use oarlock_service::gateway::forwarding::batching::CommandBatch;
use oarlock_service::replicator::Leadership;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use super::Node;
use super::connections::{post, read_response};
use super::half_closed::WAIT;
use super::multiplexed::{acquire_request, read_responses, upgrade};
use crate::http::App;
use crate::http::handlers::locks;

/// A numbered acquire of the lock `a`, with a request id and a wait of 60 s.
fn numbered(number: usize, fields: &str) -> String {
    let id = format!("\"request_id\":\"8a4f31b4-5a5c-4a3a-9d50-{number:012x}\"");
    with_number(
        number,
        &format!(r#"{{"owner":"you","ttl_ms":30000,"wait_ms":60000,{fields}{id}}}"#),
    )
}

fn with_number(number: usize, body: &str) -> String {
    post("/v1/locks/a", body).replacen("\r\n", &format!("\r\nOarlock-Call: {number}\r\n"), 1)
}

#[tokio::test(start_paused = true)]
async fn numbered_request_waits_without_blocking_others() {
    let node = Node::new();
    let (lease, _) = node.acquire("/v1/locks/a").await;
    let mut client = node.connect();
    upgrade(&mut client).await;
    client
        .write_all([numbered(7, ""), acquire_request("b", 1)].concat().as_bytes())
        .await
        .expect("the write succeeds");
    let (head, body) = read_response(&mut client).await;
    assert!(!head.contains("oarlock-call") && body.contains(r#""lock":"b""#), "{head}{body}");
    assert_eq!(node.service.node_state().totals.leases_waiting, 1);
    node.delete(&format!("/v1/leases/{lease}")).await.ok();
    let (head, body) = read_response(&mut client).await;
    assert!(head.starts_with("http/1.1 200 ok\r\noarlock-call: 7\r\n"), "{head}");
    assert!(body.contains(r#""lock":"a""#), "{body}");
}

#[tokio::test(start_paused = true)]
async fn waiting_acquire_is_batched_only_for_available_lock() {
    let node = Node::new();
    node.acquire("/v1/locks/held").await;
    let batch = Arc::<CommandBatch>::default();
    let app = App::new(Arc::clone(&node.service), Arc::new(|_: &_| String::new()));
    let app = app.multiplexed().batching(&batch);
    let cases = [
        ("free", "", 1),
        ("held", "", 0),
        ("free", r#","build":7"#, 1),
        ("free", r#","as":"pipeline""#, 1),
        ("held", r#","as":"pipeline""#, 0),
    ];
    for (number, (lock, option, batched)) in cases.into_iter().enumerate() {
        let body = format!(r#"{{"owner":"you","ttl_ms":30000,"wait_ms":60000{option}}}"#);
        let key = format!("8a4f31b4-5a5c-4a3a-9d50-{number:012x}");
        let name = LockName::new(lock).expect("the name is valid");
        let acquire = locks::acquire(&app, name, true, Some(&key), body.as_bytes());
        assert!(timeout(Duration::from_millis(10), acquire).await.is_err(), "no response yet");
        assert_eq!(batch.take().len(), batched, "{lock}{option}");
    }
}

#[tokio::test(start_paused = true)]
async fn acquire_that_loses_in_its_batch_waits() {
    let node = Node::new();
    let mut client = queued(&node, &[numbered(1, ""), numbered(2, "")].concat()).await;
    let first = expect_response(&mut client, 200).await;
    let lease = first["lease_id"].as_str().expect("`lease_id` is a string");
    node.delete(&format!("/v1/leases/{lease}")).await.ok();
    assert!(expect_response(&mut client, 200).await["token"].as_u64() > first["token"].as_u64());
}

#[tokio::test(start_paused = true)]
async fn long_wait_keeps_queue_position_on_dedicated_connection() {
    let node = Node::new();
    let (lease, _) = node.acquire("/v1/locks/a").await;
    let mut client = node.connect();
    upgrade(&mut client).await;
    client.write_all(numbered(1, "").as_bytes()).await.expect("the write succeeds");
    let (head, body) = read_response(&mut client).await;
    assert!(head.contains("oarlock-call: 1") && body.contains("is already queued"), "{body}");
    assert!(body.contains(r#""outcome":"unknown""#), "{body}");
    let mut later = node.connect();
    later.write_all(post("/v1/locks/a", WAIT).as_bytes()).await.expect("the write succeeds");
    sleep(Duration::from_secs(1)).await;
    let mut own = node.connect();
    own.write_all(numbered(1, "").as_bytes()).await.expect("the write succeeds");
    // Advance the paused clock past the grace period.
    sleep(Duration::from_secs(10)).await;
    node.delete(&format!("/v1/leases/{lease}")).await.ok();
    assert_eq!(read_responses(&mut own, 1).await[0].0, 200);
    assert_eq!(node.service.node_state().totals.leases_waiting, 1);
}

#[tokio::test(start_paused = true)]
async fn numbered_request_with_idempotency_key_waits() {
    let node = Node::new();
    node.acquire("/v1/locks/a").await;
    let mut client = node.connect();
    upgrade(&mut client).await;
    let request = with_number(1, r#"{"owner":"you","ttl_ms":30000,"wait_ms":60000}"#);
    let key = "\r\nIdempotency-Key: 8a4f31b4-5a5c-4a3a-9d50-000000000001\r\n";
    client.write_all(request.replacen("\r\n", key, 1).as_bytes()).await.expect("no I/O error");
    let responses = read_responses(&mut client, 1).await;
    assert!(responses[0].1.contains("is already queued"), "{responses:?}");
}

#[tokio::test(start_paused = true)]
async fn numbered_request_does_not_wait_if_it_cannot_keep_its_position() {
    let node = Node::new();
    node.acquire("/v1/locks/a").await;
    let mut client = node.connect();
    upgrade(&mut client).await;
    let without_id = with_number(2, r#"{"owner":"you","ttl_ms":30000,"wait_ms":60000}"#);
    let admin = node.enable_auth().await;
    let (token, _) = node.token(&admin, &["acquire"], json!({ "waiting": 9 })).await;
    let by = |token: &str, request: String| {
        request.replacen("\r\n", &format!("\r\nauthorization: Bearer {token}\r\n"), 1)
    };
    let without_grace = numbered(1, r#""grace_ms":0,"#);
    for request in [by(&admin, without_grace), by(&admin, without_id), by(&token, numbered(3, ""))]
    {
        client.write_all(request.as_bytes()).await.expect("the write succeeds");
        let responses = read_responses(&mut client, 1).await;
        assert!(
            responses[0].0 == 409 && !responses[0].1.contains("is already queued"),
            "{responses:?}"
        );
        assert_eq!(node.service.node_state().totals.leases_waiting, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn disconnected_numbered_waiter_holds_lock_only_for_grace_period() {
    let node = Node::new();
    let (lease, _) = node.acquire("/v1/locks/a").await;
    drop(queued(&node, &numbered(1, "")).await);
    sleep(Duration::from_millis(10)).await;
    node.delete(&format!("/v1/leases/{lease}")).await.ok();
    assert_eq!(node.service.node_state().totals.leases_held, 1);
    // Advance the paused clock past the grace period, but not past the TTL.
    sleep(Duration::from_secs(6)).await;
    assert_eq!(node.service.node_state().totals.leases_held, 0);
}

/// Opens a multiplexed connection, sends the request, and asserts that it is the only waiter.
async fn queued(node: &Node, request: &str) -> impl AsyncRead + AsyncWrite + Unpin + use<> {
    let mut client = node.connect();
    upgrade(&mut client).await;
    client.write_all(request.as_bytes()).await.expect("the write succeeds");
    // The paused clock advances only once the node is idle, so the request has been applied.
    sleep(Duration::from_millis(10)).await;
    assert_eq!(node.service.node_state().totals.leases_waiting, 1);
    client
}

/// Reads the next response, asserts its status, and returns its body.
async fn expect_response(client: &mut (impl AsyncRead + Unpin), status: u16) -> Value {
    let responses = read_responses(client, 1).await;
    assert_eq!(responses[0].0, status, "{responses:?}");
    serde_json::from_str(&responses[0].1).expect("the JSON parses")
}

#[tokio::test(start_paused = true)]
async fn freeze_during_brief_wait_blocks_waiter_until_lifted() {
    let node = Node::new();
    let (lease, _) = node.acquire("/v1/locks/a").await;
    let mut client = queued(&node, &numbered(1, "")).await;
    node.post("/v1/freezes", r#"{"name":"/","owner":"anna","for_ms":60000}"#).await.ok();
    node.delete(&format!("/v1/leases/{lease}")).await.ok();
    assert_eq!(expect_response(&mut client, 409).await["outcome"], "unknown");
    assert_eq!(node.get("/v1/locks/a").await.ok()["held"], false);
    let mut own = node.connect();
    own.write_all(numbered(1, "").as_bytes()).await.expect("the write succeeds");
    node.post("/v1/freezes/lift", r#"{"name":"/","reason":"done"}"#).await.ok();
    assert_eq!(expect_response(&mut own, 200).await["waited_ms"], 150);
}

#[tokio::test(start_paused = true)]
async fn brief_wait_fails_when_its_session_closes() {
    let node = Node::new();
    node.acquire("/v1/locks/a").await;
    let session = node.post("/v1/sessions", r#"{"owner":"svc","ttl_ms":10000}"#).await.ok();
    let session_id = session["session_id"].as_str().expect("`session_id` is a string");
    let request_id = "8a4f31b4-5a5c-4a3a-9d50-000000000001";
    let body = json!({ "session_id": session_id, "wait_ms": 60_000, "request_id": request_id });
    let mut client = queued(&node, &with_number(1, &body.to_string())).await;
    node.delete(&format!("/v1/sessions/{session_id}")).await.ok();
    assert_eq!(expect_response(&mut client, 410).await["outcome"], "not_done");
    assert_eq!(node.service.node_state().totals.leases_waiting, 0);
}

#[tokio::test(start_paused = true)]
async fn brief_wait_is_superseded_by_newer_build() {
    let node = Node::new();
    let (lease, _) = node.acquire("/v1/locks/a").await;
    let mut client = queued(&node, &numbered(1, r#""build":11,"#)).await;
    client.write_all(numbered(2, r#""build":12,"#).as_bytes()).await.expect("the write succeeds");
    assert_eq!(expect_response(&mut client, 412).await["type"], "superseded");
    node.delete(&format!("/v1/leases/{lease}")).await.ok();
    let (head, _) = read_response(&mut client).await;
    assert!(head.starts_with("http/1.1 200 ok\r\noarlock-call: 2\r\n"), "{head}");
}

#[tokio::test(start_paused = true)]
async fn brief_wait_survives_leader_change() {
    let node = Node::new();
    let (lease, token) = node.acquire("/v1/locks/a").await;
    let mut client = queued(&node, &numbered(1, "")).await;
    node.solo.set_leadership(Leadership { leader_id: None, term: 2, serving_here: false });
    sleep(Duration::from_millis(10)).await;
    node.solo.set_leadership(Leadership { leader_id: Some(1), term: 3, serving_here: true });
    node.delete(&format!("/v1/leases/{lease}")).await.ok();
    assert!(expect_response(&mut client, 200).await["token"].as_u64() > Some(token));
    let totals = node.service.node_state().totals;
    assert_eq!((totals.leases_held, totals.leases_waiting), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn brief_wait_without_leader_reports_unknown_outcome() {
    let node = Node::new();
    node.acquire("/v1/locks/a").await;
    let mut client = queued(&node, &numbered(1, "")).await;
    node.solo.set_leadership(Leadership { leader_id: None, term: 2, serving_here: false });
    let (_, body) = read_response(&mut client).await;
    assert!(body.contains(r#""outcome":"unknown""#), "{body}");
}

#[tokio::test(start_paused = true)]
async fn named_holder_keeps_queue_position_after_brief_wait() {
    let node = Node::new();
    let (lease, _) = node.acquire("/v1/locks/a").await;
    let request_id = "8a4f31b4-5a5c-4a3a-9d50-000000000001";
    let body = json!({ "as": "anna", "ttl_ms": null, "wait_ms": 60_000, "request_id": request_id });
    let mut client = queued(&node, &with_number(1, &body.to_string())).await;
    assert_eq!(expect_response(&mut client, 409).await["outcome"], "unknown");
    node.delete(&format!("/v1/leases/{lease}")).await.ok();
    let held = node.get("/v1/locks/a").await.ok();
    assert_eq!(held["held"], true, "the holder had kept its place");
    let retried = node.post("/v1/locks/a", &body.to_string()).await.ok();
    assert_eq!(retried["token"], held["holders"][0]["token"], "{held}");
    let totals = node.service.node_state().totals;
    assert_eq!((totals.leases_held, totals.leases_waiting), (1, 0));
}
