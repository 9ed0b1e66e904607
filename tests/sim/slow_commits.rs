//! Tests of a cluster whose heartbeats work while its commits are slow or impossible.

use crate::disk::Survival;
use crate::evidence::HEALING;
use crate::faults::Step;
use crate::world::{PATIENCE_MS, World};

fn serving(seed: u64) -> (World, u64) {
    let mut world = World::seeded(seed, &[]);
    assert!(world.runs_until(PATIENCE_MS, |world| world.cluster.agrees()), "no node serves");
    let leader = world.cluster.serving().expect("it serves");
    (world, leader)
}

fn slow_down(world: &mut World, nodes: &[u64], sync_ms: u64) {
    for node in nodes {
        let step = Step::DiskPace { node: *node, sync_ms: (sync_ms * 9 / 10, sync_ms) };
        world.cluster.step(HEALING, &step);
    }
}

/// Asserts that `leader` commits entries for 10 s, and stays the leader.
fn assert_stable(world: &mut World, leader: u64, case: &str) {
    let index = world.cluster.newest_index();
    let is_deposed = |world: &World| world.cluster.serving() != Some(leader);
    assert!(!world.runs_until(10_000, is_deposed), "{case}: node {leader} lost its leadership");
    assert!(world.cluster.newest_index() > index, "{case}: nothing was committed");
    assert_eq!(world.complaint(), None, "{case}");
}

#[test]
fn election_succeeds_and_leader_stays_on_slow_disks() {
    // Whether the old leader and the two survivors are slow.
    let cases = [(350, [true; 3]), (2_000, [true; 3]), (2_000, [false, true, false])];
    for (seed, (sync_ms, is_slow)) in (1..).zip(cases) {
        let case = format!("syncs of {sync_ms} ms on {is_slow:?}");
        let (mut world, leader) = serving(seed);
        let nodes = [leader, leader % 3 + 1, (leader + 1) % 3 + 1];
        let slow: Vec<u64> = (0..3).filter(|it| is_slow[*it]).map(|it| nodes[it]).collect();
        slow_down(&mut world, &slow, sync_ms);
        assert_stable(&mut world, leader, &case);
        let (survival, away_ms) = (Survival::Everything, 10 * PATIENCE_MS);
        world.cluster.step(HEALING, &Step::Crash { node: leader, survival, away_ms });
        let serves = |world: &World| world.cluster.serving().is_some();
        assert!(world.runs_until(2_000 + 10 * sync_ms, serves), "{case}: no leader");
        let successor = world.cluster.serving().expect("it serves");
        assert_stable(&mut world, successor, &case);
    }
}

#[test]
fn leader_that_loses_large_packets_reports_it_and_steps_down() {
    for seed in 1..=2 {
        let (mut world, leader) = serving(seed);
        world.cluster.step(HEALING, &Step::Mtu { node: leader, bytes: Some(1_400) });
        world.cluster.propose_large();
        let is_unready = |world: &World| (1..=3).all(|it| world.cluster.readiness(it).is_err());
        assert!(world.runs_until(4_000, is_unready), "seed {seed}: a node is still ready");
        let why = world.cluster.readiness(leader).expect_err("not ready");
        assert!(why.contains("cannot commit"), "seed {seed}: {why}");
        let is_replaced = |world: &World| world.cluster.serving().is_some_and(|id| id != leader);
        assert!(world.runs_until(6_000, is_replaced), "seed {seed}: it still leads");
        let successor = world.cluster.serving().expect("it serves");
        assert_stable(&mut world, successor, "the faulty node is a follower");
    }
}
