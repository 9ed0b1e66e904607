//! Operator mistakes with an image of a node's disks: a clone next to the original, and a revert of
//! the original. `cluster/copy_faults.rs` keeps both within the fault model.

use super::{Step, TimedStep};
use crate::random::Random;

pub(super) fn clone(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    let node = *random.pick(nodes);
    // A clone of a fresh image may be missing nothing.
    let age_ms = if random.per_mille(300) { 0 } else { random.within(1, 3_000) };
    let until = at + age_ms + random.within(3_000, 20_000);
    vec![
        (at, Step::TakeImage { node }),
        (at + age_ms, Step::StartClone { node }),
        (until, Step::EndCopies { node }),
    ]
}

pub(super) fn revert(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    let node = *random.pick(nodes);
    let age_ms = random.within(1, 3_000);
    let until = at + age_ms + random.within(3_000, 10_000);
    vec![
        (at, Step::TakeImage { node }),
        (at + age_ms, Step::Revert { node }),
        (until, Step::EndCopies { node }),
    ]
}
