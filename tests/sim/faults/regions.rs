//! Nodes in another region, with a round trip of up to 250 ms.

use super::{Step, TimedStep};
use crate::random::Random;

pub(super) const KIND: &str = "region";

/// The range of the delay that a distant node adds to each of its packets.
const DELAY_MS: (u64, u64) = (20, 120);

/// The time at which a new cluster has formed. Other faults rely on that.
pub(super) const FORMED_AT_MS: u64 = 1_000;

/// Puts every node into a region of its own, until all faults are healed.
pub(super) fn spread_all(random: &mut Random, nodes: &[u64]) -> Vec<TimedStep> {
    let delay_ms = random.within(DELAY_MS.0, DELAY_MS.1);
    nodes.iter().map(|node| (FORMED_AT_MS, Step::Distance { node: *node, delay_ms })).collect()
}

pub(super) fn plan(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    let delay_ms = random.within(DELAY_MS.0, DELAY_MS.1);
    let until = at + random.within(3_000, 15_000);
    let mut steps = Vec::new();
    for node in random.some_of(nodes) {
        steps.push((at, Step::Distance { node, delay_ms }));
        steps.push((until, Step::Distance { node, delay_ms: 0 }));
    }
    steps
}
