//! Tests of long-lived HTTP connections: watches, waits that stream their queue position, holds
//! that are tied to a connection, and half-closed connections.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use crate::support::cluster::{Cluster, WAIT_TIMEOUT, eventually};
use crate::support::http::{send_and_half_close, send_request};
use crate::support::requires::{CURL, is_missing};

/// A `curl -N` process whose output is read line by line. Dropping it kills the process.
struct Curl {
    child: Child,
    lines: Receiver<String>,
}

impl Curl {
    fn start(arguments: &[&str]) -> Self {
        let mut child = Command::new("curl")
            .args(["-sS", "-N"])
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .expect("curl starts");
        let out = child.stdout.take().expect("its output");
        let (sends, lines) = sync_channel(1_000);
        std::thread::spawn(move || {
            for line in BufReader::new(out).lines().map_while(Result::ok) {
                if sends.send(line).is_err() {
                    return;
                }
            }
        });
        Self { child, lines }
    }

    /// Reads until a line contains the text.
    fn line(&self, text: &str) -> String {
        let until = Instant::now() + WAIT_TIMEOUT;
        loop {
            let left = until.saturating_duration_since(Instant::now());
            let line = self.lines.recv_timeout(left).unwrap_or_else(|_| panic!("no line: {text}"));
            if line.contains(text) {
                return line;
            }
        }
    }

    fn kill(&mut self) {
        self.child.kill().expect("it can be killed");
        self.child.wait().expect("it is gone");
    }
}

impl Drop for Curl {
    fn drop(&mut self) {
        let _may_have_ended = self.child.kill();
        let _may_have_ended = self.child.wait();
    }
}

fn follower(cluster: &Cluster) -> (u64, u64) {
    let leader = cluster.leader(None);
    (leader, leader % 3 + 1)
}

#[test]
fn watch_at_follower_sees_grant_at_leader() {
    if is_missing(&[CURL]) {
        return;
    }
    let cluster = Cluster::shared();
    let (leader, follower) = follower(&cluster);
    let watch =
        Curl::start(&[&format!("http://{}/v1/watch?prefix=streams/seen", cluster.api(follower))]);
    watch.line(": ping");
    let body = r#"{"owner":"me","ttl_ms":60000}"#;
    let path = "/v1/locks/streams/seen";
    let response = send_request(cluster.api(leader), "POST", path, body, Duration::from_secs(30));
    let lease = response.expect("a response");
    assert_eq!(lease.status, 200);
    watch.line("event: granted");
    let data = watch.line("data: ");
    assert!(data.contains(&format!("\"token\":{}", lease.number("token"))), "{data}");
    assert!(!data.contains(&lease.text("lease_id")), "{data}");
}

#[test]
fn streamed_wait_at_follower_is_queued_then_granted() {
    if is_missing(&[CURL]) {
        return;
    }
    let cluster = Cluster::shared();
    let (_, follower) = follower(&cluster);
    let lease = cluster.acquire("streams/queued", r#"{"owner":"me","ttl_ms":60000}"#);
    let wait = Curl::start(&[
        "-H",
        "accept: text/event-stream",
        "-d",
        r#"{"owner":"you","ttl_ms":60000,"wait_ms":60000}"#,
        &format!("http://{}/v1/locks/streams/queued", cluster.api(follower)),
    ]);
    wait.line("event: queued");
    assert!(wait.line("data: ").contains("\"position\":1"));
    let path = format!("/v1/leases/{}", lease.text("lease_id"));
    assert_eq!(cluster.retry_request("DELETE", &path, "").status, 200);
    wait.line("event: granted");
    assert!(wait.line("data: ").contains("\"owner\":\"you\""));
}

#[test]
fn hold_of_killed_client_is_released_within_grace() {
    if is_missing(&[CURL]) {
        return;
    }
    let cluster = Cluster::shared();
    let (_, follower) = follower(&cluster);
    let url = format!(
        "http://{}/v1/hold/streams/held?owner=me&grace_ms=3000&request_id=8a4f31b4-5a5c-4a3a-9d50-0a54f8f8a111",
        cluster.api(follower)
    );
    let mut hold = Curl::start(&[&url]);
    hold.line("event: granted");
    // Five pings take longer than one TTL, so the lease must have been renewed.
    (0..5).for_each(|_| drop(hold.line(": ping")));
    assert_eq!(cluster.retry_request("GET", "/v1/locks/streams/held", "").body["held"], true);
    hold.kill();
    let killed = Instant::now();
    eventually("the lock is free", || {
        (cluster.retry_request("GET", "/v1/locks/streams/held", "").body["held"] == false)
            .then_some(())
    });
    // Allow for the 3 s grace period, the 200 ms of guarantee P4, and a margin for a busy host.
    assert!(killed.elapsed() < Duration::from_secs(5), "{:?}", killed.elapsed());
}

#[test]
fn half_closed_client_gets_response_unless_queued() {
    let cluster = Cluster::shared();
    let (leader, follower) = follower(&cluster);
    for (node, name) in [(leader, "streams/leader"), (follower, "streams/follower")] {
        let path = format!("/v1/locks/{name}");
        let send = |body: &str| {
            send_and_half_close(cluster.api(node), "POST", &path, body, Duration::from_mins(1))
        };
        // A node that was briefly starved of CPU treats a half-closed client as disconnected, so
        // retry.
        let send_until_response = |body: &str| {
            eventually("a response", || send(body).ok().filter(|response| response.status != 503))
        };
        let lease = send_until_response(r#"{"owner":"me","ttl_ms":600000,"wait_ms":600000}"#);
        assert_eq!(lease.status, 200, "{lease:?}");
        let rejected = send_until_response(r#"{"owner":"you","ttl_ms":600000}"#);
        assert_eq!(rejected.status, 409, "{rejected:?}");
        let queued = send(r#"{"owner":"you","ttl_ms":600000,"wait_ms":600000,"grace_ms":0}"#);
        assert!(queued.is_err(), "{queued:?}");
        eventually("the queue is empty", || {
            (cluster.retry_request("GET", &path, "").number("queue_length") == 0).then_some(())
        });
    }
}
