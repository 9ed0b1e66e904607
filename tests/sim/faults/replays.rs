//! Replays of old connections: votes, appends, heartbeats, transfers and snapshots. TCP never
//! duplicates a stream, but Raft's terms and indexes must make a replay harmless.

use super::{Step, TimedStep};
use crate::random::Random;

pub(super) fn plan(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    let mut moment = at;
    let mut steps = Vec::new();
    for _ in 0..random.within(1, 6) {
        steps.push((moment, Step::Replay { to: *random.pick(nodes) }));
        moment += random.within(1, 700);
    }
    steps
}
