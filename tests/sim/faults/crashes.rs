//! Crashes and restarts: a process kill, or a power cut that loses or tears unsynced data. A crash
//! can interrupt a write in progress.

use super::{Step, TimedStep, pick_minority};
use crate::disk::Survival;
use crate::random::Random;

fn crash(random: &mut Random, nodes: &[u64], at: u64, power: bool) -> Vec<TimedStep> {
    let mut steps = Vec::new();
    // Some crashes wait for a snapshot to be created or sent, which random timing rarely hits.
    let waits = random.per_mille(250);
    for node in nodes {
        let survival = match random.within(0, 3) {
            _ if !power => Survival::Everything,
            0 => Survival::Synced,
            _ => Survival::Sectors(random.next()),
        };
        // Some nodes stay down until their peers have purged the log entries that they need.
        let away_ms_max = if random.per_mille(150) { 15_000 } else { 6_000 };
        let away_ms = random.within(50, away_ms_max);
        let crash = Step::Crash { node: *node, survival, away_ms };
        steps.push((at, if waits { Step::WhenSnapshot(Box::new(crash)) } else { crash }));
    }
    steps
}

pub(super) fn kill(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    let some = pick_minority(random, nodes);
    crash(random, &some, at, false)
}

pub(super) fn power(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    let some = pick_minority(random, nodes);
    crash(random, &some, at, true)
}

pub(super) fn power_of_all(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    crash(random, nodes, at, true)
}
