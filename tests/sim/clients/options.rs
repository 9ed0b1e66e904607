//! The options of a deployment's request. Each is drawn independently, so all of them combine.

use oarlock_core::acquire_options::{FreezeBypass, Priority};
use oarlock_core::command::{Acquire, Claims, LeaseLifetime, Mode};
use oarlock_core::ids::{Pipeline, Reason};
use oarlock_core::named::TakeOver;
use oarlock_core::time::{LockDelay, MaxHold};

use super::named::{HOLDERS, note};
use crate::invariants::builds::{BUILD_KEY, PIPELINE_KEY};
use crate::invariants::{DELAY_KEY, OVERRIDE_KEY};
use crate::random::Random;

/// The pipelines that deploy, one for each of [`HOLDERS`].
const PIPELINES: [Option<&str>; 3] = [None, Some("main"), Some("nightly")];

/// The probability of each option in one run, per mille, and the number of pipelines.
#[derive(Clone, Copy)]
pub(super) struct OptionRates {
    lock_delay: u64,
    build: u64,
    take_over: u64,
    overrides: u64,
    priority: u64,
    max_hold: u64,
    pub(super) shared: u64,
    pub(super) both_locks: u64,
    pub(super) wait: u64,
    /// How many of [`PIPELINES`] deploy. With one, all builds compete.
    pipelines: usize,
}

impl OptionRates {
    /// Each option is off in some runs, and frequent in others.
    pub(super) fn draw(random: &mut Random) -> Self {
        Self {
            lock_delay: *random.pick(&[0, 400, 400, 800]),
            build: *random.pick(&[0, 800, 800, 1_000]),
            take_over: *random.pick(&[0, 80, 80, 250]),
            overrides: *random.pick(&[0, 0, 150, 400]),
            priority: *random.pick(&[0, 0, 200, 600]),
            max_hold: *random.pick(&[0, 0, 200, 600]),
            shared: *random.pick(&[0, 400]),
            both_locks: *random.pick(&[0, 200]),
            wait: *random.pick(&[100, 700, 700]),
            pipelines: *random.pick(&[1, PIPELINES.len()]),
        }
    }

    /// Adds random options to the request of the holder `name`.
    pub(super) fn add_to(
        &self,
        acquire: &mut Acquire,
        name: &str,
        now_ms: u64,
        random: &mut Random,
    ) {
        if random.per_mille(self.lock_delay) {
            add_lock_delay(acquire, random.within(200, 1_200));
        }

        // The API accepts a build only for one exclusive lock, and a take-over only for one lock.
        let (has_one_lock, mode) = (acquire.claims().len() == 1, acquire.claims()[0].mode);
        if has_one_lock && mode == Mode::Exclusive && random.per_mille(self.build) {
            add_build(acquire, name, self.pipelines, now_ms, random);
        }
        if has_one_lock && random.per_mille(self.take_over) {
            let reopens_immediately = random.per_mille(500);
            acquire.extras_mut().take_over =
                Some(TakeOver { reason: reason(), reopens_immediately });
        }

        // A waiting kept lease takes its options and its metadata from its latest request.
        set_override(acquire, random.per_mille(self.overrides));
        let is_kept = acquire.lifetime == LeaseLifetime::Forever;
        let options = &mut acquire.extras_mut().options;
        if random.per_mille(self.priority) {
            let priority = Priority::try_from(random.within(1, 4) as u8);
            options.priority = priority.expect("the priority is valid");
        }
        // The invariant `named` expects a kept lease to last for the TTL of its holder.
        if !is_kept && random.per_mille(self.max_hold) {
            options.max_hold = Some(MaxHold::new(1_000).expect("the maximum hold time is valid"));
        }
    }
}

fn reason() -> Reason {
    Reason::new("outage").expect("the reason is valid")
}

pub(super) fn set_override(acquire: &mut Acquire, overrides: bool) {
    acquire.extras_mut().options.bypass = overrides.then(|| Box::new(FreezeBypass::All(reason())));
    note(acquire, OVERRIDE_KEY, overrides);
}

pub(super) fn set_build(acquire: &mut Acquire, build: u64) {
    acquire.extras_mut().options.build = Some(build);
    note(acquire, BUILD_KEY, build);
}

fn add_lock_delay(acquire: &mut Acquire, delay_ms: u64) {
    let Claims::List(claims) = &mut acquire.claims else { unreachable!("a list of claims") };
    for claim in claims {
        claim.lock_delay = LockDelay::new(delay_ms).expect("the lock-delay is valid");
    }
    note(acquire, DELAY_KEY, delay_ms);
}

/// Gives a request a build of one of the first [`PIPELINES`], each of which has its own range of
/// numbers.
fn add_build(
    acquire: &mut Acquire,
    name: &str,
    pipelines: usize,
    now_ms: u64,
    random: &mut Random,
) {
    // Requests for one kept lease are merged. If their pipelines differed, the invariants could not
    // tell from its metadata which one applies.
    let index = if acquire.lifetime == LeaseLifetime::Forever {
        HOLDERS.iter().position(|holder| *holder == name).expect("the holder is known") % pipelines
    } else {
        random.within(0, pipelines as u64) as usize
    };

    set_build(acquire, index as u64 * 1_000 + now_ms / 1_000 + random.within(0, 5));
    if let Some(pipeline) = PIPELINES[index] {
        acquire.extras_mut().options.pipeline =
            Some(Pipeline::new(pipeline).expect("the pipeline is valid"));
        note(acquire, PIPELINE_KEY, pipeline);
    }
}
