//! The plain-text format of `/v1/hold`, and the `in_shortest_hold` flag of errors.

use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use axum::response::Response;
use http_body_util::BodyExt as _;
use oarlock_service::replicator::Leadership;
use serde_json::Value;
use tokio::time::timeout;

use super::Node;

async fn hold(node: &Node, query: &str, accept: &str) -> Response {
    let request =
        Request::get(format!("/v1/hold/a?grace_ms=3000&{query}")).header("accept", accept);
    node.api.handle(request.body(Body::empty()).expect("the request is valid")).await
}

/// Returns the next non-empty frame, or `None` when the stream is complete.
async fn next(response: &mut Response) -> Option<String> {
    loop {
        let data = response
            .frame()
            .await?
            .expect("a frame arrives")
            .into_data()
            .expect("the frame has data");
        if !data.is_empty() {
            return Some(String::from_utf8(data.to_vec()).expect("the text is UTF-8"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn plain_text_hold_reports_each_state_change() {
    let node = Node::new();
    let (lease, token) = node.acquire("/v1/locks/a").await;
    let mut rejected = hold(&node, "owner=me", "text/plain").await;
    assert!(
        next(&mut rejected)
            .await
            .is_some_and(|line| line.starts_with("refused lock-held the lock"))
    );
    assert_eq!(next(&mut rejected).await, None);

    let mut lines = hold(&node, "owner=me&wait_ms=60000", "text/plain").await;
    assert_eq!(lines.headers()["content-type"], "text/plain; charset=utf-8");
    assert_eq!(next(&mut lines).await.as_deref(), Some("queued 1\n"));
    assert_eq!(next(&mut lines).await.as_deref(), Some("ping\n"));
    node.delete(&format!("/v1/leases/{lease}")).await.ok();
    let granted = next(&mut lines).await.expect("the lock is granted");
    assert!(granted.starts_with(&format!("granted\ntoken {}\nlease ", token + 1)), "{granted}");
    assert_eq!(next(&mut lines).await.as_deref(), Some("renewed\n"));
    node.post("/v1/locks/a", r#"{"as":"ben","ttl_ms":null,"background":true}"#).await;
    assert_eq!(next(&mut lines).await.as_deref(), Some("renewed\nwanted 1\n"));
    node.delete("/v1/locks/a?all=true&reason=gone%E2%80%A8granted").await.ok();
    assert_eq!(next(&mut lines).await.as_deref(), Some("lost forced gone\\u{2028}granted\n"));
    assert_eq!(next(&mut lines).await, None);
}

#[tokio::test(start_paused = true)]
async fn plain_text_hold_writes_nothing_after_failed_renewal() {
    let node = Node::new();
    let mut lines = hold(&node, "owner=me", "text/plain").await;
    next(&mut lines).await.expect("the lock is granted");
    node.solo.set_leadership(Leadership { leader_id: None, term: 2, serving_here: false });
    let written = timeout(Duration::from_millis(2_500), next(&mut lines)).await;
    assert!(written.is_err(), "{written:?}");
}

#[tokio::test(start_paused = true)]
async fn hold_joins_grant_of_its_named_holder() {
    let node = Node::new();
    let mut lost = hold(&node, "as=run+17&held=true", "text/plain").await;
    assert!(next(&mut lost).await.is_some_and(|line| line.starts_with("refused not-held ")));
    let kept = node.post("/v1/locks/a", r#"{"as":"run 17","ttl_ms":60000}"#).await.ok();
    // Some HTTP libraries send this header with every request. Their users expect events.
    let accept = "application/json, text/plain, */*";
    let query = "as=run+17&held=true&request_id=8a4f31b4-5a5c-4a3a-9d50-0a54f8f8a111";
    let event = next(&mut hold(&node, query, accept).await).await.expect("an event arrives");
    let data = event.strip_prefix("event: granted\ndata: ").expect("the lock is granted");
    let inside: Value = serde_json::from_str(data).expect("the JSON parses");
    assert_eq!((&inside["token"], &inside["as"]), (&kept["token"], &kept["as"]));
    assert_ne!(inside["lease_id"], kept["lease_id"]);
}

#[tokio::test(start_paused = true)]
async fn error_flags_minimum_hold_after_release_but_not_after_loss() {
    let node = Node::new();
    let once = r#"{"owner":"me","ttl_ms":5000,"min_hold_ms":60000}"#;
    let in_shortest_hold = async |lock: &str| {
        node.post(lock, once).await.expect_error(409, "lock-held")["in_shortest_hold"] == true
    };
    let done = node.post("/v1/locks/done", once).await.ok();
    node.post("/v1/locks/lost", once).await.ok();
    assert!(!in_shortest_hold("/v1/locks/done").await);
    node.delete(&format!("/v1/leases/{}", done["lease_id"].as_str().expect("a string"))).await.ok();
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert!(in_shortest_hold("/v1/locks/done").await);
    assert!(!in_shortest_hold("/v1/locks/lost").await);
}
