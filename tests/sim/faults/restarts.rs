//! The planned restart of one node.

use super::{Step, TimedStep};
use crate::random::Random;

pub(super) fn plan(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    vec![(at, Step::Stop { node: *random.pick(nodes), away_ms: random.within(10, 4_000) })]
}
