//! Authentication, permissions and quotas on every route, and the effect of a revoked or expired
//! token on requests in progress.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, Request};
use axum::response::Response;
use http_body_util::BodyExt;
use oarlock_service::Options;
use oarlock_service::identity::auth::permission::Action::{
    self, Acquire, Admin, Backup, Force, Inspect,
};
use serde_json::{Value, json};

use super::{INIT_SECRET, Node, all_operations};
use crate::http::route::Route;
use crate::http::{Api, App};

const NAME: &str = "team/jobs/x";

/// Every operation, grouped by the actions of which its caller needs one. The list follows
/// docs/operations/security.md, and not the route table, so that it detects a wrong entry there.
const PERMISSIONS: &[(&[Action], &[&str])] = &[
    (
        &[],
        &[
            "GET /",
            "GET /page/{file}",
            "GET /openapi.json",
            "GET /livez",
            "GET /readyz",
            "POST /v1/tokens/init",
        ],
    ),
    (&[Acquire, Inspect, Force, Admin, Backup], &["GET /v1/whoami", "GET /v1/usage"]),
    (
        &[Acquire],
        &[
            "POST /v1/locks",
            "POST /v1/locks/{name}",
            "GET /v1/hold/{name}",
            "GET /v1/leases/{id}",
            "PATCH /v1/leases/{id}",
            "DELETE /v1/leases/{id}",
            "POST /v1/leases/{id}/renew",
            "POST /v1/leases/{id}/hand-over",
            "POST /v1/failures",
            "POST /v1/leases/{id}/keep-on-loss",
            "GET /v1/kept/{name}",
            "DELETE /v1/kept/{name}",
            "GET /v1/holders",
            "POST /v1/holders/renew",
            "POST /v1/holders/release",
            "POST /v1/sessions",
            "GET /v1/sessions/{id}",
            "DELETE /v1/sessions/{id}",
            "POST /v1/sessions/{id}/renew",
            "PUT /v1/values/{name}",
            "DELETE /v1/values/{name}",
            "POST /v1/freezes",
        ],
    ),
    (
        &[Inspect],
        &[
            "GET /v1/locks",
            "GET /v1/locks/{name}",
            "GET /v1/overview",
            "GET /v1/history",
            "GET /v1/history/{name}",
            "GET /v1/watch",
            "GET /v1/metrics",
            "GET /metrics",
            "GET /v1/cluster",
            "GET /v1/cluster/level",
            "GET /v1/cluster/stoppages",
        ],
    ),
    (&[Acquire, Inspect], &["POST /v1/fence", "GET /v1/values/{name}", "GET /v1/freezes"]),
    (&[Force], &["DELETE /v1/locks/{name}", "POST /v1/freezes/lift", "POST /v1/freezes/edit"]),
    (&[Acquire, Force], &["DELETE /v1/freezes/{id}"]),
    (
        &[Admin],
        &[
            "POST /v1/cluster/leader",
            "GET /v1/members",
            "POST /v1/members",
            "DELETE /v1/members/{id}",
            "POST /v1/members/{id}/promote",
            "POST /v1/members/{id}/replace",
            "GET /v1/tokens",
            "POST /v1/tokens",
            "DELETE /v1/tokens/{id}",
            "GET /v1/identities",
            "POST /v1/identities",
            "GET /v1/issuers",
            "POST /v1/issuers",
            "DELETE /v1/issuers/{id}",
        ],
    ),
    (&[Admin, Backup], &["GET /v1/backup", "POST /v1/backup", "POST /v1/backup/confirm"]),
];

fn expected_actions(route: Route, method: &Method) -> &'static [Action] {
    let operation = format!("{method} {}", route.pattern);
    for (actions, operations) in PERMISSIONS {
        if operations.contains(&operation.as_str()) {
            return actions;
        }
    }
    panic!("decide who may send {operation}, and add it to `PERMISSIONS`");
}

