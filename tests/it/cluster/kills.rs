//! Tests nodes that are killed or signalled, both one at a time under load and all together.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::support::cluster::{Cluster, eventually};
use crate::support::http::send_request;
use crate::support::stop_guard::StopGuard;

#[test]
#[ignore = "slow: kills two leaders under 32 clients"]
fn leader_kills_under_load_never_duplicate_a_token() {
    let mut cluster = Cluster::start();
    let (stop, done) = (AtomicBool::new(false), AtomicUsize::new(0));
    let apis = cluster.endpoints();
    let grants = Mutex::new(BTreeMap::<u64, (Instant, Instant)>::new());
    std::thread::scope(|scope| {
        let _stop_guard = StopGuard(&stop);
        for client in 0..32_usize {
            let (apis, stop, done, grants) = (&apis, &stop, &done, &grants);
            scope.spawn(move || {
                let mut round = 0;
                while !stop.load(Ordering::Relaxed) {
                    round += 1;
                    let request = format!("00000000-0000-4000-8000-{client:04x}{round:08x}");
                    let path = format!("/v1/locks/shared/{}", client % 4);
                    let body = format!(r#"{{"owner":"c{client}","ttl_ms":60000,"wait_ms":20000,"request_id":"{request}"}}"#);
                    let mut attempt = client;
                    let response = eventually("the lock is granted", || {
                        attempt += 1;
                        let response = send_request(&apis[attempt % 3], "POST", &path, &body, Duration::from_secs(40)).ok()?;
                        (response.status == 200).then_some(response)
                    });
                    let from = Instant::now();
                    let token = response.number("token");
                    let to = Instant::now();
                    let twice = grants.lock().expect("not poisoned").insert(token, (from, to));
                    assert!(twice.is_none(), "token {token} was granted twice");
                    let lease = format!("/v1/leases/{}", response.text("lease_id"));
                    eventually("the lock is released", || {
                        attempt += 1;
                        let response = send_request(&apis[attempt % 3], "DELETE", &lease, "", Duration::from_secs(40)).ok()?;
                        (response.status == 200).then_some(())
                    });
                    done.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let progress = |more: usize| {
            let target = done.load(Ordering::Relaxed) + more;
            eventually("clients make progress", || {
                (done.load(Ordering::Relaxed) >= target).then_some(())
            });
        };
        progress(100);
        for _ in 0..2 {
            let leader = cluster.leader(None);
            cluster.kill(leader);
            progress(100);
            cluster.restart(leader);
            cluster.wait_ready(leader);
        }
    });
    assert!(grants.lock().expect("no thread panicked").len() >= 300);
}

#[test]
fn killing_all_nodes_loses_no_acknowledged_write() {
    let mut cluster = Cluster::start();
    let mut held = Vec::new();
    for n in 0..20 {
        let response =
            cluster.acquire(&format!("kept/{n}"), r#"{"owner":"keeper","ttl_ms":600000}"#);
        assert_eq!(response.status, 200);
        held.push(response);
    }
    let released =
        cluster.retry_request("DELETE", &format!("/v1/leases/{}", held[7].text("lease_id")), "");
    assert_eq!(released.status, 200);
    (1..=3).for_each(|id| cluster.kill(id));
    (1..=3).for_each(|id| cluster.restart(id));
    (1..=3).for_each(|id| cluster.wait_ready(id));
    for (n, lease) in held.iter().enumerate() {
        let lock = cluster.retry_request("GET", &format!("/v1/locks/kept/{n}"), "");
        let expected = if n == 7 { 0 } else { lease.number("token") };
        assert_eq!(lock.body["holders"][0]["token"].as_u64().unwrap_or(0), expected, "{lock:?}");
    }
    let next = cluster.acquire("kept/7", r#"{"owner":"next","ttl_ms":1000}"#);
    assert!(next.number("token") > held[19].number("token"), "tokens only grow");
}

#[test]
fn leader_shuts_down_within_ten_seconds_of_sigterm() {
    let mut cluster = Cluster::start();
    let leader = cluster.leader(None);
    let began = Instant::now();
    cluster.signal(leader, "-TERM");
    assert_eq!(cluster.wait_exit(leader), 0, "{}", cluster.log(leader));
    assert!(began.elapsed() < Duration::from_secs(10));
    let other = cluster.leader(Some(leader));
    assert_ne!(other, leader);
    assert_eq!(cluster.acquire("after", r#"{"owner":"a","ttl_ms":1000}"#).status, 200);
}

/// SIGHUP makes a node reload its certificates. By default the signal ends a process, so a node
/// without certificates has to handle it, too.
#[test]
fn sighup_does_not_stop_node_without_tls() {
    let cluster = Cluster::start();
    for id in 1..=3 {
        cluster.signal(id, "-HUP");
        // The signal is delivered before the node responds to this request.
        let lives = cluster.get(id, "/livez").expect("the node responds");
        assert_eq!(lives.status, 200, "{lives:?}");
    }
    let taken = cluster.acquire("after", r#"{"owner":"me","ttl_ms":60000}"#);
    assert_eq!(taken.status, 200, "{taken:?}");
}

#[test]
#[ignore = "slow: waits for a peer to count as lost and as back"]
fn member_outage_and_recovery_do_not_flood_the_log() {
    let mut cluster = Cluster::start();
    let lost = cluster.leader(None) % 3 + 1;
    let others = [1, 2, 3].into_iter().filter(|id| *id != lost);
    let others: Vec<u64> = others.collect();
    let before: Vec<usize> = others.iter().map(|id| cluster.log(*id).lines().count()).collect();
    let logged = |cluster: &Cluster| -> Vec<String> {
        let logs = others.iter().zip(&before);
        let new = logs.map(|(id, before)| {
            cluster.log(*id).lines().skip(*before).map(str::to_owned).collect::<Vec<_>>()
        });
        new.flatten().collect()
    };
    let wait_for_log = |cluster: &Cluster, text: &str| {
        let is_there = || logged(cluster).iter().any(|line| line.contains(text)).then_some(());
        eventually(text, is_there);
    };
    cluster.kill(lost);
    wait_for_log(&cluster, &format!("lost connection to node {lost}"));
    // Replication of each of these entries to the stopped node fails. This must not flood the log.
    for n in 0..50 {
        let lock = format!("while-away/{n}");
        assert_eq!(cluster.acquire(&lock, r#"{"owner":"me","ttl_ms":60000}"#).status, 200);
    }
    cluster.restart(lost);
    wait_for_log(&cluster, &format!("reconnected to node {lost} after"));
    // Expect two lines, but allow for a leader change on a slow host.
    let lines = logged(&cluster);
    assert!(lines.len() < 10, "{lines:#?}");
}
