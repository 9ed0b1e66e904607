//! Clock faults: a monotonic clock that runs fast, runs slow or stops, and a wall clock that jumps.
//!
//! Only the clocks on which the node bases decisions are affected. The runtime's timers are not.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::disk::faults::CONTROL;
use crate::util::mutex::lock;

/// The real and the faulty time at the last rate change. The faulty clock is extrapolated from this
/// point, so it does not jump when the rate changes.
struct ClockAnchor {
    real: Instant,
    shown: Instant,
    /// Drift since this point, in parts per million.
    ppm: i64,
}

static ANCHOR: Mutex<Option<ClockAnchor>> = Mutex::new(None);

/// Converts a real instant to this node's faulty monotonic clock.
pub fn shown(real: Instant) -> Instant {
    let Some(control) = CONTROL.get() else { return real };
    let ppm = control.config().clock_ppm;

    let mut guard = lock(&ANCHOR);
    let anchor = guard.get_or_insert(ClockAnchor { real, shown: real, ppm });
    let elapsed = real.saturating_duration_since(anchor.real);
    let shown = anchor.shown + at_rate(elapsed, anchor.ppm);
    if anchor.ppm != ppm {
        *anchor = ClockAnchor { real: anchor.real.max(real), shown, ppm };
    }

    let gained_us = micros_between(real, shown) - micros_between(shown, real);
    control.record(|stats| stats.clock_gained_us = gained_us);
    shown
}

/// Returns the microseconds from `from` to `to`, or zero if `to` is earlier.
fn micros_between(from: Instant, to: Instant) -> i64 {
    i64::try_from(to.saturating_duration_since(from).as_micros()).unwrap_or(i64::MAX)
}

/// Scales a real duration by the current drift of this node's clock.
pub fn shown_age(real: Duration) -> Duration {
    CONTROL.get().map_or(real, |control| at_rate(real, control.config().clock_ppm))
}

/// Adds the configured offset to a wall-clock time in Unix milliseconds.
pub fn shown_wall_ms(real: u64) -> u64 {
    let Some(control) = CONTROL.get() else { return real };
    let wall_ms = control.config().wall_ms;
    control.record(|stats| stats.wall_ms = wall_ms);
    real.saturating_add_signed(wall_ms)
}

fn at_rate(real: Duration, ppm: i64) -> Duration {
    let rate = u64::try_from(1_000_000 + ppm).unwrap_or(0);
    let real_ns = u64::try_from(real.as_nanos()).unwrap_or(u64::MAX);
    let ns = u128::from(real_ns) * u128::from(rate) / 1_000_000;
    Duration::from_nanos(u64::try_from(ns).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_drift_scales_durations_in_ppm() {
        let second = Duration::from_secs(1);
        assert_eq!(at_rate(second, 0), second);
        assert_eq!(at_rate(second, 9_000), Duration::from_millis(1009));
        assert_eq!(at_rate(second, -9_000), Duration::from_millis(991));
        assert_eq!(at_rate(second, -1_000_000), Duration::ZERO);
        assert_eq!(at_rate(second, -2_000_000), Duration::ZERO);
    }
}
