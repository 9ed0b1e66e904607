//! Nodes in another region, with a round trip of up to 250 ms.

use super::{Step, TimedStep};
use crate::random::Random;

pub(super) fn plan(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    let delay_ms = random.within(20, 120);
    let until = at + random.within(3_000, 15_000);
    let mut steps = Vec::new();
    for node in random.some_of(nodes) {
        steps.push((at, Step::Distance { node, delay_ms }));
        steps.push((until, Step::Distance { node, delay_ms: 0 }));
    }
    steps
}
