//! Tests how soon a cluster replaces a lost leader, and that it keeps one that only pauses.

use std::time::Duration;

use oarlock_service::call::Call;
use tokio::task::JoinHandle;

use crate::disk::Survival;
use crate::evidence::HEALING;
use crate::faults::Step;
use crate::node::ELECTION_MAX_MS;
use crate::world::{PATIENCE_MS, World};

/// The leader lease, the turns of both followers, and the syncs of one election. openraft's own timer begins later.
const SERVED_WITHIN_MS: u64 = ELECTION_MAX_MS + 200;

fn serving(seed: u64) -> (World, u64) {
    let mut world = World::seeded(seed, &[]);
    assert!(world.runs_until(PATIENCE_MS, |world| world.cluster.agrees()), "no node serves");
    world.runs_until(100 + seed * 17, |_| false);
    let leader = world.cluster.serving().expect("it serves");
    (world, leader)
}

#[test]
fn the_next_leader_serves_soon_after_the_lease_of_a_lost_one() {
    for seed in 1..=6 {
        let (mut world, leader) = serving(seed);
        let survival = Survival::Everything;
        world.cluster.step(HEALING, &Step::Crash { node: leader, survival, away_ms: PATIENCE_MS });
        let is_replaced = |world: &World| world.cluster.serving().is_some_and(|id| id != leader);
        assert!(
            !world.runs_until(ELECTION_MAX_MS - 100, is_replaced),
            "seed {seed}: within the lease"
        );
        assert!(
            world.runs_until(SERVED_WITHIN_MS - (ELECTION_MAX_MS - 100), is_replaced),
            "seed {seed}: too late"
        );
        assert_eq!(world.complaint(), None);
    }
}

#[test]
fn neither_a_short_pause_of_the_leader_nor_a_long_one_of_a_follower_costs_an_election() {
    let (mut world, leader) = serving(1);
    let follower = leader % 3 + 1;
    let pauses = [(leader, 100), (leader, ELECTION_MAX_MS - 200), (follower, ELECTION_MAX_MS + 60)];
    let is_replaced = |world: &World| world.cluster.serving().is_some_and(|id| id != leader);
    for (node, pause_ms) in pauses {
        world.cluster.step(HEALING, &Step::Pause { node });
        assert!(!world.runs_until(pause_ms, is_replaced), "node {node} pauses for {pause_ms} ms");
        world.cluster.step(HEALING, &Step::Resume { node });
        let is_lost = |world: &World| world.cluster.serving() != Some(leader);
        assert!(
            !world.runs_until(ELECTION_MAX_MS, is_lost),
            "node {node} paused for {pause_ms} ms"
        );
    }
    assert_eq!(world.complaint(), None);
}

#[test]
fn request_that_spans_a_failover_completes_as_soon_as_the_new_leader_serves() {
    for seed in 1..=4 {
        let (mut world, leader) = serving(seed);
        let survival = Survival::Everything;
        world.cluster.step(HEALING, &Step::Crash { node: leader, survival, away_ms: PATIENCE_MS });
        let requests = [leader % 3 + 1, (leader + 1) % 3 + 1].map(|follower| {
            let (handle, service) = world.cluster.doors.service(follower).expect("it runs");
            let deadline = Duration::from_millis(PATIENCE_MS);
            handle.spawn(
                async move { service.call(Call::Position, deadline).await.expect("a reply") },
            )
        });
        assert!(world.runs_until(PATIENCE_MS, |world| world.cluster.serving().is_some()));
        let are_done = |_: &World| requests.iter().all(JoinHandle::is_finished);
        assert!(world.runs_until(80, are_done), "seed {seed}: a request is still backing off");
    }
}
