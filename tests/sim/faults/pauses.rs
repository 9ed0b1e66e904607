//! Processes that pause while their clocks go on, some for longer than an election.

use super::{Step, TimedStep, pick_minority};
use crate::random::Random;

pub(super) fn plan(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    let some = if random.per_mille(150) { nodes.to_vec() } else { pick_minority(random, nodes) };
    let mut steps = Vec::new();
    for node in some {
        steps.push((at, Step::Pause { node }));
        steps.push((at + random.within(100, 7_000), Step::Resume { node }));
    }
    steps
}

/// Pauses one node again and again, each time for too short a time to cause an election.
pub(super) fn hiccups(random: &mut Random, nodes: &[u64], mut at: u64) -> Vec<TimedStep> {
    let node = *random.pick(nodes);
    let mut steps = Vec::new();
    for _ in 0..random.within(2, 10) {
        steps.push((at, Step::Pause { node }));
        at += random.within(100, 450);
        steps.push((at, Step::Resume { node }));
        at += random.within(5, 300);
    }
    steps
}
