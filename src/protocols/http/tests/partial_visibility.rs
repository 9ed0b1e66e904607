//! Responses to callers whose permissions cover only some prefixes.

use std::time::Duration;

use axum::http::Method;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::Node;

fn names(page: &Value) -> Vec<&str> {
    page["locks"]
        .as_array()
        .expect("`locks` is an array")
        .iter()
        .filter_map(|lock| lock["lock"].as_str())
        .collect()
}

async fn get(node: &Node, path: &str, token: &str) -> Value {
    let (status, response) = node.send_json("GET", path, Value::Null, token).await;
    assert_eq!(status, 200, "{path}: {response}");
    response
}

/// Creates a node with locks under four prefixes. Also returns the administrator's token, and a
/// token that may inspect two of the prefixes.
async fn node() -> (Node, String, String) {
    let node = Node::new();
    let admin = node.enable_auth().await;
    let (few, _) = node.token(&admin, &["inspect:dev/", "inspect:stage/"], json!({})).await;
    for lock in ["dev/a", "dev/b", "prod/hidden", "stage/a", "test/hidden"] {
        let body = json!({ "owner": "ci", "ttl_ms": null });
        assert_eq!(node.send_json("POST", &format!("/v1/locks/{lock}"), body, &admin).await.0, 200);
    }
    (node, admin, few)
}

#[tokio::test(start_paused = true)]
async fn lists_are_filtered_by_permission_and_report_their_scope() {
    let (node, admin, few) = node().await;
    let all = get(&node, "/v1/locks", &admin).await;
    assert_eq!((names(&all).len(), &all["only"]), (5, &Value::Null));
    for stale in ["", "&consistency=stale"] {
        let (mut seen, mut cursor) = (Vec::new(), String::new());
        for _ in 0..4 {
            let page = get(&node, &format!("/v1/locks?limit=1{stale}{cursor}"), &few).await;
            assert_eq!(page["only"], json!(["dev/", "stage/"]));
            seen.extend(names(&page).into_iter().map(str::to_owned));
            let Some(next) = page["cursor"].as_str() else { break };
            cursor = format!("&cursor={next}");
        }
        assert_eq!(seen, ["dev/a", "dev/b", "stage/a"]);
    }
    for lock in ["stage/a", "dev/b", "prod/hidden", "dev/a"] {
        let path = format!("/v1/locks/{lock}?all=true&reason=done");
        assert_eq!(node.send_json("DELETE", &path, Value::Null, &admin).await.0, 200);
        sleep(Duration::from_secs(1)).await;
    }
    let past = get(&node, "/v1/history?prefix=", &few).await;
    let ended: Vec<_> =
        past["grants"].as_array().expect("an array").iter().map(|grant| &grant["lock"]).collect();
    assert_eq!(ended, ["dev/a", "dev/b", "stage/a"], "the newest end first");
    assert_eq!(past["only"], json!(["dev/", "stage/"]));
    let (status, rejected) =
        node.send_json("GET", "/v1/locks?prefix=prod/", Value::Null, &few).await;
    assert_eq!((status, rejected["type"].as_str()), (403, Some("forbidden")));
}

#[tokio::test(start_paused = true)]
async fn name_covers_whole_segments_in_every_view() {
    let (node, admin, _) = node().await;
    let (team, _) = node.token(&admin, &["acquire:team1,inspect:team1"], json!({})).await;
    let body = json!({ "owner": "ci", "ttl_ms": null });
    // `-` and `.` sort between the name and the names below it.
    for lock in ["team1", "team1-hidden", "team1.hidden/a", "team1/db", "team10/hidden"] {
        let path = format!("/v1/locks/{lock}");
        let expected = if lock.contains("hidden") { 403 } else { 200 };
        assert_eq!(node.send_json("POST", &path, body.clone(), &team).await.0, expected, "{lock}");
        node.send_json("POST", &path, body.clone(), &admin).await;
    }

    for prefix in ["", "team", "team1"] {
        let first = get(&node, &format!("/v1/locks?prefix={prefix}&limit=1"), &team).await;
        let cursor = first["cursor"].as_str().expect("a page follows");
        let rest = get(&node, &format!("/v1/locks?prefix={prefix}&cursor={cursor}"), &team).await;
        assert_eq!([names(&first), names(&rest)], [["team1"], ["team1/db"]], "{prefix}");

        let overview =
            get(&node, &format!("/v1/overview?prefix={prefix}"), &team).await.to_string();
        assert!(overview.contains("team1/db") && !overview.contains("hidden"), "{overview}");
    }

    let watch = node.open(&Method::GET, "/v1/watch?prefix=team1&from_revision=1", "", Some(&team));
    let mut watch = watch.await.into_body();
    let mut events = String::new();
    while let Ok(frame) = timeout(Duration::from_secs(1), watch.frame()).await {
        let frame = frame.expect("the stream continues").expect("a frame arrives");
        events.push_str(&String::from_utf8_lossy(frame.data_ref().expect("the frame has data")));
    }
    assert!(events.contains("team1/db") && !events.contains("hidden"), "{events}");
}

