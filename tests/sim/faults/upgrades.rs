//! An upgrade under load. One member pins an older feature level from the start, and later
//! restarts without the pin. The leases and queues of the old level then continue at the new one.

use super::{Plan, Step};
use crate::disk::Survival;
use crate::fault_coverage::{FaultCoverage, HEALING};
use crate::random::Random;

pub(super) const KIND: &str = "upgrade";

/// The level at which a run with an upgrade starts. It is also the minimum level of simulated nodes.
pub(crate) const PINNED_LEVEL: u8 = 8;

/// Probability, per mille, that a run has an upgrade.
const UPGRADE_PER_MILLE: u64 = 200;

/// Adds an upgrade to some plans.
pub(crate) fn add_to(
    plan: &mut Plan,
    random: &mut Random,
    nodes: &[u64],
    coverage: &FaultCoverage,
) {
    if !random.per_mille(UPGRADE_PER_MILLE) {
        return;
    }
    let node = *random.pick(nodes);
    plan.steps.entry(0).or_default().push((HEALING, Step::PinLevel { node: Some(node) }));

    // Leaves time to elect a first leader, and to work at both levels.
    let at = 1_500 + random.within(0, plan.upto_ms / 2);
    let away_ms = random.within(50, 500);
    let restart = Step::Crash { node, survival: Survival::Everything, away_ms };
    let steps = [(HEALING, Step::PinLevel { node: None }), (coverage.plan(KIND), restart)];
    plan.steps.entry(at).or_default().extend(steps);
}
