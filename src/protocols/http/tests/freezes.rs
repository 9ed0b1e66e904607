//! Freezes, build numbers and the other acquire options.

use serde_json::json;

use super::Node;

const CI: &str = r#"{"owner":"ci","ttl_ms":60000}"#;

#[tokio::test(start_paused = true)]
async fn frozen_error_reports_owner_reason_and_expiry() {
    let node = Node::new();
    node.post("/v1/locks/prod/api", r#"{"owner":"build 41","ttl_ms":60000}"#).await.ok();
    let freeze = r#"{"name":"prod/","owner":"anna","reason":"migration","for_ms":7200000}"#;
    let frozen = node.post("/v1/freezes", freeze).await.ok();
    assert_eq!(frozen["ends_in_ms"], 7_200_000);
    assert_eq!(frozen["running"][0]["lock"], "prod/api");
    assert_eq!(frozen["running"][0]["holder"]["owner"], "build 41");

    let rejected = node.post("/v1/locks/prod/web", CI).await.expect_error(409, "frozen");
    assert_eq!(rejected["freezes"][0]["reason"], "migration");
    let detail = rejected["detail"].as_str().expect("`detail` is a string");
    assert!(detail.contains("`prod/` by anna") && detail.contains("\"migration\""), "{detail}");
    let held = node.post("/v1/locks/prod/api", CI).await.expect_error(409, "frozen");
    let detail = held["detail"].as_str().expect("`detail` is a string");
    assert!(detail.contains("still held by build 41"), "{detail}");
    let inspected = node.get("/v1/locks/prod/web").await.ok();
    assert_eq!(inspected["freezes"][0]["name"], "prod/");
    assert!(
        inspected["why"]["text"].as_str().expect("`text` is a string").starts_with("frozen: "),
        "{inspected}"
    );
    assert_eq!(node.get("/v1/freezes?lock=prod/web").await.ok()["freezes"], inspected["freezes"]);
    assert_eq!(node.get("/v1/freezes?prefix=stage/").await.ok()["freezes"], json!([]));
    let held = node.get("/v1/locks").await.ok();
    assert_eq!(held["locks"].as_array().map(Vec::len), Some(1), "a freeze is no lock: {held}");

    let lease = frozen["lease_id"].as_str().expect("`lease_id` is a string");
    let under = format!(r#"{{"owner":"anna","ttl_ms":60000,"under":"{lease}"}}"#);
    node.post("/v1/locks/prod/web", &under).await.ok();
    let urgent = r#"{"owner":"ben","ttl_ms":60000,"override":"INC-42"}"#;
    node.post("/v1/locks/prod/mail", urgent).await.ok();
    let lift = r#"{"name":"prod/","reason":"it is done"}"#;
    assert_eq!(node.post("/v1/freezes/lift", lift).await.ok()["lifted"], 1);
    node.post("/v1/locks/prod/shop", CI).await.ok();
}

#[tokio::test(start_paused = true)]
async fn waiter_is_granted_when_freeze_expires() {
    let node = Node::new();
    let freeze = r#"{"name":"/","owner":"anna","for_ms":5000,"except":["status"]}"#;
    node.post("/v1/freezes", freeze).await.ok();
    node.post("/v1/locks/status", CI).await.ok();
    let brief = r#"{"owner":"ci","ttl_ms":60000,"wait_ms":1000}"#;
    let timed_out = node.post("/v1/locks/prod/web", brief).await.expect_error(409, "wait-timeout");
    assert_eq!(timed_out["freezes"][0]["owner"], "anna");
    let waits = r#"{"owner":"ci","ttl_ms":60000,"wait_ms":60000}"#;
    assert_eq!(node.post("/v1/locks/prod/web", waits).await.ok()["waited_ms"], 4_000);
}

#[tokio::test(start_paused = true)]
async fn older_build_is_rejected_as_superseded() {
    let node = Node::new();
    let build = |number: u64, wait_ms: u64| {
        format!(r#"{{"owner":"ci","ttl_ms":60000,"build":{number},"wait_ms":{wait_ms}}}"#)
    };
    let held = node.post("/v1/locks/web", &build(10, 0)).await.ok();
    let (older, newer) = (build(11, 60_000), build(12, 60_000));
    let older = node.post("/v1/locks/web", &older);
    let newer = async {
        tokio::task::yield_now().await;
        let (newer, ()) = tokio::join!(node.post("/v1/locks/web", &newer), async {
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            assert_eq!(node.get("/v1/locks/web").await.ok()["waiting_build"], 12);
            let lease = held["lease_id"].as_str().expect("`lease_id` is a string");
            node.delete(&format!("/v1/leases/{lease}")).await.ok();
        });
        newer.ok()
    };
    let (older, newer) = tokio::join!(older, newer);
    let older = older.expect_error(412, "superseded");
    assert_eq!(older["how"], "superseded");
    assert_eq!(older["newer_build"], 12);
    assert_eq!(newer["owner"], "ci");
    let late = node.post("/v1/locks/web", &build(11, 0)).await.expect_error(412, "superseded");
    assert_eq!(late["newer_build"], 12);
    assert_eq!(node.get("/v1/locks/web").await.ok()["newest_build"], 12);
    let history = node.get("/v1/history/web").await.ok();
    assert_eq!(history["grants"][0]["metadata"]["oarlock.build"], "12");
    assert_eq!(history["grants"][1]["metadata"]["oarlock.build"], "10");
}

#[tokio::test(start_paused = true)]
async fn expired_lease_error_distinguishes_ttl_from_max_hold() {
    let node = Node::new();
    for (lock, terms, reason) in [
        ("a", r#""ttl_ms":60000,"max_hold_ms":2000"#, "it reached its maximum hold time"),
        ("b", r#""ttl_ms":2000,"max_hold_ms":60000"#, "it was not renewed within its TTL"),
    ] {
        let lease = node
            .post(&format!("/v1/locks/{lock}"), &format!(r#"{{"owner":"ci",{terms}}}"#))
            .await
            .ok();
        tokio::time::sleep(std::time::Duration::from_secs(3)).await;
        let renew = format!("/v1/leases/{}/renew", lease["lease_id"].as_str().expect("a string"));
        let gone = node.post(&renew, "").await.expect_error(410, "lease-gone");
        assert!(gone["detail"].as_str().expect("`detail` is a string").ends_with(reason), "{gone}");
    }
}

#[tokio::test(start_paused = true)]
async fn minimum_hold_is_not_reported_as_loss() {
    let node = Node::new();
    let lease =
        node.post("/v1/locks/a", r#"{"owner":"ci","ttl_ms":60000,"min_hold_ms":30000}"#).await.ok();
    node.delete(&format!("/v1/leases/{}", lease["lease_id"].as_str().expect("a string")))
        .await
        .ok();
    let text = "in its minimum hold time for 30 s more";
    assert_eq!(node.get("/v1/locks/a").await.ok()["why"]["text"], text);
    assert_eq!(node.post("/v1/locks/a?dry_run=true", CI).await.ok()["obstacles"][0]["text"], text);
}

#[tokio::test(start_paused = true)]
async fn any_acquire_grants_one_free_lock() {
    let node = Node::new();
    node.post("/v1/locks/pixel", CI).await.ok();
    let any =
        r#"{"locks":[{"name":"pixel"},{"name":"nexus"}],"owner":"ci","ttl_ms":60000,"any":true}"#;
    let taken = node.post("/v1/locks", any).await.ok();
    assert_eq!(taken["leases"].as_array().map(Vec::len), Some(1));
    assert_eq!(taken["leases"][0]["lock"], "nexus");
    assert_eq!(node.post("/v1/locks", any).await.expect_error(409, "lock-held")["lock"], "pixel");
}

#[tokio::test(start_paused = true)]
async fn any_acquire_with_count_grants_atomically() {
    let node = Node::new();
    let short = r#"{"owner":"ci","ttl_ms":1000}"#;
    node.post("/v1/locks/a", CI).await.ok();
    node.post("/v1/locks/c", short).await.ok();
    let pool = |fields: &str| {
        let locks = r#"[{"name":"a"},{"name":"b"},{"name":"c"}]"#;
        format!(r#"{{"locks":{locks},"owner":"ci","ttl_ms":60000,{fields}}}"#)
    };
    for wrong in [r#""count":2"#, r#""any":true,"count":0"#, r#""any":true,"count":4"#] {
        let rejected = node.post("/v1/locks", &pool(wrong)).await.expect_error(400, "bad-request");
        assert!(
            rejected["detail"].as_str().is_some_and(|detail| detail.contains("`count`")),
            "{rejected}"
        );
    }
    node.post("/v1/locks", &pool(r#""any":true,"count":2"#)).await.expect_error(409, "lock-held");
    let taken = node.post("/v1/locks", &pool(r#""any":true,"count":2,"wait_ms":5000"#)).await.ok();
    let leases = taken["leases"].as_array().expect("`leases` is an array");
    assert_eq!(leases.iter().map(|lease| &lease["lock"]).collect::<Vec<_>>(), ["b", "c"]);
}

#[tokio::test]
async fn invalid_acquire_option_error_specifies_field() {
    let node = Node::new();
    let one = |field: &str| format!(r#"{{"owner":"ci","ttl_ms":60000,{field}}}"#);
    for (field, named) in [
        (r#""build":"seven""#, "`build`"),
        (r#""build":-1"#, "`build`"),
        (r#""priority":10"#, "priority"),
        (r#""max_hold_ms":5"#, "max_hold_ms"),
        (r#""under":"x""#, "lease ID"),
        (r#""override":"""#, "`override`"),
        (r#""build":1,"build":2"#, "`build`"),
        (r#""bild":1"#, "`bild`"),
    ] {
        let rejected = node.post("/v1/locks/a", &one(field)).await.expect_error(400, "bad-request");
        let detail = rejected["detail"].as_str().expect("`detail` is a string");
        assert!(detail.contains(named), "{field}: {detail}");
    }
    for (body, named) in [
        (r#"{"name":"a/","owner":"x"}"#, "`for_ms`"),
        (r#"{"name":"a/","owner":"x","for_ms":1}"#, "`for_ms`"),
        (r#"{"owner":"x","for_ms":null}"#, "`name`"),
        (r#"{"name":"a/","for_ms":null}"#, "`owner`"),
    ] {
        let rejected = node.post("/v1/freezes", body).await.expect_error(400, "bad-request");
        assert!(
            rejected["detail"].as_str().expect("`detail` is a string").contains(named),
            "{body}: {rejected}"
        );
    }
    node.post("/v1/freezes", r#"{"name":"a//","owner":"x","for_ms":null}"#)
        .await
        .expect_error(400, "bad-name");
    let any =
        r#"{"locks":[{"name":"a"},{"name":"b"}],"owner":"ci","ttl_ms":60000,"any":true,"build":3}"#;
    node.post("/v1/locks", any).await.expect_error(400, "bad-request");
}
