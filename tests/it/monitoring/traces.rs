//! Tests the export of OpenTelemetry traces from real nodes to a fake collector.

mod collector;

use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

use self::collector::{Collector, Span};
use crate::support::cluster::{Cluster, WAIT_TIMEOUT, eventually, free_address};
use crate::support::http::{read_response, send_with_headers};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const CALLER: &str = "00f067aa0ba902b7";
const UNSAMPLED: &str = "5bf92f3577b34da6a3ce929d0e0e4736";
const REQUEST_ID: &str = "6fa459ea-ee8a-4ca4-894e-db77e160355e";
const OWNER: &str = "an-owner-that-is-nobodys-business";

fn traceparent(trace: &str, flags: &str) -> String {
    format!("traceparent: 00-{trace}-{CALLER}-{flags}\r\n")
}

fn named<'a>(spans: &'a [Span], trace: &str, name: &str) -> Vec<&'a Span> {
    spans.iter().filter(|span| span.trace == trace && span.name == name).collect()
}

fn has(span: &Span, expected: &[(&str, &str)]) {
    for (key, value) in expected {
        let found = span.attributes.get(*key).map(String::as_str);
        assert_eq!(found, Some(*value), "{key} of {span:#?}");
    }
    assert_eq!(span.attribute_count, span.attributes.len(), "told twice: {span:#?}");
}

/// Starts `count` nodes that export traces to `collector`. Variables in `more` override the
/// defaults.
fn start(count: u64, collector: &str, more: &[(&str, &str)]) -> Cluster {
    let usual = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", collector),
        ("OTEL_EXPORTER_OTLP_HEADERS", "x-key=the-key-of-the-collector"),
        ("OTEL_SERVICE_NAME", "locks-of-a-test"),
        ("OTEL_BSP_SCHEDULE_DELAY", "100"),
    ];
    let variables =
        usual.iter().chain(more).map(|(name, value)| (name.to_string(), value.to_string()));
    let variables: Vec<_> = variables.collect();
    let mut cluster = Cluster::of(count, "");
    cluster.variables = cluster.nodes.iter().map(|node| (node.id, variables.clone())).collect();
    cluster.start_all();
    cluster
}

/// Stops the nodes with SIGTERM, as a service manager does, and waits.
fn stop(mut cluster: Cluster) {
    let ids: Vec<u64> = cluster.nodes.iter().map(|node| node.id).collect();
    for id in &ids {
        cluster.signal(*id, "TERM");
    }
    for id in ids {
        assert_eq!(cluster.wait_exit(id), 0);
    }
}

fn send_request(node: &str, method: &str, path: &str, headers: &str, body: &str) -> (u16, Value) {
    let headers = format!("{headers}connection: close\r\n");
    let stream = send_with_headers(node, method, path, &headers, body);
    let stream = stream.expect("the node accepts the request");
    let response = read_response(stream, WAIT_TIMEOUT).expect("a response");
    (response.status, response.body)
}

