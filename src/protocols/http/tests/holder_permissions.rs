//! Access control for named holders. A holder belongs to a credential name, so other identities
//! cannot reach it, and each request is limited by its caller's permissions.

use serde_json::{Value, json};

use super::Node;
use super::holders::text;

/// A node that requires access tokens, and its administrator's token.
struct SecuredNode {
    node: Node,
    admin: String,
}

impl SecuredNode {
    async fn new() -> Self {
        let node = Node::new();
        let admin = node.enable_auth().await;
        Self { node, admin }
    }

    async fn token(&self, name: &str, rights: &[&str]) -> String {
        self.node.token(&self.admin, rights, json!({ "name": name })).await.0
    }

    async fn post(&self, token: &str, path: &str, body: Value) -> (u16, Value) {
        self.node.send_json("POST", path, body, token).await
    }
}

fn kept() -> Value {
    json!({ "as": "run 17", "ttl_ms": 900_000 })
}

fn named() -> Value {
    json!({ "as": "run 17" })
}

#[tokio::test(start_paused = true)]
async fn same_holder_name_under_other_identity_is_another_holder() {
    let secured = SecuredNode::new().await;
    let ci = secured.token("ci", &["acquire"]).await;
    let other = secured.token("other", &["acquire"]).await;
    let held = json!({ "as": "run 17", "held": true });
    let responses = async || {
        let renewed = secured.post(&other, "/v1/holders/renew", named()).await;
        let released = secured.post(&other, "/v1/holders/release", named()).await;
        let seen =
            secured.node.send_json("GET", "/v1/holders?as=run+17", Value::Null, &other).await;
        [renewed, released, seen]
    };
    let without_holder = responses().await;
    let (_, lease) = secured.post(&ci, "/v1/locks/a", kept()).await;
    assert_eq!(lease["metadata"], json!({ "oarlock.as": "run 17" }));
    assert_eq!(responses().await, without_holder);
    assert_eq!(secured.post(&other, "/v1/locks/a", kept()).await.1["type"], "lock-held");

    let rotated = secured.token("ci", &["acquire"]).await;
    assert_eq!(
        secured.post(&rotated, "/v1/locks/a", kept()).await.1["lease_id"],
        lease["lease_id"]
    );
    assert_eq!(secured.post(&rotated, "/v1/holders/release", named()).await.0, 200);
    assert_eq!(secured.post(&ci, "/v1/locks/a", held.clone()).await.1["how"], "released");
    assert_eq!(secured.post(&other, "/v1/locks/a", held).await.1["how"], Value::Null);
}

#[tokio::test(start_paused = true)]
async fn narrower_token_cannot_see_or_release_other_locks_of_holder() {
    let secured = SecuredNode::new().await;
    let wide = secured.token("ci", &["acquire"]).await;
    let narrow = secured.token("ci", &["acquire:stage/"]).await;
    for lock in ["/v1/locks/prod/web", "/v1/locks/stage/web"] {
        assert_eq!(secured.post(&wide, lock, kept()).await.0, 200);
    }
    let (_, renewed) = secured.post(&narrow, "/v1/holders/renew", named()).await;
    let (_, seen) =
        secured.node.send_json("GET", "/v1/holders?as=run+17", Value::Null, &narrow).await;
    for holder in [renewed, seen].map(|holder| holder.to_string()) {
        assert!(holder.contains("stage/web") && !holder.contains("prod/web"), "{holder}");
    }
    let short = json!({ "as": "run 17", "ttl_ms": 100 });
    for (path, body) in [
        ("/v1/holders/release", named()),
        ("/v1/holders/release", json!({ "as": "run 17", "lock": "prod/web" })),
        ("/v1/holders/renew", short.clone()),
        ("/v1/locks/stage/web", short),
    ] {
        assert_eq!(secured.post(&narrow, path, body).await.0, 403, "{path}");
    }
    let own = json!({ "as": "run 17", "lock": "stage/web" });
    assert_eq!(
        secured.post(&narrow, "/v1/holders/release", own).await.1["released"][0]["lock"],
        "stage/web"
    );
}

