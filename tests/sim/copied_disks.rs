//! Tests of cloned nodes and disk rollback. Neither may help to elect a leader that is missing
//! committed entries. The oracle detects divergent histories, because it compares the state of all
//! nodes after each entry.

use std::ops::Range;

use oarlock_storage::testing::selected_seeds;

use crate::disk::Survival;
use crate::fault_coverage::HEALING;
use crate::faults::Step;
use crate::fixture::{Fixture, TIMEOUT_MS};
use crate::random::Random;

/// The address of the clone.
const COPY: u64 = 30;

/// Time for the surviving nodes to elect a leader and write.
const SETTLED_MS: u64 = 4_000;

/// Time for a node to start while it cannot reach some of its peers.
const STARTUP_MS: u64 = 1_500;

/// Returns the seeds in `OARLOCK_SEEDS`, or the first `default_count` seeds.
fn seeds(default_count: u64) -> Range<u64> {
    selected_seeds().unwrap_or(1..default_count + 1)
}

fn started(seed: u64) -> Fixture {
    let mut fixture = Fixture::seeded(seed, &[]);
    assert!(fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.agrees()), "no node serves");
    fixture
}

/// Runs for `ms`. Returns the copies that have exited after a rejection.
fn run(fixture: &mut Fixture, ms: u64) -> Vec<u64> {
    fixture.runs_until(ms, |_| false);
    assert_eq!(fixture.violation(), None);
    fixture.cluster.take_rejected()
}

fn stop(fixture: &mut Fixture, node: u64) {
    let (survival, away_ms) = (Survival::Everything, TIMEOUT_MS * 10);
    fixture.cluster.step(HEALING, &Step::Crash { node, survival, away_ms });
}

fn start(fixture: &mut Fixture, node: u64) {
    fixture.cluster.step(HEALING, &Step::Start { node });
}

/// Runs until the leader has committed more than 20 entries, for at most `ms`.
fn writes(fixture: &mut Fixture, ms: u64) {
    let index = fixture.cluster.newest_index();
    let grows = |fixture: &Fixture| fixture.cluster.newest_index() > index + 20;
    assert!(fixture.runs_until(ms, grows), "nothing is written");
}

#[test]
#[ignore = "slow: simulates several restarts and copies"]
fn clone_exits_and_original_continues_with_lagging_peer() {
    for seed in seeds(2) {
        let mut fixture = started(seed);
        let node = 1 + seed % 3;
        let (late, knows) = (node % 3 + 1, (node + 1) % 3 + 1);
        stop(&mut fixture, late);
        writes(&mut fixture, TIMEOUT_MS);
        let image = fixture.cluster.image(node);
        writes(&mut fixture, TIMEOUT_MS);
        fixture.cluster.start_copy(node, COPY, &image);
        assert_eq!(run(&mut fixture, SETTLED_MS), [COPY], "seed {seed}");
        stop(&mut fixture, knows);
        start(&mut fixture, late);
        assert_eq!(run(&mut fixture, SETTLED_MS), [0; 0], "seed {seed}");
        writes(&mut fixture, TIMEOUT_MS);
    }
}

#[test]
#[ignore = "slow: simulates several restarts and copies"]
fn disk_rollback_stops_leader_or_follower() {
    for seed in seeds(2) {
        let mut fixture = started(seed);
        let leader = fixture.cluster.serving().expect("the node serves");
        let node = if seed % 2 == 0 { leader } else { leader % 3 + 1 };
        let late = if node % 3 + 1 == leader { (node + 1) % 3 + 1 } else { node % 3 + 1 };
        stop(&mut fixture, late);
        writes(&mut fixture, TIMEOUT_MS);
        let image = fixture.cluster.image(node);
        writes(&mut fixture, TIMEOUT_MS);
        // The next heartbeat informs the followers of the leader's durable state.
        run(&mut fixture, 200);
        fixture.cluster.roll_back_disk(node, &image);
        assert_eq!(run(&mut fixture, SETTLED_MS), [node], "seed {seed}");
        start(&mut fixture, late);
        assert_eq!(run(&mut fixture, SETTLED_MS), [0; 0], "seed {seed}");
        writes(&mut fixture, TIMEOUT_MS);
    }
}

/// All peers have lost their in-memory records, but the replicated state has the node's latest
/// incarnation.
#[test]
#[ignore = "slow: simulates several restarts and copies"]
fn image_of_earlier_incarnation_exits_after_all_peers_restart() {
    for seed in seeds(2) {
        let mut fixture = started(seed);
        let node = 1 + seed % 3;
        let image = fixture.cluster.image(node);
        stop(&mut fixture, node);
        start(&mut fixture, node);
        run(&mut fixture, SETTLED_MS);
        writes(&mut fixture, TIMEOUT_MS);
        for peer in (1..=3).filter(|peer| *peer != node) {
            stop(&mut fixture, peer);
            start(&mut fixture, peer);
            run(&mut fixture, SETTLED_MS);
        }
        stop(&mut fixture, node);
        fixture.cluster.start_copy(node, COPY, &image);
        assert_eq!(run(&mut fixture, SETTLED_MS), [COPY], "seed {seed}");
        start(&mut fixture, node);
        assert_eq!(run(&mut fixture, SETTLED_MS), [0; 0], "seed {seed}");
        assert!(fixture.cluster.runs(node));
    }
}

