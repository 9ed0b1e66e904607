//! Responses after a force release: to the operator, to the former holder, and to clients that
//! inspect or acquire the lock during its lock-delay.

use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use super::Node;

const DAY: &str = r#"{"owner":"runner","ttl_ms":86400000}"#;

#[tokio::test(start_paused = true)]
async fn lock_delay_is_explained_and_can_be_shortened_by_operator() {
    let node = Node::new();
    node.post("/v1/locks/a", DAY).await.ok();
    let forced = node.delete("/v1/locks/a?all=true&reason=runner+died").await.ok();
    assert_eq!(forced["released"], json!([{"token": 1}]));
    assert_eq!(forced["why"]["cause"], "lock-delay");
    sleep(Duration::from_millis(1_500)).await;

    let text = "in lock-delay for 24 h more (force-released: runner died)";
    let inspected = node.get("/v1/locks/a").await.ok();
    assert_eq!((&inspected["held"], &inspected["why"]["text"]), (&json!(false), &json!(text)));
    let stale = node.get("/v1/locks/a?consistency=stale").await.ok();
    assert_eq!(stale["why"]["text"], text);
    let rejected = node.post("/v1/locks/a", DAY).await.expect_error(409, "lock-held");
    assert_eq!(rejected["why"]["text"], text);
    assert!(rejected["detail"].as_str().expect("a string").contains(text), "{rejected}");

    // Nothing changes without `lock_delay_ms`, or with a token that the lock never had.
    for target in ["all=true", "token=1", "token=2&lock_delay_ms=0"] {
        let same = node.delete(&format!("/v1/locks/a?{target}")).await.ok();
        assert_eq!((&same["released"], &same["why"]["text"]), (&json!([]), &json!(text)));
    }
    let shorter = node.delete("/v1/locks/a?all=true&lock_delay_ms=60000").await.ok();
    assert_eq!(shorter["why"]["reopens_in_ms"], 60_000);
    let waiting = node.post("/v1/locks/a", r#"{"owner":"b","ttl_ms":1000,"wait_ms":90000}"#);
    let opening = async {
        sleep(Duration::from_secs(1)).await;
        node.delete("/v1/locks/a?all=true&lock_delay_ms=0").await.ok()
    };
    let (granted, opened) = tokio::join!(waiting, opening);
    assert_eq!(granted.ok()["waited_ms"], 1_000, "the waiter is granted at once");
    assert_eq!((&opened["released"], &opened["why"]["cause"]), (&json!([]), &json!("held")));
}

#[tokio::test(start_paused = true)]
async fn force_release_of_old_token_does_not_affect_later_holder() {
    let node = Node::new();
    let open = |token: &serde_json::Value| format!("/v1/locks/a?token={token}&lock_delay_ms=0");
    let lost = r#"{"owner":"lost","ttl_ms":500,"lock_delay_ms":8000}"#;
    node.post("/v1/locks/a", lost).await.ok();
    sleep(Duration::from_secs(1)).await;
    let closed = node.get("/v1/locks/a").await.ok();
    assert_eq!(closed["why"]["cause"], "lock-delay");
    let opened = node.delete(&open(&closed["last_token"])).await.ok();
    assert_eq!((&opened["released"], &opened["why"]["cause"]), (&json!([]), &json!("free")));

    node.post("/v1/locks/a", lost).await.ok();
    sleep(Duration::from_secs(1)).await;
    let closed = node.get("/v1/locks/a").await.ok();
    // The lock-delay expires and another client acquires the lock before the operator acts.
    let next = r#"{"owner":"next","ttl_ms":60000,"wait_ms":9000}"#;
    let next = node.post("/v1/locks/a", next).await.ok();
    let late = node.delete(&open(&closed["last_token"])).await.ok();
    assert_eq!((&late["released"], &late["why"]["cause"]), (&json!([]), &json!("held")));
    assert_eq!(node.get("/v1/locks/a").await.ok()["holders"][0]["token"], next["token"]);
}

#[tokio::test(start_paused = true)]
async fn shortened_lock_delay_grants_waiter_at_new_deadline() {
    let node = Node::new();
    node.post("/v1/locks/a", DAY).await.ok();
    node.delete("/v1/locks/a?all=true").await.ok();
    node.delete("/v1/locks/a?all=true&lock_delay_ms=2000").await.ok();
    let body = r#"{"owner":"b","ttl_ms":1000,"wait_ms":9000}"#;
    assert_eq!(node.post("/v1/locks/a", body).await.ok()["waited_ms"], 2_000);
}

#[tokio::test(start_paused = true)]
async fn former_holder_receives_force_release_reason() {
    let node = Node::new();
    let (id, _) = node.acquire("/v1/locks/a").await;
    node.delete("/v1/locks/a?all=true&lock_delay_ms=0&reason=runner+died").await.ok();
    let lease = format!("/v1/leases/{id}");
    let responses = [
        node.post(&format!("{lease}/renew"), "").await,
        node.delete(&lease).await,
        node.get(&lease).await,
        node.send("PUT", "/v1/values/a", format!(r#"{{"lease_id":"{id}","value":"x"}}"#)).await,
    ];
    for response in responses {
        let gone = response.expect_error(410, "lease-gone");
        let detail = "the lease on `a` ended: it was force-released: runner died";
        assert_eq!((&gone["detail"], &gone["how"]), (&json!(detail), &json!("forced")));
        assert_eq!(gone["reason"], "runner died");
    }

    // The reason is optional.
    let (id, _) = node.acquire("/v1/locks/a").await;
    node.delete("/v1/locks/a?all=true").await.ok();
    let gone = node.delete(&format!("/v1/leases/{id}")).await.expect_error(410, "lease-gone");
    assert_eq!(gone["detail"], "the lease on `a` ended: it was force-released");
    assert_eq!(gone.get("reason"), None);
    assert_eq!(
        node.get("/v1/locks/a").await.ok()["why"]["text"],
        "in lock-delay for 30 s more (force-released)"
    );
}

#[tokio::test(start_paused = true)]
async fn lock_delay_after_expiry_reports_last_holder() {
    let node = Node::new();
    let body = r#"{"owner":"alice","ttl_ms":1000,"lock_delay_ms":90000}"#;
    node.post("/v1/locks/a", body).await.ok();
    sleep(Duration::from_millis(1_200)).await;
    let text = "in lock-delay for 1 min 30 s more (its last holder, alice, expired)";
    assert_eq!(node.get("/v1/locks/a").await.ok()["why"]["text"], text);
}

#[tokio::test(start_paused = true)]
async fn removed_waiter_receives_reason_also_on_retry() {
    let node = Node::new();
    node.post("/v1/locks/a", DAY).await.ok();
    let body = r#"{"owner":"b","ttl_ms":1000,"wait_ms":90000,
        "request_id":"5f0c1c1e-3b1a-4c55-9d6e-0a1b2c3d4e5f"}"#;
    let removal = async {
        sleep(Duration::from_secs(1)).await;
        let inspected = node.get("/v1/locks/a").await.ok();
        let id = inspected["waiter_ids"][0].as_str().expect("the waiter id is a string");
        node.delete(&format!("/v1/locks/a?waiter={id}&reason=stuck")).await.ok()
    };
    let (first, removed) = tokio::join!(node.post("/v1/locks/a", body), removal);
    assert_eq!(removed["released"], json!([{"token": null}]));
    assert_eq!(removed["why"]["cause"], "held");
    for response in [first, node.post("/v1/locks/a", body).await] {
        let problem = response.expect_error(410, "waiter-removed");
        assert_eq!((&problem["how"], &problem["reason"]), (&json!("forced"), &json!("stuck")));
    }
    assert_eq!(node.get("/v1/locks/a").await.ok()["queue_length"], 0);
}

#[tokio::test(start_paused = true)]
async fn waiter_id_is_stable_while_queue_moves() {
    let node = Node::new();
    node.post("/v1/locks/a", DAY).await.ok();
    for name in ["ann", "bob"] {
        let body = json!({"as": name, "ttl_ms": 60_000, "background": true});
        assert_eq!(node.post("/v1/locks/a", &body.to_string()).await.status, 202);
    }
    let ids = node.get("/v1/locks/a").await.ok()["waiter_ids"].clone();
    let path =
        format!("/v1/locks/a?waiter={}", ids[0].as_str().expect("the waiter id is a string"));
    assert_eq!(node.delete(&path).await.ok()["released"], json!([{"token": null}]));
    assert_eq!(node.delete(&path).await.ok()["released"], json!([]));
    assert_eq!(node.get("/v1/locks/a").await.ok()["waiter_ids"], json!([ids[1]]));
}

#[tokio::test(start_paused = true)]
async fn waiter_removal_rejects_malformed_id_and_other_targets() {
    let node = Node::new();
    for query in [
        "waiter=1",
        "waiter=%2B0000000000a",
        "waiter=00000000000a&all=true",
        "waiter=00000000000a&token=1",
        "waiter=00000000000a&lock_delay_ms=0",
    ] {
        node.delete(&format!("/v1/locks/a?{query}")).await.expect_error(400, "bad-request");
    }
}