#[tokio::test(start_paused = true)]
async fn take_over_and_freeze_edit_require_force_permission() {
    let secured = SecuredNode::new().await;
    let ci = secured.token("ci", &["acquire", "force:stage/"]).await;
    let operator = secured.token("operator", &["force:prod/"]).await;
    let take = json!({ "as": "anna", "ttl_ms": null, "take_over": "outage", "now": true });
    assert_eq!(secured.post(&ci, "/v1/locks/prod/web", take.clone()).await.0, 403);
    let (_, dry) = secured.post(&ci, "/v1/locks/prod/web?dry_run=true", take.clone()).await;
    assert_eq!(dry["obstacles"][0]["type"], "forbidden", "{dry}");
    assert_eq!(secured.post(&ci, "/v1/locks/stage/web", take).await.0, 200);

    let freeze = json!({ "name": "prod/", "owner": "anna", "for_ms": null });
    assert_eq!(secured.post(&ci, "/v1/freezes", freeze).await.0, 200);
    let edit = json!({ "name": "prod/", "for_ms": 5000 });
    assert_eq!(secured.post(&ci, "/v1/freezes/edit", edit.clone()).await.0, 403);
    let (_, edited) = secured.post(&operator, "/v1/freezes/edit", edit).await;
    assert_eq!((&edited["ends_in_ms"], &edited["lease_id"]), (&json!(5000), &Value::Null));
}

#[tokio::test(start_paused = true)]
async fn scheduled_freeze_is_replaced_only_by_its_creator() {
    let secured = SecuredNode::new().await;
    let plan =
        json!({ "name": "prod/", "as": "file", "every": "daily 12:00 to 13:00", "zone": "UTC" });
    let mut ids = Vec::new();
    for name in ["ci", "ci", "other"] {
        let token = secured.token(name, &["acquire"]).await;
        ids.push(secured.post(&token, "/v1/freezes", plan.clone()).await.1["plan"].take());
    }
    assert!(ids[0] == ids[1] && text(&ids[0]) != text(&ids[2]), "{ids:?}");
    let ci = secured.token("ci", &["acquire", "inspect"]).await;
    let (_, listed) = secured.node.send_json("GET", "/v1/freezes", Value::Null, &ci).await;
    let plans = listed["plans"].as_array().expect("`plans` is an array");
    assert!(plans.len() == 2 && plans.iter().all(|plan| plan["own"] == (plan["plan"] == ids[0])));
}

#[tokio::test(start_paused = true)]
async fn named_holder_counts_against_session_quota() {
    let secured = SecuredNode::new().await;
    let (ci, _) = secured.node.token(&secured.admin, &["acquire"], json!({ "sessions": 1 })).await;
    assert_eq!(secured.post(&ci, "/v1/locks/a", kept()).await.0, 200);
    assert_eq!(secured.post(&ci, "/v1/locks/b", kept()).await.0, 200);
    let (_, rejected) =
        secured.post(&ci, "/v1/locks/c", json!({ "as": "run 18", "ttl_ms": null })).await;
    assert_eq!(rejected["type"], "quota-exceeded", "{rejected}");
}

#[tokio::test(start_paused = true)]
async fn default_owner_is_prefixed_with_credential_name() {
    assert_eq!(Node::new().get("/v1/whoami").await.ok(), json!({ "name": null }));
    let secured = SecuredNode::new().await;
    let anna = secured.token("anna", &["acquire"]).await;
    assert_eq!(
        secured.node.send_json("GET", "/v1/whoami", Value::Null, &anna).await.1["name"],
        "anna"
    );
    for (sent, shown) in
        [("@vm:123", "anna@vm:123"), ("@ben", "@ben"), ("root@vm:123", "root@vm:123")]
    {
        let body = json!({ "owner": sent, "ttl_ms": 5000 });
        assert_eq!(secured.post(&anna, "/v1/sessions", body).await.1["owner"], shown);
        let shared = json!({ "owner": sent, "ttl_ms": 5000, "mode": "shared" });
        assert_eq!(secured.post(&anna, "/v1/locks/a", shared).await.1["owner"], shown);
    }
}

#[tokio::test(start_paused = true)]
async fn removing_background_waiter_of_other_identity_requires_force() {
    let secured = SecuredNode::new().await;
    let eve = secured.token("eve", &["acquire", "inspect"]).await;
    let operator = secured.token("operator", &["force:stage/"]).await;
    let lock = "/v1/locks/stage/web";
    assert_eq!(secured.post(&eve, lock, kept()).await.0, 200);
    let background = json!({ "as": "eve", "ttl_ms": 900_000, "background": true });
    assert_eq!(secured.post(&eve, lock, background).await.0, 202);
    let (_, inspected) = secured.node.send_json("GET", lock, Value::Null, &eve).await;
    let path = format!(
        "{lock}?waiter={}",
        inspected["waiter_ids"][0].as_str().expect("the id is a string")
    );

    assert_eq!(secured.node.send_json("DELETE", &path, Value::Null, &eve).await.0, 403);
    let (_, removed) = secured.node.send_json("DELETE", &path, Value::Null, &operator).await;
    assert_eq!(removed["released"], json!([{ "token": null }]));
    let (_, holder) = secured.node.send_json("GET", "/v1/holders?as=eve", Value::Null, &eve).await;
    assert_eq!(holder["type"], "holder-unknown");
}
