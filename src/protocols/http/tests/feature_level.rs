//! The field `feature_level` of errors, by which a client tells an old cluster from an invalid
//! request.

use axum::body::Body;
use axum::http::Request;
use oarlock_core::command::LEVEL;
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;

use super::Node;
use super::connections::{post, read_response, start_server};
use super::multiplexed::upgrade;
use crate::net::listener::Limits;

/// An acquire that needs feature level 7.
const INHERITED: &str = r#"{"as":"run 17","inside":true,"inherited":true,"ttl_ms":5000}"#;

#[tokio::test]
async fn errors_report_feature_level_on_every_kind_of_connection() {
    let server = start_server(Limits::default()).await;
    server.node.solo.pin_level(6);
    server.node.acquire("/v1/locks/a").await;

    // The fast path leaves a request with a query to hyper.
    for (path, is_multiplexed) in
        [("/v1/locks/b", false), ("/v1/locks/b", true), ("/v1/locks/b?dry_run=true", false)]
    {
        for (body, kind) in [("{}", "bad-request"), (INHERITED, "not-upgraded")] {
            let mut stream = server.connect().await;
            if is_multiplexed {
                upgrade(&mut stream).await;
            }
            stream.write_all(post(path, body).as_bytes()).await.expect("the write succeeds");

            let (_head, response) = read_response(&mut stream).await;
            let problem: Value = serde_json::from_str(&response).expect("a complete JSON body");
            assert_eq!(problem["type"], kind, "{path}: {problem}");
            assert_eq!(problem["feature_level"], 6, "{path}: {problem}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn refused_event_reports_feature_level() {
    let node = Node::new();
    node.solo.pin_level(6);
    node.acquire("/v1/locks/a").await;

    let request = Request::post("/v1/locks/b").header("accept", "text/event-stream");
    let events =
        node.request(request.body(Body::from(INHERITED)).expect("the request is valid")).await.text;
    assert!(events.contains("event: refused"), "{events}");
    assert!(events.contains(r#""feature_level":6"#), "{events}");
}

#[tokio::test(start_paused = true)]
async fn node_without_entries_reports_highest_feature_level() {
    let problem = Node::new().post("/v1/locks/a", "{}").await.expect_error(400, "bad-request");
    assert_eq!(problem["feature_level"], LEVEL);
}
