//! Named holders over HTTP.

use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::Node;

const KEPT: &str = r#"{"as":"run 17","ttl_ms":900000}"#;
const WAITS: &str = r#"{"as":"run 17","ttl_ms":900000,"wait_ms":600000}"#;
const INSIDE: &str = r#"{"as":"run 17","inside":true,"ttl_ms":10000}"#;
const NAME: &str = r#"{"as":"run 17"}"#;
const OTHER: &str = r#"{"owner":"ben","ttl_ms":60000}"#;

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("no text: {value}"))
}

pub(super) async fn seconds(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

#[tokio::test(start_paused = true)]
async fn requests_with_same_holder_name_share_one_grant() {
    let node = Node::new();
    let first = node.post("/v1/locks/deploy", KEPT).await.ok();
    assert_eq!([&first["as"], &first["owner"], &first["metadata"]["oarlock.as"]], ["run 17"; 3]);
    let again = r#"{"as":"run 17","owner":"job 2","ttl_ms":172800000}"#;
    let retry = node.post("/v1/locks/deploy", again).await.ok();
    assert_eq!((&retry["lease_id"], &retry["token"]), (&first["lease_id"], &first["token"]));
    let rejected = node.post("/v1/locks/deploy", OTHER).await.expect_error(409, "lock-held");
    assert!(text(&rejected["detail"]).contains("held by run 17 (job 2)"), "{rejected}");

    let inside = node.post("/v1/locks/deploy", INSIDE).await.ok();
    assert_eq!(inside["token"], first["token"]);
    let holder = node.post("/v1/holders/renew", NAME).await.ok();
    assert_eq!(holder["ttl_ms"], 172_800_000);
    let leases = holder["leases"].as_array().expect("`leases` is an array");
    assert_eq!(
        (leases.len(), leases.iter().filter(|lease| lease["inside"] == true).count()),
        (2, 1)
    );
    assert_eq!(node.get("/v1/holders?as=run+17").await.ok(), holder);

    let released = json!([{ "lock": "deploy", "token": first["token"] }]);
    let response = node.post("/v1/holders/release", NAME).await.ok();
    assert_eq!(response, json!({ "as": "run 17", "released": released, "running": 1 }));
    assert_eq!(node.post("/v1/holders/release", NAME).await.ok()["released"], json!([]));
    node.post("/v1/holders/renew", NAME).await.expect_error(404, "holder-unknown");
    let closed = node.post("/v1/locks/deploy", OTHER).await.expect_error(409, "lock-held");
    assert_eq!(closed["why"]["cause"], "lock-delay", "{closed}");
    assert_ne!(closed["in_shortest_hold"], true, "no client has done the work");
    seconds(11).await;
    node.post("/v1/locks/deploy", OTHER).await.ok();
}

#[tokio::test(start_paused = true)]
async fn held_request_after_loss_reports_cause_and_new_holder() {
    let node = Node::new();
    let held = r#"{"as":"run 17","held":true}"#;
    assert_eq!(
        node.post("/v1/locks/a", held).await.expect_error(409, "not-held")["how"],
        Value::Null
    );
    node.post("/v1/locks/a", KEPT).await.ok();
    assert_eq!(node.post("/v1/locks/a", held).await.ok()["ttl_ms"], 900_000);
    seconds(901).await;
    node.post("/v1/locks/a", OTHER).await.ok();
    for (path, body) in [
        ("/v1/locks/a", held),
        ("/v1/locks", r#"{"as":"run 17","held":true,"locks":[{"name":"a"}]}"#),
        ("/v1/holders/renew", r#"{"as":"run 17","lock":"a"}"#),
    ] {
        let lost = node.post(path, body).await.expect_error(409, "not-held");
        assert_eq!([&lost["how"], &lost["holders"][0]["owner"]], ["expired", "ben"], "{lost}");
        assert!(text(&lost["detail"]).contains("held by ben"), "{lost}");
    }
    let dry = node.post("/v1/locks/a?dry_run=true", held).await.ok();
    assert_eq!(dry["obstacles"][0]["type"], "not-held", "{dry}");
}

#[tokio::test(start_paused = true)]
async fn holder_requests_share_queue_position_despite_one_disconnect() {
    let node = Node::new();
    let lease = node.post("/v1/locks/a", r#"{"owner":"ben","ttl_ms":null}"#).await.ok();
    let first = timeout(Duration::from_secs(2), node.post("/v1/locks/a", WAITS));
    let later = async || {
        seconds(1).await;
        node.post("/v1/locks/a", WAITS).await.ok()
    };
    let (disconnected, second, third, ()) = tokio::join!(first, later(), later(), async {
        seconds(60).await;
        let lock = node.get("/v1/locks/a").await.ok();
        assert_eq!(
            (&lock["queue_length"], &lock["waiters"][0]["attached"]),
            (&json!(1), &json!(true))
        );
        node.delete(&format!("/v1/leases/{}", text(&lease["lease_id"]))).await.ok();
    });
    assert!(disconnected.is_err());
    assert_eq!(second["lease_id"], third["lease_id"]);
    seconds(60).await;
    assert_eq!(node.get("/v1/locks/a").await.ok()["holders"][0]["token"], second["token"]);
}

#[tokio::test(start_paused = true)]
async fn duplicate_holder_request_sees_position_and_release_cancels_wait() {
    let node = Node::new();
    node.post("/v1/locks/a", OTHER).await.ok();
    let (first, ()) = tokio::join!(node.post("/v1/locks/a", WAITS), async {
        let request = Request::post("/v1/locks/a").header("accept", "text/event-stream");
        let mut events =
            node.api.handle(request.body(Body::from(WAITS)).expect("the request is valid")).await;
        let frame = events.frame().await.expect("a frame arrives").expect("the frame is intact");
        let event =
            String::from_utf8_lossy(frame.data_ref().expect("the frame has data")).into_owned();
        assert!(event.contains("event: queued") && event.contains(r#""position":1"#), "{event}");
        let released = node.post("/v1/holders/release", NAME).await.ok();
        assert_eq!(released["released"], json!([{ "lock": "a", "token": null }]));
    });
    assert_eq!(first.expect_error(410, "lease-gone")["how"], "released");
}

#[tokio::test(start_paused = true)]
async fn background_wait_needs_no_connection() {
    let node = Node::new();
    node.post("/v1/locks/a", OTHER).await.ok();
    let mut watch = node
        .api
        .handle(Request::get("/v1/watch").body(Body::empty()).expect("the request is valid"))
        .await;
    for (path, body) in [
        ("/v1/locks/a", r#"{"as":"anna","ttl_ms":null,"background":true}"#),
        ("/v1/locks", r#"{"as":"anna","ttl_ms":null,"background":true,"locks":[{"name":"a"}]}"#),
    ] {
        let queued = node.post(path, body).await;
        assert_eq!(queued.status, 202, "{}", queued.text);
        assert_eq!(
            queued.json(),
            json!({ "queued": true, "lock": "a", "position": 1, "as": "anna" })
        );
    }
    let waiting = node.get("/v1/holders?as=anna").await.ok();
    assert_eq!(waiting["waiting"], json!([{ "lock": "a", "position": 1 }]));
    seconds(600).await;
    assert_eq!(node.get("/v1/locks/a").await.ok()["holders"][0]["owner"], "anna");
    loop {
        let frame = watch.frame().await.expect("a frame arrives").expect("the frame is intact");
        let event =
            String::from_utf8_lossy(frame.data_ref().expect("the frame has data")).into_owned();
        if event.contains("event: granted") {
            assert!(event.contains(r#""how":"background""#), "{event}");
            break;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn take_over_waits_for_former_lease_to_expire() {
    let node = Node::new();
    let former = node.post("/v1/locks/a", OTHER).await.ok();
    let renew = format!("/v1/leases/{}/renew", text(&former["lease_id"]));
    let impatient = r#"{"as":"anna","ttl_ms":null,"take_over":"outage"}"#;
    let rejected = node.post("/v1/locks/a", impatient).await.expect_error(409, "lock-held");
    assert_eq!(rejected["take_over_in_ms"], 60_000);
    assert_eq!(rejected["why"]["cause"], "held", "{rejected}");
    node.post(&renew, "").await.ok();
    let patient = r#"{"as":"anna","ttl_ms":null,"take_over":"outage","wait_ms":600000}"#;
    assert_eq!(node.post("/v1/locks/a", patient).await.ok()["waited_ms"], 60_000);
    let gone = node.post(&renew, "").await.expect_error(410, "lease-gone");
    assert!(text(&gone["detail"]).ends_with("outage"), "{gone}");

    let now = r#"{"owner":"cara","ttl_ms":5000,"take_over":"anna left","now":true}"#;
    assert_eq!(node.post("/v1/locks/a?dry_run=true", now).await.ok()["would_get"], true);
    node.post("/v1/locks/a", now).await.ok();
    let lost = node
        .post("/v1/locks/a", r#"{"as":"anna","held":true}"#)
        .await
        .expect_error(409, "not-held");
    assert_eq!(lost["how"], "forced");
    assert!(text(&lost["detail"]).contains("anna left"), "{lost}");
}

#[tokio::test(start_paused = true)]
async fn hand_over_to_named_holder_creates_persistent_lease() {
    let node = Node::new();
    let (lease, token) = node.acquire("/v1/locks/a").await;
    let path = format!("/v1/leases/{lease}/hand-over");
    node.post(&path, r#"{"as":"run 17","ttl_ms":5000,"inside":true}"#)
        .await
        .expect_error(400, "bad-request");
    let kept = node.post(&path, KEPT).await.ok();
    assert_eq!((&kept["as"], &kept["token"]), (&json!("run 17"), &json!(token + 1)));
    assert_eq!(node.post("/v1/locks/a", KEPT).await.ok()["lease_id"], kept["lease_id"]);
}

#[tokio::test(start_paused = true)]
async fn named_holder_cannot_wait_for_its_own_shared_lock() {
    let node = Node::new();
    node.post("/v1/locks/a", r#"{"as":"run 17","ttl_ms":5000,"mode":"shared"}"#).await.ok();
    node.post("/v1/locks/a", WAITS).await.expect_error(409, "held-in-other-mode");
}

#[tokio::test(start_paused = true)]
async fn client_cannot_forge_holder_metadata() {
    let node = Node::new();
    let forged = r#"{"owner":"ben","ttl_ms":5000,"metadata":{"oarlock.as":"anna","oarlock.background":"true"}}"#;
    assert_eq!(node.post("/v1/locks/a", forged).await.ok()["metadata"], json!({}));
}

#[tokio::test(start_paused = true)]
async fn invalid_holder_request_error_specifies_fields() {
    let node = Node::new();
    let session = "0123456789abcdef0123456789abcdef";
    for (body, words) in [
        (json!({ "as": "", "ttl_ms": 5000 }), "`as`"),
        (json!({ "as": "x".repeat(257), "ttl_ms": 5000 }), "`as`"),
        (json!({ "as": "a\nb", "ttl_ms": 5000 }), "`as`"),
        (json!({ "as": "a", "inherited": true }), "`inherited` requires `inside`"),
        (json!({ "as": "a", "enclosing": [] }), "`enclosing` requires `inherited`"),
        (json!({ "as": "a", "inside": true, "ttl_scope": "lock" }), "`ttl_scope`"),
        (json!({ "as": "a", "once": { "period_ms": 1000 } }), "`once`"),
        (json!({ "owner": "a", "ttl_ms": 5000, "once": { "period_ms": 0 } }), "period_ms"),
        (json!({ "as": "a", "ttl_ms": 367 * 86_400_000_u64 }), "ttl_ms"),
        (json!({ "as": "a", "session_id": session }), "`as` and `session_id`"),
        (json!({ "as": "a", "ttl_ms": null, "inside": true }), "`inside` requires a number"),
        (json!({ "as": "a", "ttl_ms": 5000, "inside": true, "background": true }), "`inside`"),
        (json!({ "as": "a", "ttl_ms": 5000, "wait_ms": 1, "background": true }), "`wait_ms`"),
        (json!({ "as": "a", "held": true, "take_over": "why" }), "`held`"),
        (json!({ "as": "a", "ttl_ms": 5000, "metadata": { "k": "x".repeat(4095) } }), "too large"),
        (json!({ "owner": "a", "ttl_ms": 5000, "held": true }), "`held` requires a holder name"),
        (json!({ "owner": "a", "ttl_ms": 5000, "now": true }), "`now` requires a reason"),
        (json!({ "owner": "a", "ttl_ms": 5000, "take_over": "" }), "`take_over`"),
    ] {
        let rejected =
            node.post("/v1/locks/a", &body.to_string()).await.expect_error(400, "bad-request");
        assert!(text(&rejected["detail"]).contains(words), "{words}: {rejected}");
    }
    let two =
        r#"{"owner":"a","ttl_ms":5000,"take_over":"why","locks":[{"name":"a"},{"name":"b"}]}"#;
    node.post("/v1/locks", two).await.expect_error(400, "bad-request");
    node.get("/v1/holders").await.expect_error(400, "bad-request");
    let both = r#"{"as":"a","lock":"a","freeze":"a"}"#;
    node.post("/v1/holders/release", both).await.expect_error(400, "bad-request");
    assert_eq!(node.get("/v1/locks").await.ok()["locks"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn inherited_name_joins_enclosing_command_but_not_parallel_one() {
    let node = Node::new();
    let mut job = json!({ "as": "run 17", "inside": true, "inherited": true, "ttl_ms": 5000 });
    let outer = node.post("/v1/locks/a", &job.to_string()).await.ok();
    node.post("/v1/locks/a", &job.to_string()).await.expect_error(409, "lock-held");
    let dry = node.post("/v1/locks/a?dry_run=true", &job.to_string()).await.ok();
    assert_eq!(dry["obstacles"][0]["type"], "held", "{dry}");
    job["enclosing"] = json!([outer["lease_id"]]);
    assert_eq!(node.post("/v1/locks/a", &job.to_string()).await.ok()["token"], outer["token"]);
}

#[tokio::test(start_paused = true)]
async fn default_and_scoped_ttl_leave_freeze_of_holder_without_end() {
    let node = Node::new();
    node.post("/v1/freezes", r#"{"name":"prod/","as":"run 17","for_ms":null}"#).await.ok();
    assert_eq!(node.post("/v1/locks/a", NAME).await.ok()["ttl_ms"], 900_000);
    node.post("/v1/locks/b", r#"{"as":"run 17","ttl_ms":1000,"ttl_scope":"lock"}"#).await.ok();
    seconds(899).await;
    node.post("/v1/locks/a", OTHER).await.expect_error(409, "lock-held");
    seconds(2).await;
    node.post("/v1/locks/a", OTHER).await.ok();
    node.post("/v1/locks/prod/web", OTHER).await.expect_error(409, "frozen");
}

#[tokio::test(start_paused = true)]
async fn each_waiter_of_holder_times_out_after_its_own_wait() {
    let node = Node::new();
    node.post("/v1/locks/a", OTHER).await.ok();
    let brief = async |after_s| {
        seconds(after_s).await;
        let began = tokio::time::Instant::now();
        let body = r#"{"as":"run 17","wait_ms":3000}"#;
        node.post("/v1/locks/a", body).await.expect_error(409, "wait-timeout");
        began.elapsed().as_secs()
    };
    let (before, after, patient) = tokio::join!(brief(0), brief(2), async {
        seconds(1).await;
        node.post("/v1/locks/a", WAITS).await
    });
    assert_eq!((before, after), (3, 3));
    patient.ok();
}

#[tokio::test(start_paused = true)]
async fn wait_of_several_hours_is_one_request() {
    let node = Node::new();
    node.post("/v1/locks/a", r#"{"owner":"ben","ttl_ms":7200000}"#).await.ok();
    let patient = r#"{"owner":"anna","ttl_ms":5000,"wait_ms":86400000}"#;
    assert_eq!(node.post("/v1/locks/a", patient).await.ok()["waited_ms"], 7_200_000);
}

#[tokio::test(start_paused = true)]
async fn retried_release_by_name_spares_lock_of_next_job() {
    let node = Node::new();
    node.post("/v1/locks/a", KEPT).await.ok();
    let release = r#"{"as":"run 17","request_id":"0f8fad5b-d9cb-469f-a165-70867728950e"}"#;
    let first = node.post("/v1/holders/release", release).await.ok();
    node.post("/v1/locks/a", KEPT).await.ok();
    assert_eq!(node.post("/v1/holders/release", release).await.ok(), first);
    node.post("/v1/locks/a", OTHER).await.expect_error(409, "lock-held");
}

#[tokio::test(start_paused = true)]
async fn lost_command_is_reported_as_lock_delay_despite_minimum_hold() {
    let node = Node::new();
    node.post("/v1/locks/a", r#"{"as":"run 17","min_hold_ms":90000}"#).await.ok();
    let job = r#"{"as":"run 17","inside":true,"ttl_ms":1000,"lock_delay_ms":60000}"#;
    node.post("/v1/locks/a", job).await.ok();
    seconds(2).await;
    node.post("/v1/holders/release", NAME).await.ok();
    let lock = node.get("/v1/locks/a").await.ok();
    assert_eq!(lock["in_shortest_hold"], Value::Null, "{lock}");
    assert!(lock["lock_delay_ms"].as_u64() >= Some(59_000), "{lock}");
}

#[tokio::test(start_paused = true)]
async fn watch_reports_holder_name_edits_and_lost_commands() {
    let node = Node::new();
    let request = Request::get("/v1/watch").body(Body::empty()).expect("the request is valid");
    let mut watch = node.api.handle(request).await;
    node.post("/v1/locks/a", r#"{"as":"run 17","owner":"runner"}"#).await.ok();
    let edit = r#"{"as":"run 17","max_hold_ms":60000,"metadata":{"reason":"demo"}}"#;
    node.post("/v1/locks/a", edit).await.ok();
    node.post("/v1/locks/a", INSIDE).await.ok();
    let mut events: Vec<Value> = Vec::new();
    while events.len() < 3 {
        let frame = watch.frame().await.expect("a frame arrives").expect("the frame is intact");
        let lines =
            String::from_utf8_lossy(frame.data_ref().expect("the frame has data")).into_owned();
        let data = lines.lines().filter_map(|line| line.strip_prefix("data: "));
        events.extend(data.map(|json| serde_json::from_str::<Value>(json).expect("valid JSON")));
    }
    let kinds: Vec<&str> = events.iter().map(|event| text(&event["type"])).collect();
    assert_eq!(kinds, ["granted", "changed", "command-expired"]);
    assert!(events.iter().all(|event| event["as"] == "run 17"), "{events:?}");
    assert_eq!((&events[1]["reason"], &events[1]["ends_in_ms"]), (&json!("demo"), &json!(60_000)));
}

#[tokio::test(start_paused = true)]
async fn history_can_be_limited_to_one_holder() {
    let node = Node::new();
    node.post("/v1/locks/a", KEPT).await.ok();
    node.post("/v1/holders/release", NAME).await.ok();
    node.post("/v1/locks/a", OTHER).await.ok();
    let grants = node.get("/v1/history/a?as=run+17").await.ok()["grants"].clone();
    assert_eq!((&grants[0]["owner"], &grants[1]), (&json!("run 17"), &Value::Null));
}
