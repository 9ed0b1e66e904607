//! Tests of a cluster whose heartbeats work while its commits are slow or impossible.

use crate::disk::Survival;
use crate::fault_coverage::HEALING;
use crate::faults::Step;
use crate::fixture::{Fixture, TIMEOUT_MS};

fn serving(seed: u64) -> (Fixture, u64) {
    let mut fixture = Fixture::seeded(seed, &[]);
    assert!(fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.agrees()), "no node serves");
    let leader = fixture.cluster.serving().expect("the node serves");
    (fixture, leader)
}

fn slow_down(fixture: &mut Fixture, nodes: &[u64], sync_ms: u64) {
    for node in nodes {
        let step = Step::DiskPace { node: *node, sync_ms: (sync_ms * 9 / 10, sync_ms) };
        fixture.cluster.step(HEALING, &step);
    }
}

/// Asserts that `leader` commits entries for 10 s, and stays the leader.
fn assert_stable(fixture: &mut Fixture, leader: u64, case: &str) {
    let index = fixture.cluster.newest_index();
    let is_deposed = |fixture: &Fixture| fixture.cluster.serving() != Some(leader);
    assert!(!fixture.runs_until(10_000, is_deposed), "{case}: node {leader} lost its leadership");
    assert!(fixture.cluster.newest_index() > index, "{case}: nothing was committed");
    assert_eq!(fixture.violation(), None, "{case}");
}

#[test]
#[ignore = "slow: simulates a long fault"]
fn election_succeeds_and_leader_stays_on_slow_disks() {
    // Whether the old leader and the two survivors are slow.
    let cases = [(350, [true; 3]), (2_000, [true; 3]), (2_000, [false, true, false])];
    for (seed, (sync_ms, is_slow)) in (1..).zip(cases) {
        let case = format!("syncs of {sync_ms} ms on {is_slow:?}");
        let (mut fixture, leader) = serving(seed);
        let nodes = [leader, leader % 3 + 1, (leader + 1) % 3 + 1];
        let slow: Vec<u64> =
            (0..3).filter(|index| is_slow[*index]).map(|index| nodes[index]).collect();
        slow_down(&mut fixture, &slow, sync_ms);
        assert_stable(&mut fixture, leader, &case);
        let (survival, away_ms) = (Survival::Everything, 10 * TIMEOUT_MS);
        fixture.cluster.step(HEALING, &Step::Crash { node: leader, survival, away_ms });
        let serves = |fixture: &Fixture| fixture.cluster.serving().is_some();
        assert!(fixture.runs_until(2_000 + 10 * sync_ms, serves), "{case}: no leader");
        let successor = fixture.cluster.serving().expect("the node serves");
        assert_stable(&mut fixture, successor, &case);
    }
}

#[test]
#[ignore = "slow: simulates a long fault"]
fn leader_that_loses_large_packets_reports_it_and_steps_down() {
    for seed in 1..=2 {
        let (mut fixture, leader) = serving(seed);
        fixture.cluster.step(HEALING, &Step::Mtu { node: leader, bytes: Some(1_400) });
        fixture.cluster.propose_large();
        let is_unready =
            |fixture: &Fixture| (1..=3).all(|node| fixture.cluster.readiness(node).is_err());
        assert!(fixture.runs_until(4_000, is_unready), "seed {seed}: a node is still ready");
        let why = fixture.cluster.readiness(leader).expect_err("the leader is not ready");
        assert!(why.contains("cannot commit"), "seed {seed}: {why}");
        let is_replaced =
            |fixture: &Fixture| fixture.cluster.serving().is_some_and(|id| id != leader);
        assert!(fixture.runs_until(6_000, is_replaced), "seed {seed}: the slow node still leads");
        let successor = fixture.cluster.serving().expect("the node serves");
        assert_stable(&mut fixture, successor, "the faulty node is a follower");
    }
}
