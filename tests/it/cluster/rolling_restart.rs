//! Tests a rolling restart under load. Every request must succeed when retried with the same
//! request id, and no client may lose its lock.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use oarlock_jepsen::machine;

use crate::support::cluster::{Cluster, eventually};
use crate::support::http::{Response, send_request};
use crate::support::stop_guard::StopGuard;

const CLIENTS: usize = 8;
/// The number of grants to wait for before, between and after the restarts.
const GRANTS: usize = 50;
const DEADLINE: Duration = Duration::from_secs(40);

/// Sends a request, retrying at the next node until it succeeds. A node that is down or shutting
/// down refuses the connection or returns 503 or 504. Any other error status fails the test.
fn send_with_retries(
    apis: &[String],
    attempt: &mut usize,
    (method, path, body): (&str, &str, &str),
) -> Response {
    eventually(&format!("{method} {path}"), || {
        let response = send_request(&apis[*attempt % apis.len()], method, path, body, DEADLINE);
        if let Ok(response) = response
            && !matches!(response.status, 503 | 504)
        {
            assert_eq!(response.status, 200, "{method} {path}: {response:?}");
            return Some(response);
        }
        *attempt += 1;
        None
    })
}

#[test]
fn rolling_restart_under_load_needs_only_retries() {
    let mut cluster = Cluster::start();
    let kept = cluster.acquire("kept", r#"{"owner":"keeper","ttl_ms":3600000}"#);
    let apis = cluster.endpoints();
    let (stop, done) = (AtomicBool::new(false), AtomicUsize::new(0));
    let tokens = Mutex::new(BTreeSet::new());
    std::thread::scope(|scope| {
        let _stop_guard = StopGuard(&stop);
        for client in 0..CLIENTS {
            let (apis, stop, done, tokens) = (&apis, &stop, &done, &tokens);
            scope.spawn(move || {
                let (mut attempt, mut round, mut last) = (client, 0, 0);
                while !stop.load(Ordering::Relaxed) {
                    round += 1;
                    let body = format!(
                        r#"{{"owner":"c{client}","ttl_ms":600000,"wait_ms":30000,"request_id":"00000000-0000-4000-8000-{client:04x}{round:08x}"}}"#
                    );
                    // Two clients share a lock, so that one of them waits when a node stops.
                    let path = format!("/v1/locks/rolling/{}", client / 2);
                    let granted = send_with_retries(apis, &mut attempt, ("POST", &path, &body));
                    let token = granted.number("token");
                    assert!(token > last, "{token} after {last}");
                    last = token;
                    assert!(tokens.lock().expect("no thread panicked").insert(token), "{token} was granted twice");
                    let lease = format!("/v1/leases/{}", granted.text("lease_id"));
                    send_with_retries(apis, &mut attempt, ("DELETE", &lease, ""));
                    done.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let progress = || {
            let target = done.load(Ordering::Relaxed) + GRANTS;
            eventually("clients make progress", || {
                (done.load(Ordering::Relaxed) >= target).then_some(())
            });
        };
        progress();
        let mut order: Vec<u64> = (1..=3).collect();
        // The leader is restarted first, so that leadership moves at least once.
        order.rotate_left(cluster.leader(None) as usize - 1);
        for id in order {
            cluster.signal(id, "-TERM");
            assert_eq!(cluster.wait_exit(id), 0, "{}", cluster.log(id));
            progress();
            cluster.restart(id);
            cluster.wait_ready(id);
            progress();
        }
    });
    let renew = format!("/v1/leases/{}/renew", kept.text("lease_id"));
    assert_eq!(cluster.retry_request("POST", &renew, "").status, 200, "nobody lost a lock");
    let next = cluster.acquire("next", r#"{"owner":"next","ttl_ms":1000}"#);
    assert!(
        next.number("token")
            > *tokens.lock().expect("no thread panicked").last().expect("a lock was granted")
    );
}

#[test]
fn watch_command_reports_gap_and_continues_after_restart() {
    let mut cluster = Cluster::single();
    let output = cluster.dir.path().join("watch.out");
    let mut command = Command::new(env!("CARGO_BIN_EXE_oarlock"));
    command.args(["watch", "quiet/", "--from-revision", "1", "--timeout", "10m"]);
    command.args(["--endpoint", cluster.api(1)]).stdin(Stdio::null());
    let mut watch =
        command.stdout(File::create(&output).expect("a new file")).spawn().expect("a process");
    let pid = watch.id();
    let mut wait_for = |text: &str| {
        eventually(&format!("the watch prints {text}"), || {
            assert_eq!(
                watch.try_wait().expect("the process is polled"),
                None,
                "the watch has ended"
            );
            fs::read_to_string(&output).ok()?.contains(text).then_some(())
        });
    };
    let acquire =
        |cluster: &Cluster, name| cluster.acquire(name, r#"{"owner":"me","ttl_ms":600000}"#);
    let restart = |cluster: &mut Cluster| {
        cluster.signal(1, "-TERM");
        assert_eq!(cluster.wait_exit(1), 0, "{}", cluster.log(1));
        cluster.restart(1);
        cluster.wait_ready(1);
    };
    acquire(&cluster, "quiet/first");
    wait_for("quiet/first");

    // The watch reconnects only after the second restart, when the node has lost an event.
    machine::signal(pid, "STOP").expect("the signal is sent");
    eventually("the watch has stopped", || machine::is_stopped(pid).then_some(()));
    restart(&mut cluster);
    acquire(&cluster, "busy");
    restart(&mut cluster);
    acquire(&cluster, "quiet/second");
    machine::signal(pid, "CONT").expect("the signal is sent");
    wait_for("missed the events before revision");
    wait_for("quiet/second");

    watch.kill().expect("the process is killed");
    watch.wait().expect("the process exits");
}

#[test]
fn overlapping_addresses_fail_first_start_before_bootstrap() {
    // The other members never start, so a node that reached the bootstrap would wait for them.
    let mut cluster = Cluster::configured("");
    // A leading zero in the port makes the address another string.
    let same_address = cluster.api(1).replace(':', ":0");
    cluster.add_settings(1, &format!("redis_address = '{same_address}'"));
    cluster.restart(1);
    assert_eq!(cluster.wait_exit(1), 5);
    assert!(cluster.log(1).contains("cannot listen"), "{}", cluster.log(1));
}
