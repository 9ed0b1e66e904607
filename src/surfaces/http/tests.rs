//! Tests of the native API on a node without log or disk. Those about time call the router under a
//! paused clock; those about connections use real sockets.

mod bad_input;
mod beside;
mod brief_waits;
mod calls;
mod connections;
mod dry_run;
mod edits;
mod forced;
mod foreign;
mod freezes;
mod full;
mod half_closed;
mod hang_ups;
mod holder_rights;
mod holders;
mod lines;
mod many;
mod metrics;
mod openapi;
mod ordinary_text;
mod overview;
mod page;
mod part;
mod plans;
mod records;
mod rights;
mod shared;
mod streams;
mod ticks;
mod tls;

use std::sync::{Arc, Weak};

use axum::body::Body;
use axum::http::{HeaderMap, Method, Request, StatusCode};
use http_body_util::BodyExt;
use oarlock_observe::metrics::Metrics;
use oarlock_service::replicator::Upcalls;
use oarlock_service::solo::Solo;
use oarlock_service::{Options, Service};
use serde_json::Value;

use crate::http::route::Route;
use crate::http::routes::routes;
use crate::http::{Api, App};

struct Node {
    solo: Arc<Solo>,
    service: Arc<Service<Solo>>,
    api: Api<Solo>,
}

struct Answer {
    status: StatusCode,
    headers: HeaderMap,
    text: String,
}

impl Answer {
    fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_else(|_| panic!("not JSON: {}", self.text))
    }

    /// Checks that this is a problem of one kind that changed nothing.
    fn refused(&self, status: u16, kind: &str) -> Value {
        let problem = self.json();
        assert_eq!(problem["type"], kind, "{problem}");
        assert_eq!(self.status.as_u16(), status, "{problem}");
        assert_eq!(problem["status"], status, "{problem}");
        assert_eq!(problem["outcome"], "not_done", "{problem}");
        assert_eq!(self.headers["content-type"], "application/problem+json");
        problem
    }

    fn ok(&self) -> Value {
        assert_eq!(self.status, StatusCode::OK, "{}", self.text);
        self.json()
    }
}

/// Connections from there are of another user than the node's.
const PORT_OF_A_PROXY: u16 = 8080;

impl Node {
    fn new() -> Self {
        Self::with(Options::default())
    }

    fn with(options: Options) -> Self {
        let solo = Solo::new();
        let metrics = Metrics::new();
        let next = std::sync::atomic::AtomicU64::new(1);
        let ids = move || u128::from(next.fetch_add(1, std::sync::atomic::Ordering::Relaxed));
        let observer = Arc::clone(&metrics);
        let service = Service::new(Arc::clone(&solo), observer, Box::new(ids), options);
        let as_upcalls: Arc<dyn Upcalls> = service.clone();
        let upcalls: Weak<dyn Upcalls> = Arc::downgrade(&as_upcalls);
        solo.attach(upcalls);
        let expiring = Arc::clone(&service);
        tokio::spawn(async move { expiring.expire().await });
        let page = Arc::new(move |state: &_| metrics.render(state));
        let mut app = App::new(Arc::clone(&service), page);
        app.is_own = |from, _| from.port() != PORT_OF_A_PROXY;
        let api = Api::new(app);
        Self { solo, service, api }
    }

    async fn send(&self, method: &str, path: &str, body: impl Into<Body>) -> Answer {
        let request = Request::builder().method(method).uri(path);
        self.request(request.body(body.into()).expect("a request")).await
    }

    async fn request(&self, request: Request<Body>) -> Answer {
        let response = self.api.answer(request).await;
        let (parts, body) = response.into_parts();
        let bytes = body.collect().await.expect("a body").to_bytes();
        let text = String::from_utf8(bytes.to_vec()).expect("UTF-8");
        Answer { status: parts.status, headers: parts.headers, text }
    }

    async fn post(&self, path: &str, body: &str) -> Answer {
        self.send("POST", path, body.to_owned()).await
    }

    async fn get(&self, path: &str) -> Answer {
        self.send("GET", path, Body::empty()).await
    }

    async fn delete(&self, path: &str) -> Answer {
        self.send("DELETE", path, Body::empty()).await
    }

    /// Takes a lock for 30 s; its lease id and token.
    async fn take(&self, path: &str) -> (String, u64) {
        let lease = self.post(path, r#"{"owner":"me","ttl_ms":30000}"#).await.ok();
        let id = lease["lease_id"].as_str().expect("an id").to_owned();
        (id, lease["token"].as_u64().expect("a token"))
    }
}

/// Every call that the API has: its path, and a method that `Allow` names.
async fn every_call() -> Vec<(Route, Method)> {
    let node = Node::new();
    let mut calls = Vec::new();
    for (route, _) in routes::<Solo>() {
        let path = route.pattern.replace("{name}", "a").replace("{id}", "1");
        let refused = node.send("BREW", &path, "").await;
        refused.refused(405, "method-not-allowed");
        let allow = refused.headers["allow"].to_str().expect("names of methods").to_owned();
        let methods = allow.split(", ").filter(|method| *method != "HEAD");
        calls.extend(methods.map(|method| (route, method.parse().expect("a method"))));
    }
    calls
}
