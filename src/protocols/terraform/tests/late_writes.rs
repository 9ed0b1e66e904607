//! Tests of state writes whose client has disconnected.

use std::time::Duration;

use oarlock_service::request::Cancellation;
use oarlock_service::single_node::SingleNode;
use tokio::time::sleep;

use super::*;

const LOCKED: &str = "/terraform/prod/network?ID=one";

impl Node {
    async fn send_and_disconnect(&self, method: &str, path: &str, body: String) {
        let cancellation = Cancellation::default();
        cancellation.cancel();
        let request = HttpRequest::builder().method(method).uri(path);
        let request = request.body(body.into()).expect("the request is valid");
        self.0.handle(Ok(RequestContext::default().until(&cancellation)), request).await;
    }

    async fn stored(&self) -> String {
        self.send("GET", NAME, "").await.1
    }
}

fn state(serial: u64, content: &str) -> String {
    json!({ "version": 4, "serial": serial, "resources": content }).to_string()
}

/// Returns text that needs several chunks even after compression.
fn incompressible() -> String {
    (0..6_000_u32).map(|number| oarlock_crypto::sha256_hex(number.to_le_bytes())).collect()
}

#[tokio::test]
async fn late_write_under_held_lock_is_stored_unless_stored_state_is_newer() {
    // The state before the lock, the state written under it, the late write, and whether it is stored.
    let no_serial = |content: &str| json!({ "resources": content }).to_string();
    for (before_lock, under_lock, late, is_stored) in [
        (None, None, state(1, "late"), true),
        (Some(state(1, "a")), None, state(2, "late"), true),
        (Some(state(1, "a")), Some(state(2, "b")), state(3, "late"), true),
        (Some(state(1, &incompressible())), None, state(2, &incompressible()), true),
        (Some(state(5, "a")), None, state(4, "late"), false),
        (Some(state(1, "a")), Some(state(3, "b")), state(2, "late"), false),
        (None, Some(state(3, &incompressible())), state(2, &incompressible()), false),
        (None, Some(state(2, "b")), state(2, "late"), false),
        (Some(no_serial("a")), None, no_serial("late"), true),
        (None, Some(no_serial("b")), no_serial("late"), false),
    ] {
        let node = node();
        if let Some(state) = before_lock {
            assert_eq!(node.send("POST", NAME, state).await.0, 200);
        }
        assert_eq!(node.send("LOCK", NAME, info("one")).await.0, 200);
        if let Some(state) = under_lock {
            assert_eq!(node.send("POST", LOCKED, state).await.0, 200);
        }

        let expected = if is_stored { late.clone() } else { node.stored().await };
        node.send_and_disconnect("POST", LOCKED, late.clone()).await;
        assert!(node.stored().await == expected, "{late:.60}");
    }
}

#[tokio::test]
async fn concurrent_late_writes_leave_highest_serial() {
    for serials in [[2, 3], [3, 2]] {
        let node = node();
        assert_eq!(node.send("LOCK", NAME, info("one")).await.0, 200);
        let [first, second] =
            serials.map(|serial| node.send_and_disconnect("POST", LOCKED, state(serial, "late")));
        tokio::join!(first, second);
        assert_eq!(node.stored().await, state(3, "late"));
    }
}

/// The disconnect interrupts the commit of a large state. The second attempt then finds that state.
#[tokio::test(start_paused = true)]
async fn interrupted_write_that_is_stored_is_not_reported_as_rejected() {
    let late = state(1, &incompressible());
    for disconnect_ms in (50..1_000).step_by(100) {
        let replicator = SingleNode::new();
        let node = Node(Terraform::new(single_node::serve(&replicator)));
        assert_eq!(node.send("LOCK", NAME, info("one")).await.0, 200);
        replicator.delay_commits(Duration::from_millis(100));

        let cancellation = Cancellation::default();
        let request = HttpRequest::post(LOCKED).body(late.clone().into()).expect("it is valid");
        let write = node.0.handle(Ok(RequestContext::default().until(&cancellation)), request);
        let (response, ()) = tokio::join!(write, async {
            sleep(Duration::from_millis(disconnect_ms)).await;
            cancellation.cancel();
        });
        assert!(node.stored().await == late, "{disconnect_ms} ms");
        assert!(
            matches!(response.status().as_u16(), 200 | 504),
            "{disconnect_ms} ms: {response:?}"
        );
    }
}

#[tokio::test]
async fn late_write_without_held_lock_is_dropped() {
    let node = node();
    assert_eq!(node.send("POST", NAME, state(1, "a")).await.0, 200);
    for path in [NAME, LOCKED] {
        node.send_and_disconnect("POST", path, state(2, "late")).await;
        assert_eq!(node.stored().await, state(1, "a"));
    }
}

#[tokio::test]
async fn connected_client_can_push_older_state() {
    let node = node();
    assert_eq!(node.send("LOCK", NAME, info("one")).await.0, 200);
    for serial in [5, 2] {
        assert_eq!(node.send("POST", LOCKED, state(serial, "a")).await.0, 200);
    }
    assert_eq!(node.stored().await, state(2, "a"));
}