/// Returns the path and body of an example request. Its ids do not exist, so an authorized request
/// gets a 404 or a similar error.
fn example(route: Route, method: &Method) -> (String, &'static str) {
    let id = "0123456789abcdef0123456789abcdef";
    let body = match (route.pattern, method.as_str()) {
        ("/v1/locks/{name}" | "/v1/sessions", "POST") | ("/v1/leases/{id}/hand-over", _) => {
            r#"{"owner":"me","ttl_ms":5000}"#
        }
        ("/v1/locks", "POST") => {
            r#"{"owner":"me","ttl_ms":5000,"locks":[{"name":"team/jobs/x"},{"name":"team/jobs/y"}]}"#
        }
        ("/v1/failures", _) => {
            r#"{"lease_ids":["0123456789abcdef0123456789abcdef"],"result":"failed","reason":"why"}"#
        }
        ("/v1/fence", _) => r#"{"name":"team/jobs/x","token":1}"#,
        ("/v1/values/{name}", "PUT") => {
            r#"{"lease_id":"0123456789abcdef0123456789abcdef","value":"v"}"#
        }
        ("/v1/cluster/leader", _) => r#"{"node_id":9}"#,
        ("/v1/members", "POST") => r#"{"ttl_ms":60000}"#,
        ("/v1/members/{id}/replace", _) => r#"{"with":9}"#,
        ("/v1/tokens", "POST") => r#"{"name":"new","rights":["inspect"]}"#,
        ("/v1/identities", "POST") => "{}",
        ("/v1/tokens/init", _) => r#"{"name":"new"}"#,
        _ => "",
    };
    let path = match (route.pattern, method.as_str()) {
        ("/v1/locks", "GET") => "/v1/locks?prefix=team/jobs/".to_owned(),
        ("/v1/overview", _) => "/v1/overview?prefix=team/jobs/".to_owned(),
        ("/v1/metrics", _) => "/v1/metrics?prefix=team/jobs/".to_owned(),
        ("/v1/watch", _) => "/v1/watch?prefix=team/jobs/".to_owned(),
        ("/v1/locks/{name}", "DELETE") => format!("/v1/locks/{NAME}?all=true"),
        ("/v1/history", _) => "/v1/history?token=1".to_owned(),
        ("/page/{file}", _) => "/page/main.js".to_owned(),
        ("/v1/hold/{name}", _) => {
            format!("/v1/hold/{NAME}?owner=me&request_id=8b0f3f9e-4b4e-4c07-9a3e-2f6a3a1c9a01")
        }
        ("/v1/members/{id}" | "/v1/members/{id}/promote" | "/v1/members/{id}/replace", _) => {
            route.pattern.replace("{id}", "9")
        }
        _ => route.pattern.replace("{name}", NAME).replace("{id}", id),
    };
    (path, body)
}

/// Whether a route operates on lock names, which the caller's permissions must cover.
fn is_about_names(route: Route) -> bool {
    matches!(
        route.pattern,
        "/v1/locks"
            | "/v1/locks/{name}"
            | "/v1/kept/{name}"
            | "/v1/fence"
            | "/v1/values/{name}"
            | "/v1/history/{name}"
            | "/v1/overview"
            | "/v1/metrics"
            | "/v1/watch"
            | "/v1/hold/{name}"
    )
}

impl Node {
    /// Sends a request and returns without reading the body, which may be an endless stream.
    pub(super) async fn open(
        &self,
        method: &Method,
        path: &str,
        body: &str,
        token: Option<&str>,
    ) -> Response {
        let mut request = Request::builder().method(method).uri(path);
        if let Some(token) = token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let request = request.body(Body::from(body.to_owned())).expect("the request is valid");
        self.api.handle(request).await
    }

    pub(super) async fn send_json(
        &self,
        method: &str,
        path: &str,
        body: Value,
        token: &str,
    ) -> (u16, Value) {
        let method = method.parse().expect("the method parses");
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let response = self.open(&method, path, &body, Some(token)).await;
        let status = response.status().as_u16();
        let bytes = response.into_body().collect().await.expect("the body arrives").to_bytes();
        (status, serde_json::from_slice(&bytes).unwrap_or(Value::Null))
    }

    /// Requests the first token.
    async fn init(&self, secret: Option<&str>) -> (u16, Value) {
        let body = json!({ "name": "root", "secret": secret });
        let response = self.post("/v1/tokens/init", &body.to_string()).await;
        (response.status.as_u16(), response.json())
    }

    /// Creates a node that requires authentication, and returns it with the administrator's token.
    async fn with_auth() -> (Self, String) {
        let node = Self::new();
        let admin = node.enable_auth().await;
        (node, admin)
    }

