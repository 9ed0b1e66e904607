//! Tests nodes that are killed or signalled, one at a time and all together.

use std::time::{Duration, Instant};

use crate::support::cluster::{Cluster, eventually};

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
