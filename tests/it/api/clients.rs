//! Basic behaviour of the HTTP API: any node serves requests, waiters are granted the lock, retries
//! are deduplicated, and requests fail cleanly without a quorum.

use std::sync::Barrier;
use std::time::Duration;

use crate::support::cluster::{Cluster, eventually};
use crate::support::http::{send_only, send_request};

const LONG: Duration = Duration::from_secs(40);

#[test]
fn any_node_serves_requests_and_release_grants_waiter() {
    let cluster = Cluster::shared();
    let first = cluster.acquire("waited-for", r#"{"owner":"one","ttl_ms":60000}"#);
    assert_eq!(first.status, 200);
    for id in 1..=3 {
        let lock = cluster.get(id, "/v1/locks/waited-for").expect("the request is answered");
        assert_eq!(lock.body["holders"][0]["owner"], "one");
        let rejected = send_request(
            cluster.api(id),
            "POST",
            "/v1/locks/waited-for",
            r#"{"owner":"two","ttl_ms":60000}"#,
            LONG,
        );
        let rejected = rejected.expect("the request is answered");
        assert_eq!((rejected.status, rejected.text("type").as_str()), (409, "lock-held"));
        assert!(rejected.text("detail").contains("one"), "a refusal names the holder");
    }
    std::thread::scope(|scope| {
        let waiter = scope.spawn(|| {
            cluster.acquire("waited-for", r#"{"owner":"two","ttl_ms":60000,"wait_ms":30000}"#)
        });
        eventually("the request waits", || {
            (cluster.get(1, "/v1/locks/waited-for").ok()?.number("queue_length") == 1).then_some(())
        });
        let released =
            cluster.retry_request("DELETE", &format!("/v1/leases/{}", first.text("lease_id")), "");
        assert_eq!(released.status, 200);
        let second = waiter.join().expect("the thread succeeds");
        assert_eq!(second.status, 200);
        assert!(second.number("token") > first.number("token"));
    });
    let again =
        cluster.retry_request("DELETE", &format!("/v1/leases/{}", first.text("lease_id")), "");
    assert_eq!(again.status, 200, "a release may be repeated");
    let late = cluster.retry_request(
        "POST",
        &format!("/v1/leases/{}/renew", first.text("lease_id")),
        "{}",
    );
    assert_eq!((late.status, late.text("type").as_str()), (410, "lease-gone"));
}

#[test]
fn concurrent_acquires_grant_exactly_one_lease() {
    let cluster = Cluster::shared();
    let (threads, each) = (50, 20);
    let start = Barrier::new(threads);
    let granted: usize = std::thread::scope(|scope| {
        let tasks: Vec<_> = (0..threads)
            .map(|thread| {
                let (cluster, start) = (&cluster, &start);
                scope.spawn(move || {
                    start.wait();
                    let body = format!(r#"{{"owner":"t{thread}","ttl_ms":600000}}"#);
                    let one = |n: usize| {
                        let id = (thread + n) as u64 % 3 + 1;
                        send_request(cluster.api(id), "POST", "/v1/locks/one-of-1000", &body, LONG)
                            .expect("the request is answered")
                    };
                    (0..each).filter(|n| one(*n).status == 200).count()
                })
            })
            .collect();
        tasks.into_iter().map(|task| task.join().expect("the thread succeeds")).sum()
    });
    assert_eq!(granted, 1);
}

#[test]
fn retried_acquire_returns_same_lease_after_disconnect_and_failover() {
    let mut cluster = Cluster::start();
    let id = "7f2c1d8e-0b1a-4c7d-9e55-1a2b3c4d5e6f";
    let body = format!(r#"{{"owner":"me","ttl_ms":600000,"request_id":"{id}"}}"#);
    // The client disconnects without reading the response.
    drop(send_only(cluster.api(1), "POST", "/v1/locks/once", &body).expect("the request is sent"));
    let first = cluster.acquire("once", &body);
    assert_eq!(first.status, 200);
    // The client retries at every node, and again after the leader is killed.
    for id in 1..=3 {
        let again = send_request(cluster.api(id), "POST", "/v1/locks/once", &body, LONG)
            .expect("the request is answered");
        assert_eq!((again.status, again.number("token")), (200, first.number("token")));
    }
    let leader = cluster.leader(None);
    cluster.kill(leader);
    let again = cluster.acquire("once", &body);
    assert_eq!(again.text("lease_id"), first.text("lease_id"));
    assert_eq!(again.number("token"), first.number("token"));
    let other = body.replace("\"me\"", "\"you\"");
    let reused = cluster.acquire("once", &other);
    assert_eq!((reused.status, reused.text("type").as_str()), (422, "request-id-reused"));
}

#[test]
fn disconnected_waiter_is_dequeued_after_grace() {
    let cluster = Cluster::shared();
    let held = cluster.acquire("left", r#"{"owner":"one","ttl_ms":600000}"#);
    assert_eq!(held.status, 200);
    for id in 1..=3 {
        let body = r#"{"owner":"gone","ttl_ms":60000,"wait_ms":3600000,"grace_ms":200}"#;
        let stream = send_only(cluster.api(id), "POST", "/v1/locks/left", body)
            .expect("the request is sent");
        let length =
            || cluster.get(1, "/v1/locks/left").ok().map(|lock| lock.number("queue_length"));
        eventually("the request waits", || (length()? == 1).then_some(()));
        drop(stream);
        eventually("the waiter leaves", || (length()? == 0).then_some(()));
    }
}

#[test]
fn requests_without_quorum_fail_with_their_outcome() {
    let mut cluster = Cluster::start();
    let held = cluster.acquire("before", r#"{"owner":"one","ttl_ms":600000}"#);
    assert_eq!(held.status, 200);
    cluster.kill(2);
    cluster.kill(3);
    let api = cluster.api(1);
    std::thread::scope(|scope| {
        for path in ["/v1/locks/new", "/v1/locks/before"] {
            scope.spawn(move || {
                let response =
                    send_request(api, "POST", path, r#"{"owner":"x","ttl_ms":1000}"#, LONG);
                let response = response.expect("the node responds");
                match response.status {
                    503 => assert_eq!(response.text("outcome"), "not_done"),
                    504 => assert_eq!(response.text("outcome"), "unknown"),
                    status => panic!("{status} without a majority: {response:?}"),
                }
            });
        }
        let read =
            send_request(api, "GET", "/v1/locks/before", "", LONG).expect("the node responds");
        assert_eq!(read.status, 503, "a fresh read needs a majority: {read:?}");
    });
    let stale = send_request(cluster.api(1), "GET", "/v1/locks/before?consistency=stale", "", LONG);
    let stale = stale.expect("the request is answered");
    assert_eq!((stale.status, &stale.body["holders"][0]["owner"]), (200, &"one".into()));
    assert!(!stale.body["staleness_ms"].is_null(), "a stale read reports its age: {stale:?}");
}
