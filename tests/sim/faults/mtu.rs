//! A node whose large packets are lost, as with a wrong MTU.

use super::{Step, TimedStep};
use crate::random::Random;

pub(super) fn plan(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    let node = *random.pick(nodes);
    // Entries in the simulation are small, so the limits are too. Handshakes still pass.
    let bytes = Some(*random.pick(&[120, 200, 1_400]));
    let until = at + random.within(500, 9_000);
    vec![(at, Step::Mtu { node, bytes }), (until, Step::Mtu { node, bytes: None })]
}
