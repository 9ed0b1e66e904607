//! Tests leader failover, paused leaders and leadership transfer, and their effect on leases.

use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use oarlock_jepsen::machine::StartOptions;
use oarlock_jepsen::poll::Poller;

use crate::support::cluster::{Cluster, eventually};
use crate::support::http::{get_text, send_request};
use crate::support::stop_guard::StopGuard;

#[test]
fn resumed_old_leader_serves_no_stale_read() {
    let cluster = Cluster::start();
    let old = cluster.acquire("watched", r#"{"owner":"old","ttl_ms":600000}"#);
    let leader = cluster.leader(None);
    cluster.pause(leader);
    let next = cluster.leader(Some(leader));
    let released = send_request(
        cluster.api(next),
        "DELETE",
        &format!("/v1/leases/{}", old.text("lease_id")),
        "",
        Duration::from_secs(30),
    );
    assert_eq!(released.expect("the request is answered").status, 200);
    let taken = send_request(
        cluster.api(next),
        "POST",
        "/v1/locks/watched",
        r#"{"owner":"new","ttl_ms":600000}"#,
        Duration::from_secs(30),
    );
    assert_eq!(taken.expect("the request is answered").status, 200);
    std::thread::scope(|scope| {
        // Send the reads while the old leader is paused. It processes them as soon as it resumes.
        let reads: Vec<_> = (0..8)
            .map(|_| {
                scope.spawn(|| {
                    send_request(
                        cluster.api(leader),
                        "GET",
                        "/v1/locks/watched",
                        "",
                        Duration::from_secs(40),
                    )
                })
            })
            .collect();
        eventually("the reads are there", || {
            (unread_connections(cluster.api(leader)) >= reads.len()).then_some(())
        });
        cluster.resume(leader);
        for read in reads {
            let response = read.join().expect("no panic").expect("a response");
            if response.status == 200 {
                assert_eq!(response.body["holders"][0]["owner"], "new", "a stale answer");
            }
        }
    });
    eventually("the old leader follows", || {
        let response = cluster.get(leader, "/v1/locks/watched").ok()?;
        (response.status == 200 && response.body["holders"][0]["owner"] == "new").then_some(())
    });
}

/// Counts the connections to `address` that have unread data, according to `/proc/net/tcp`.
fn unread_connections(address: &str) -> usize {
    let (_, port) = address.rsplit_once(':').expect("the address has a port");
    let local = format!(":{:04X}", port.parse::<u16>().expect("the port parses"));
    let table = std::fs::read_to_string("/proc/net/tcp").expect("the table of sockets");
    let has_unread = |line: &&str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [_, at, _, "01", queues, ..] = words.as_slice() else { return false };
        at.ends_with(&local) && queues.split_once(':').is_some_and(|(_, rx)| rx != "00000000")
    };
    table.lines().filter(has_unread).count()
}

/// Limit on how much a failover may extend a lease. The new leader resumes the lease clock from the
/// log, and the old leader may have been up to a second ahead of that.
const REWIND_MS_MAX: u64 = 2_000;

/// Remaining time of the lease that holds a lock; zero if the lock is free.
fn remaining_ms(cluster: &Cluster, lock: &str) -> u64 {
    let lock = cluster.retry_request("GET", &format!("/v1/locks/{lock}"), "");
    lock.body["holders"][0]["remaining_ms"].as_u64().unwrap_or_default()
}

#[test]
#[ignore = "slow: waits for 20 elections"]
fn repeated_failovers_keep_renewed_lease_and_expire_abandoned_lease() {
    let cluster = Cluster::start();
    let live = cluster.acquire("live", r#"{"owner":"alive","ttl_ms":5000}"#);
    let dead = cluster.acquire("dead", r#"{"owner":"gone","ttl_ms":20000}"#);
    let began = Instant::now();
    let (stop, renewals) = (AtomicBool::new(false), AtomicUsize::new(0));
    let apis = cluster.endpoints();
    let renew = format!("/v1/leases/{}/renew", live.text("lease_id"));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut attempt = 0;
            while !stop.load(Ordering::Relaxed) {
                attempt += 1;
                if let Ok(response) = send_request(
                    &apis[attempt % 3],
                    "POST",
                    &renew,
                    "{}",
                    Duration::from_millis(1500),
                ) {
                    assert_ne!(response.status, 410, "the live holder lost its lock: {response:?}");
                    assert_ne!(response.status, 404, "the live holder lost its lock: {response:?}");
                    renewals.fetch_add(usize::from(response.status == 200), Ordering::Relaxed);
                }
                std::thread::sleep(Duration::from_millis(100));
            }
        });
        let _stop_guard = StopGuard(&stop);
        let mut left_ms = eventually("three seconds are over", || {
            let left_ms = remaining_ms(&cluster, "dead");
            (left_ms < 17_000).then_some(left_ms)
        });
        for _ in 0..20 {
            let leader = cluster.leader(None);
            cluster.pause(leader);
            cluster.leader(Some(leader));
            cluster.resume(leader);
            let now_ms = remaining_ms(&cluster, "dead");
            assert!(now_ms < left_ms + REWIND_MS_MAX, "{left_ms} ms were left, now {now_ms}");
            left_ms = now_ms;
        }
        let bound = Duration::from_secs(20) + 20 * Duration::from_secs(2) + began.elapsed();
        eventually("the dead holder's lock is free", || {
            let lock = cluster.retry_request("GET", "/v1/locks/dead", "");
            (lock.body["held"] == false).then_some(())
        });
        assert!(began.elapsed() < bound, "freed after {:?}", began.elapsed());
    });
    assert!(renewals.load(Ordering::Relaxed) > 20);
    let lock = cluster.retry_request("GET", "/v1/locks/live", "");
    assert_eq!(lock.body["holders"][0]["token"], live.number("token"));
    let next = cluster.acquire("dead", r#"{"owner":"next","ttl_ms":1000}"#);
    assert!(next.number("token") > dead.number("token"));
}

