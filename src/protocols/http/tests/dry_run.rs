//! Dry runs, and the waiter summary in renewal responses.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use super::Node;

const CI: &str = r#"{"owner":"ci","ttl_ms":60000}"#;

fn kinds(found: &Value) -> Vec<&str> {
    let obstacles = found["obstacles"].as_array().expect("`obstacles` is an array");
    obstacles.iter().filter_map(|obstacle| obstacle["type"].as_str()).collect()
}

#[tokio::test(start_paused = true)]
async fn dry_run_lists_all_obstacles_without_acquiring() {
    let node = Node::new();
    let dry_run = async |body: &str| node.post("/v1/locks/prod/web?dry_run=true", body).await.ok();
    let free = json!({ "lock": "prod/web", "would_get": true, "obstacles": [] });
    assert_eq!(dry_run(CI).await, free);
    assert_eq!(node.get("/v1/locks/prod/web").await.ok()["held"], false);

    let build = r#"{"owner":"ci","ttl_ms":60000,"build":12}"#;
    let lease = node.post("/v1/locks/prod/web", build).await.ok();
    assert_eq!(kinds(&dry_run(CI).await), ["held"]);
    let freeze = r#"{"name":"prod/","owner":"anna","reason":"migration","for_ms":null}"#;
    let freeze = node.post("/v1/freezes", freeze).await.ok();
    let older = r#"{"owner":"ci","ttl_ms":60000,"build":11}"#;
    assert_eq!(kinds(&dry_run(older).await), ["held", "frozen", "superseded"]);

    let lease = lease["lease_id"].as_str().expect("`lease_id` is a string");
    node.delete(&format!("/v1/leases/{lease}")).await.ok();
    let found = dry_run(CI).await;
    assert_eq!(kinds(&found), ["frozen"]);
    assert!(found["obstacles"][0]["text"].as_str().expect("a string").contains("migration"));
    let under = json!({ "owner": "anna", "ttl_ms": 60_000, "under": freeze["lease_id"] });
    assert_eq!(dry_run(&under.to_string()).await, free);
    node.post("/v1/locks/a?dry_run=maybe", CI).await.expect_error(400, "bad-request");
}

#[tokio::test(start_paused = true)]
async fn renewal_response_reports_waiters() {
    let node = Node::new();
    let lease = node.post("/v1/locks/web", CI).await.ok();
    let renew = format!("/v1/leases/{}/renew", lease["lease_id"].as_str().expect("a string"));
    assert_eq!(node.post(&renew, "").await.ok()["waiting"], Value::Null);
    let waits =
        r#"{"owner":"ben","ttl_ms":60000,"wait_ms":5000,"build":7,"metadata":{"reason":"demo"}}"#;
    let (_, ()) = tokio::join!(node.post("/v1/locks/web", waits), async {
        sleep(Duration::from_secs(1)).await;
        let renewed = node.post(&renew, "").await.ok();
        assert_eq!((&renewed["waiting"], &renewed["waiting_build"]), (&json!(1), &json!(7)));
        assert_eq!(renewed["wanted_by"]["owner"], "ben");
        assert_eq!(renewed["wanted_by"]["metadata"]["reason"], "demo");
        assert_eq!(renewed["lock"], "web");
    });
}

#[tokio::test(start_paused = true)]
async fn dry_run_needs_the_feature_level_of_the_real_request() {
    let build = r#"{"owner":"ci","ttl_ms":60000,"build":12}"#;
    let long_min_hold = r#"{"owner":"ci","ttl_ms":60000,"min_hold_ms":172800000}"#;
    for (level, body, is_supported) in
        [(4, CI, true), (4, build, false), (5, build, true), (5, long_min_hold, false)]
    {
        let node = Node::new();
        node.solo.pin_level(level);
        node.acquire("/v1/locks/other").await;

        for path in ["/v1/locks/web?dry_run=true", "/v1/locks/web"] {
            let response = node.post(path, body).await;
            if is_supported {
                response.ok();
            } else {
                response.expect_error(503, "not-upgraded");
            }
        }
    }
}
