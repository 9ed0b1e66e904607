//! In-place edits of leases, freezes and scheduled freezes. The node's wall clock starts at
//! midnight on 1 January 2026.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use super::Node;
use super::holders::text;

const CI: &str = r#"{"owner":"ci","ttl_ms":1000}"#;

async fn frozen(node: &Node, body: Value) -> Value {
    node.post("/v1/freezes", &body.to_string()).await.ok()
}

#[tokio::test(start_paused = true)]
async fn lease_edit_changes_expiry_and_reason_but_not_token() {
    let node = Node::new();
    let lease = node.post("/v1/locks/a", r#"{"owner":"anna","ttl_ms":null}"#).await.ok();
    let path = format!("/v1/leases/{}", text(&lease["lease_id"]));
    node.send("PATCH", &path, "{}").await.expect_error(400, "bad-request");
    node.send("PATCH", &path, r#"{"for_ms":1}"#).await.expect_error(400, "bad-request");
    let edited = node.send("PATCH", &path, r#"{"for_ms":5000,"reason":"demo"}"#).await.ok();
    assert_eq!((&edited["token"], &edited["remaining_ms"]), (&lease["token"], &json!(5000)));
    assert_eq!(edited["metadata"]["reason"], "demo");
    sleep(Duration::from_secs(6)).await;
    assert_eq!(node.get("/v1/locks/a").await.ok()["held"], false);
    node.send("PATCH", &path, r#"{"for_ms":null}"#).await.expect_error(410, "lease-gone");
}

#[tokio::test(start_paused = true)]
async fn named_holder_updates_and_releases_its_freeze_by_name() {
    let node = Node::new();
    let first = frozen(&node, json!({ "name": "prod/", "as": "file", "for_ms": 5000 })).await;
    let longer =
        json!({ "name": "prod/", "as": "file", "for_ms": null, "except": ["prod/status"] });
    let second = frozen(&node, longer).await;
    assert_eq!((&second["token"], &second["ends_in_ms"]), (&first["token"], &Value::Null));
    sleep(Duration::from_secs(6)).await;
    node.post("/v1/locks/prod/web", CI).await.expect_error(409, "frozen");
    node.post("/v1/locks/prod/status", CI).await.ok();
    let lease = node.get("/v1/holders?as=file").await.ok()["leases"][0].take();
    assert_eq!([&lease["lock"], &lease["freeze"]], ["prod/"; 2]);
    let released = node.post("/v1/holders/release", r#"{"as":"file","freeze":"prod/"}"#).await.ok();
    assert_eq!(released["released"][0]["freeze"], "prod/");
    node.post("/v1/locks/prod/web", CI).await.ok();
}

#[tokio::test(start_paused = true)]
async fn freeze_edit_requires_exactly_one_match() {
    let node = Node::new();
    let edit = r#"{"name":"/","reason":"longer"}"#;
    frozen(&node, json!({ "name": "prod/", "owner": "anna", "for_ms": 5000 })).await;
    node.post("/v1/freezes/edit", edit).await.expect_error(404, "freeze-unknown");
    let all = json!({ "name": "/", "owner": "anna", "for_ms": 5000 });
    frozen(&node, all.clone()).await;
    let edited = node.post("/v1/freezes/edit", edit).await.ok();
    assert_eq!((&edited["reason"], &edited["ends_in_ms"]), (&json!("longer"), &json!(5000)));
    let token = frozen(&node, all).await["token"].take();
    node.post("/v1/freezes/edit", edit).await.expect_error(400, "bad-request");
    let one = json!({ "name": "/", "token": token, "for_ms": null });
    node.post("/v1/freezes/edit", &one.to_string()).await.ok();
    sleep(Duration::from_secs(6)).await;
    let left = node.get("/v1/freezes").await.ok()["freezes"].take();
    assert_eq!((&left[0]["token"], &left[1]), (&token, &Value::Null));
}

#[tokio::test(start_paused = true)]
async fn named_schedule_is_replaced_without_gap_and_stays_lifted() {
    let node = Node::new();
    let plan = |every: &str, reason: &str| json!({ "name": "prod/", "as": "file", "reason": reason, "every": every, "zone": "UTC" });
    let listed = async || node.get("/v1/freezes").await.ok();
    let night = "daily 23:00 to 06:00";
    let first = frozen(&node, plan(night, "night")).await;
    assert_eq!([&first["as"], &first["state"]], ["file", "in-force"]);
    let before = listed().await;
    assert_eq!(frozen(&node, plan(night, "night")).await, first);
    assert_eq!(listed().await, before);

    let waits = r#"{"as":"ci","ttl_ms":null,"background":true}"#;
    assert_eq!(node.post("/v1/locks/prod/web", waits).await.status, 202);
    assert_eq!(frozen(&node, plan(night, "backups")).await["plan"], first["plan"]);
    let after = listed().await;
    assert_eq!(after["freezes"][0]["reason"], "backups");
    assert_eq!([&after["freezes"][1], &after["plans"][1]], [&Value::Null; 2]);
    assert_eq!(node.get("/v1/locks/prod/web").await.ok()["held"], false);

    node.post("/v1/freezes/lift", r#"{"name":"prod/","reason":"INC-42"}"#).await.ok();
    for reason in ["backups", "another reason"] {
        assert_eq!(frozen(&node, plan(night, reason)).await["state"], "lifted");
    }
    assert_eq!(frozen(&node, plan("daily 22:00 to 07:00", "longer")).await["state"], "in-force");
    assert_eq!(frozen(&node, plan("daily 12:00 to 13:00", "noon")).await["state"], "waits");
    assert_eq!(listed().await["freezes"], json!([]));
}