#[tokio::test(start_paused = true)]
async fn name_is_stored_as_prefix_while_cluster_can_be_rolled_back() {
    let node = Node::new();
    node.solo.pin_level(9);
    let admin = node.enable_auth().await;
    let request = json!({ "name": "ci", "rights": ["acquire:team1"] });
    let (_, created) = node.send_json("POST", "/v1/tokens", request, &admin).await;
    assert_eq!(created["rights"], json!(["acquire:team1*"]), "{created}");
    assert!(created["warnings"].to_string().contains("feature level 10"), "{created}");
}

#[tokio::test(start_paused = true)]
async fn watch_announces_its_scope_and_omits_hidden_locks() {
    let (node, admin, few) = node().await;
    let watch = node.open(&Method::GET, "/v1/watch?from_revision=1", "", Some(&few)).await;
    assert_eq!(watch.status(), 200);
    let (_, all) = node.send_json("GET", "/v1/tokens", Value::Null, &admin).await;
    let tokens = all["tokens"].as_array().expect("`tokens` is an array");
    let id =
        tokens.iter().find(|token| token["rights"] == json!(["inspect:dev/", "inspect:stage/"]));
    let id = id.and_then(|token| token["token_id"].as_str()).expect("the token has an ID");
    let revoke = async {
        sleep(Duration::from_secs(1)).await;
        node.send_json("DELETE", &format!("/v1/tokens/{id}"), Value::Null, &admin).await
    };
    let (received, _) = tokio::join!(watch.into_body().collect(), revoke);
    let received =
        String::from_utf8(received.expect("the stream ends in time").to_bytes().to_vec())
            .expect("the text is UTF-8");
    assert!(
        received.starts_with("event: only\ndata: {\"only\":[\"dev/\",\"stage/\"]}"),
        "{received}"
    );
    assert!(received.contains("stage/a") && !received.contains("hidden"), "{received}");
}

#[tokio::test(start_paused = true)]
async fn freeze_responses_report_their_scope_and_omit_hidden_names() {
    let (node, admin, few) = node().await;
    let (team, _) = node.token(&admin, &["acquire:team/"], json!({})).await;
    let quiet = get(&node, "/v1/freezes?consistency=stale", &few).await;
    assert_eq!((&quiet["freezes"], &quiet["only"]), (&json!([]), &json!(["dev/", "stage/"])));
    assert_eq!(get(&node, "/v1/freezes", &admin).await["only"], Value::Null);
    let freeze =
        json!({ "name": "/", "owner": "op", "for_ms": null, "except": ["secret/", "team/a"] });
    assert_eq!(node.send_json("POST", "/v1/freezes", freeze, &admin).await.0, 200);
    let weekly = json!({ "name": "/", "owner": "op", "except": ["secret/"], "every": "sat 00:00 to 24:00", "zone": "UTC" });
    assert_eq!(node.send_json("POST", "/v1/freezes", weekly, &admin).await.0, 200);
    // The permission covers names that start with `team/`, but not the lock `team`.
    for hidden in ["lock=dev/a", "prefix=dev/", "lock=team"] {
        let path = format!("/v1/freezes?{hidden}");
        assert_eq!(node.send_json("GET", &path, Value::Null, &team).await.0, 403, "{path}");
    }
    let listed = get(&node, "/v1/freezes", &team).await;
    assert_eq!(listed["freezes"][0]["except"], json!(["team/a"]));
    let acquire = json!({ "owner": "me", "ttl_ms": 1000 });
    for path in ["/v1/locks/team/b", "/v1/locks/team/b?dry_run=true"] {
        let (_, rejected) = node.send_json("POST", path, acquire.clone(), &team).await;
        let texts = format!("{listed}{rejected}");
        assert!(texts.contains("frozen") && !texts.contains("secret"), "{texts}");
    }
}

#[tokio::test(start_paused = true)]
async fn freeze_history_lists_only_visible_exceptions() {
    let (node, admin, few) = node().await;
    let except = json!(["dev/a", "secret/", "stage/"]);
    let freeze = json!({ "name": "/", "owner": "op", "for_ms": null, "except": except });
    let (_, frozen) = node.send_json("POST", "/v1/freezes", freeze, &admin).await;
    let thaw = format!("/v1/leases/{}", frozen["lease_id"].as_str().expect("a string"));
    assert_eq!(node.send_json("DELETE", &thaw, Value::Null, &admin).await.0, 200);
    let token = frozen["token"].to_string();
    let all = get(&node, "/v1/history?prefix=", &admin).await;
    assert_eq!(all["except"], json!({ &token: except }));
    let part = get(&node, "/v1/history?prefix=", &few).await;
    assert_eq!(part["except"], json!({ &token: ["stage/", "dev/a"] }));
    for found in [all, part] {
        assert_eq!(found["freezes"].as_array().map(Vec::len), Some(1), "{found}");
    }
}

