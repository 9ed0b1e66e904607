//! Tests of the rule that decides which starts of a scheduled job belong to the same tick. The
//! property tests are seeded, and a failure names its seed.

use oarlock_core::command::{
    Acquire, Claim, Claims, Entry, JobStart, LEVEL, LeaseLifetime, Mode, Operation,
};
use oarlock_core::ids::{LeaseId, Metadata, Owner};
use oarlock_core::machine::Machine;
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::time::{Grace, LeaseTime, LockDelay, Period, Wait};

use crate::generator::{SplitMix64, name};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

const SEEDS: u64 = 500;

/// The periods of common schedules, and one that divides no day.
const PERIODS: [u64; 10] =
    [10_000, MINUTE, 7 * MINUTE, HOUR, 2 * HOUR, 3 * HOUR, 6 * HOUR, 12 * HOUR, DAY, 7 * DAY];

/// The number of periods that a generated schedule lasts.
const PERIOD_COUNT: u64 = 12;

fn job_start(lease_id: LeaseId, start: JobStart) -> Operation {
    let (mode, lock_delay) = (Mode::Exclusive, LockDelay::NONE);
    let mut acquire = Acquire {
        claims: Claims::List(vec![Claim { lease_id, name: name("job"), mode, lock_delay }]),
        owner: Owner::new("host").expect("the owner is valid"),
        lifetime: LeaseLifetime::Forever,
        wait: Wait::NONE,
        grace: Grace::new(0).expect("the grace is valid"),
        request_id: None,
        metadata: Metadata::default(),
        extras: None,
    };
    acquire.extras_mut().job_start = Some(start);
    acquire.into()
}

/// Returns the starts that run at a feature level. Each run ends immediately. The lease clock
/// advances with the starts, so the record of a run expires as it would in a cluster.
fn runs_at_level(level: u16, period_ms: u64, starts: &[u64]) -> Vec<u64> {
    let period = Period::new(period_ms).expect("the period is valid");
    let mut machine = Machine::new();
    let mut ran = Vec::new();
    for (lease_id, &wall_ms) in (1..).map(LeaseId).zip(starts) {
        let now = LeaseTime::default().plus_ms(wall_ms).max(machine.now());
        let start = job_start(lease_id, JobStart { period, wall_ms });
        let operations = [Operation::Advance, start, Operation::Release { lease_id }];
        let commands = operations.map(|operation| (now, operation.into())).into();

        let applied = machine.apply(&Entry { level, wall_ms, commands }).expect("a known level");
        match &applied.outcomes[1] {
            Outcome::Granted(_) => ran.push(wall_ms),
            Outcome::Rejected(Rejection::TickTaken { .. }) => {}
            other => panic!("the start at {wall_ms} got {other:?}"),
        }
    }
    machine.check().expect("every invariant holds");
    ran
}

/// Returns the starts that run, which must be the same at level 7 and at the latest level.
fn runs(period_ms: u64, starts: &[u64]) -> Vec<u64> {
    let ran = runs_at_level(LEVEL, period_ms, starts);
    assert_eq!(ran, runs_at_level(7, period_ms, starts), "level 7 differs for {starts:?}");
    ran
}

/// Generates ascending starts that follow no schedule: those of a polling loop, random ones, or
/// random ones near the tenths of the period, where the decisions of the rule change.
fn arbitrary_starts(rng: &mut SplitMix64, period_ms: u64) -> Vec<u64> {
    let span_ms = PERIOD_COUNT * period_ms;
    let count = PERIOD_COUNT * (1 + rng.below(24));
    let mut starts: Vec<u64> = match rng.below(3) {
        0 => {
            let first_ms = rng.below(period_ms);
            (0..count).map(|number| first_ms + number * span_ms / count).collect()
        }
        1 => (0..count).map(|_| rng.below(span_ms)).collect(),
        _ => {
            let near_tenth = |_| (1 + rng.below(10 * PERIOD_COUNT)) * period_ms / 10 + rng.below(3);
            (0..count).map(near_tenth).map(|start| start - 1).collect()
        }
    };
    starts.sort_unstable();
    starts
}

/// Returns the due times of a schedule. Half of the schedules lie near the boundary of a period,
/// where a delay or a clock change moves a start into another period.
fn due_times(rng: &mut SplitMix64, period_ms: u64) -> Vec<u64> {
    let near_boundary_ms = period_ms * 8 / 10 + rng.below(period_ms * 4 / 10);
    let phase_ms = if rng.one_in(2) { near_boundary_ms } else { rng.below(period_ms) };
    (1..=PERIOD_COUNT).map(|number| phase_ms + number * period_ms).collect()
}

