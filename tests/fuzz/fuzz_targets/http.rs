//! Fuzzes the HTTP API. Every request must get a response, and every error must be a problem
//! document with an `outcome`. The first line of the input is the method and path, and the rest is
//! the body.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, Request, StatusCode, Uri};
use axum::response::Response;
use http_body_util::BodyExt as _;
use oarlock_protocols::http::{Api, App};
use oarlock_service::single_node;
use serde_json::Value;

/// Longer than any request can take, including lock waits. Time is paused, so the test does not
/// actually wait.
const DEADLINE: Duration = Duration::from_secs(4_000);

pub(crate) fn run(data: &[u8]) {
    let mut parts = data.splitn(2, |byte| *byte == b'\n');
    let head = String::from_utf8_lossy(parts.next().unwrap_or_default()).into_owned();
    let body = parts.next().unwrap_or_default().to_vec();
    let (method, path) = head.split_once(' ').unwrap_or(("POST", &head));
    // hyper would reject such a request.
    let (Ok(method), Ok(uri)) = (Method::from_bytes(method.as_bytes()), path.parse::<Uri>()) else {
        return;
    };
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().expect("the runtime starts");
    runtime.block_on(async {
        let request = Request::builder().method(method).uri(uri).body(Body::from(body));
        let call = check_response(request.expect("the request is valid"));
        tokio::time::timeout(DEADLINE, call).await.expect("every call ends");
    });
}

/// Sends requests sequentially to one node. A request with a body is a POST, and one without is a
/// GET. Returns the responses, or `None` if a path is invalid.
pub(super) fn send_requests(
    requests: &[(String, Option<&str>)],
) -> Option<Vec<(StatusCode, Value)>> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().expect("the runtime starts");
    runtime.block_on(async {
        let (api, mut responses) = (single_node_api(), Vec::new());
        for (path, body) in requests {
            let uri = path.parse::<Uri>().ok()?;
            let method = if body.is_some() { Method::POST } else { Method::GET };
            let body = Body::from(body.unwrap_or_default().to_owned());
            let request = Request::builder().method(method).uri(uri).body(body);
            let response: Response = api.handle(request.expect("the request is valid")).await;
            let (head, body) = response.into_parts();
            let bytes = body.collect().await.expect("the body arrives").to_bytes();
            responses.push((head.status, serde_json::from_slice(&bytes).expect("the JSON parses")));
        }
        Some(responses)
    })
}

/// Creates the API of an in-memory single-node cluster.
fn single_node_api() -> Api {
    Api::new(App::new(single_node::service(), Arc::new(|_: &_| String::new())))
}

async fn check_response(request: Request<Body>) {
    let is_head = request.method() == Method::HEAD;
    let response: Response = single_node_api().handle(request).await;
    let (head, mut body) = response.into_parts();
    let is_json = |kind: &str| head.headers.get("content-type").is_some_and(|value| value == kind);
    if head.status == StatusCode::OK {
        // An event stream may never end, so read only its first frame.
        if is_json("text/event-stream") {
            let _first = body.frame().await;
            return;
        }
        body.collect().await.expect("the body arrives");
        return;
    }
    let bytes = body.collect().await.expect("the body arrives").to_bytes();
    if is_head {
        return assert!(bytes.is_empty(), "the response to HEAD has no body");
    }
    assert!(is_json("application/problem+json"), "{head:?} {bytes:?}");
    let problem: Value = serde_json::from_slice(&bytes).expect("a problem in JSON");
    assert_eq!(problem["status"], head.status.as_u16(), "{problem}");
    assert!(problem["detail"].as_str().is_some_and(|text| text.len() > 5), "{problem}");
    assert!(problem["outcome"] == "not_done" || problem["outcome"] == "unknown", "{problem}");
    assert!(head.status.as_u16() < 500 || head.status == StatusCode::SERVICE_UNAVAILABLE);
}
