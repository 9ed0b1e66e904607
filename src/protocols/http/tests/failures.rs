//! Failure reports, and the locks that they keep.

use oarlock_service::identity::auth::credential::Quotas;
use serde_json::{Value, json};

use super::Node;
use super::holders::{seconds, text};

const JOB: &str = r#"{"owner":"ci","ttl_ms":5000,"lock_delay_ms":60000}"#;
const UNKNOWN_ID: &str = "0123456789abcdef0123456789abcdef";

pub(super) fn report(lease_id: &Value, result: &str, keep: bool) -> Value {
    json!({ "lease_ids": [lease_id], "result": result, "reason": "exit code 3", "keep": keep })
}

impl Node {
    /// Reports the failure of one lease, and returns its entry in the response.
    pub(super) async fn fail(&self, lease: &Value, result: &str, keep: bool) -> Value {
        let body = report(&lease["lease_id"], result, keep).to_string();
        self.post("/v1/failures", &body).await.ok()["leases"][0].clone()
    }
}

#[tokio::test(start_paused = true)]
async fn failure_report_releases_lock_with_lock_delay_only_if_work_was_stopped() {
    for (result, next_status) in [("failed", 200), ("stopped", 409)] {
        let node = Node::new();
        let lease = node.post("/v1/locks/db", JOB).await.ok();
        let released = json!({ "status": "released", "lock": "db", "token": lease["token"] });
        assert_eq!(node.fail(&lease, result, false).await, released);
        assert_eq!(node.fail(&lease, result, false).await, released, "a retry");

        let grant = &node.get("/v1/history/db").await.ok()["grants"][0];
        let end = [&grant["how"], &grant["result"], &grant["reason"]];
        assert_eq!(end, ["released", result, "exit code 3"]);
        assert_eq!(node.post("/v1/locks/db", JOB).await.status, next_status, "{result}");
    }
}

#[tokio::test(start_paused = true)]
async fn kept_lock_stays_held_until_it_is_released_by_name() {
    let node = Node::new();
    let job = r#"{"owner":"ci","ttl_ms":5000,"max_hold_ms":10000}"#;
    let lease = node.post("/v1/locks/prod/db", job).await.ok();
    assert_eq!(node.fail(&lease, "failed", true).await["status"], "kept");
    seconds(60).await;

    let rejected = node.post("/v1/locks/prod/db", job).await.expect_error(409, "lock-held");
    let advice = "kept after a failure until `oarlock release prod/db`";
    assert!(text(&rejected["detail"]).contains(advice), "{rejected}");

    let released = json!([{ "lock": "prod/db", "token": lease["token"] }]);
    assert_eq!(node.delete("/v1/kept/prod/db").await.ok()["released"], released);
    assert_eq!(node.delete("/v1/kept/prod/db").await.ok()["released"], json!([]));
    let grant = &node.get("/v1/history/prod/db").await.ok()["grants"][0];
    assert_eq!([&grant["result"], &grant["reason"]], ["failed", "exit code 3"]);
    node.post("/v1/locks/prod/db", job).await.ok();
}

#[tokio::test(start_paused = true)]
async fn retried_release_by_name_spares_lock_of_later_failure() {
    let node = Node::new();
    let release = "/v1/kept/db?request_id=8a4f31b4-5a5c-4a3a-9d50-0a54f8f8a111";
    node.fail(&node.post("/v1/locks/db", JOB).await.ok(), "failed", true).await;
    let original = node.delete(release).await.ok();

    node.fail(&node.post("/v1/locks/db", JOB).await.ok(), "failed", true).await;
    assert_eq!(node.delete(release).await.ok(), original);
    assert_eq!(node.get("/v1/locks/db").await.ok()["held"], true);
}

