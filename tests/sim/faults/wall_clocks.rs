//! A wrong wall clock. It is always that of the same node, because most clocks have to be right.

use super::{Step, TimedStep};
use crate::random::Random;

const OFFSETS_S: [i64; 4] = [-86_400, -30, 30, 86_400];

pub(super) fn plan(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    let node = nodes[nodes.len() - 1];
    let offset_ms = random.pick(&OFFSETS_S) * 1_000;
    let until = at + random.within(2_000, 20_000);
    vec![(at, Step::WallClock { node, offset_ms }), (until, Step::WallClock { node, offset_ms: 0 })]
}
