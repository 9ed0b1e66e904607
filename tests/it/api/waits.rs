//! Tests of waiting clients: many tasks that share one client, requests while a node is paused, and
//! `oarlock acquire` when it is interrupted by a signal.

use std::net::TcpListener;
use std::process::{Child, Output, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use oarlock_client::wire::AcquireRequest;
use oarlock_client::{Client, ClientError, Options};
use oarlock_jepsen::machine;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::support::cluster::{
    Cluster, STABLE_LEADER, WAIT_TIMEOUT, eventually, with_growing_time,
};
use crate::support::http::{get_text, send_request, send_with_headers};
use crate::support::signals::with_default_signals;

fn acquire(endpoints: &[String], arguments: &[&str]) -> Child {
    let mut command = with_default_signals(env!("CARGO_BIN_EXE_oarlock"));
    command.arg("acquire").args(arguments).env("OARLOCK_ENDPOINTS", endpoints.join(","));
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().expect("the command starts")
}

fn signalled(child: Child, signal: &str) -> Output {
    machine::signal(child.id(), signal).expect("the signal is sent");
    child.wait_with_output().expect("the process exits")
}

/// Acquires the lock five times, and records the token at the start and end of each hold.
///
/// Task 0 sometimes holds the lock for longer than a wait may last on a multiplexed connection.
/// Every fourth task also cancels a wait in each round.
async fn acquire_repeatedly(client: Client, task: u64, tokens: Arc<Mutex<Vec<u64>>>) {
    let turn = || client.lock("waits/turns").ttl(10 * WAIT_TIMEOUT).wait(WAIT_TIMEOUT).acquire();
    for round in 0..5 {
        if task % 4 == 1 {
            drop(timeout(Duration::from_millis(round), turn()).await);
        }
        let guard = turn().await.expect("the lock is granted");
        tokens.lock().expect("no thread panicked").push(guard.token());
        if task == 0 && round % 2 == 1 {
            sleep(Duration::from_millis(400)).await;
        }
        tokens.lock().expect("no thread panicked").push(guard.token());
        guard.release().await.expect("the lock is released");
    }
}

#[test]
#[ignore = "slow: passes one lock on 240 times"]
fn tasks_sharing_a_client_exclude_each_other_and_leak_no_waiter() {
    let cluster = Cluster::shared();
    // Use each node as the only endpoint, so that waits are also forwarded by followers.
    for endpoint in cluster.endpoints() {
        let client = Client::new(Options { endpoints: vec![endpoint], ..Options::default() });
        let tokens = Arc::<Mutex<Vec<u64>>>::default();
        Runtime::new().expect("the runtime starts").block_on(async {
            let tasks =
                (0..16).map(|task| acquire_repeatedly(client.clone(), task, Arc::clone(&tokens)));
            tasks.collect::<JoinSet<_>>().join_all().await;
            client.given_back().await;
        });
        let tokens = tokens.lock().expect("no thread panicked");
        assert!(tokens.len() == 2 * 16 * 5 && tokens.is_sorted(), "{tokens:?}");
        let lock = cluster.retry_request("GET", "/v1/locks/waits/turns", "");
        assert!(lock.body["held"] == false && lock.number("queue_length") == 0, "{}", lock.body);
    }
}

#[test]
fn waiting_acquire_keeps_its_session_alive() {
    let cluster = Cluster::shared();
    with_growing_time(Duration::from_secs(1), |ttl| {
        let ttl_ms = ttl.as_millis() as u64;
        let lock = format!("waits/session-{ttl_ms}");
        let held = cluster.acquire(&lock, r#"{"owner":"one","ttl_ms":600000}"#);
        let body = format!(r#"{{"owner":"run 18","ttl_ms":{ttl_ms}}}"#);
        let session = cluster.retry_request("POST", "/v1/sessions", &body).text("session_id");

        let mut waiter =
            acquire(&cluster.endpoints(), &[&lock, "--session", &session, "--wait", "5m"]);
        eventually("the wait outlasts the session's TTL, or fails", || {
            let state = cluster.retry_request("GET", &format!("/v1/locks/{lock}"), "").body;
            let has_outlasted = state["waiters"][0]["waiting_ms"].as_u64() > Some(2 * ttl_ms);
            (has_outlasted || waiter.try_wait().expect("the process is polled").is_some())
                .then_some(())
        });
        cluster.retry_request("DELETE", &format!("/v1/leases/{}", held.text("lease_id")), "");

        let output = waiter.wait_with_output().expect("the process exits");
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

#[test]
fn signal_dequeues_waiting_acquire_immediately() {
    let cluster = Cluster::shared();
    let held = cluster.acquire("waits/busy", r#"{"owner":"one","ttl_ms":600000}"#);
    assert_eq!(held.status, 200);
    let length = || cluster.retry_request("GET", "/v1/locks/waits/busy", "").number("queue_length");
    // With this grace period, the waiter would outlive the test unless the signal handler cancels
    // it.
    let waits = ["--wait", "1h", "--grace", "5m"];
    for (signal, code, names) in [
        ("-INT", 130, ["waits/busy"].as_slice()),
        ("-TERM", 143, ["waits/busy"].as_slice()),
        ("-HUP", 129, ["waits/free", "waits/busy"].as_slice()),
    ] {
        let child = acquire(&cluster.endpoints(), &[names, &waits].concat());
        eventually("the request waits", || (length() == 1).then_some(()));
        let output = signalled(child, signal);
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert!(output.stdout.is_empty(), "{output:?}");
        assert_eq!(length(), 0, "{signal} leaves the queue");
    }
    let released =
        cluster.retry_request("DELETE", &format!("/v1/leases/{}", held.text("lease_id")), "");
    assert_eq!(released.status, 200);
    assert_eq!(cluster.retry_request("GET", "/v1/locks/waits/busy", "").body["held"], false);
}

#[test]
fn waiter_that_closes_its_connection_leaves_queue_before_its_grace_ends() {
    let cluster = Cluster::shared();
    let held = cluster.acquire("waits/closed", r#"{"owner":"one","ttl_ms":600000}"#);
    assert_eq!(held.status, 200);
    let path = "/v1/locks/waits/closed";
    let length = || cluster.retry_request("GET", path, "").number("queue_length");

    // With this grace period, the waiters would outlive the test.
    let body = r#"{"owner":"two","ttl_ms":600000,"wait_ms":600000,"grace_ms":300000}"#;
    let connections = [1, 2, 3].map(|node_id| {
        let connection = send_with_headers(cluster.api(node_id), "POST", path, "", body);
        connection.expect("the node accepts the request")
    });
    eventually("a request waits at each node", || (length() == 3).then_some(()));

    drop(connections);
    eventually("the queue is empty", || (length() == 0).then_some(()));
}

#[test]
fn acquire_with_unknown_outcome_prints_retry_arguments() {
    // This listener accepts connections and never replies.
    let unresponsive = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = unresponsive.local_addr().expect("the socket is bound").to_string();
    for names in [["a"].as_slice(), ["a", "b"].as_slice()] {
        let id = "7f2c1d8e-0b1a-4c7d-9e55-1a2b3c4d5e6f";
        for given in [[].as_slice(), ["--request-id", id].as_slice()] {
            let arguments = [names, &["--timeout", "1s"], given].concat();
            let output = acquire(std::slice::from_ref(&address), &arguments).wait_with_output();
            let output = output.expect("the process exits");
            assert_eq!(output.status.code(), Some(4), "{output:?}");
            let text = String::from_utf8_lossy(&output.stderr).into_owned();
            let (_, rest) =
                text.split_once("--request-id ").expect("the output names the request ID");
            assert!(given.is_empty() || rest.starts_with(id), "{text}");
            assert_eq!(rest.split_whitespace().next().map(str::len), Some(id.len()), "{text}");
            assert!(rest.contains("--owner '"), "the default owner names a process: {text}");
            assert!(text.contains(&address), "{text}");
        }
    }
}

/// Creates a client that tries node `first` before the others.
fn client_of(cluster: &Cluster, first: u64) -> Client {
    let mut endpoints = cluster.endpoints();
    endpoints.rotate_left(first as usize - 1);
    Client::new(Options { endpoints, ..Options::default() })
}

#[test]
fn rejected_acquire_is_not_granted_when_paused_node_resumes() {
    let cluster = Cluster::with(STABLE_LEADER);
    let leader = cluster.leader(None);
    let follower = leader % 3 + 1;
    let client = client_of(&cluster, follower);
    let runtime = Runtime::new().expect("the runtime starts");
    let held = r#"{"owner":"one","ttl_ms":600000}"#;
    let held = send_request(cluster.api(leader), "POST", "/v1/locks/a", held, WAIT_TIMEOUT)
        .expect("the lock is granted");
    cluster.pause(follower);
    let request = r#"{"owner":"two","ttl_ms":600000}"#;
    let request: AcquireRequest = serde_json::from_str(request).expect("the JSON parses");
    runtime.block_on(async {
        match client.acquire("a", request).await {
            Err(ClientError::Refused(why)) => assert_eq!(why.kind, "lock-held"),
            other => panic!("{other:?}"),
        }
        client.release(&held.text("lease_id")).await.expect("the lock is released");
    });
    cluster.resume(follower);
    eventually("the follower handles the buffered request", || {
        let metrics = get_text(cluster.api(follower), "/metrics", WAIT_TIMEOUT).ok()?;
        metrics.contains(r#"http_requests_total{route="/v1/locks/{name}""#).then_some(())
    });
    let lock = cluster.get(leader, "/v1/locks/a").expect("the request is answered");
    assert_eq!(lock.body["held"], false, "{:?}", lock.body);
}

#[test]
fn renew_succeeds_while_first_endpoint_is_paused() {
    let cluster = Cluster::with(STABLE_LEADER);
    let leader = cluster.leader(None);
    let follower = leader % 3 + 1;
    let client = client_of(&cluster, follower);
    let runtime = Runtime::new().expect("the runtime starts");
    let request = r#"{"owner":"me","ttl_ms":10000}"#;
    let request: AcquireRequest = serde_json::from_str(request).expect("the JSON parses");
    runtime.block_on(async {
        let (lease, _) = client.acquire("a", request).await.expect("the lock is granted");
        cluster.pause(follower);
        for _ in 0..10 {
            let (renewed, trust) = client.renew(&lease.lease_id).await.expect("a renewal");
            assert_eq!(renewed.token, lease.token);
            assert!(trust.left().is_some_and(|left| left > Duration::from_secs(1)), "{trust:?}");
        }
        let released = client.release(&lease.lease_id).await.expect("the lock is released");
        assert_eq!(released.token, Some(lease.token));
    });
}
