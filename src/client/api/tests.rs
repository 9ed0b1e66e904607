//! Requests against nodes with scripted responses: retries, failover and fallbacks.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::ListOptions;
use crate::auth::identity::Identity;
use crate::client::Client;
use crate::config::options::Options;
use crate::error::ClientError;
use crate::lock::keep_alive::Loss;
use crate::net::dns::{finish_lookup, hang_lookup, lookup_problem};
use crate::wire::{AcquireRequest, FailedLeaseStatus, PastGrant, WorkResult};

const GRANT: &str = r#"{"lease_id":"0123456789abcdef0123456789abcdef","lock":"a","mode":"exclusive","owner":"me","token":7,"ttl_ms":1000,"remaining_ms":990,"waited_ms":0,"metadata":{}}"#;
const AT_QUOTA: &str = r#"{"type":"quota-exceeded","title":"t","status":429,"detail":"too many calls","outcome":"not_done"}"#;

/// Hosts that the client treats as remote but that route to this host, so that the token stays
/// local even if the check fails.
const NOT_LOOPBACK: [&str; 3] = ["0.0.0.0", "[::]", "[::ffff:0.0.0.0]"];

/// Starts a fake node that sends these responses in order. Status 0 closes the connection
/// instead.
async fn node(answers: Vec<(u16, String)>) -> (String, tokio::task::JoinHandle<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
    let address = listener.local_addr().expect("the socket is bound").to_string();
    let task = tokio::spawn(async move {
        let mut received = Vec::new();
        for (status, body) in answers {
            let (mut stream, _) = listener.accept().await.expect("a client connects");
            received.push(read_request(&mut stream).await.expect("a complete request"));
            if status > 0 {
                respond(&mut stream, status, &body).await.expect("the response is sent");
            }
        }
        received
    });
    (address, task)
}

/// Reads one request. Returns `None` if the client disconnects before its end.
async fn read_request(stream: &mut TcpStream) -> Option<String> {
    let mut bytes = vec![0; 4096];
    let mut text = String::new();
    while !is_complete(&text) {
        let count = stream.read(&mut bytes).await.ok()?;
        if count == 0 {
            return None;
        }
        text.push_str(&String::from_utf8_lossy(&bytes[..count]));
    }
    Some(text)
}

async fn respond(stream: &mut TcpStream, status: u16, body: &str) -> std::io::Result<()> {
    let length = body.len();
    let response = format!(
        "HTTP/1.1 {status} x\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}"
    );
    stream.write_all(response.as_bytes()).await
}

/// Whether a request has arrived with its whole body.
fn is_complete(request: &str) -> bool {
    let Some((head, body)) = request.split_once("\r\n\r\n") else { return false };
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    body.len() >= length.map_or(0, |length| length.parse().expect("the length parses"))
}

fn client(endpoints: Vec<String>) -> Client {
    Client::new(Options { endpoints, ..Options::default() })
}

#[tokio::test]
async fn partial_listing_is_rejected() {
    let part = r#"{"locks":[],"cursor":null,"staleness_ms":null,"only":["dev/"]}"#.to_owned();
    let answers = vec![(200, part.clone()), (200, part.clone()), (200, part)];
    let (address, _heard) = node(answers).await;
    let client = client(vec![address]);
    for listed in [
        client.list("", ListOptions { limit: Some(1), ..ListOptions::default() }).await,
        client.list("", ListOptions { stale: true, ..ListOptions::default() }).await,
    ] {
        let refused = listed.expect_err("others may hold the rest");
        assert!(
            matches!(&refused, ClientError::Refused(problem) if problem.status == 403),
            "{refused}"
        );
    }
    assert_eq!(
        client
            .list("", ListOptions { limit: Some(1), partial: true, ..ListOptions::default() })
            .await
            .expect("the visible locks are listed")
            .only,
        ["dev/"]
    );
}