#[tokio::test(start_paused = true)]
async fn inspection_flags_minimum_hold_unless_lease_expired() {
    let node = Node::new();
    let admin = node.enable_auth().await;
    for (lock, is_lost) in [("kept", false), ("lost", true)] {
        let path = format!("/v1/locks/{lock}");
        let job = json!({ "owner": "job", "ttl_ms": 1000, "min_hold_ms": 600_000 });
        let (_, lease) = node.send_json("POST", &path, job, &admin).await;
        if is_lost {
            sleep(Duration::from_secs(3)).await;
        }
        let release = format!("/v1/leases/{}", lease["lease_id"].as_str().expect("a string"));
        node.send_json("DELETE", &release, Value::Null, &admin).await;
        let inspected = get(&node, &path, &admin).await;
        assert_eq!(inspected["held"], false, "{inspected}");
        assert_eq!(inspected["in_shortest_hold"] == true, !is_lost, "{inspected}");
    }
}

#[tokio::test(start_paused = true)]
async fn scheduled_freeze_removal_requires_creator_or_force_permission() {
    let (node, admin, _) = node().await;
    let named = |name: &str| json!({ "name": name });
    let (maker, old) = node.token(&admin, &["acquire:prod/"], named("ci")).await;
    let (renewed, _) = node.token(&admin, &["acquire:prod/"], named("ci")).await;
    let (other, _) = node.token(&admin, &["acquire:prod/"], json!({})).await;
    let (stranger, _) = node.token(&admin, &["acquire:dev/"], json!({})).await;
    let (operator, _) = node.token(&admin, &["force:prod/"], json!({})).await;
    let now =
        json!({ "name": "prod/", "owner": "anna", "every": "daily 00:00 to 12:00", "zone": "UTC" });
    let lock = json!({ "owner": "me", "ttl_ms": 1000 });
    for remover in [&maker, &operator, &renewed] {
        let (status, plan) = node.send_json("POST", "/v1/freezes", now.clone(), &maker).await;
        assert_eq!((status, &plan["state"]), (200, &json!("in-force")), "{plan}");
        let path = format!("/v1/freezes/{}", plan["plan"].as_str().expect("`plan` is a string"));
        assert_eq!(node.send_json("DELETE", &path, Value::Null, &other).await.0, 403);
        let (status, unknown) = node.send_json("DELETE", &path, Value::Null, &stranger).await;
        assert_eq!((status, unknown["type"].as_str()), (404, Some("plan-unknown")));
        assert_eq!(node.send_json("POST", "/v1/locks/prod/x", lock.clone(), &other).await.0, 409);
        assert_eq!(node.send_json("DELETE", &path, Value::Null, remover).await.0, 200);
    }
    assert_eq!(
        node.send_json("DELETE", &format!("/v1/tokens/{old}"), Value::Null, &admin).await.0,
        200
    );
    assert_eq!(node.send_json("POST", "/v1/locks/prod/x", lock, &other).await.0, 200);
}

#[tokio::test(start_paused = true)]
async fn freeze_of_the_prefixes_of_all_redis_teams_needs_force() {
    let node = Node::new();
    let admin = node.enable_auth().await;
    let (team, _) = node.token(&admin, &["acquire:redis/"], json!({})).await;
    for (name, status) in [("redis/parts/", 403), ("redis/scripts/ab", 403), ("redis/3/", 200)] {
        let now = json!({"name": name, "owner": "me", "for_ms": 60_000});
        let weekly =
            json!({"name": name, "owner": "me", "every": "fri 17:00 to mon 08:00", "zone": "UTC"});
        for freeze in [now, weekly] {
            let response = node.send_json("POST", "/v1/freezes", freeze, &team).await;
            assert_eq!(response.0, status, "{name}: {}", response.1);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn waits_and_their_blockers_are_visible_only_for_inspectable_locks() {
    let (node, admin, few) = node().await;
    let locks = json!([{ "name": "dev/free" }, { "name": "prod/hidden" }]);
    let body = json!({ "locks": locks, "owner": "job", "ttl_ms": 5_000, "wait_ms": 3_000 });
    assert_eq!(node.send_json("POST", "/v1/locks", body, &admin).await.0, 409);

    for path in ["/v1/history?prefix=", "/v1/history?lock=dev/free", "/v1/history/dev/free"] {
        let all = get(&node, path, &admin).await;
        let wait = &all["waits"][0];
        assert_eq!((&wait["lock"], &wait["how"]), (&json!("dev/free"), &json!("wait-timeout")));
        assert_eq!(wait["blocked_by"][0]["lock"], "prod/hidden", "{all}");

        let part = get(&node, path, &few).await;
        assert_eq!(part["waits"].as_array().map(Vec::len), Some(1), "{part}");
        assert_eq!(part["waits"][0]["blocked_by"], json!([]));
        assert!(!part.to_string().contains("hidden"), "{part}");
    }

    let later = get(&node, &format!("/v1/history?prefix=&since_ms={}", u64::MAX), &admin).await;
    assert_eq!(later["waits"], Value::Null);
}
