//! Scheduled freezes over HTTP. The node's wall clock starts on Thursday, 1 January 2026.

use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use super::Node;

const CI: &str = r#"{"owner":"ci","ttl_ms":60000}"#;

async fn hours(hours: u64) {
    sleep(Duration::from_hours(hours)).await;
}

#[tokio::test(start_paused = true)]
async fn recurring_freeze_follows_its_schedule() {
    let node = Node::new();
    let noon = r#"{"name":"prod/","owner":"anna","reason":"peak","every":"daily 12:00 to 18:00","zone":"Europe/Berlin"}"#;
    let plan = node.post("/v1/freezes", noon).await.ok();
    let window = json!({ "from": "2026-01-01T11:00:00.000Z", "until": "2026-01-01T17:00:00.000Z" });
    assert_eq!(plan["windows"][0], window);
    assert_eq!(plan["windows"].as_array().map(Vec::len), Some(7));
    node.post("/v1/locks/prod/web", CI).await.ok();

    hours(11).await;
    sleep(Duration::from_secs(2)).await;
    let rejected = node.post("/v1/locks/prod/api", CI).await.expect_error(409, "frozen");
    assert_eq!(rejected["freezes"][0]["reason"], "peak");
    let listed = node.get("/v1/freezes").await.ok();
    assert_eq!(listed["freezes"][0]["ends_in_ms"], 6 * 3_600_000 - 2_000);
    assert_eq!(listed["plans"][0]["windows"][0], window);

    // Lifting the freeze affects only the current window.
    node.post("/v1/freezes/lift", r#"{"name":"prod/","reason":"INC-42"}"#).await.ok();
    hours(1).await;
    node.post("/v1/locks/prod/api", CI).await.ok();
    hours(24).await;
    node.post("/v1/locks/prod/api", CI).await.expect_error(409, "frozen");

    let path = format!("/v1/freezes/{}", plan["plan"].as_str().expect("`plan` is a string"));
    node.delete(&path).await.ok();
    node.post("/v1/locks/prod/api", CI).await.ok();
    node.delete(&path).await.expect_error(404, "plan-unknown");
    assert_eq!(node.get("/v1/freezes").await.ok(), json!({ "freezes": [], "plans": [] }));
}

#[tokio::test(start_paused = true)]
async fn one_time_freeze_is_removed_after_its_window() {
    let node = Node::new();
    let release = r#"{"name":"web","owner":"anna","from":"2026-01-01T10:00:00Z","until":"2026-01-01T12:00:00+01:00"}"#;
    assert_eq!(node.post("/v1/freezes", release).await.ok()["name"], "web");
    assert_eq!(node.get("/v1/freezes?lock=web").await.ok()["plans"][0]["owner"], "anna");
    assert_eq!(node.get("/v1/freezes?lock=api").await.ok()["plans"], json!([]));
    hours(10).await;
    sleep(Duration::from_secs(2)).await;
    node.post("/v1/locks/web", CI).await.expect_error(409, "frozen");
    hours(1).await;
    node.post("/v1/locks/web", CI).await.ok();
    assert_eq!(node.get("/v1/freezes").await.ok()["plans"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn schedule_with_current_window_freezes_immediately() {
    let node = Node::new();
    let begun = r#"{"name":"web","owner":"anna","from":"2025-12-31T00:00:00Z","until":"2026-01-01T01:00:00Z"}"#;
    node.post("/v1/freezes", begun).await.ok()["plan"].as_str().expect("`plan` is a string");
    sleep(Duration::from_secs(1)).await;
    node.post("/v1/locks/web", CI).await.expect_error(409, "frozen");
}

#[tokio::test(start_paused = true)]
async fn freeze_with_only_until_starts_immediately() {
    let node = Node::new();
    let until = r#"{"name":"web","owner":"anna","until":"2026-01-01T01:00:00Z"}"#;
    assert_eq!(node.post("/v1/freezes", until).await.ok()["ends_in_ms"], 3_600_000);
}

#[tokio::test(start_paused = true)]
async fn invalid_schedule_error_specifies_field() {
    let node = Node::new();
    for (fields, field) in [
        (r#""every":"weekends","zone":"UTC""#, "`every`"),
        (r#""every":"fri 17:00 to mon 08:00""#, "`zone`"),
        (r#""every":"fri 17:00 to mon 08:00","zone":"Berlin""#, "`zone`"),
        (r#""from":"2026-01-01T10:00:00Z""#, "`until`"),
        (r#""from":"tomorrow","until":"2026-01-01T10:00:00Z""#, "`from`"),
        (r#""until":"2025-01-01T10:00:00Z""#, "`until`"),
        (r#""until":"2026-01-01T10:00:00Z","zone":"UTC""#, "`zone`"),
        (r#""until":"2026-01-01T10:00:00Z","for_ms":null"#, "`for_ms`"),
    ] {
        let body = format!(r#"{{"name":"prod/","owner":"anna",{fields}}}"#);
        let rejected = node.post("/v1/freezes", &body).await.expect_error(400, "bad-request");
        assert!(rejected["detail"].as_str().expect("a string").contains(field), "{rejected}");
    }
}

#[tokio::test(start_paused = true)]
async fn freeze_has_no_gap_when_clock_jumps_into_next_window() {
    let node = Node::new();
    let daily = r#"{"name":"prod/","owner":"anna","every":"daily 01:00 to 23:00","zone":"UTC"}"#;
    node.post("/v1/freezes", daily).await.ok();
    hours(2).await;
    let before = node.get("/v1/freezes").await.ok();
    node.solo.advance_wall_clock(24 * 3_600_000);
    // The leader reads the wall clock once per minute.
    for _ in 0..180 {
        node.post("/v1/locks/prod/web", CI).await.expect_error(409, "frozen");
        sleep(Duration::from_secs(1)).await;
    }
    let after = node.get("/v1/freezes").await.ok();
    assert_eq!(after["freezes"].as_array().map(Vec::len), Some(1), "{after}");
    assert_ne!(after["freezes"][0]["token"], before["freezes"][0]["token"]);
}