#[test]
fn rejected_node_stays_down_after_restarts_when_the_peer_that_knew_is_gone() {
    for seed in seeds(2) {
        let mut fixture = started(seed);
        let leader = fixture.cluster.serving().expect("the node serves");
        let (reverted, lagging) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        let image = fixture.cluster.image(reverted);
        stop(&mut fixture, lagging);
        writes(&mut fixture, TIMEOUT_MS);
        fixture.cluster.roll_back_disk(reverted, &image);
        assert_eq!(run(&mut fixture, SETTLED_MS), [reverted], "seed {seed}");
        stop(&mut fixture, leader);
        start(&mut fixture, lagging);
        for _ in 0..150 {
            stop(&mut fixture, reverted);
            start(&mut fixture, reverted);
            run(&mut fixture, 20);
        }
        run(&mut fixture, SETTLED_MS);
        assert_eq!(fixture.cluster.serving(), None, "seed {seed}: committed entries are lost");
    }
}

/// The state of the production cluster while a majority of clones runs behind a firewall, and when
/// the firewall opens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Production {
    Busy,
    /// It commits nothing, so its history is a prefix of the clones' history.
    Idle,
    /// It is idle, and one of the cloned nodes is down.
    IdleWithoutOneOriginal,
    /// It is idle and paused, so that no node has had contact with a peer for a long time.
    Paused,
    /// It has committed entries, and both cloned nodes are down.
    WithoutOriginals,
}

#[test]
#[ignore = "slow: simulates several restarts and copies"]
fn majority_of_clones_neither_stops_production_nor_changes_its_history() {
    use Production::{Busy, Idle, IdleWithoutOneOriginal, Paused, WithoutOriginals};
    for seed in seeds(1) {
        for production in [Busy, Idle, IdleWithoutOneOriginal, Paused, WithoutOriginals] {
            meet_majority_of_clones(seed, production);
        }
    }
}

fn meet_majority_of_clones(seed: u64, production: Production) {
    let case = format!("seed {seed}, {production:?}");
    let mut fixture = started(seed);
    let leader = fixture.cluster.serving().expect("the node serves");
    let (follower, uncloned) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    idle(&mut fixture, 1_000, &[]);
    let clones = [(leader, COPY), (follower, COPY + 1)]
        .map(|(member, place)| (member, place, fixture.cluster.image(member)));
    let places = [COPY, COPY + 1];
    let firewall: Vec<(u64, u64)> = (1..=3)
        .flat_map(|node| places.map(|clone| [(node, clone), (clone, node)]))
        .flatten()
        .collect();
    fixture.cluster.step(HEALING, &Step::Cut(firewall.clone()));
    let mut stopped = Vec::new();
    match production {
        Production::Busy => writes(&mut fixture, TIMEOUT_MS),
        Production::Idle => {}
        Production::IdleWithoutOneOriginal => stopped.push(follower),
        Production::Paused => {
            (1..=3).for_each(|node| fixture.cluster.step(HEALING, &Step::Pause { node }));
        }
        Production::WithoutOriginals => {
            writes(&mut fixture, TIMEOUT_MS);
            stopped.extend([leader, follower]);
        }
    }
    for node in &stopped {
        stop(&mut fixture, *node);
    }
    fixture.cluster.start_drill(&clones);
    idle(&mut fixture, STARTUP_MS + 5_000, &places);
    assert!(
        places.iter().any(|place| fixture.cluster.process(*place).serves()),
        "{case}: no drill"
    );

    fixture.cluster.step(HEALING, &Step::Heal(firewall));
    (1..=3).for_each(|node| fixture.cluster.step(HEALING, &Step::Resume { node }));
    idle(&mut fixture, 17_000, &[]);
    assert_ne!(fixture.cluster.process(uncloned).conflicting_peers(), [0; 0], "{case}: no alert");
    for node in stopped {
        start(&mut fixture, node);
    }
    let ended = run(&mut fixture, SETTLED_MS);
    assert!(ended.iter().all(|node| *node >= COPY), "{case}: {ended:?} exited");
    assert!(fixture.cluster.serving().is_some_and(|node| node < COPY), "{case}: no leader");
}

/// Lets time pass while only the leader among `writers` proposes entries.
fn idle(fixture: &mut Fixture, ms: u64, writers: &[u64]) {
    for step in 0..ms {
        fixture.cluster.tick();
        for writer in writers.iter().filter(|_| step >= STARTUP_MS && step % 10 == 9) {
            fixture.cluster.process(*writer).propose();
        }
    }
    assert_eq!(fixture.violation(), None);
}

/// Restarts, clones and old images in random order, with time for the nodes to reconnect in
/// between.
#[test]
#[ignore = "slow: simulates several restarts and copies"]
fn random_clones_and_restarts_keep_one_history() {
    for seed in seeds(2) {
        let (mut fixture, mut random) = (started(seed), Random::new(seed));
        let node = random.within(1, 4);
        let mut images = vec![fixture.cluster.image(node)];
        for copy in 0..8 {
            writes(&mut fixture, TIMEOUT_MS);
            let image = images[random.within(0, images.len() as u64) as usize].copied(node);
            match random.within(0, 4) {
                0 => images.push(fixture.cluster.image(node)),
                1 => fixture.cluster.start_copy(node, COPY + copy, &image),
                _ => {
                    let restarted = random.within(1, 4);
                    stop(&mut fixture, restarted);
                    run(&mut fixture, random.within(0, 2_000));
                    start(&mut fixture, restarted);
                }
            }
            run(&mut fixture, SETTLED_MS);
        }
    }
}
