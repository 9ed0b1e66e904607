//! Membership changes during other faults: a spare host joins and is promoted, and an initial
//! member or the leader is removed.

use super::{Step, TimedStep};
use crate::random::Random;

pub(super) fn plan(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    let leaves = (!random.per_mille(400)).then(|| *random.pick(nodes));
    let later = at + random.within(0, 4_000);
    vec![(at, Step::Join), (later, Step::Leave { node: leaves })]
}
