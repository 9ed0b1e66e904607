//! One identity acts once: copies of a node's data, and disks that went back to an earlier state, never help to
//! elect a leader that lacks committed entries. The witness notices two histories, because it compares the state
//! of all nodes after each entry.

use crate::disk::Survival;
use crate::evidence::HEALING;
use crate::faults::Step;
use crate::random::Random;
use crate::world::{PATIENCE_MS, World};

/// Where the copy lives.
const COPY: u64 = 30;

/// Time for the surviving nodes to elect a leader and write.
const SETTLED_MS: u64 = 4_000;

/// The seeds of `OARLOCK_IMAGES=100`, else this many.
fn seeds(short: u64) -> std::ops::RangeInclusive<u64> {
    let count = std::env::var("OARLOCK_IMAGES").map(|text| text.parse().expect("a number"));
    1..=count.unwrap_or(short)
}

fn started(seed: u64) -> World {
    let mut world = World::seeded(seed, &[]);
    assert!(world.runs_until(PATIENCE_MS, |world| world.cluster.agrees()), "no node serves");
    world
}

/// Runs and ends the processes that must not go on. Returns them.
fn run(world: &mut World, ms: u64) -> Vec<u64> {
    let mut ended = Vec::new();
    for _ in 0..ms {
        world.runs_until(1, |_| false);
        ended.extend(world.cluster.end_refused());
    }
    assert_eq!(world.complaint(), None);
    ended
}

fn stop(world: &mut World, node: u64) {
    let (survival, away_ms) = (Survival::Everything, PATIENCE_MS * 10);
    world.cluster.step(HEALING, &Step::Crash { node, survival, away_ms });
}

fn start(world: &mut World, node: u64) {
    world.cluster.step(HEALING, &Step::Start { node });
}

/// The leader writes until then.
fn writes(world: &mut World, ms: u64) {
    let index = world.cluster.newest_index();
    let grows = |world: &World| world.cluster.newest_index() > index + 20;
    assert!(world.runs_until(ms, grows), "nothing is written");
}

#[test]
fn a_copy_ends_and_its_node_goes_on_also_beside_a_peer_that_was_away() {
    for seed in seeds(2) {
        let mut world = started(seed);
        let node = 1 + seed % 3;
        let (late, knows) = (node % 3 + 1, (node + 1) % 3 + 1);
        stop(&mut world, late);
        writes(&mut world, PATIENCE_MS);
        let image = world.cluster.image(node);
        writes(&mut world, PATIENCE_MS);
        world.cluster.start_copy(node, COPY, &image);
        assert_eq!(run(&mut world, SETTLED_MS), [COPY], "seed {seed}");
        stop(&mut world, knows);
        start(&mut world, late);
        assert_eq!(run(&mut world, SETTLED_MS), [0; 0], "seed {seed}");
        writes(&mut world, PATIENCE_MS);
    }
}

#[test]
fn a_disk_that_went_back_ends_its_node_whether_it_led_or_not() {
    for seed in seeds(2) {
        let mut world = started(seed);
        let leader = world.cluster.serving().expect("it serves");
        let node = if seed % 2 == 0 { leader } else { leader % 3 + 1 };
        let late = if node % 3 + 1 == leader { (node + 1) % 3 + 1 } else { node % 3 + 1 };
        stop(&mut world, late);
        writes(&mut world, PATIENCE_MS);
        let image = world.cluster.image(node);
        writes(&mut world, PATIENCE_MS);
        // The followers hear at the next heartbeat what the leader has on its disk.
        run(&mut world, 200);
        world.cluster.go_back(node, &image);
        assert_eq!(run(&mut world, SETTLED_MS), [node], "seed {seed}");
        start(&mut world, late);
        assert_eq!(run(&mut world, SETTLED_MS), [0; 0], "seed {seed}");
        writes(&mut world, PATIENCE_MS);
    }
}

/// The memory of all peers is gone. The state has the newest start of the node.
#[test]
fn an_image_from_before_the_last_start_of_its_node_ends_also_when_all_peers_have_restarted() {
    for seed in seeds(2) {
        let mut world = started(seed);
        let node = 1 + seed % 3;
        let image = world.cluster.image(node);
        stop(&mut world, node);
        start(&mut world, node);
        run(&mut world, SETTLED_MS);
        writes(&mut world, PATIENCE_MS);
        for peer in (1..=3).filter(|peer| *peer != node) {
            stop(&mut world, peer);
            start(&mut world, peer);
            run(&mut world, SETTLED_MS);
        }
        stop(&mut world, node);
        world.cluster.start_copy(node, COPY, &image);
        assert_eq!(run(&mut world, SETTLED_MS), [COPY], "seed {seed}");
        start(&mut world, node);
        assert_eq!(run(&mut world, SETTLED_MS), [0; 0], "seed {seed}");
        assert!(world.cluster.runs(node));
    }
}

