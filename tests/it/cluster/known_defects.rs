//! Checks for defects known from other lock services, where no other test covers them. See
//! docs/operations/failure-modes.md.

use crate::support::cluster::{Cluster, eventually};
use crate::support::http::send_request;
use std::time::Duration;

const LONG: Duration = Duration::from_mins(1);

#[test]
#[ignore = "slow: waits for the request deadline of 10 s"]
fn node_without_quorum_never_grants() {
    let mut cluster = Cluster::start();
    let leader = cluster.leader(None);
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    cluster.kill(leader);
    cluster.kill(others[0]);
    let api = cluster.api(others[1]);
    std::thread::scope(|scope| {
        for n in 0..5 {
            scope.spawn(move || {
                let path = format!("/v1/locks/cut/{n}");
                let response =
                    send_request(api, "POST", &path, r#"{"owner":"a","ttl_ms":1000}"#, LONG);
                let status = response.expect("the node responds").status;
                assert!(status == 503 || status == 504, "{status}");
            });
        }
    });
}

#[test]
fn waiter_is_granted_on_expiry_in_idle_cluster() {
    let cluster = Cluster::start();
    let held = cluster.acquire("quiet", r#"{"owner":"dead","ttl_ms":1500}"#);
    assert_eq!(held.status, 200);
    let granted = cluster.acquire("quiet", r#"{"owner":"next","ttl_ms":60000,"wait_ms":30000}"#);
    assert_eq!(granted.status, 200, "{granted:?}");
    assert!(granted.number("token") > held.number("token"));
}

#[test]
fn release_requires_lease_id_or_force() {
    let cluster = Cluster::shared();
    let held = cluster.acquire("mine", r#"{"owner":"me","ttl_ms":600000}"#);
    let lease = format!("/v1/leases/{}", held.text("lease_id"));
    assert_eq!(cluster.retry_request("GET", &lease, "").status, 200);
    assert_eq!(cluster.retry_request("DELETE", "/v1/locks/mine", "").status, 400);
    let unknown = "/v1/leases/00000000000000000000000000000000";
    assert_eq!(cluster.retry_request("DELETE", unknown, "").status, 404);
    let lock = cluster.retry_request("GET", "/v1/locks/mine", "");
    assert_eq!(lock.body["holders"][0]["owner"], "me");
    // An operator can force-release the lock without the lease id. The reason is recorded.
    let force = format!("/v1/locks/mine?token={}&reason=the+job+hung", held.number("token"));
    assert_eq!(cluster.retry_request("DELETE", &force.replace('+', "%20"), "").status, 200);
    let is_logged = (1..=3).any(|id| {
        let audited = |line: &str| line.contains("force release") && line.contains("the job hung");
        cluster.log(id).lines().any(audited)
    });
    assert!(is_logged, "no log tells of it");
    let past = cluster.retry_request("GET", "/v1/history/mine", "");
    assert_eq!(past.body["grants"][0]["reason"], "the job hung");
}

#[test]
fn queue_skips_disconnected_waiters() {
    let cluster = Cluster::shared();
    let held = cluster.acquire("dead-waiters", r#"{"owner":"first","ttl_ms":600000}"#);
    let body = r#"{"owner":"dead","ttl_ms":1000,"wait_ms":600000,"grace_ms":200}"#;
    let dead: Vec<_> = (1..=3)
        .map(|id| {
            crate::support::http::send_only(cluster.api(id), "POST", "/v1/locks/dead-waiters", body)
        })
        .collect();
    eventually("the requests wait", || {
        let lock = cluster.get(1, "/v1/locks/dead-waiters").ok()?;
        (lock.number("queue_length") == 3).then_some(())
    });
    drop(dead);
    cluster.retry_request("DELETE", &format!("/v1/leases/{}", held.text("lease_id")), "");
    let next =
        cluster.acquire("dead-waiters", r#"{"owner":"alive","ttl_ms":60000,"wait_ms":30000}"#);
    assert_eq!(next.status, 200, "{next:?}");
}

#[test]
fn rejection_names_holder_not_requester() {
    let cluster = Cluster::shared();
    cluster.acquire("taken", r#"{"owner":"holder","ttl_ms":600000}"#);
    for id in 1..=3 {
        let body = r#"{"owner":"asker","ttl_ms":1000}"#;
        let rejected = send_request(cluster.api(id), "POST", "/v1/locks/taken", body, LONG);
        let rejected = rejected.expect("the request is answered");
        assert_eq!(
            (rejected.status, &rejected.body["holders"][0]["owner"]),
            (409, &"holder".into())
        );
        assert!(
            rejected.text("detail").contains("holder")
                && !rejected.text("detail").contains("asker")
        );
    }
}
