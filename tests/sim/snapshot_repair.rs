//! Tests that a leader replaces a corrupt snapshot when a follower needs it.

use oarlock_storage::disk::Files as _;

use crate::disk::Survival;
use crate::fault_coverage::HEALING;
use crate::faults::Step;
use crate::fixture::{Fixture, TIMEOUT_MS};

#[test]
fn follower_catches_up_although_leaders_snapshot_is_corrupt() {
    let mut fixture = Fixture::new(&[]);
    assert!(fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.agrees()), "no node serves");
    let leader = fixture.cluster.serving().expect("the node serves");
    let (follower, term) = (leader % 3 + 1, fixture.term(leader));

    // The leader purges the entries that the follower lacks.
    let (survival, away_ms) = (Survival::Everything, 10 * TIMEOUT_MS);
    fixture.cluster.step(HEALING, &Step::Crash { node: follower, survival, away_ms });
    let files = fixture.cluster.hardware(leader).snapshots.clone();
    let renamed = files.renamed();
    assert!(fixture.runs_until(TIMEOUT_MS, |_| files.renamed() >= renamed + 4), "no snapshots");

    // From here on the cluster is idle, so that no regular snapshot replaces the corrupt one.
    for _ in 0..2_000 {
        fixture.cluster.tick();
    }
    for name in files.list().expect("the directory is listed") {
        files
            .open(&name)
            .and_then(|file| file.write_at(b"corrupt", 100))
            .expect("the file is written");
    }

    fixture.cluster.step(HEALING, &Step::Start { node: follower });
    let has_caught_up = (0..10_000).any(|_| {
        fixture.cluster.tick();
        fixture.cluster.agrees()
    });
    assert!(has_caught_up, "the follower did not get a snapshot");
    assert_eq!((fixture.cluster.serving(), fixture.term(leader)), (Some(leader), term));
    let names = files.list().expect("the directory is listed");
    assert!(names.iter().any(|name| name.contains(".bad")), "nothing is quarantined: {names:?}");
    assert_eq!(fixture.violation(), None);
}
