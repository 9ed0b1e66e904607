//! Tests `fenced-write` against a fake of Google Cloud Storage, which has no server that runs
//! locally. `tests/clients/examples/test_fenced_write.py` tests S3 against a real server.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::routing::get;
use tokio::runtime::Runtime;
use tokio::sync::Notify;

use super::{assert_rejects_former_holder, claim, combined_output, fenced_write, run, serve};
use crate::support::requires::{CURL, require};

const TOKEN: &str = "x-goog-meta-oarlock-token";

/// A bucket with one object.
#[derive(Default)]
struct Store {
    object: Mutex<Object>,
    /// If set, the next write signals `write_arrived`, and waits until `resume` is signalled.
    delays_next_write: Mutex<bool>,
    write_arrived: Notify,
    resume: Notify,
}

#[derive(Default)]
struct Object {
    text: String,
    token: Option<HeaderValue>,
    content_type: Option<HeaderValue>,
    /// Increases with every write. It is 0 while the object does not exist.
    generation: u64,
}

impl Object {
    /// As in the real service, the `ETag` depends only on the content.
    fn etag(&self) -> String {
        let mut hasher = DefaultHasher::new();
        self.text.hash(&mut hasher);
        format!("\"{:x}\"", hasher.finish())
    }
}

/// Handles `GET` and `HEAD`.
async fn read_object(State(store): State<Arc<Store>>) -> (StatusCode, HeaderMap, String) {
    let object = store.object.lock().expect("no thread panicked");
    let mut headers = HeaderMap::new();
    headers.insert("x-guploader-uploadid", HeaderValue::from_static("x"));
    if object.generation == 0 {
        return (StatusCode::NOT_FOUND, headers, "NoSuchKey".to_owned());
    }
    headers.insert("etag", object.etag().parse().expect("the value parses"));
    headers.insert("x-goog-generation", object.generation.into());
    if let Some(token) = &object.token {
        headers.insert(TOKEN, token.clone());
    }
    if let Some(content_type) = &object.content_type {
        headers.insert("content-type", content_type.clone());
    }
    (StatusCode::OK, headers, object.text.clone())
}

/// Handles `PUT`. Like the real service, it ignores `If-Match`, and rejects `x-amz-` headers.
async fn write_object(
    State(store): State<Arc<Store>>,
    headers: HeaderMap,
    text: String,
) -> StatusCode {
    let is_delayed = std::mem::take(&mut *store.delays_next_write.lock().expect("not poisoned"));
    if is_delayed {
        store.write_arrived.notify_one();
        store.resume.notified().await;
    }
    if headers.keys().any(|name| name.as_str().starts_with("x-amz-")) {
        return StatusCode::BAD_REQUEST;
    }
    let mut object = store.object.lock().expect("no thread panicked");
    let expected = headers.get("x-goog-if-generation-match");
    if expected.is_some_and(|generation| generation != HeaderValue::from(object.generation)) {
        return StatusCode::PRECONDITION_FAILED;
    }
    let token = headers.get(TOKEN).cloned();
    let content_type = headers.get("content-type").cloned();
    *object = Object { text, token, content_type, generation: object.generation + 1 };
    StatusCode::OK
}

/// Starts a store, and returns it with the URL of its object.
fn start_store(runtime: &Runtime) -> (Arc<Store>, String) {
    let store = Arc::new(Store::default());
    let service = Router::new().route("/report", get(read_object).put(write_object));
    let address = serve(runtime, service.with_state(Arc::clone(&store)));
    (store, format!("http://{address}/report"))
}

/// Checking the token before the write would miss this race. Only a conditional write catches it.
#[test]
#[ignore = "needs curl"]
fn google_rejects_write_delayed_past_claim() {
    require(&[CURL]);
    let runtime = Runtime::new().expect("the runtime starts");
    let (store, url) = start_store(&runtime);
    assert!(run(&fenced_write(&url, "3")).status.success());
    *store.delays_next_write.lock().expect("no thread panicked") = true;
    let (claimed, rejected) = std::thread::scope(|scope| {
        let late = scope.spawn(|| run(&fenced_write(&url, "4")));
        runtime.block_on(store.write_arrived.notified());
        let claimed = run(&claim(&url, "5"));
        store.resume.notify_one();
        (claimed, late.join().expect("the thread succeeds"))
    });
    assert!(claimed.status.success(), "{}", combined_output(&claimed));
    assert_eq!(rejected.status.code(), Some(1), "{}", combined_output(&rejected));
    assert_eq!(store.object.lock().expect("no thread panicked").text, "by 3\n");
}

#[test]
#[ignore = "needs curl"]
fn google_claim_records_token_and_keeps_content() {
    require(&[CURL]);
    let runtime = Runtime::new().expect("the runtime starts");
    let (store, url) = start_store(&runtime);
    assert!(run(&claim(&url, "2")).status.success(), "there is no object yet");
    assert_eq!(store.object.lock().expect("no thread panicked").text, "");
    assert!(run(&fenced_write(&url, "3")).status.success());
    store.object.lock().expect("not poisoned").content_type = Some(HeaderValue::from_static("a/b"));
    for _ in 0..2 {
        let claimed = run(&claim(&url, "5"));
        assert!(claimed.status.success(), "{}", combined_output(&claimed));
    }
    assert_rejects_former_holder(&url);
    let object = store.object.lock().expect("no thread panicked");
    assert_eq!((object.text.as_str(), object.generation), ("by 3\n", 3), "one claim writes once");
    assert_eq!(object.content_type.as_ref().expect("the type is kept"), "a/b");
}
