//! Tests that another node becomes leader if the target of a leadership transfer has crashed.

use crate::disk::Survival;
use crate::fault_coverage::HEALING;
use crate::faults::Step;
use crate::fixture::{Fixture, TIMEOUT_MS};
use crate::node::ELECTION_MAX_MS;

/// The leader retries the transfer after one leader lease, and the new target campaigns
/// immediately. The rest of the time allows for a regular election, which may finish first.
const SERVED_WITHIN_MS: u64 = 4 * ELECTION_MAX_MS;

/// Downtimes of the crashed target, from permanent to shorter than the leader's wait for it.
const AWAY_MS: [u64; 4] = [TIMEOUT_MS, 200, 1_000, 2_500];

#[test]
fn transfer_to_crashed_node_elects_another_leader() {
    for away_ms in AWAY_MS {
        let mut fixture = Fixture::new(&[]);
        assert!(
            fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.agrees()),
            "no node serves"
        );
        let leader = fixture.cluster.serving().expect("the node serves");
        let lost = leader % 3 + 1;
        let survival = Survival::Everything;
        fixture.cluster.step(HEALING, &Step::Crash { node: lost, survival, away_ms });
        fixture.cluster.step(HEALING, &Step::Transfer { to: lost });
        let stops = fixture.runs_until(100, |fixture| fixture.cluster.serving().is_none());
        assert!(stops, "node {leader} serves although it gave its leadership away");
        let served =
            fixture.runs_until(SERVED_WITHIN_MS, |fixture| fixture.cluster.serving().is_some());
        assert!(served, "no node serves with node {lost} away for {away_ms} ms");
        // The new leader keeps serving.
        let index = fixture.cluster.newest_index();
        let writes = move |fixture: &Fixture| fixture.cluster.newest_index() > index + 50;
        assert!(fixture.runs_until(TIMEOUT_MS, writes), "nothing is written any more");
        assert_eq!(fixture.violation(), None);
    }
}

/// The time at which the lagging node returns: shortly before the leader retries the transfer.
const BACK_MS: u64 = 900;

/// Time for the failed transfer, the transfer to the node that has caught up, and its election.
const SERVED_AFTER_OFFERS_MS: u64 = 2 * ELECTION_MAX_MS + 200;

#[test]
fn failed_transfer_is_retried_with_returning_follower() {
    let mut fixture = Fixture::new(&[]);
    assert!(fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.agrees()), "no node serves");
    let leader = fixture.cluster.serving().expect("the node serves");
    let (lost, behind) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let (survival, away_ms) = (Survival::Everything, TIMEOUT_MS);
    fixture.cluster.step(HEALING, &Step::Crash { node: behind, survival, away_ms });
    let index = fixture.cluster.newest_index();
    let writes = move |fixture: &Fixture| fixture.cluster.newest_index() > index + 50;
    assert!(fixture.runs_until(TIMEOUT_MS, writes), "nothing is written by two of three");
    fixture.cluster.step(HEALING, &Step::Crash { node: lost, survival, away_ms });
    fixture.cluster.step(HEALING, &Step::Transfer { to: lost });
    let served = |fixture: &Fixture| fixture.cluster.serving().is_some();
    fixture.runs_until(5, |_| false);
    assert!(!fixture.runs_until(BACK_MS, served), "a node serves with one of three alive");
    // From here on the log of the returning node renews the lease of the old leader, so it would
    // not vote for another node.
    fixture.cluster.step(HEALING, &Step::Start { node: behind });
    let left_ms = SERVED_AFTER_OFFERS_MS - BACK_MS;
    assert!(
        fixture.runs_until(left_ms, served),
        "no node serves {left_ms} ms after node {behind} started"
    );
    assert_eq!(fixture.violation(), None);
}