fn request() -> AcquireRequest {
    serde_json::from_str(r#"{"owner":"me","ttl_ms":1000}"#).expect("the JSON parses")
}

fn request_id(text: &str) -> String {
    let start = text.find("\"request_id\":\"").expect("the request has an ID") + 14;
    text[start..start + 36].to_owned()
}

#[tokio::test]
async fn lost_response_is_retried_with_same_request_id() {
    let (address, node) = node(vec![(0, String::new()), (200, GRANT.to_owned())]).await;
    let (lease, _) = client(vec![address]).acquire("a", request()).await.expect("a grant");
    assert_eq!(lease.token, 7);
    let received = node.await.expect("the task succeeds");
    assert_eq!(request_id(&received[0]), request_id(&received[1]));
}

#[tokio::test]
async fn down_or_leaderless_node_is_skipped() {
    let gone = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
    let down = gone.local_addr().expect("the socket is bound").to_string();
    drop(gone);
    let no_leader =
        r#"{"type":"no-leader","title":"t","status":503,"detail":"d","outcome":"not_done"}"#;
    let (lame, _) = node(vec![(503, no_leader.to_owned())]).await;
    let (good, _) = node(vec![(200, GRANT.to_owned())]).await;
    let granted = client(vec![down, lame, good]).acquire("a", request()).await;
    assert_eq!(granted.expect("the lock is granted").0.token, 7);
}

#[tokio::test]
async fn rejection_is_final_and_has_problem_type() {
    let held = r#"{"type":"lock-held","title":"t","status":409,"detail":"held by b","outcome":"not_done"}"#;
    let (address, _) = node(vec![(409, held.to_owned())]).await;
    let refused = client(vec![address]).acquire("a", request()).await;
    let Err(ClientError::Refused(problem)) = refused else { panic!("{refused:?}") };
    assert_eq!(problem.kind, "lock-held");
}

#[tokio::test]
async fn membership_change_that_meets_its_own_lost_attempt_is_retried() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
    let client = client(vec![listener.local_addr().expect("the socket is bound").to_string()]);
    let promoted = (200, r#"{"node_id":4,"is_now":"voter"}"#.to_owned());
    let responses = [None, Some(rejection_at_level("members-busy", 409, 8)), Some(promoted)];
    tokio::spawn(async move {
        for response in responses {
            let (mut stream, _) = listener.accept().await.expect("a client connects");
            read_request(&mut stream).await.expect("a liveness probe");
            stream
                .write_all(b"HTTP/1.1 200 x\r\ncontent-length: 0\r\n\r\n")
                .await
                .expect("the write succeeds");
            read_request(&mut stream).await.expect("a complete request");
            if let Some((status, body)) = response {
                respond(&mut stream, status, &body).await.expect("the response is sent");
            }
        }
    });
    assert_eq!(client.promote(4).await.expect("the third response").is_now, "voter");
}

#[tokio::test]
async fn quota_error_after_ambiguous_attempt_is_unknown() {
    let (silent, _) = node(vec![(0, String::new())]).await;
    let (refusing, _) = node(vec![(429, AT_QUOTA.to_owned())]).await;
    let (endpoints, deadline) = (vec![silent, refusing], Duration::from_millis(500));
    let hasty = Client::new(Options { endpoints, deadline, ..Options::default() });
    let unsure = hasty.acquire("a", request()).await;
    assert!(matches!(unsure, Err(ClientError::Unknown(_))), "{unsure:?}");
    let (refusing, _) = node(vec![(429, AT_QUOTA.to_owned())]).await;
    let refused = client(vec![refusing]).acquire("a", request()).await;
    assert!(matches!(refused, Err(ClientError::Refused(_))), "{refused:?}");
}

#[tokio::test]
async fn lock_is_released_after_unreadable_grant() {
    let released = r#"{"released":true,"lease_id":"0","lock":"a","token":7}"#;
    let answers = [(200, "damaged"), (200, GRANT), (200, released)];
    let (address, node) = node(answers.map(|(s, b)| (s, b.to_owned())).into()).await;
    let client = client(vec![address]);
    let lost = client.acquire("a", request()).await;
    assert!(matches!(lost, Err(ClientError::Protocol(_))), "{lost:?}");
    client.given_back().await;
    let received = node.await.expect("the task succeeds");
    assert_eq!(request_id(&received[0]), request_id(&received[1]));
    assert!(received[2].starts_with("DELETE /v1/leases/0123456789abcdef"), "{received:?}");
}

#[tokio::test]
async fn released_waiter_is_not_requeued() {
    let left = r#"{"type":"lease-gone","title":"t","status":410,"detail":"it was released","outcome":"not_done","how":"released"}"#;
    let (address, _) = node(vec![(410, left.to_owned())]).await;
    let wait_on_stream =
        client(vec![address]).lock("a").wait(Duration::from_mins(1)).acquire().await;
    let Err(ClientError::Refused(problem)) = wait_on_stream else { panic!("{wait_on_stream:?}") };
    assert_eq!(problem.kind, "lease-gone");
}

const BAD_REQUEST: &str =
    r#"{"type":"bad-request","title":"t","status":400,"detail":"d","outcome":"not_done"}"#;
const TICK_DONE: &str =
    r#"{"type":"tick-done","title":"t","status":409,"detail":"d","outcome":"not_done"}"#;

fn body(request: &str) -> serde_json::Value {
    serde_json::from_str(request.split_once("\r\n\r\n").expect("the request has a body").1)
        .expect("the JSON parses")
}

#[tokio::test]
async fn long_wait_is_one_request() {
    let (address, node) = node(vec![(200, GRANT.into())]).await;
    let client = client(vec![address]);
    let lock = client.lock("a").ttl(Duration::from_secs(1)).wait(Duration::from_hours(3));
    let acquiring = tokio::spawn(lock.acquire());
    let requests = node.await.expect("the task succeeds");
    acquiring.abort();
    assert!(body(&requests[0])["wait_ms"].as_u64() > Some(2 * 3_600_000), "{requests:?}");
}

/// The body of an error from a cluster at this feature level.
fn rejection_at_level(kind: &str, status: u16, level: u16) -> (u16, String) {
    let problem = serde_json::json!({
        "type": kind, "title": "t", "status": status, "detail": "d", "outcome": "not_done",
        "feature_level": level,
    });
    (status, problem.to_string())
}

#[tokio::test]
async fn invalid_request_is_not_sent_again_in_another_form() {
    let (address, _node) = node(vec![(400, BAD_REQUEST.into()), (409, TICK_DONE.into())]).await;
    let result = client(vec![address]).once("a", Duration::ZERO).await;
    assert!(matches!(result, Err(ClientError::Refused(_))), "{result:?}");
}

#[tokio::test]
async fn request_is_repeated_unchanged_until_cluster_is_upgraded() {
    let not_upgraded = rejection_at_level("not-upgraded", 503, 9);
    let (address, node) = node(vec![not_upgraded, (409, TICK_DONE.into())]).await;
    let result = client(vec![address]).once("a", Duration::from_secs(10)).await;
    assert!(matches!(result, Ok(None)), "{result:?}");
    let requests = node.await.expect("the node does not panic");
    assert_eq!(body(&requests[0]), body(&requests[1]));
}

/// A grant whose first renewal comes long after the end of a test.
fn long_grant() -> (u16, String) {
    (200, GRANT.replace("1000", "3600000").replace("990", "3600000"))
}

#[tokio::test]
async fn guard_reports_failure_again_after_rejection_and_does_not_release_kept_lock() {
    let kept = r#"{"leases":[{"status":"kept","lock":"a","token":7}]}"#.to_owned();
    let (address, node) = node(vec![long_grant(), (400, BAD_REQUEST.into()), (200, kept)]).await;
    let lock = client(vec![address]).lock("a").acquire().await.expect("the lock is granted");

    lock.report_failure(WorkResult::Stopped, "SIGTERM", true)
        .await
        .expect_err("the report is rejected");
    assert!(lock.is_held());
    let response = lock
        .report_failure(WorkResult::Stopped, "SIGTERM", true)
        .await
        .expect("the lock is retained");
    assert_eq!(response.leases[0].status, FailedLeaseStatus::Kept);
    assert!(!lock.is_held());

    // The node has exited, so a request would fail.
    let requests = node.await.expect("the node does not panic");
    lock.release().await.expect("nothing is sent");
    let expected = serde_json::json!({
        "lease_ids": ["0123456789abcdef0123456789abcdef"], "result": "stopped",
        "reason": "SIGTERM", "keep": true,
    });
    assert_eq!(body(&requests[2]), expected);
}

#[tokio::test]
async fn guard_does_not_release_on_drop_after_rejected_report() {
    let (address, _node) = node(vec![long_grant(), (400, BAD_REQUEST.into())]).await;
    let lock = client(vec![address]).lock("a").acquire().await.expect("the lock is granted");
    lock.report_failure(WorkResult::Failed, "exit code 3", true)
        .await
        .expect_err("the report is rejected");

    let until_lost = lock.lost();
    drop(lock);
    let loss = until_lost.await;
    assert!(matches!(loss, Loss::RenewalsStopped), "{loss:?}");
}

#[test]
fn result_of_past_grant_follows_its_metadata() {
    let mut json = serde_json::json!({
        "lock": "a", "token": 7, "owner": "me", "mode": "exclusive", "metadata": {}, "since": "s",
        "until": "u", "waited_ms": 0, "held_ms": 1, "how": "released",
    });
    for result in [None, Some(WorkResult::Failed), Some(WorkResult::Stopped)] {
        if let Some(result) = result {
            json["metadata"]["oarlock.result"] = result.as_str().into();
            json["result"] = result.as_str().into();
        }
        let grant: PastGrant = serde_json::from_value(json.clone()).expect("the JSON fits");
        assert_eq!(grant.result(), result);
        assert_eq!(serde_json::json!(grant), json);
    }
}

const RETRY_AFTER_MS: u64 = 100;

fn rate_rejection() -> (u16, String) {
    let problem = serde_json::json!({
        "type": "quota-exceeded", "title": "t", "status": 429, "detail": "d", "outcome": "not_done",
        "retry_after_ms": RETRY_AFTER_MS,
    });
    (429, problem.to_string())
}

#[tokio::test]
async fn acquire_sends_rest_of_its_wait_after_rate_rejection() {
    let (address, node) = node(vec![rate_rejection(), (200, GRANT.into())]).await;
    let waiting = AcquireRequest { wait_ms: Some(60_000), ..request() };
    client(vec![address]).acquire("a", waiting).await.expect("the lock is granted");

    let requests = node.await.expect("the node does not panic");
    assert_eq!(request_id(&requests[0]), request_id(&requests[1]));
    let wait_ms = body(&requests[1])["wait_ms"].as_u64().expect("`wait_ms` is a number");
    assert!(wait_ms <= 60_000 - RETRY_AFTER_MS, "{wait_ms}");
}

#[tokio::test]
async fn acquire_returns_rate_rejection_that_outlasts_its_wait() {
    let (address, _node) = node(vec![rate_rejection(), (200, GRANT.into())]).await;
    let waiting = AcquireRequest { wait_ms: Some(RETRY_AFTER_MS), ..request() };
    let result = client(vec![address]).acquire("a", waiting).await;
    assert!(
        matches!(&result, Err(ClientError::Refused(problem)) if problem.status == 429),
        "{result:?}"
    );
}

/// Drops an acquire after its first attempt, and returns whether that starts a cleanup. The attempt
/// gets a rate rejection, or else no response.
async fn is_cleaned_up_after_drop(wait_ms: u64, is_rejected: bool) -> bool {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
    let client = client(vec![listener.local_addr().expect("the socket is bound").to_string()]);
    let first_attempt = async {
        let (mut stream, _) = listener.accept().await.expect("a client connects");
        let mut received = Vec::new();
        while !is_complete(&String::from_utf8_lossy(&received)) {
            assert!(stream.read_buf(&mut received).await.expect("the read succeeds") > 0);
        }
        if is_rejected {
            let (status, body) = rate_rejection();
            let head = format!("HTTP/1.1 {status} x\r\nconnection: close\r\n");
            let reply = format!("{head}content-length: {}\r\n\r\n{body}", body.len());
            stream.write_all(reply.as_bytes()).await.expect("the write succeeds");

            // The client closes the connection once it has the response.
            let _ = stream.read_to_end(&mut received).await;
        }
        stream
    };

    let request = AcquireRequest { wait_ms: Some(wait_ms), ..request() };
    let _stream = tokio::select! {
        biased;
        result = client.acquire("a", request) => panic!("{result:?}"),
        stream = first_attempt => stream,
    };
    *client.pending_cleanups.borrow() > 0
}

#[tokio::test]
async fn dropped_acquire_is_resent_only_if_a_copy_may_take_effect() {
    for wait_ms in [0, 60_000] {
        assert!(!Box::pin(is_cleaned_up_after_drop(wait_ms, true)).await, "{wait_ms}");
        assert!(Box::pin(is_cleaned_up_after_drop(wait_ms, false)).await, "{wait_ms}");
    }
}

#[tokio::test]
async fn dropped_scheduled_start_is_not_cleaned_up() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
    let client = client(vec![listener.local_addr().expect("the socket is bound").to_string()]);
    let unanswered_attempt = async {
        let (mut stream, _) = listener.accept().await.expect("a client connects");
        read_request(&mut stream).await.expect("a complete request");
        stream
    };

    let _stream = tokio::select! {
        biased;
        result = Box::pin(client.once("a", Duration::from_secs(10))) => panic!("{result:?}"),
        stream = unanswered_attempt => stream,
    };
    assert_eq!(*client.pending_cleanups.borrow(), 0);
}