#[test]
fn rejected_node_stays_down_after_restarts_when_the_peer_that_knew_is_gone() {
    for seed in seeds(2) {
        let mut world = started(seed);
        let leader = world.cluster.serving().expect("it serves");
        let (reverted, lagging) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        let image = world.cluster.image(reverted);
        stop(&mut world, lagging);
        writes(&mut world, PATIENCE_MS);
        world.cluster.go_back(reverted, &image);
        assert_eq!(run(&mut world, SETTLED_MS), [reverted], "seed {seed}");
        stop(&mut world, leader);
        start(&mut world, lagging);
        for _ in 0..150 {
            stop(&mut world, reverted);
            start(&mut world, reverted);
            run(&mut world, 20);
        }
        run(&mut world, SETTLED_MS);
        assert_eq!(world.cluster.serving(), None, "seed {seed}: committed entries are lost");
    }
}

#[test]
fn leader_rejects_reverted_peer_of_an_older_release() {
    let mut world = World::seeded(1, &[(3, 5)]);
    assert!(world.runs_until(PATIENCE_MS, |world| world.cluster.agrees()), "no node serves");
    world.cluster.step(HEALING, &Step::Transfer { to: 1 });
    assert!(world.runs_until(PATIENCE_MS, |world| world.cluster.serving() == Some(1)));
    let image = world.cluster.image(3);
    writes(&mut world, PATIENCE_MS);
    run(&mut world, 200);
    world.cluster.go_back(3, &image);
    assert_eq!(run(&mut world, SETTLED_MS), [3]);
}

/// What production does while a majority of clones runs behind a firewall, and when it opens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Production {
    Busy,
    /// It commits nothing, so its history is a prefix of the clones' history.
    Idle,
    /// It is idle, and one of the cloned nodes is down.
    IdleWithoutOneOriginal,
    /// It is idle and paused, so that no node has heard from another one for a long time.
    Paused,
    /// It has committed entries, and both cloned nodes are down.
    WithoutOriginals,
}

#[test]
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
    let mut world = started(seed);
    let leader = world.cluster.serving().expect("it serves");
    let (follower, uncloned) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    idle(&mut world, 1_000, &[]);
    let clones = [(leader, COPY), (follower, COPY + 1)]
        .map(|(member, place)| (member, place, world.cluster.image(member)));
    let places = [COPY, COPY + 1];
    let firewall: Vec<(u64, u64)> = (1..=3)
        .flat_map(|node| places.map(|clone| [(node, clone), (clone, node)]))
        .flatten()
        .collect();
    world.cluster.step(HEALING, &Step::Cut(firewall.clone()));
    let mut stopped = Vec::new();
    match production {
        Production::Busy => writes(&mut world, PATIENCE_MS),
        Production::Idle => {}
        Production::IdleWithoutOneOriginal => stopped.push(follower),
        Production::Paused => {
            (1..=3).for_each(|node| world.cluster.step(HEALING, &Step::Pause { node }));
        }
        Production::WithoutOriginals => {
            writes(&mut world, PATIENCE_MS);
            stopped.extend([leader, follower]);
        }
    }
    for node in &stopped {
        stop(&mut world, *node);
    }
    world.cluster.start_drill(&clones);
    idle(&mut world, 5_000, &places);
    assert!(places.iter().any(|it| world.cluster.process(*it).serves()), "{case}: no drill");

    world.cluster.step(HEALING, &Step::Mend(firewall));
    (1..=3).for_each(|node| world.cluster.step(HEALING, &Step::Resume { node }));
    idle(&mut world, 17_000, &[]);
    assert_ne!(world.cluster.process(uncloned).conflicting_peers(), [0; 0], "{case}: no alert");
    for node in stopped {
        start(&mut world, node);
    }
    let ended = run(&mut world, SETTLED_MS);
    assert!(ended.iter().all(|node| *node >= COPY), "{case}: {ended:?} exited");
    assert!(world.cluster.serving().is_some_and(|node| node < COPY), "{case}: no leader");
}

/// Lets time pass while only the leader among `writers` proposes entries.
fn idle(world: &mut World, ms: u64, writers: &[u64]) {
    for step in 0..ms {
        world.cluster.tick();
        for writer in writers.iter().filter(|_| step % 10 == 9) {
            world.cluster.process(*writer).propose();
        }
    }
    assert_eq!(world.complaint(), None);
}

/// Restarts, copies and old images in any order, with time for the nodes to hear each other in between.
#[test]
fn one_identity_acts_once() {
    for seed in seeds(2) {
        let (mut world, mut random) = (started(seed), Random::new(seed));
        let node = random.within(1, 4);
        let mut images = vec![world.cluster.image(node)];
        for copy in 0..8 {
            writes(&mut world, PATIENCE_MS);
            let image = images[random.within(0, images.len() as u64) as usize].copied(node);
            match random.within(0, 4) {
                0 => images.push(world.cluster.image(node)),
                1 => world.cluster.start_copy(node, COPY + copy, &image),
                _ => {
                    let restarted = random.within(1, 4);
                    stop(&mut world, restarted);
                    run(&mut world, random.within(0, 2_000));
                    start(&mut world, restarted);
                }
            }
            run(&mut world, SETTLED_MS);
        }
    }
}
