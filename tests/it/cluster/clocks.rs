//! Tests nodes whose clocks run at the same rate but are hours apart.

use serde_json::Value;

use crate::support::cluster::{Cluster, eventually};
use crate::support::requires::{TIME_NAMESPACES, require};

const TTL_MS: u64 = 700;

/// Returns the grant history of a lock from one node's local state.
fn past(cluster: &Cluster, node: u64, lock: &str) -> Option<Value> {
    let response = cluster.get(node, &format!("/v1/history/{lock}?consistency=stale")).ok()?;
    (response.status == 200).then(|| response.body["grants"].clone())
}

/// Expiry is decided through the log, not by each node's clock, so all nodes record the same expiry
/// time.
#[test]
#[ignore = "needs root"]
fn nodes_with_clock_offsets_agree_on_every_expiry() {
    require(&[TIME_NAMESPACES]);
    let mut cluster = Cluster::configured("");
    cluster.hours_apart = 7;
    cluster.start_all();
    let body = format!(r#"{{"owner":"me","ttl_ms":{TTL_MS}}}"#);
    let mut locks = Vec::new();
    let mut take = |from: u64, to: u64| {
        for number in from..to {
            let lock = format!("clocks-{number}");
            assert_eq!(cluster.acquire(&lock, &body).status, 200, "{lock}");
            locks.push(lock);
        }
    };
    take(0, 6);
    // The next leader's clock is hours ahead or behind.
    let leader = cluster.leader(None);
    cluster.retry_request("POST", "/v1/locks/clocks-live", r#"{"owner":"me","ttl_ms":600000}"#);
    cluster.pause(leader);
    cluster.leader(Some(leader));
    take(6, 12);
    cluster.resume(leader);
    for lock in &locks {
        let pasts = eventually("all nodes know how it ended", || {
            let pasts: Option<Vec<Value>> = (1..=3).map(|id| past(&cluster, id, lock)).collect();
            pasts.filter(|pasts| pasts.iter().all(|past| past[0]["how"] == "expired"))
        });
        assert!(pasts.iter().all(|past| *past == pasts[0]), "{lock}: {pasts:?}");
        let held_ms = pasts[0][0]["held_ms"].as_u64().expect("`held_ms` is a number");
        assert!(held_ms >= TTL_MS, "{lock} expired early: {held_ms}");
        assert!(held_ms < TTL_MS + 3_600_000, "{lock} lived by another clock: {held_ms}");
    }
    let live = cluster.retry_request("GET", "/v1/locks/clocks-live", "");
    assert_eq!(live.body["held"], true, "no other clock ended it");
}
