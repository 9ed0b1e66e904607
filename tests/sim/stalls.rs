//! Tests that a stalled or slow disk has no consequences once it works again.

use oarlock_service::replicator::Replicator;

use crate::disk::Survival;
use crate::fault_coverage::HEALING;
use crate::faults::Step;
use crate::fixture::{Fixture, TIMEOUT_MS};

/// Returns a cluster whose nodes have never restarted, its leader and its followers.
fn serving(seed: u64) -> (Fixture, u64, [u64; 2]) {
    let mut fixture = Fixture::seeded(seed, &[]);
    assert!(fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.agrees()), "no node serves");
    let leader = fixture.cluster.serving().expect("the node serves");
    (fixture, leader, [leader % 3 + 1, (leader + 1) % 3 + 1])
}

fn step(fixture: &mut Fixture, step: &Step) {
    fixture.cluster.step(HEALING, step);
}

fn crash(fixture: &mut Fixture, node: u64, away_ms: u64) {
    step(fixture, &Step::Crash { node, survival: Survival::Everything, away_ms });
}

fn pass_outage(fixture: &mut Fixture, ms: u64) {
    let until = fixture.cluster.now.ms() + ms;
    while fixture.cluster.now.ms() < until {
        fixture.cluster.tick_in_outage();
    }
}

/// Ends all faults. The cluster reports a violation unless it recovers within 10 s.
fn assert_recovers(fixture: &mut Fixture, case: &str) {
    fixture.cluster.heal();
    fixture.runs_until(TIMEOUT_MS, |fixture| {
        fixture.cluster.has_recovered() || fixture.violation().is_some()
    });
    assert_eq!(fixture.violation(), None, "{case}");
}

/// Commits enough entries that the running nodes take two snapshots and purge their logs.
fn purge_logs(fixture: &mut Fixture) {
    let index = fixture.cluster.newest_index();
    assert!(fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.newest_index() > index + 400));
}

/// The leader steps down, and the other nodes measure the whole stall as one sync of their votes.
/// The restart loses the votes that they grant.
#[test]
#[ignore = "slow: simulates a long stall"]
fn cluster_recovers_soon_after_stall_of_a_quorum() {
    for (seed, (stall_s, restarts)) in (1..).zip([(12, true), (70, false), (600, true)]) {
        let (mut fixture, leader, [stalled, healthy]) = serving(seed);
        for node in [leader, stalled] {
            step(&mut fixture, &Step::DiskStall { node, is_stalled: true });
        }
        fixture.cluster.propose();
        pass_outage(&mut fixture, (stall_s - 3) * 1_000);
        if restarts {
            crash(&mut fixture, healthy, 100);
        }
        pass_outage(&mut fixture, 3_000);
        assert_recovers(&mut fixture, &format!("a stall of {stall_s} s"));
    }
}

/// Until the sync after the snapshot has finished, the last synced entry of the former leader is one
/// that was never committed.
#[test]
#[ignore = "slow: simulates a long stall"]
fn former_leader_is_no_copy_while_sync_after_snapshot_is_slow() {
    let (mut fixture, leader, followers) = serving(1);
    let links: Vec<_> = followers.iter().flat_map(|id| [(leader, *id), (*id, leader)]).collect();
    step(&mut fixture, &Step::Cut(links.clone()));
    fixture.runs_until(50, |_| false);
    step(&mut fixture, &Step::Pause { node: leader });
    purge_logs(&mut fixture);

    step(&mut fixture, &Step::Heal(links));
    step(&mut fixture, &Step::Resume { node: leader });
    let has_snapshot =
        |fixture: &Fixture| fixture.cluster.process(leader).machine.snapshots().current().is_some();
    assert!(fixture.runs_until(TIMEOUT_MS, has_snapshot), "no snapshot is installed");
    step(&mut fixture, &Step::DiskStall { node: leader, is_stalled: true });
    fixture.runs_until(3_000, |_| false);
    assert_recovers(&mut fixture, "a slow sync");
}

#[test]
#[ignore = "slow: simulates a long stall"]
fn leader_waits_for_slow_snapshot_that_the_quorum_needs() {
    let (mut fixture, leader, [lagging, lost]) = serving(1);
    crash(&mut fixture, lagging, 10 * TIMEOUT_MS);
    purge_logs(&mut fixture);
    step(&mut fixture, &Step::Start { node: lagging });
    assert!(
        fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.common.net.carries_snapshot())
    );
    step(&mut fixture, &Step::DiskStall { node: lagging, is_stalled: true });
    crash(&mut fixture, lost, 10 * TIMEOUT_MS);

    let is_deposed = |fixture: &Fixture| fixture.cluster.serving() != Some(leader);
    assert!(!fixture.runs_until(9_000, is_deposed), "the leader gave up");
    assert!(fixture.cluster.readiness(leader).is_err(), "nothing is committed meanwhile");
    assert_recovers(&mut fixture, "a slow snapshot");
    let node = fixture.cluster.process(leader);
    let _inside = node.handle.enter();
    assert!(!node.replicator.status().stalled_recently, "`doctor` would blame the network");
}

/// openraft responds to no heartbeat during the installation, and aborts the transfer when the
/// leader lease expires.
#[test]
#[ignore = "slow: simulates a long stall"]
fn leader_keeps_its_lease_while_the_quorum_installs_a_snapshot() {
    let (mut fixture, leader, [lagging, lost]) = serving(1);
    crash(&mut fixture, lagging, 10 * TIMEOUT_MS);
    purge_logs(&mut fixture);
    step(&mut fixture, &Step::Start { node: lagging });
    assert!(
        fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.common.net.carries_snapshot())
    );
    step(&mut fixture, &Step::DiskPace { node: lagging, sync_ms: (4_000, 4_000) });
    crash(&mut fixture, lost, 10 * TIMEOUT_MS);

    let index = fixture.cluster.newest_index();
    let has_installed = |fixture: &Fixture| {
        let node = fixture.cluster.process(leader);
        let _inside = node.handle.enter();
        let answering = node.replicator.status().answering.unwrap_or_default();
        assert!(answering.contains(&lagging), "no heartbeat is acknowledged");
        fixture.cluster.process(lagging).applied_index() + 200 > index
    };
    fixture.runs_until(200, |_| false);
    assert!(fixture.runs_until(TIMEOUT_MS, has_installed), "no snapshot is installed");
}