/// Starts each tick on three machines, each with its own delay below `jitter_ms`, and asserts that
/// exactly the first start of each tick runs.
fn assert_each_tick_runs_once(seed: u64, period_ms: u64, ticks: &[u64], jitter_ms: u64) {
    let mut rng = SplitMix64(!seed);
    let (mut starts, mut first_starts) = (Vec::new(), Vec::new());
    for tick in ticks {
        let mut of_tick = [(); 3].map(|()| tick + rng.below(jitter_ms));
        of_tick.sort_unstable();
        starts.extend(of_tick);
        first_starts.push(of_tick[0]);
    }
    let ran = runs_at_level(LEVEL, period_ms, &starts);
    assert_eq!(ran, first_starts, "seed {seed}, period {period_ms}: a tick did not run once");
}

/// The periods are aligned to the Unix epoch, as the ticks are.
#[test]
fn n_periods_have_at_most_n_plus_one_runs() {
    for seed in 0..SEEDS {
        let mut rng = SplitMix64(seed);
        let period_ms = rng.pick(&PERIODS);
        let ran = runs_at_level(LEVEL, period_ms, &arbitrary_starts(&mut rng, period_ms));

        for (index, first) in ran.iter().enumerate() {
            for (run_count, last) in (1..).zip(&ran[index..]) {
                let period_count = last / period_ms - first / period_ms + 1;
                assert!(
                    run_count <= period_count + 1,
                    "seed {seed}: {run_count} runs in {period_count} periods of {period_ms}: {ran:?}"
                );
            }
        }
    }
}

#[test]
fn polling_job_runs_at_least_once_per_period() {
    for period_ms in PERIODS {
        for polls_per_period in [2, 3, 7, 10, 24, 60] {
            let polls = 0..PERIOD_COUNT * polls_per_period;
            let starts: Vec<u64> = polls.map(|poll| poll * period_ms / polls_per_period).collect();
            let ran = runs_at_level(LEVEL, period_ms, &starts);

            let gaps_are_short = ran.windows(2).all(|pair| pair[1] - pair[0] <= period_ms);
            let has_all_runs = ran.len() as u64 >= PERIOD_COUNT;
            assert!(gaps_are_short && has_all_runs, "period {period_ms}: {ran:?}");
        }
    }
}

#[test]
fn every_punctual_tick_runs_once() {
    for seed in 0..SEEDS {
        let mut rng = SplitMix64(seed);
        let period_ms = rng.pick(&PERIODS);
        let mut ticks = due_times(&mut rng, period_ms);
        // A schedule may omit ticks, as one for weekdays does.
        ticks.retain(|_| !rng.one_in(8));
        assert_each_tick_runs_once(seed, period_ms, &ticks, period_ms / 10);
    }
}

/// The late start is less than half a period late, and stays in the period of its due time.
#[test]
fn every_tick_runs_once_after_late_start() {
    for seed in 0..SEEDS {
        let mut rng = SplitMix64(seed);
        let period_ms = rng.pick(&PERIODS);
        let jitter_ms = period_ms / 100;
        let mut ticks = due_times(&mut rng, period_ms);

        let late_tick = &mut ticks[rng.pick(&[0, 1, 5])];
        let rest_of_period_ms = period_ms - *late_tick % period_ms;
        *late_tick += rng.below(rest_of_period_ms.min(period_ms / 2)).saturating_sub(jitter_ms);
        assert_each_tick_runs_once(seed, period_ms, &ticks, jitter_ms);
    }
}

/// A tick before the clock changes is up to 9 % of the period late, and may cross its boundary.
#[test]
fn every_tick_runs_once_across_daylight_saving_changes() {
    for seed in 0..SEEDS {
        let mut rng = SplitMix64(seed);
        let period_ms = rng.pick(&[3 * HOUR, 4 * HOUR, 6 * HOUR, 12 * HOUR, DAY, 7 * DAY]);
        let mut ticks = due_times(&mut rng, period_ms);

        ticks[1] += rng.below(period_ms * 9 / 100);
        for tick_in_summer in &mut ticks[4..8] {
            *tick_in_summer -= HOUR;
        }
        assert_each_tick_runs_once(seed, period_ms, &ticks, MINUTE);
    }
}

