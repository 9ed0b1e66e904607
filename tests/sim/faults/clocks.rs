//! Clock drift, within the 1 % that the guarantees allow between any two clocks.

use super::{Step, TimedStep};
use crate::random::Random;

/// Largest deviation from the true rate, in either direction, in millionths.
const APART_PPM_MAX: u64 = 4_500;

pub(super) fn plan(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    let mut steps = Vec::new();
    for node in nodes {
        let apart = random.within(0, 2 * APART_PPM_MAX);
        let ppm = i64::try_from(apart).unwrap_or(0) - APART_PPM_MAX as i64;
        steps.push((at, Step::ClockRate { node: *node, ppm }));
    }
    steps
}