    /// Creates the first token, which enables authentication, and returns its secret.
    pub(super) async fn enable_auth(&self) -> String {
        let (status, first) = self.init(Some(INIT_SECRET)).await;
        assert_eq!(status, 200, "{first}");
        first["access_token"].as_str().expect("`access_token` is a string").to_owned()
    }

    pub(super) async fn token(
        &self,
        admin: &str,
        rights: &[&str],
        more: Value,
    ) -> (String, String) {
        let mut body = json!({ "name": "one", "rights": rights });
        body.as_object_mut()
            .expect("the value is an object")
            .extend(more.as_object().cloned().unwrap_or_default());
        let (status, made) = self.send_json("POST", "/v1/tokens", body, admin).await;
        assert_eq!(status, 200, "{made}");
        let text = |field: &str| made[field].as_str().expect("the value is a string").to_owned();
        (text("access_token"), text("token_id"))
    }
}

fn scoped(verb: Action, prefix: &str) -> String {
    match verb {
        Admin | Backup => verb.to_string(),
        Acquire | Inspect | Force => format!("{verb}:{prefix}"),
    }
}

#[tokio::test(start_paused = true)]
async fn every_route_enforces_authentication_and_permissions() {
    let (node, admin) = Node::with_auth().await;
    let unknown = "oarkey1-0123456789abcdef-0123456789abcdef0123456789abcdef";
    let (revoked, id) =
        node.token(&admin, &["acquire", "inspect", "force", "admin"], json!({})).await;
    assert_eq!(
        node.send_json("DELETE", &format!("/v1/tokens/{id}"), Value::Null, &admin).await.0,
        200
    );

    let served = all_operations().await;
    let listed: usize = PERMISSIONS.iter().map(|(_, operations)| operations.len()).sum();
    assert_eq!(served.len(), listed, "`PERMISSIONS` must list each served operation once");

    for (route, method) in served {
        let verbs = expected_actions(route, &method);
        let (path, body) = example(route, &method);
        let status = async |token: Option<&str>| {
            node.open(&method, &path, body, token).await.status().as_u16()
        };
        let what = format!("{method} {path}");
        if verbs.is_empty() {
            // These routes reveal nothing about locks, or need the secret of the node.
            let expected = if route.pattern == "/v1/tokens/init" { 403 } else { 200 };
            assert_eq!(status(None).await, expected, "{what}");
            assert_eq!(status(Some(unknown)).await, expected, "{what}");
            continue;
        }
        for nobody in [None, Some(unknown), Some(revoked.as_str()), Some("nonsense"), Some("")] {
            assert_eq!(status(nobody).await, 401, "{what} with {nobody:?}");
        }
        let others: Vec<String> = Action::ALL
            .into_iter()
            .filter(|verb| !verbs.contains(verb))
            .map(|verb| verb.to_string())
            .collect();
        let others: Vec<&str> = others.iter().map(String::as_str).collect();
        if !others.is_empty() {
            let (without, _) = node.token(&admin, &others, json!({})).await;
            assert_eq!(status(Some(&without)).await, 403, "{what} without the right");
        }
        for verb in verbs {
            let (elsewhere, _) = node.token(&admin, &[&scoped(*verb, "other/")], json!({})).await;
            let actual = status(Some(&elsewhere)).await;
            assert_eq!(actual == 403, is_about_names(route), "{what} over other names");
            let (with, _) = node.token(&admin, &[&scoped(*verb, "team/jobs/")], json!({})).await;
            let actual = status(Some(&with)).await;
            assert!(![401, 403].contains(&actual), "{what} with the right: {actual}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn first_token_needs_secret_and_is_created_only_once() {
    let node = Node::new();
    for secret in [None, Some(""), Some("0123456789abcde")] {
        let (status, rejected) = node.init(secret).await;
        assert_eq!((status, rejected["data_dir"].as_str()), (403, Some("/data")), "{secret:?}");
    }
    // An unauthenticated caller cannot create an admin token on the regular route either.
    let body = json!({ "name": "me", "rights": ["admin"] });
    assert_eq!(node.send_json("POST", "/v1/tokens", body, "x").await.0, 403);
    assert_eq!(node.get("/v1/locks").await.status, 200, "nothing is configured yet");
    let (status, first) = node.init(Some(INIT_SECRET)).await;
    assert_eq!(status, 200, "{first}");
    assert_eq!(node.get("/v1/locks").await.status, 401, "a token is now required");
    assert_eq!(node.init(Some(INIT_SECRET)).await.0, 403, "an administrator exists");
    assert_eq!(node.init(None).await.1["data_dir"], Value::Null);
    let admin = first["access_token"].as_str().expect("`access_token` is a string");
    let (status, all) = node.send_json("GET", "/v1/tokens", Value::Null, admin).await;
    assert_eq!((status, all["tokens"].as_array().map(Vec::len)), (200, Some(1)));
    assert!(!all.to_string().contains(admin), "{all}");
    let last = format!("/v1/tokens/{}", first["token_id"].as_str().expect("a string"));
    let (status, rejected) = node.send_json("DELETE", &last, Value::Null, admin).await;
    assert_eq!((status, rejected["type"].as_str()), (409, Some("last-admin")), "{rejected}");
}

#[tokio::test(start_paused = true)]
async fn client_listener_rejects_administration_for_every_caller() {
    let (node, admin) = Node::with_auth().await;
    let app = App::new(Arc::clone(&node.service), Arc::new(|_: &_| String::new()));
    let clients = Node { api: Api::new(app.for_clients()), ..node };
    let mut elsewhere = 0;
    for (route, method) in all_operations().await {
        let (path, body) = example(route, &method);
        for token in [None, Some(admin.as_str())] {
            let status = clients.open(&method, &path, body, token).await.status().as_u16();
            let what = format!("{method} {path}: {status}");
            let is_administration =
                matches!(expected_actions(route, &method), [Admin] | [Admin, Backup])
                    || matches!(route.pattern, "/metrics" | "/v1/tokens/init");
            assert_eq!(status == 421, is_administration, "{what}");
            elsewhere += u32::from(status == 421);
        }
    }
    assert!(elsewhere > 20, "only {elsewhere}");
    let (_, rejected) = clients.send_json("GET", "/v1/tokens", Value::Null, &admin).await;
    assert_eq!(rejected["type"], "other-listener");
    assert!(
        rejected["detail"].as_str().is_some_and(|detail| detail.contains("admin_address")),
        "{rejected}"
    );
}

#[tokio::test(start_paused = true)]
async fn auth_required_rejects_requests_before_first_token() {
    let node = Node::with(Options { auth_required: true, ..Options::default() });
    assert_eq!(node.get("/v1/locks/a").await.expect_error(401, "unauthenticated")["status"], 401);
    assert_eq!(node.get("/readyz").await.status, 200, "health has no secrets");
    assert_eq!(node.init(Some(INIT_SECRET)).await.0, 200);
}

#[tokio::test(start_paused = true)]
async fn dev_cluster_rejects_credential_that_it_does_not_know() {
    let production = "oarkey1-0123456789abcdef-0123456789abcdef0123456789abcdef";
    let node = Node::with(Options { is_dev: true, ..Options::default() });
    let acquire = json!({ "owner": "me", "ttl_ms": 5000 });
    let (status, rejected) = node.send_json("POST", "/v1/locks/a", acquire, production).await;
    assert_eq!(status, 401);
    assert!(rejected["detail"].to_string().contains("oarlock dev"), "{rejected}");
    node.acquire("/v1/locks/a").await;
}

#[tokio::test(start_paused = true)]
async fn permissions_are_checked_for_each_lock_name() {
    let (node, admin) = Node::with_auth().await;
    let rights = ["acquire:a/", "inspect:a/"];
    let (one, _) = node.token(&admin, &rights, json!({})).await;
    let (other, _) = node.token(&admin, &["acquire:b/", "inspect"], json!({})).await;
    let both =
        json!({ "owner": "me", "ttl_ms": 5000, "locks": [{ "name": "a/x" }, { "name": "b/x" }] });
    let (status, rejected) = node.send_json("POST", "/v1/locks", both, &one).await;
    assert_eq!(status, 403);
    assert!(
        rejected["detail"].as_str().is_some_and(|detail| detail.contains("`b/x`")),
        "{rejected}"
    );
    for (path, status) in [
        ("/v1/locks", 200),
        ("/v1/locks?prefix=a", 200),
        ("/v1/locks?prefix=a/", 200),
        ("/v1/locks?prefix=b/", 403),
        ("/v1/locks?prefix=&consistency=stale", 200),
        ("/v1/locks/b/x?consistency=stale", 403),
        ("/v1/watch", 200),
        ("/v1/watch?prefix=b/", 403),
        ("/v1/history?prefix=a/", 200),
        ("/v1/history?prefix=", 200),
        ("/v1/history?lock=b/x", 403),
        ("/v1/locks/a%2Fx", 200),
    ] {
        let actual = node.open(&Method::GET, path, "", Some(&one)).await.status();
        assert_eq!(actual, status, "{path}");
    }
    // A fencing token can be looked up only by callers that may inspect its lock.
    let taken = json!({ "owner": "them", "ttl_ms": 60000 });
    let (_, lease) = node.send_json("POST", "/v1/locks/b/x", taken, &other).await;
    let grant = format!("/v1/history?token={}", lease["token"]);
    assert_eq!(node.send_json("GET", &grant, Value::Null, &one).await.0, 404);
    assert_eq!(node.send_json("GET", &grant, Value::Null, &other).await.0, 200);
}

#[tokio::test(start_paused = true)]
async fn lock_and_session_quota_errors_state_the_limit() {
    let (node, admin) = Node::with_auth().await;
    let (one, _) = node.token(&admin, &["acquire"], json!({ "locks": 1, "sessions": 1 })).await;
    let body = json!({ "owner": "me", "ttl_ms": 60000 });
    assert_eq!(node.send_json("POST", "/v1/locks/a", body.clone(), &one).await.0, 200);
    assert_eq!(node.send_json("POST", "/v1/sessions", body.clone(), &one).await.0, 200);
    for (path, what) in [("/v1/locks/b", "1 locks"), ("/v1/sessions", "1 open sessions")] {
        let (status, rejected) = node.send_json("POST", path, body.clone(), &one).await;
        assert_eq!(
            (status, rejected["type"].as_str()),
            (429, Some("quota-exceeded")),
            "{rejected}"
        );
        assert_eq!(
            (rejected["outcome"].as_str(), rejected["limit"].as_u64()),
            (Some("not_done"), Some(1))
        );
        assert!(
            rejected["detail"].as_str().is_some_and(|detail| detail.contains(what)),
            "{rejected}"
        );
    }
    let (_, all) = node.send_json("GET", "/v1/tokens", Value::Null, &admin).await;
    let listed = all["tokens"].as_array().expect("`tokens` is an array");
    assert!(listed.iter().any(|token| token["locks"] == 1 && token["sessions"] == 1), "{all}");
}

/// Reads a stream until it is complete.
async fn read_stream(response: Response) -> String {
    assert_eq!(response.status(), 200);
    let body = tokio::time::timeout(Duration::from_mins(5), response.into_body().collect());
    let bytes = body.await.expect("the stream ends").expect("the body is complete").to_bytes();
    String::from_utf8(bytes.to_vec()).expect("the text is UTF-8")
}

#[tokio::test(start_paused = true)]
async fn streams_and_waits_stop_when_token_is_revoked() {
    let (node, admin) = Node::with_auth().await;
    let (one, id) = node.token(&admin, &["acquire", "inspect"], json!({})).await;
    let (_, taken) = node
        .send_json("POST", "/v1/locks/q", json!({ "owner": "o", "ttl_ms": null }), &admin)
        .await;
    assert_eq!(taken["token"], 1, "{taken}");
    let hold = "/v1/hold/h?owner=me&request_id=8b0f3f9e-4b4e-4c07-9a3e-2f6a3a1c9a01";
    let watch = node.open(&Method::GET, "/v1/watch", "", Some(&one)).await;
    let hold = node.open(&Method::GET, hold, "", Some(&one)).await;
    let queue = json!({ "owner": "me", "ttl_ms": 5000, "wait_ms": 3_600_000 });
    let waits = node.send_json("POST", "/v1/locks/q", queue, &one);
    let revoke = async {
        while node.service.node_state().totals.leases_waiting == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        node.send_json("DELETE", &format!("/v1/tokens/{id}"), Value::Null, &admin).await
    };
    let ((watch, hold), (waited, rejected), (status, _)) =
        tokio::join!(async { tokio::join!(read_stream(watch), read_stream(hold)) }, waits, revoke);
    assert_eq!(status, 200);
    assert!(watch.contains("event: end") && watch.contains("revoked"), "{watch}");
    assert!(hold.contains("event: granted") && hold.contains("revoked"), "{hold}");
    assert_eq!((waited, rejected["outcome"].as_str()), (401, Some("unknown")), "{rejected}");
}

#[tokio::test(start_paused = true)]
async fn backup_download_aborts_when_token_is_revoked() {
    let (node, admin) = Node::with_auth().await;
    let (nightly, id) = node.token(&admin, &["backup"], json!({})).await;
    let take = || node.open(&Method::POST, "/v1/backup", "", Some(&nightly));
    assert_ne!(read_stream(take().await).await, "");
    let copy = take().await;
    assert_eq!(
        node.send_json("DELETE", &format!("/v1/tokens/{id}"), Value::Null, &admin).await.0,
        200
    );
    copy.into_body().collect().await.expect_err("the rest is not for everybody");
}

#[tokio::test(start_paused = true)]
async fn token_expires_by_lease_clock_and_closes_its_streams() {
    let (node, admin) = Node::with_auth().await;
    let (one, _) = node.token(&admin, &["inspect"], json!({ "ttl_ms": 60_000 })).await;
    let watch = node.open(&Method::GET, "/v1/watch", "", Some(&one)).await;
    tokio::time::advance(Duration::from_secs(59)).await;
    assert_eq!(node.send_json("GET", "/v1/locks", Value::Null, &one).await.0, 200);
    assert!(read_stream(watch).await.contains("expired"));
    let (status, rejected) = node.send_json("GET", "/v1/locks", Value::Null, &one).await;
    assert_eq!(status, 401);
    assert!(
        rejected["detail"].as_str().is_some_and(|detail| detail.contains("expired")),
        "{rejected}"
    );
}

#[tokio::test(start_paused = true)]
async fn rate_wait_and_stream_quotas_apply_per_identity() {
    let (node, admin) = Node::with_auth().await;
    let limits = json!({ "requests_per_second": 5, "waiting": 1, "streams": 1 });
    let (one, _) = node.token(&admin, &["acquire", "inspect"], limits).await;
    let watch = node.open(&Method::GET, "/v1/watch", "", Some(&one)).await;
    let (status, rejected) = node.send_json("GET", "/v1/watch", Value::Null, &one).await;
    assert_eq!((status, rejected["type"].as_str()), (429, Some("quota-exceeded")), "{rejected}");
    assert!(
        rejected["detail"].as_str().is_some_and(|detail| detail.contains("1 streams")),
        "{rejected}"
    );
    drop(watch);
    assert_eq!(node.open(&Method::GET, "/v1/watch", "", Some(&one)).await.status(), 200);

    tokio::time::advance(Duration::from_secs(2)).await;
    let (_, held) = node
        .send_json("POST", "/v1/locks/q", json!({ "owner": "o", "ttl_ms": null }), &admin)
        .await;
    assert_eq!(held["lock"], "q");
    let queue = || json!({ "owner": "me", "ttl_ms": 5000, "wait_ms": 1000 });
    let (first, second) = tokio::join!(
        node.send_json("POST", "/v1/locks/q", queue(), &one),
        node.send_json("POST", "/v1/locks/q", queue(), &one)
    );
    assert_eq!((first.0, second.0), (409, 429), "{second:?}");

    tokio::time::advance(Duration::from_secs(2)).await;
    let mut statuses = Vec::new();
    for _ in 0..8 {
        statuses.push(node.send_json("GET", "/v1/locks", Value::Null, &one).await.0);
    }
    assert_eq!(statuses, [200, 200, 200, 200, 200, 429, 429, 429]);
    assert_eq!(
        node.send_json("GET", "/v1/locks", Value::Null, &admin).await.0,
        200,
        "the administrator has no rate quota"
    );
    tokio::time::advance(Duration::from_millis(200)).await;
    assert_eq!(node.send_json("GET", "/v1/locks", Value::Null, &one).await.0, 200);
}
