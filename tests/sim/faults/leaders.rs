//! Kills the leader or cuts its power. If the cluster is otherwise healthy, it must elect a new
//! leader in time.

use super::{Step, TimedStep};
use crate::disk::Survival;
use crate::random::Random;

pub(super) fn plan(random: &mut Random, _: &[u64], at: u64) -> Vec<TimedStep> {
    let survival =
        if random.per_mille(500) { Survival::Everything } else { Survival::Sectors(random.next()) };
    let crash = Step::CrashLeader { survival, away_ms: random.within(50, 8_000) };
    let waits = random.per_mille(250);
    vec![(at, if waits { Step::WhenSnapshot(Box::new(crash)) } else { crash })]
}
