//! Partitions: a minority is cut off, one node is cut in one direction or by a firewall rule, or
//! only a ring of links remains, or no quorum.

use super::{Step, TimedStep, pick_minority};
use crate::random::Random;

fn cut(random: &mut Random, at: u64, links: Vec<(u64, u64)>) -> Vec<TimedStep> {
    let until = at + random.within(300, 8_000);
    vec![(at, Step::Cut(links.clone())), (until, Step::Heal(links))]
}

/// Cuts a minority off from the rest, in both directions.
pub(super) fn minority(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    let some = pick_minority(random, nodes);
    let others = nodes.iter().filter(|node| !some.contains(node));
    let pairs = others.flat_map(|other| some.iter().map(move |one| (*one, *other)));
    let links = pairs.flat_map(|(a, b)| [(a, b), (b, a)]).collect();
    cut(random, at, links)
}

/// Returns all links from one node, or all links to it.
fn links_of_one_node(random: &mut Random, nodes: &[u64]) -> Vec<(u64, u64)> {
    let one = *random.pick(nodes);
    let is_outbound = random.per_mille(500);
    let others = nodes.iter().filter(|node| **node != one);
    others.map(|other| if is_outbound { (one, *other) } else { (*other, one) }).collect()
}

/// One node can no longer send, or no longer receive.
pub(super) fn one_way(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    let links = links_of_one_node(random, nodes);
    cut(random, at, links)
}

/// One node can no longer open connections, or no longer accept them.
pub(super) fn firewall(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    let links = links_of_one_node(random, nodes);
    // A node needs 3 s to give up a blocked connection.
    let until = at + random.within(2_000, 12_000);
    vec![(at, Step::BlockDials(links.clone())), (until, Step::Heal(links))]
}

/// Leaves each node only the links to its two neighbours. Of three nodes, it cuts one link.
pub(super) fn ring(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    let count = nodes.len();
    let mut links = Vec::new();
    for (a, b) in (0..count).flat_map(|a| (0..count).map(move |b| (a, b))) {
        let near = (a + 1) % count == b || (b + 1) % count == a;
        let last = (a, b) == (0, count - 1) || (b, a) == (0, count - 1);
        if a != b && (!near || (count == 3 && last)) {
            links.push((nodes[a], nodes[b]));
        }
    }
    cut(random, at, links)
}

/// Leaves no quorum for a while, without a restart. The leader may keep its term.
pub(super) fn quorum_loss(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    let duration_ms_max = *random.pick(&[2_000, 5_000, 13_000]);
    let until = at + random.within(1_100, duration_ms_max);
    if random.per_mille(400) {
        let links: Vec<_> =
            nodes.iter().flat_map(|a| nodes.iter().map(move |b| (*a, *b))).collect();
        return vec![(at, Step::Cut(links.clone())), (until, Step::Heal(links))];
    }

    let mut steps = vec![(at, Step::PauseFollowers)];
    steps.extend(nodes.iter().map(|&node| (until, Step::Resume { node })));
    steps
}
