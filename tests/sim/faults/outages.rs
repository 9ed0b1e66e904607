//! A stall or a partition of seconds to an hour, with which some runs end. The other faults that
//! are active at that moment last just as long.
//!
//! A timer that is derived from a measurement, or that doubles, grows during such an outage. The
//! check in `cluster/recovery.rs` then finds that the cluster is slow to recover.

use super::Step;
use crate::fault_coverage::{FaultCoverage, FaultId};
use crate::random::Random;

const STALL: &str = "long stall";
const PARTITION: &str = "long partition";
pub(super) const KINDS: [&str; 2] = [STALL, PARTITION];

/// Probability, per mille, that a run ends with an outage.
const OUTAGE_PER_MILLE: u64 = 250;

/// The possible durations in seconds. Long ones are rarer, because they cost more to simulate.
const SECONDS: [u64; 16] = [3, 3, 8, 8, 12, 12, 20, 20, 30, 30, 70, 70, 70, 200, 600, 3_600];

pub(crate) struct Outage {
    pub(crate) fault: FaultId,
    pub(crate) steps: Vec<Step>,
    pub(crate) duration_ms: u64,
}

/// Draws the outage of a run, if it has one.
pub(crate) fn plan(
    random: &mut Random,
    nodes: &[u64],
    duration_ms_max: u64,
    coverage: &FaultCoverage,
) -> Option<Outage> {
    if !random.per_mille(OUTAGE_PER_MILLE) {
        return None;
    }
    let duration_ms =
        (random.pick(&SECONDS) * 1_000 + random.within(0, 1_000)).min(duration_ms_max);

    // Any set of nodes is affected, so the cluster may or may not keep a quorum.
    let affected = random.some_of(nodes);
    if random.per_mille(600) {
        let steps = affected.iter().map(|node| Step::DiskStall { node: *node, is_stalled: true });
        return Some(Outage { fault: coverage.plan(STALL), steps: steps.collect(), duration_ms });
    }
    let mut links = Vec::new();
    for node in affected {
        for peer in nodes.iter().filter(|peer| **peer != node) {
            links.extend([(node, *peer), (*peer, node)]);
        }
    }
    Some(Outage { fault: coverage.plan(PARTITION), steps: vec![Step::Cut(links)], duration_ms })
}
