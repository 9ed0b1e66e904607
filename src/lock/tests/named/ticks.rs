//! Tests of the rule that decides which starts of a scheduled job belong to the same tick.

use oarlock_core::command::JobStart;
use oarlock_core::time::Period;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// Returns the starts that run, assuming that each finds the lock free.
fn runs(period_ms: u64, starts: &[u64]) -> Vec<u64> {
    let period = Period::new(period_ms).expect("a period");
    let mut ran: Vec<u64> = Vec::new();
    for &wall_ms in starts {
        if ran.last().is_none_or(|last| JobStart { period, wall_ms }.is_new_tick(*last)) {
            ran.push(wall_ms);
        }
    }
    ran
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
        let ticks: Vec<u64> = (0..).zip(jitter).map(|(n, it)| phase + n * 10_000 + it).collect();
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