#[test]
fn trace_covers_forwarded_request_and_contains_no_secret() {
    let collector = Collector::start();
    let cluster = start(3, &collector.url, &[]);
    let leader = cluster.leader(None);
    let follower = leader % 3 + 1;
    let (at_leader, at_follower) = (cluster.api(leader).to_owned(), cluster.api(follower));
    let body = format!(
        r#"{{"owner":"{OWNER}","ttl_ms":60000,"request_id":"{REQUEST_ID}","metadata":{{"k":"{OWNER}"}}}}"#
    );
    let sampled = traceparent(TRACE, "01");
    let (status, lease) =
        send_request(at_follower, "POST", "/v1/locks/traced/one", &sampled, &body);
    assert_eq!(status, 200, "{lease}");
    let unsampled = traceparent(UNSAMPLED, "00");
    let (status, _) = send_request(at_follower, "GET", "/v1/locks/traced/one", &unsampled, "");
    assert_eq!(status, 200);
    // A second request waits at the leader until the first lease is released at the follower.
    let waiting = {
        let (address, sampled) = (at_leader.clone(), sampled.clone());
        // An acquire with an option has another form, but its spans must name the lock too.
        let body = format!(r#"{{"owner":"{OWNER}","ttl_ms":60000,"wait_ms":50000,"build":1}}"#);
        std::thread::spawn(move || {
            send_request(&address, "POST", "/v1/locks/traced/one", &sampled, &body)
        })
    };
    eventually("the request waits", || {
        let lock = send_request(&at_leader, "GET", "/v1/locks/traced/one", &unsampled, "").1;
        (lock["queue_length"] == 1).then_some(())
    });
    let lease_id = lease["lease_id"].as_str().expect("`lease_id` is a string").to_owned();
    let path = format!("/v1/leases/{lease_id}");
    assert_eq!(send_request(at_follower, "DELETE", &path, &sampled, "").0, 200);
    let (status, second) = waiting.join().expect("the thread succeeds");
    assert_eq!(status, 200, "{second}");
    let second_id = second["lease_id"].as_str().expect("`lease_id` is a string").to_owned();

    let spans = eventually("both acquires and the release are there", || {
        let spans = collector.spans();
        let acquires = named(&spans, TRACE, "POST /v1/locks/{name}").len();
        let releases = named(&spans, TRACE, "DELETE /v1/leases/{id}").len();
        (acquires == 2 && releases == 1).then_some(spans)
    });
    check_the_request(&spans, (leader, follower));
    check_the_wait(&spans, leader);
    let proposal = eventually("the leader traces the forwarded request", || {
        let spans = collector.spans();
        let is_root = |span: &&Span| span.name == "answer a follower" && span.parent.is_empty();
        let roots: Vec<&Span> = spans.iter().filter(is_root).collect();
        let is_acquire = |span: &&Span| {
            span.name == "propose"
                && span
                    .attributes
                    .get("oarlock.command")
                    .is_some_and(|command| command == "acquire")
                && roots.iter().any(|root| root.id == span.parent)
        };
        spans.iter().find(is_acquire).cloned()
    });
    has(&proposal, &[("oarlock.lock", "traced/one"), ("oarlock.outcome", "granted")]);
    assert!(
        collector.spans().iter().all(|span| span.trace != UNSAMPLED),
        "an unsampled trace is not exported"
    );
    // Stopping the nodes sends the remaining spans, which must not contain secrets either.
    stop(cluster);
    let exports = collector.exports();
    assert!(exports.iter().all(|export| export.head.contains("the-key-of-the-collector")));
    let bytes: Vec<u8> = exports.into_iter().flat_map(|export| export.body).collect();
    for secret in [&lease_id, &second_id, REQUEST_ID, &REQUEST_ID.replace('-', ""), OWNER] {
        let found = bytes.windows(secret.len()).any(|window| window == secret.as_bytes());
        assert!(!found, "{secret} was sent");
    }
}

/// Checks that the request span is a child of the caller's span, and that the forwarding span is a
/// child of the request span.
fn check_the_request(spans: &[Span], (leader, follower): (u64, u64)) {
    let (leader, follower) = (leader.to_string(), follower.to_string());
    let of = |span: &&&Span| span.attributes.get("oarlock.node_id") == Some(&follower);
    let requests = named(spans, TRACE, "POST /v1/locks/{name}");
    let request = requests.iter().find(of).expect("the follower has a span");
    assert_eq!((request.parent.as_str(), request.kind), (CALLER, 2));
    assert_eq!(request.service, "locks-of-a-test");
    has(
        request,
        &[
            ("http.request.method", "POST"),
            ("http.route", "/v1/locks/{name}"),
            ("http.response.status_code", "200"),
            ("url.scheme", "http"),
            ("server.address", "127.0.0.1"),
            ("oarlock.command", "acquire"),
            ("oarlock.lock", "traced/one"),
            ("oarlock.outcome", "granted"),
        ],
    );
    let forwards = named(spans, TRACE, "forward to leader");
    let forward =
        forwards.iter().find(|span| span.parent == request.id).expect("the forward has a span");
    assert_eq!(forward.kind, 3);
    has(forward, &[("oarlock.leader_id", &leader), ("oarlock.lock", "traced/one")]);
    assert!(forward.attributes.contains_key("oarlock.term"));
    let releases = named(spans, TRACE, "DELETE /v1/leases/{id}");
    has(releases[0], &[("oarlock.outcome", "released"), ("oarlock.lock", "traced/one")]);
}

/// Checks that a wait is shown as a queued proposal, followed by the time in the queue.
fn check_the_wait(spans: &[Span], leader: u64) {
    let leader = leader.to_string();
    let of = |span: &&&Span| span.attributes.get("oarlock.node_id") == Some(&leader);
    let requests = named(spans, TRACE, "POST /v1/locks/{name}");
    let request = requests.iter().find(of).expect("the leader has a span");
    let below = |name: &str| {
        let spans = named(spans, TRACE, name);
        let found = spans.into_iter().find(|span| span.parent == request.id);
        found.unwrap_or_else(|| panic!("{name} is below the request")).clone()
    };
    has(&below("propose"), &[("oarlock.lock", "traced/one"), ("oarlock.outcome", "queued")]);
    let wait = below("wait in queue");
    assert_eq!(wait.kind, 1);
    has(&wait, &[("oarlock.lock", "traced/one"), ("oarlock.outcome", "granted")]);
    has(&wait, &[("oarlock.position", "1")]);
}

#[test]
fn unavailable_collector_is_harmless_and_logged_once() {
    // One port is closed. At the other one, connections open but get no reply.
    let closed = free_address().parse().expect("the address parses");
    let hanging = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let hangs = hanging.local_addr().expect("the socket is bound");
    for (collector, timeout_ms) in [(closed, "10000"), (hangs, "300"), (hangs, "30000")] {
        let url = format!("http://{collector}");
        let more = [
            ("OTEL_EXPORTER_OTLP_TIMEOUT", timeout_ms),
            // The queue is so small that most spans are dropped.
            ("OTEL_BSP_MAX_QUEUE_SIZE", "16"),
            ("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "8"),
        ];
        let cluster = start(1, &url, &more);
        let body = format!(r#"{{"owner":"{OWNER}","ttl_ms":60000}}"#);
        for lock in 0..100 {
            let began = Instant::now();
            let path = format!("/v1/locks/away/{lock}");
            assert_eq!(
                send_request(cluster.api(1), "POST", &path, &traceparent(TRACE, "01"), &body).0,
                200
            );
            assert!(began.elapsed() < Duration::from_secs(5), "requests waited for the collector");
        }
        let complaint = "cannot send traces to the collector";
        if timeout_ms != "30000" {
            eventually("the failure is logged", || {
                cluster.log(1).contains(complaint).then_some(())
            });
            // Even after several failed batches, the node logs the problem only once.
            let from = Instant::now();
            while from.elapsed() < Duration::from_secs(1) {
                assert_eq!(send_request(cluster.api(1), "GET", "/v1/cluster", "", "").0, 200);
            }
        }
        let log = cluster.log(1);
        assert!(log.matches(complaint).count() <= 1, "{log}");
        assert!(!log.contains("the-key-of-the-collector"), "{log}");
        let began = Instant::now();
        stop(cluster);
        assert!(began.elapsed() < Duration::from_secs(4), "the last batch is given up in time");
    }
}

#[test]
fn queued_spans_are_flushed_on_shutdown() {
    let collector = Collector::start();
    let more = [("OTEL_BSP_SCHEDULE_DELAY", "600000"), ("OTEL_TRACES_SAMPLER", "always_on")];
    let cluster = start(1, &collector.url, &more);
    assert_eq!(send_request(cluster.api(1), "GET", "/v1/cluster", "", "").0, 200);
    assert!(collector.spans().is_empty(), "the delay is long");
    stop(cluster);
    assert!(collector.spans().iter().any(|span| span.name == "GET /v1/cluster"));
}

#[test]
fn unsupported_tracing_settings_are_rejected_at_startup() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let config = dir.path().join("node.toml");
    std::fs::write(&config, format!("data_dir = {:?}\n", dir.path().join("data")))
        .expect("the file is written");
    for (name, value, expected) in [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "https://127.0.0.1:4318", "http://host:port"),
        ("OARLOCK_TRACES_ENDPOINT", "https://127.0.0.1:4318", "http://host:port"),
        ("OARLOCK_TRACES_ENDPOINT", "otel:4318", "http://host:port"),
        ("OARLOCK_TRACES_ENDPOINT", "127.0.0.1:4318", "http://host:port"),
        ("OARLOCK_TRACES_ENDPOINT", "http://", "http://host:port"),
        ("OARLOCK_TRACES_ENDPOINT", "http://a@b:1", "http://host:port"),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc", "http/protobuf"),
        ("OTEL_TRACES_SAMPLER", "xray", "always_on"),
        ("OTEL_TRACES_EXPORTER", "zipkin", "otlp"),
        ("OTEL_PROPAGATORS", "b3", "tracecontext"),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "10s", "milliseconds"),
    ] {
        assert!(startup_error(&config, (name, value)).contains(expected), "{name}");
    }
}

/// Runs `serve` with an invalid variable, asserts exit code 2, and returns the error message.
fn startup_error(config: &Path, variable: (&str, &str)) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_oarlock"))
        .args(["serve", "--exit-with-stdin", "--config"])
        .arg(config)
        .env("OARLOCK_PROOF", "1")
        .env("OARLOCK_TRACES_ENDPOINT", "http://127.0.0.1:1")
        .env(variable.0, variable.1)
        .stdin(Stdio::null())
        .output()
        .expect("the CLI starts");
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}