#[test]
fn waiter_without_request_id_survives_failover() {
    let mut cluster = Cluster::start();
    let held = cluster.acquire("queue", r#"{"owner":"one","ttl_ms":600000}"#);
    let leader = cluster.leader(None);
    let follower = leader % 3 + 1;
    let api = cluster.api(follower).to_owned();
    std::thread::scope(|scope| {
        let waiter = scope.spawn(move || {
            let body = r#"{"owner":"two","ttl_ms":60000,"wait_ms":50000,"grace_ms":20000}"#;
            send_request(&api, "POST", "/v1/locks/queue", body, Duration::from_secs(70))
                .expect("the request is answered")
        });
        eventually("the request waits", || {
            (cluster.get(follower, "/v1/locks/queue").ok()?.number("queue_length") == 1)
                .then_some(())
        });
        cluster.kill(leader);
        let path = format!("/v1/leases/{}", held.text("lease_id"));
        assert_eq!(cluster.retry_request("DELETE", &path, "").status, 200);
        let granted = waiter.join().expect("the thread succeeds");
        assert_eq!((granted.status, granted.text("owner").as_str()), (200, "two"), "{granted:?}");
    });
}

#[test]
fn leadership_transfer_succeeds_or_keeps_leader() {
    let mut cluster = Cluster::start();
    let held = cluster.acquire("held", r#"{"owner":"me","ttl_ms":600000}"#);
    let first = cluster.leader(None);
    let others: Vec<u64> = (1..=3).filter(|id| *id != first).collect();
    let transfer = |cluster: &Cluster, to: &str| {
        cluster.retry_request("POST", "/v1/cluster/leader", &format!("{{{to}}}"))
    };
    let to = |id: u64| format!("\"node_id\":{id}");
    let response = transfer(&cluster, &to(others[0]));
    assert_eq!((response.status, response.number("leader_id")), (200, others[0]), "{response:?}");
    let again = transfer(&cluster, &to(others[0]));
    assert_eq!(
        (again.status, again.number("leader_id")),
        (200, others[0]),
        "the target leads already"
    );
    assert_eq!(transfer(&cluster, &to(9)).status, 404);
    let anybody = transfer(&cluster, "");
    assert_ne!(anybody.number("leader_id"), others[0], "{anybody:?}");
    // A transfer to a node that is down fails quickly, and holders keep their locks.
    let leader = cluster.leader(None);
    let down = (1..=3).find(|id| *id != leader).expect("a follower exists");
    cluster.kill(down);
    let body = format!("{{{}}}", to(down));
    let (mut leaders, api) = (0, cluster.api(leader).to_owned());
    eventually("the leader knows that the node is down", || {
        let rejected =
            send_request(&api, "POST", "/v1/cluster/leader", &body, Duration::from_secs(30));
        let rejected = rejected.expect("the request is answered");
        let rejection = (rejected.status, rejected.text("type"));
        assert_eq!(rejection, (409, "not-transferred".to_owned()), "{rejected:?}");
        leaders += 1;
        (rejected.text("outcome") == "not_done").then_some(())
    });
    assert!(leaders <= 3, "whoever leads hears nothing from it");
    // The CLI reports the rejection and does not retry at another node.
    let output = Command::new(env!("CARGO_BIN_EXE_oarlock"))
        .args(["transfer", &down.to_string(), "--endpoint", &api])
        .output()
        .expect("the CLI starts");
    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && printed.contains("leadership was not transferred"),
        "{printed}"
    );
    let renew = format!("/v1/leases/{}/renew", held.text("lease_id"));
    assert_eq!(cluster.retry_request("POST", &renew, "").status, 200);
}

const MANY: usize = 20_000;
/// The maximum number of locks in one acquire request.
const LOCKS_PER_REQUEST: usize = 64;

/// Acquires the locks with these numbers in one request, with a TTL that ends at `due`.
fn take_until(cluster: &Cluster, numbers: std::ops::Range<usize>, due: Instant) {
    let locks: Vec<String> =
        numbers.map(|number| format!(r#"{{"name":"many/{number:05}"}}"#)).collect();
    // If the host has slowed down since `due` was chosen, the TTL must still be valid.
    let ttl_ms = due.saturating_duration_since(Instant::now()).as_millis().max(1_000);
    let body = format!(r#"{{"owner":"many","ttl_ms":{ttl_ms},"locks":[{}]}}"#, locks.join(","));
    let taken = cluster.retry_request("POST", "/v1/locks", &body);
    assert_eq!(taken.status, 200, "{taken:?}");
}

/// Number of held leases, as this node reports it.
fn held(cluster: &Cluster, node: u64) -> Option<usize> {
    let metrics = get_text(cluster.api(node), "/metrics", Duration::from_secs(10)).ok()?;
    let line = metrics.lines().find_map(|line| line.strip_prefix("oarlock_leases_held "))?;
    line.trim().parse().ok()
}

#[test]
#[ignore = "slow: acquires 20,000 locks"]
fn failover_keeps_20000_leases_until_they_expire() {
    let mut cluster = Cluster::start();
    // The first 5 % of the locks get a long TTL and must survive. The time to acquire them also
    // predicts how long this host needs for the rest, so it must not include the first election.
    cluster.leader(None);
    let begun = Instant::now();
    let kept = MANY / 20 / LOCKS_PER_REQUEST * LOCKS_PER_REQUEST;
    let hour = begun + Duration::from_hours(1);
    (0..kept / LOCKS_PER_REQUEST).for_each(|batch| {
        take_until(&cluster, batch * LOCKS_PER_REQUEST..(batch + 1) * LOCKS_PER_REQUEST, hour);
    });
    let due = Instant::now() + 30 * begun.elapsed() + Duration::from_secs(5);
    for first in (kept..MANY).step_by(LOCKS_PER_REQUEST) {
        take_until(&cluster, first..MANY.min(first + LOCKS_PER_REQUEST), due);
    }
    let leader = cluster.leader(None);
    cluster.kill(leader);
    let next = cluster.leader(Some(leader));
    // The new leader responds to this read only after it has applied every entry that its
    // predecessor acknowledged.
    assert_eq!(cluster.retry_request("GET", "/v1/locks/many/00000", "").status, 200);

    // A slow host has chosen long TTLs, so the time until they are due has no limit of its own.
    let earliest = due.checked_sub(Duration::from_millis(10)).expect("the time is after the boot");
    let poller = Poller::new(earliest.saturating_duration_since(Instant::now()));
    let mut early = 0;
    while poller.pause_thread() {
        if let Some(now_held) = held(&cluster, next)
            && Instant::now() < earliest
        {
            assert_eq!(now_held, MANY, "a lease ended before it was due");
            early += 1;
        }
    }
    eventually("all short leases have expired", || (held(&cluster, next)? == kept).then_some(()));
    // The delay of the last expiry depends on the host, so it is only printed.
    // `oarlock-jepsen drain` measures it.
    eprintln!("looked {early} times before; the last one ended {:?} late", due.elapsed());
    let lock = cluster.retry_request("GET", "/v1/locks/many/00000", "");
    assert_eq!(lock.body["held"], true, "{lock:?}");
    let lock = cluster.retry_request("GET", &format!("/v1/locks/many/{:05}", MANY - 1), "");
    assert_eq!(lock.body["held"], false, "{lock:?}");
}

#[test]
fn node_with_unwritable_stderr_can_lead_and_shut_down() {
    let mut cluster = Cluster::start();
    cluster.kill(1);
    let mut program = Command::new("sh");
    program.args(["-c", r#"exec "$0" "$@" 2>/dev/full"#, env!("CARGO_BIN_EXE_oarlock")]);
    cluster.machine(1).start(program, StartOptions::default()).expect("the process starts");
    eventually("the target leads", || {
        cluster.retry_request("POST", "/v1/cluster/leader", r#"{"node_id":1}"#);
        (cluster.leader(None) == 1).then_some(())
    });
    cluster.acquire("after/it/leads", r#"{"owner":"me","ttl_ms":60000}"#);
    cluster.signal(1, "-TERM");
    assert_eq!(cluster.wait_exit(1), 0);
}

#[test]
fn status_reports_a_dead_member_through_any_node() {
    let mut cluster = Cluster::start();
    let leader = cluster.leader(None);
    let (dead, follower) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.kill(dead);
    let line = format!("node {dead}  {}  unreachable", cluster.api(dead));
    for node in [leader, follower] {
        eventually("`status` marks only the dead member", || {
            let mut status = Command::new(env!("CARGO_BIN_EXE_oarlock"));
            let output = status.args(["status", "--endpoint", cluster.api(node)]).output().ok()?;
            let text = String::from_utf8(output.stdout).ok()?;
            (text.contains(&line) && text.matches("unreachable").count() == 1).then_some(())
        });
    }
}
