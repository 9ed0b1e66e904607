//! Cuts the power of a node when it has just granted a vote, and restarts it before the election is
//! over. A node that sent the vote before it was durable could vote twice.

use super::{Step, TimedStep};
use crate::random::Random;

pub(super) fn plan(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    // The transfer starts an election.
    let transfer = Step::Transfer { to: *random.pick(nodes) };
    let voter_crash = Step::CrashNextVoter { away_ms: random.within(1, 300) };
    vec![(at, voter_crash), (at + random.within(1, 50), transfer)]
}
