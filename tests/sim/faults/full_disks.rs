//! Full disks. First only the reserve is left, so the node rejects grants. In half of the cases the
//! disk then fills completely, which stops the process.

use super::{Step, TimedStep, pick_minority};
use crate::random::Random;

pub(super) fn plan(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    let some = pick_minority(random, nodes);
    let full_at = at + random.within(500, 3_000);
    let until = full_at + random.within(500, 4_000);
    let really = random.per_mille(500);
    let mut steps = Vec::new();
    for node in some {
        steps.push((at, Step::DiskRoom { node, low: true, full: false }));
        if really {
            steps.push((full_at, Step::DiskRoom { node, low: true, full: true }));
        }
        steps.push((until, Step::DiskRoom { node, low: false, full: false }));
    }
    steps
}
