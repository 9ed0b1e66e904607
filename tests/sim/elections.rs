//! Tests how soon a cluster replaces a lost leader, and that it keeps one that only pauses.

use std::time::Duration;

use oarlock_service::rpc::messages::RpcRequest;
use tokio::task::JoinHandle;

use crate::disk::Survival;
use crate::fault_coverage::HEALING;
use crate::faults::Step;
use crate::fixture::{Fixture, TIMEOUT_MS};
use crate::node::ELECTION_MAX_MS;

/// The leader lease, the election slots of both followers, and the fsyncs of one election.
/// openraft's own election timer fires later.
const SERVED_WITHIN_MS: u64 = ELECTION_MAX_MS + 200;

fn serving(seed: u64) -> (Fixture, u64) {
    let mut fixture = Fixture::seeded(seed, &[]);
    assert!(fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.agrees()), "no node serves");
    fixture.runs_until(100 + seed * 17, |_| false);
    let leader = fixture.cluster.serving().expect("the node serves");
    (fixture, leader)
}

#[test]
fn new_leader_serves_soon_after_leader_lease_expires() {
    for seed in 1..=6 {
        let (mut fixture, leader) = serving(seed);
        let survival = Survival::Everything;
        fixture.cluster.step(HEALING, &Step::Crash { node: leader, survival, away_ms: TIMEOUT_MS });
        let is_replaced =
            |fixture: &Fixture| fixture.cluster.serving().is_some_and(|id| id != leader);
        assert!(
            !fixture.runs_until(ELECTION_MAX_MS - 100, is_replaced),
            "seed {seed}: within the lease"
        );
        assert!(
            fixture.runs_until(SERVED_WITHIN_MS - (ELECTION_MAX_MS - 100), is_replaced),
            "seed {seed}: too late"
        );
        assert_eq!(fixture.violation(), None);
    }
}

#[test]
#[ignore = "slow: simulates several pauses"]
fn short_leader_pause_or_long_follower_pause_causes_no_election() {
    let (mut fixture, leader) = serving(1);
    let follower = leader % 3 + 1;
    let pauses = [(leader, 100), (leader, ELECTION_MAX_MS - 200), (follower, ELECTION_MAX_MS + 60)];
    let is_replaced = |fixture: &Fixture| fixture.cluster.serving().is_some_and(|id| id != leader);
    for (node, pause_ms) in pauses {
        fixture.cluster.step(HEALING, &Step::Pause { node });
        assert!(!fixture.runs_until(pause_ms, is_replaced), "node {node} pauses for {pause_ms} ms");
        fixture.cluster.step(HEALING, &Step::Resume { node });
        let is_lost = |fixture: &Fixture| fixture.cluster.serving() != Some(leader);
        assert!(
            !fixture.runs_until(ELECTION_MAX_MS, is_lost),
            "node {node} paused for {pause_ms} ms"
        );
    }
    assert_eq!(fixture.violation(), None);
}

#[test]
fn request_that_spans_a_failover_completes_as_soon_as_the_new_leader_serves() {
    for seed in 1..=4 {
        let (mut fixture, leader) = serving(seed);
        let survival = Survival::Everything;
        fixture.cluster.step(HEALING, &Step::Crash { node: leader, survival, away_ms: TIMEOUT_MS });
        let requests = [leader % 3 + 1, (leader + 1) % 3 + 1].map(|follower| {
            let (handle, service) =
                fixture.cluster.listeners.service(follower).expect("the follower runs");
            let deadline = Duration::from_millis(TIMEOUT_MS);
            handle.spawn(async move {
                service.call(RpcRequest::Position, deadline).await.expect("the request is answered")
            })
        });
        assert!(fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.serving().is_some()));
        let are_done = |_: &Fixture| requests.iter().all(JoinHandle::is_finished);
        assert!(fixture.runs_until(80, are_done), "seed {seed}: a request is still backing off");
    }
}
