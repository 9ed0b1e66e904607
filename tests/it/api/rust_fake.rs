//! Compares the Rust client's in-memory fake with a node, at and beyond each limit.
//!
//! The node gets plain HTTP requests, because the client rejects some of them before it sends them.

use oarlock_client::testing::TestCluster;
use oarlock_client::wire::{AcquireManyRequest, AcquireRequest, WithTerms};
use oarlock_client::{ClientError, ListOptions, blocking};
use oarlock_core::limits::{
    GRACE_MS_MAX, LOCK_DELAY_MS_MAX, LOCKS_PER_ACQUIRE_MAX, LONG_WAIT_MS_MAX, METADATA_BYTES_MAX,
    NAME_BYTES_MAX, OWNER_BYTES_MAX, PERIOD_MS_MAX, PERMITS_MAX, REASON_BYTES_MAX, TTL_MS_MAX,
    TTL_MS_MIN,
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::http::Response;

/// The status, type, title and detail of a rejection, or `None` for a success.
type Rejection = Option<(u16, String, String, String)>;

fn of_node(response: &Response) -> Rejection {
    let text = |field| response.text(field);
    if response.status == 200 {
        return None;
    }
    Some((response.status, text("type"), text("title"), text("detail")))
}

fn of_fake<T>(result: Result<T, ClientError>) -> Rejection {
    match result {
        Ok(_) => None,
        Err(ClientError::Refused(problem)) => {
            Some((problem.status, problem.kind, problem.title, problem.detail))
        }
        Err(error) => panic!("{error}"),
    }
}

fn encoded(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

/// Returns a valid request with `fields` added or replaced.
fn request(fields: &Value) -> Value {
    let mut request = json!({ "owner": "anna", "ttl_ms": 60_000 });
    for (name, value) in fields.as_object().expect("the value is an object") {
        request[name] = value.clone();
    }
    request
}

/// Pairs of fields, of which the first are just valid and the second are not.
fn limits_of_acquire() -> Vec<[Value; 2]> {
    let text = |bytes: usize| "x".repeat(bytes);
    let around = |field: &str, valid: u64, invalid: u64| {
        [json!({ field: valid }), json!({ field: invalid })]
    };
    let permits =
        |count: u32, limit: u32| json!({ "mode": "permits", "permits": count, "limit": limit });
    let metadata =
        |key: &str, bytes: usize| json!({ "metadata": { key: text(bytes - key.len()) } });
    vec![
        [OWNER_BYTES_MAX, OWNER_BYTES_MAX + 1].map(|bytes| json!({ "owner": text(bytes) })),
        [128, 129].map(|count| json!({ "owner": "é".repeat(count) })),
        ["a", ""].map(|owner| json!({ "owner": owner })),
        ["a b", "a\nb"].map(|owner| json!({ "owner": owner })),
        [METADATA_BYTES_MAX, METADATA_BYTES_MAX + 1].map(|bytes| metadata("reason", bytes)),
        ["oarlock.run", "oarlock.other"].map(|key| metadata(key, METADATA_BYTES_MAX + 1)),
        ["oarlock.result", "oarlock.kept"].map(|key| metadata(key, METADATA_BYTES_MAX + 1)),
        [permits(1, PERMITS_MAX), permits(1, PERMITS_MAX + 1)],
        [permits(3, 3), permits(4, 3)],
        [permits(1, 1), permits(0, 1)],
        around("ttl_ms", TTL_MS_MIN, TTL_MS_MIN - 1),
        around("ttl_ms", TTL_MS_MAX, TTL_MS_MAX + 1),
        around("wait_ms", LONG_WAIT_MS_MAX, LONG_WAIT_MS_MAX + 1),
        around("grace_ms", GRACE_MS_MAX, GRACE_MS_MAX + 1),
        around("lock_delay_ms", LOCK_DELAY_MS_MAX, LOCK_DELAY_MS_MAX + 1),
    ]
}

#[test]
fn fake_rejects_same_acquires_as_node() {
    let node = Cluster::single();
    let fake = TestCluster::in_memory().client();
    let compare = |name: &str, fields: &Value, is_valid: bool| {
        let body = request(fields);
        // On a slow host, the shortest valid TTL can end before the node responds.
        let expected = of_node(&node.acquire(&encoded(name), &body.to_string()))
            .filter(|(_, kind, ..)| kind != "lease-gone");
        assert_eq!(expected.is_none(), is_valid, "{name:?} {body}: {expected:?}");
        let request: AcquireRequest = serde_json::from_value(body).expect("the JSON fits the type");
        assert_eq!(of_fake(blocking::wait(fake.acquire(name, request))), expected, "{name:?}");
    };

    for (number, [valid, invalid]) in limits_of_acquire().iter().enumerate() {
        compare(&format!("invalid/{number}"), invalid, false);
        compare(&format!("valid/{number}"), valid, true);
    }
    let longest = "n".repeat(NAME_BYTES_MAX);
    for name in [&*longest, "a b/.c", "größe", "क्\u{200d}ष"] {
        compare(name, &json!({}), true);
    }
    let invisible = ["a\u{a0}b", "\u{feff}a", "a\u{200d}b", "a /b", "cafe\u{301}", "a\nb"];
    for name in [&*format!("{longest}n"), "a//b", "a/", "a/../b"].into_iter().chain(invisible) {
        compare(name, &json!({}), false);
    }
}

#[test]
fn fake_rejects_same_multi_lock_acquires_as_node() {
    let node = Cluster::single();
    let fake = TestCluster::in_memory().client();
    let locks = |count: usize| {
        let claims: Vec<Value> =
            (0..count).map(|n| json!({ "name": format!("many/{n}") })).collect();
        json!({ "locks": claims })
    };
    let once = |period_ms: u64| json!({ "locks": [{ "name": "job" }], "once": { "period_ms": period_ms } });
    let once_with_wait = |name: &str, wait_ms: u64| json!({ "locks": [{ "name": name }], "once": { "period_ms": 60_000 }, "wait_ms": wait_ms });
    for (fields, is_valid) in [
        (locks(0), false),
        (locks(LOCKS_PER_ACQUIRE_MAX + 1), false),
        (locks(LOCKS_PER_ACQUIRE_MAX), true),
        (json!({ "locks": [{ "name": "a" }, { "name": "b\u{a0}c" }] }), false),
        (json!({ "locks": [{ "name": "a" }, { "name": "b" }], "owner": "" }), false),
        (once(0), false),
        (once(PERIOD_MS_MAX + 1), false),
        (once(PERIOD_MS_MAX), true),
        (once_with_wait("waits", 2), false),
        (once_with_wait("does-not-wait", 1), true),
    ] {
        let body = request(&fields).to_string();
        let expected = of_node(&node.retry_request("POST", "/v1/locks", &body));
        assert_eq!(expected.is_none(), is_valid, "{body}: {expected:?}");
        let request: WithTerms<AcquireManyRequest> =
            serde_json::from_str(&body).expect("the JSON parses");
        let result = blocking::wait(fake.acquire_locks(request, |_| {}));
        assert_eq!(of_fake(result), expected, "{body}");
    }
}

#[test]
fn fake_rejects_same_force_releases_and_reads_as_node() {
    let node = Cluster::single();
    let fake = TestCluster::in_memory().client();
    let compare = |method: &str, path: String, actual: Rejection, is_valid: bool| {
        let expected = of_node(&node.retry_request(method, &path, ""));
        assert_eq!(expected.is_none(), is_valid, "{path}: {expected:?}");
        let status_and_type = |rejection: Rejection| rejection.map(|parts| (parts.0, parts.1));
        assert_eq!(status_and_type(actual), status_and_type(expected), "{path}");
    };

    for (reason, delay_ms, is_valid) in [
        ("r".repeat(REASON_BYTES_MAX), LOCK_DELAY_MS_MAX, true),
        ("r".repeat(REASON_BYTES_MAX + 1), 0, false),
        (String::new(), 0, false),
        ("a\nb".to_owned(), 0, false),
        ("r".to_owned(), LOCK_DELAY_MS_MAX + 1, false),
    ] {
        let path =
            format!("/v1/locks/a?all=true&reason={}&lock_delay_ms={delay_ms}", encoded(&reason));
        let result = blocking::wait(fake.force_release("a", None, &reason, Some(delay_ms)));
        compare("DELETE", path, of_fake(result), is_valid);
    }
    for (bytes, is_valid) in [(NAME_BYTES_MAX, true), (NAME_BYTES_MAX + 1, false)] {
        let name = "n".repeat(bytes);
        let inspected = blocking::wait(fake.inspect(&name, false));
        compare("GET", format!("/v1/locks/{name}"), of_fake(inspected), is_valid);
        let listed = blocking::wait(
            fake.list(&name, ListOptions { limit: Some(1), ..ListOptions::default() }),
        );
        compare("GET", format!("/v1/locks?prefix={name}"), of_fake(listed), is_valid);
    }
    for (limit, is_valid) in [(0, false), (1, true), (1_000, true), (1_001, false)] {
        let listed = blocking::wait(
            fake.list("", ListOptions { limit: Some(limit), ..ListOptions::default() }),
        );
        compare("GET", format!("/v1/locks?limit={limit}"), of_fake(listed), is_valid);
    }
}