#[tokio::test]
async fn scheduled_start_that_loses_its_lock_reports_failure() {
    let expiring = GRANT.replace(r#""remaining_ms":990"#, r#""remaining_ms":10"#);
    let grant = (200, format!(r#"{{"leases":[{expiring}]}}"#));
    for renewal in [(200, expiring), rejection_at_level("lease-gone", 410, 7)] {
        let (address, node) = node(vec![grant.clone(), renewal, (400, BAD_REQUEST.into())]).await;
        let client = client(vec![address]);
        let result = client.once("a", Duration::from_secs(10)).await;
        assert!(
            result.as_ref().is_err_and(|error| error.has_cause(crate::Cause::LateGrant)),
            "{result:?}"
        );
        let requests = node.await.expect("the node does not panic");
        assert!(requests[2].starts_with("POST /v1/failures"), "{requests:?}");
    }
}

#[tokio::test]
async fn panic_under_guard_reports_failure() {
    let (address, node) = node(vec![long_grant(), (200, r#"{"leases":[]}"#.into())]).await;
    let lock = client(vec![address]).lock("a").acquire().await.expect("the lock is granted");
    let work = tokio::spawn(async move { panic!("a password, under token {}", lock.token()) });
    assert!(work.await.is_err());

    let requests = node.await.expect("the node does not panic");
    assert!(requests[1].contains(r#""result":"failed","reason":"panic""#), "{requests:?}");
}

#[tokio::test]
async fn scheduled_start_keeps_its_time_after_rate_rejection() {
    let (address, node) = node(vec![rate_rejection(), (409, TICK_DONE.into())]).await;
    let result = client(vec![address]).once("a", Duration::from_secs(10)).await;
    assert!(matches!(result, Ok(None)), "{result:?}");
    let requests = node.await.expect("the node does not panic");
    assert_eq!(body(&requests[0]), body(&requests[1]));
}

#[tokio::test]
async fn watch_is_retried_after_rate_rejection() {
    let (address, _node) = node(vec![rate_rejection(), (400, BAD_REQUEST.into())]).await;
    let result = client(vec![address]).watch("", None).next().await;
    assert!(
        matches!(&result, Err(ClientError::Refused(problem)) if problem.status == 400),
        "{result:?}"
    );
}

/// A label of 64 characters is too long for DNS, so a real lookup of this name fails without a query.
fn unresolvable(label: &str) -> String {
    format!("{label:x<64}.invalid")
}

#[tokio::test]
async fn request_outlasts_slow_lookup_and_later_outage_of_dns() {
    // All attempts that wait for the lookup are sent when it finishes.
    let (address, _) = node(vec![long_grant(); 100]).await;
    let address: std::net::SocketAddr = address.parse().expect("the address parses");
    let host = unresolvable("slow");
    let (endpoints, deadline) =
        (vec![format!("{host}:{}", address.port())], Duration::from_mins(1));
    let client = Client::new(Options { endpoints, deadline, ..Options::default() });

    hang_lookup(&host);
    let lookup = async {
        tokio::time::pause();
        tokio::time::sleep(Duration::from_secs(10)).await;
        tokio::time::resume();
        finish_lookup(&host, Ok(vec![address]));
    };
    let (renewed, ()) = tokio::join!(client.renew("0"), lookup);
    renewed.expect("the lookup has finished");

    // The node has closed the connection, and the next lookup does not finish.
    hang_lookup(&host);
    client.renew("0").await.expect("the address is kept");
}

#[tokio::test(start_paused = true)]
async fn unfinished_lookup_is_named_in_error() {
    let host = unresolvable("hanging");
    hang_lookup(&host);
    let client = client(vec![format!("{host}:1")]);

    // A renewal exhausts the budget of hedged attempts, whose eviction must not count as ambiguous.
    let errors = tokio::join!(client.renew("0"), client.lock("a").acquire());
    for error in [errors.0.err(), errors.1.err()] {
        let Some(ClientError::Unreachable(reason)) = error else { panic!("{error:?}") };
        let reason = reason.to_string();
        assert!(reason.contains(&format!("the DNS lookup of {host} has not finished")), "{reason}");
    }
}

#[tokio::test]
async fn first_request_looks_up_all_endpoints() {
    let (address, _) = node(vec![long_grant()]).await;
    let standby = format!("{}:1", unresolvable("standby"));
    client(vec![address, standby.clone()]).renew("0").await.expect("the lease is renewed");
    assert!(lookup_problem(&standby).is_some(), "no lookup has started");
}

fn with_token(endpoints: Vec<String>, identity: fn(Identity) -> Identity) -> Client {
    let token = Identity::default().with_token("oarkey1-secret").expect("the token is valid");
    Client::new(Options { endpoints, identity: identity(token), ..Options::default() })
}

#[tokio::test]
async fn token_is_not_sent_in_plaintext_to_remote_host() {
    let (here, _node) = node(vec![(0, String::new())]).await;
    for host in NOT_LOOPBACK {
        let elsewhere = here.replace("127.0.0.1", host);
        let client = with_token(vec![elsewhere.clone()], |config| config);
        let refused = client.cluster().await;
        let Err(error @ ClientError::Insecure(_)) = refused else { panic!("{refused:?}") };
        let reason = error.to_string();
        assert!(reason.contains(&elsewhere) && reason.contains("--ca"), "{reason}");
    }
    let released = r#"{"released":true,"lease_id":"0","lock":"a","token":7}"#;
    let (address, node) = node(vec![(200, released.to_owned())]).await;
    with_token(vec![address], |config| config).release("0").await.expect("loopback is allowed");
    assert!(node.await.expect("the task succeeds")[0].contains("Bearer oarkey1-secret"));
    // `insecure` allows it.
    assert!(!with_token(Vec::new(), Identity::insecure).options.identity.would_leak());
}

#[tokio::test]
async fn insecure_endpoint_after_ambiguous_attempt_is_unknown() {
    let (address, _node) = node(vec![(0, String::new())]).await;
    let elsewhere = address.replace("127.0.0.1", NOT_LOOPBACK[0]);
    let client = with_token(vec![address, elsewhere], |config| config);
    let lost = client.acquire("a", request()).await;
    assert!(matches!(lost, Err(ClientError::Unknown(_))), "{lost:?}");
}

#[tokio::test]
async fn client_without_endpoints_fails_immediately() {
    let client = client(Vec::new());
    let lock = || client.lock("a").owner("me");
    let failures = [
        client.acquire("a", request()).await.err(),
        lock().acquire().await.err(),
        lock().wait(Duration::from_mins(1)).acquire().await.err(),
        client.locks(["a", "b"]).owner("me").acquire().await.err(),
        client.renew("0").await.err(),
        client.release("0").await.err(),
        client.inspect("a", true).await.err(),
        client.cluster().await.err(),
        client.backup().await.err(),
        client.watch("", None).next().await.err(),
    ];
    for failure in failures {
        let Some(ClientError::Unreachable(reason)) = failure else { panic!("{failure:?}") };
        let reason = reason.to_string();
        assert_eq!(reason, "no endpoint is configured");
    }
}

#[tokio::test]
async fn broken_connection_is_not_reused() {
    let released = r#"{"released":true,"lease_id":"0","lock":"a","token":7}"#;
    let answers = [(0, ""), (0, ""), (200, released), (200, GRANT)].map(|(s, b)| (s, b.to_owned()));
    let (address, node) = node(answers.into()).await;
    let client = client(vec![address]);
    assert!(client.release("0").await.expect("the lock is released").released);
    assert_eq!(client.acquire("a", request()).await.expect("the lock is granted").0.token, 7);
    assert_eq!(node.await.expect("the task succeeds").len(), 4);
}
