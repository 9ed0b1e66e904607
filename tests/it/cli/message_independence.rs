//! Tests that the CLI reads structured response fields and never parses a node's human-readable
//! messages, which may change in any release.

use std::process::Stdio;
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::time::timeout;

/// The human-readable message of the mock node. No release uses this wording.
const MESSAGE: &str = "the gate is shut for now";
const FREEZE: &str =
    "`prod/` by anna since Thu 2 Jan 2025 03:04 UTC, until it is lifted: \"migration\"";
const DEADLINE: Duration = Duration::from_mins(1);

fn freezes() -> Value {
    json!([{
        "name": "prod/", "owner": "anna", "reason": "migration", "token": 3,
        "since": "2025-01-02T03:04:05Z", "ends_in_ms": null, "except": [], "metadata": {},
    }])
}

fn holder() -> Value {
    json!({
        "owner": "ben", "mode": "exclusive", "token": 2, "since": "2026-01-02T03:00:00Z",
        "held_ms": 1, "remaining_ms": null, "in_session": false,
    })
}

fn why() -> Value {
    json!({ "cause": "held", "text": MESSAGE, "holders": [holder()], "ahead": 0 })
}

fn problem(kind: &str, status: u16) -> Value {
    json!({ "type": kind, "title": "No", "status": status, "detail": MESSAGE, "outcome": "not_done" })
}

/// Builds a command whose only endpoint is a mock node that sends the same response to every
/// request.
async fn command(status: u16, content_type: &'static str, body: String) -> Command {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind a port");
    let address = listener.local_addr().expect("read the address");
    let status = StatusCode::from_u16(status).expect("the status is valid");
    let response = (status, [(CONTENT_TYPE, content_type)], body);
    let node = Router::new().fallback(move |_request: String| async move { response });
    tokio::spawn(async move { axum::serve(listener, node).await });
    let mut command = Command::new(env!("CARGO_BIN_EXE_oarlock"));
    command.env("OARLOCK_ENDPOINTS", address.to_string()).env("TZ", "UTC").kill_on_drop(true);
    command
}

/// Runs a command against a mock node that returns `response`. Returns standard output and standard
/// error.
async fn printed(response: &Value, arguments: &[&str]) -> (String, String) {
    let status = response["status"].as_u64().map_or(200, |status| status as u16);
    let mut command = command(status, "application/json", response.to_string()).await;
    let output = command.args(arguments).output().await.expect("run oarlock");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (text(&output.stdout), text(&output.stderr))
}

/// Returns the first progress line that `oarlock acquire` logs for this `queued` event.
async fn progress_line(place: &Value) -> String {
    let event = format!("event: queued\ndata: {place}\n\n");
    let mut command = command(200, "text/event-stream", event).await;
    command.args(["acquire", "prod/web", "--wait", "5m"]).stderr(Stdio::piped());
    let mut child = command.spawn().expect("start oarlock");
    let mut lines = BufReader::new(child.stderr.take().expect("stderr is piped")).lines();
    let with_place = async {
        loop {
            let line = lines.next_line().await.expect("read the log").expect("the wait goes on");
            if line.contains("position 1") {
                return line;
            }
        }
    };
    timeout(DEADLINE, with_place).await.expect("the command logs its place")
}

#[tokio::test]
async fn frozen_error_uses_freezes_field() {
    let mut frozen = problem("frozen", 409);
    frozen["lock"] = "prod/web".into();
    frozen["holders"] = json!([holder()]);
    frozen["freezes"] = freezes();
    for arguments in [&["acquire", "prod/web"][..], &["run", "prod/web", "--", "true"]] {
        let (json, text) = printed(&frozen, &[&["--output", "json"], arguments].concat()).await;
        let expected = format!("prod/web is frozen: {FREEZE}; held by ben; add --override");
        assert!(text.contains(&expected), "{text}");
        let shown: Value = serde_json::from_str(&json).expect("a problem in JSON");
        assert_eq!(shown["freezes"], freezes());
    }
}

#[tokio::test]
async fn superseded_error_uses_build_field_or_full_message() {
    let arguments = ["acquire", "prod/web", "--build", "41"];
    let mut superseded = problem("superseded", 412);
    let (_, without_field) = printed(&superseded, &arguments).await;
    assert!(without_field.starts_with(&format!("oarlock: {MESSAGE}; ")), "{without_field}");
    superseded["newer_build"] = 42.into();
    let (_, text) = printed(&superseded, &arguments).await;
    assert!(text.contains("build 42 was granted") && text.contains("--override"), "{text}");
    assert!(text.contains("omit --build and --ci, or add --override REASON to reset"), "{text}");
}

#[tokio::test]
async fn wait_timeout_shows_full_reason() {
    let mut timed_out = problem("wait-timeout", 409);
    timed_out["lock"] = "prod/web".into();
    timed_out["holders"] = json!([holder()]);
    timed_out["why"] = why();
    let (_, text) = printed(&timed_out, &["acquire", "prod/web", "--wait", "1s"]).await;
    assert!(text.contains(&format!("timed out waiting for prod/web: {MESSAGE}")), "{text}");
    timed_out["freezes"] = freezes();
    let (_, text) = printed(&timed_out, &["acquire", "prod/web", "--wait", "1s"]).await;
    assert!(
        text.contains(&format!("waiting for prod/web: frozen: {FREEZE}; held by ben")),
        "{text}"
    );
}

#[tokio::test]
async fn overloaded_node_is_not_reported_as_unreachable() {
    let (_, text) = printed(&problem("overloaded", 503), &["list", "--timeout", "2s"]).await;
    assert!(text.contains(MESSAGE) && text.contains("try again later"), "{text}");
    assert!(!text.contains("no node could serve") && !text.contains("--endpoint"), "{text}");
}

#[tokio::test]
async fn not_upgraded_error_is_not_reported_as_overload_or_unreachable() {
    let (_, text) = printed(&problem("not-upgraded", 503), &["list", "--timeout", "2s"]).await;
    assert!(text.contains(MESSAGE) && text.contains("nodes are upgraded"), "{text}");
    assert!(!text.contains("try again later") && !text.contains("--endpoint"), "{text}");
}

#[tokio::test]
async fn inspect_shows_freeze_of_held_lock() {
    let mut lock = json!({
        "lock": "prod/web", "held": true, "holders": [holder()], "holder_count": 1, "waiters": [],
        "queue_length": 0, "last_token": 2, "token_ceiling": 9, "revision": 3, "why": why(),
    });
    let (held, _) = printed(&lock, &["inspect", "prod/web"]).await;
    assert!(held.contains("holder  ben") && !held.contains(MESSAGE), "{held}");
    lock["freezes"] = freezes();
    let (frozen, _) = printed(&lock, &["inspect", "prod/web"]).await;
    assert!(frozen.contains(FREEZE) && frozen.contains("holder  ben"), "{frozen}");
}

#[tokio::test]
async fn wait_progress_uses_holders_and_freezes() {
    let place = |freezes: Value| json!({ "lock": "prod/web", "lease_id": "0a", "position": 1, "why": why(), "freezes": freezes });
    let (held, frozen) = (place(json!([])), place(freezes()));
    let (held, frozen) = tokio::join!(progress_line(&held), progress_line(&frozen));
    assert!(held.ends_with("position 1; held by ben"), "{held}");
    assert!(frozen.ends_with(&format!("position 1; frozen: {FREEZE}; held by ben")), "{frozen}");
}
