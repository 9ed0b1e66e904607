//! Disks with slow syncs, and disks that complete nothing for a while.

use super::{HEALTHY_SYNC_MS, Step, TimedStep, pick_minority};
use crate::random::Random;

pub(super) fn plan(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    let some = if random.per_mille(200) { nodes.to_vec() } else { pick_minority(random, nodes) };
    let slowest = *random.pick(&[20, 100, 600, 2_500]);
    let until = at + random.within(500, 6_000);
    let pace = |node, sync_ms| Step::DiskPace { node, sync_ms };
    let slow = some.iter().map(|node| (at, pace(*node, (slowest / 2, slowest))));
    let stable = some.iter().map(|node| (until, pace(*node, HEALTHY_SYNC_MS)));
    slow.chain(stable).collect()
}

/// Makes every sync of every node take about 2 s, as overloaded shared storage does. That is longer
/// than the timeouts that the nodes have derived from their fast syncs, and it lasts for several commits.
pub(super) fn slow_storage(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    let until = at + random.within(5_000, 20_000);
    let mut steps = Vec::new();
    for &node in nodes {
        steps.push((at, Step::DiskPace { node, sync_ms: (1_800, 2_200) }));
        steps.push((until, Step::DiskPace { node, sync_ms: HEALTHY_SYNC_MS }));
    }
    steps
}

/// Stalls the disks of any set of nodes, as shared storage does.
pub(super) fn stall(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    let until = at + random.within(500, 14_000);
    let mut steps = Vec::new();
    for node in random.some_of(nodes) {
        steps.push((at, Step::DiskStall { node, is_stalled: true }));
        steps.push((until, Step::DiskStall { node, is_stalled: false }));
    }
    steps
}