/// The late start takes the tick of the next day, so all later runs are early.
#[test]
fn early_schedule_keeps_its_ticks_when_daylight_saving_begins() {
    let due = |day: u64| day * DAY + 22 * HOUR + 30 * MINUTE;
    let starts = [due(0) + 91 * MINUTE, due(1), due(2), due(3) - HOUR, due(4) - HOUR];
    assert_eq!(runs(DAY, &starts), starts);
}

/// A copy of the rule of level 7, as it was released.
fn is_new_tick_at_level_7(period_ms: u64, last_ms: u64, start_ms: u64) -> bool {
    let (gap_ms, offset_ms) = (start_ms - last_ms, start_ms % period_ms);
    let (tenth_ms, half_ms) = (period_ms / 10, period_ms / 2);
    if gap_ms <= offset_ms {
        let skipped_ms = if period_ms >= 2 * HOUR { half_ms.min(65 * MINUTE) } else { 0 };
        return gap_ms >= period_ms - tenth_ms.max(skipped_ms);
    }
    gap_ms >= if offset_ms <= tenth_ms { tenth_ms } else { half_ms }
}

#[test]
fn level_7_runs_same_starts_as_its_release() {
    for seed in 0..SEEDS {
        let mut rng = SplitMix64(seed);
        let period_ms = rng.pick(&PERIODS);
        let starts = arbitrary_starts(&mut rng, period_ms);

        let mut expected: Vec<u64> = Vec::new();
        for &start in &starts {
            if expected.last().is_none_or(|last| is_new_tick_at_level_7(period_ms, *last, start)) {
                expected.push(start);
            }
        }
        assert_eq!(runs_at_level(7, period_ms, &starts), expected, "seed {seed}");
    }
}

#[test]
fn late_start_does_not_displace_next_punctual_tick() {
    for late in (0..=9_000).step_by(250) {
        let starts = [0, 10_000 + late, 20_000, 20_500, 30_000];
        assert_eq!(runs(10_000, &starts), [0, 10_000 + late, 20_000, 30_000]);
    }
}

#[test]
fn starts_of_aligned_tick_run_once_within_nine_tenths_of_period() {
    assert_eq!(runs(10_000, &[0, 10, 4_000, 8_999, 10_000]), [0, 10_000]);
}

#[test]
fn starts_on_both_sides_of_period_boundary_run_once() {
    assert_eq!(runs(10_000, &[9_700, 10_300, 19_700, 20_300]), [9_700, 19_700]);
    let evening = DAY - 10 * MINUTE;
    assert_eq!(runs(DAY, &[evening, DAY + HOUR, DAY + 9 * HOUR]), [evening]);
}

#[test]
fn every_tick_runs_at_any_phase_of_schedule() {
    for phase in (0..10_000).step_by(50) {
        let jitter = [0, 400, 0, 900, 100];
        let ticks: Vec<u64> =
            (0..).zip(jitter).map(|(n, offset)| phase + n * 10_000 + offset).collect();
        let starts: Vec<u64> = ticks.iter().flat_map(|tick| [*tick, tick + 300]).collect();
        assert_eq!(runs(10_000, &starts), ticks, "phase {phase}");
    }
}

#[test]
fn tick_runs_when_daylight_saving_skips_an_hour() {
    for period in [3 * HOUR, 6 * HOUR, 12 * HOUR, DAY] {
        for phase in (0..period).step_by(1_800_000) {
            let starts = [phase, phase + period - HOUR, phase + 2 * period - HOUR];
            assert_eq!(runs(period, &starts), starts, "period {period}, phase {phase}");
        }
    }
}

#[test]
fn manual_run_in_afternoon_does_not_cancel_nightly_tick() {
    assert_eq!(runs(DAY, &[14 * HOUR, DAY + 3 * HOUR]).len(), 2);
}

#[test]
fn delayed_start_of_earlier_tick_does_not_run() {
    assert_eq!(runs(10_000, &[20_000, 10_000]), [20_000]);
}

#[test]
fn start_an_hour_early_is_new_tick_only_from_period_of_two_hours() {
    assert_eq!(runs(2 * HOUR, &[0, HOUR - 1, HOUR]), [0, HOUR]);
    assert_eq!(runs(90 * MINUTE, &[0, HOUR]), [0]);
}