#[tokio::test(start_paused = true)]
async fn failure_report_keeps_other_locks_if_one_was_lost() {
    let node = Node::new();
    let (lost, _) = node.acquire("/v1/locks/a").await;
    let (held, _) = node.acquire("/v1/locks/b").await;
    node.delete("/v1/locks/a?all=true&reason=stuck").await.ok();

    let mut body = report(&Value::Null, "failed", true);
    body["lease_ids"] = json!([lost, UNKNOWN_ID, held]);
    let leases = &node.post("/v1/failures", &body.to_string()).await.ok()["leases"];
    assert_eq!([0, 1, 2].map(|at| &leases[at]["status"]), ["lost", "lost", "kept"]);
    assert_eq!(leases[0]["lock"], "a");
    assert_eq!(leases[1]["problem"]["type"], "lease-unknown");

    let metrics = node.get("/metrics").await.text;
    assert!(metrics.contains(r#"oarlock_refusals_total{reason="lease-gone"} 1"#), "{metrics}");
    assert_eq!(leases[0]["problem"], node.delete(&format!("/v1/leases/{lost}")).await.json());
}

/// Released clients know only three statuses, so `lost` also stands for an unchanged lease.
#[tokio::test(start_paused = true)]
async fn lease_that_cannot_be_kept_is_reported_as_lost_and_stays_held() {
    let node = Node::new();
    let lease = node.post("/v1/locks/db", r#"{"owner":"ci","ttl_ms":null}"#).await.ok();
    let result = node.fail(&lease, "failed", true).await;
    assert_eq!([&result["status"], &result["problem"]["type"]], ["lost", "bad-request"]);
    assert_eq!(node.fail(&lease, "failed", false).await["status"], "released");
}

#[tokio::test(start_paused = true)]
async fn kept_lock_is_released_by_name_only_for_its_identity() {
    let node = Node::new();
    let admin = node.enable_auth().await;
    let (shop, _) = node.team(&admin, "shop", Quotas::default()).await;
    let (rotated, _) = node.team(&admin, "shop", Quotas::default()).await;
    let (other, _) = node.team(&admin, "other", Quotas::default()).await;
    let job = json!({ "owner": "ci", "ttl_ms": 5000 });
    let (_, lease) = node.send_json("POST", "/v1/locks/db", job, &shop).await;
    node.send_json("POST", "/v1/failures", report(&lease["lease_id"], "failed", true), &shop).await;

    for (token, count) in [(&other, 0), (&rotated, 1)] {
        let (_, body) = node.send_json("DELETE", "/v1/kept/db", Value::Null, token).await;
        assert_eq!(body["released"].as_array().map(Vec::len), Some(count), "{body}");
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_failure_report_is_rejected() {
    let node = Node::new();
    for (field, value) in [
        ("lease_ids", json!([])),
        ("lease_ids", json!(vec![UNKNOWN_ID; 65])),
        ("lease_ids", json!(["db"])),
        ("result", json!("done")),
        ("reason", json!("")),
    ] {
        let mut body = report(&json!(UNKNOWN_ID), "failed", false);
        body[field] = value;
        node.post("/v1/failures", &body.to_string()).await.expect_error(400, "bad-request");
    }
}

#[tokio::test(start_paused = true)]
async fn client_cannot_set_result_in_metadata() {
    let node = Node::new();
    let job = r#"{"owner":"ci","ttl_ms":5000,"metadata":{"oarlock.result":"failed"}}"#;
    node.post("/v1/locks/db", job).await.ok();
    assert_eq!(node.get("/v1/history/db").await.ok()["grants"][0]["result"], Value::Null);
}

#[tokio::test(start_paused = true)]
async fn failure_requests_are_rejected_below_their_feature_level() {
    let node = Node::new();
    node.solo.pin_level(7);
    let lease = node.post("/v1/locks/db", JOB).await.ok();
    let body = report(&lease["lease_id"], "failed", true).to_string();
    for response in [node.post("/v1/failures", &body).await, node.delete("/v1/kept/db").await] {
        assert_eq!(response.expect_error(503, "not-upgraded")["feature_level"], 7);
    }
}

#[tokio::test(start_paused = true)]
async fn listing_tells_lock_delay_from_minimum_hold() {
    let node = Node::new();
    node.fail(&node.post("/v1/locks/delayed", JOB).await.ok(), "stopped", false).await;
    node.acquire("/v1/locks/held").await;
    let job = r#"{"owner":"ci","ttl_ms":5000,"min_hold_ms":60000}"#;
    node.fail(&node.post("/v1/locks/minimum", job).await.ok(), "failed", false).await;

    let locks = &node.get("/v1/locks").await.ok()["locks"];
    assert_eq!([0, 1, 2].map(|at| &locks[at]["lock_delay_ms"]), [60_000, 0, 0], "{locks}");
}
