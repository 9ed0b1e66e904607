//! A monotonic clock that runs fast or slow or stands still, and a wall clock that jumps.
//!
//! Only the clocks by which the node decides are changed. Timers of the runtime stay real.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::disk::faults::CONTROL;
use crate::util::mutex::lock;

/// The point from which the shown clock is calculated.
struct ClockAnchor {
    real: Instant,
    shown: Instant,
    /// Rate error of the shown clock since that point, in millionths.
    ppm: i64,
}

static ANCHOR: Mutex<Option<ClockAnchor>> = Mutex::new(None);

/// Converts real time to what the clock of this node shows.
pub fn shown(real: Instant) -> Instant {
    let Some(control) = CONTROL.get() else { return real };
    let ppm = control.config().clock_ppm;
    let mut guard = lock(&ANCHOR);
    let anchor = guard.get_or_insert(ClockAnchor { real, shown: real, ppm });
    let since = real.saturating_duration_since(anchor.real);
    let shown = anchor.shown + at_rate(since, anchor.ppm);
    if anchor.ppm != ppm {
        *anchor = ClockAnchor { real: anchor.real.max(real), shown, ppm };
    }
    control.record(|stats| {
        let gained = |from: Instant, to: Instant| {
            i64::try_from(to.saturating_duration_since(from).as_micros()).unwrap_or(i64::MAX)
        };
        stats.clock_gained_us = gained(real, shown) - gained(shown, real);
    });
    shown
}

/// Converts an age by the real clock to one by the clock of this node.
pub fn shown_age(real: Duration) -> Duration {
    CONTROL.get().map_or(real, |control| at_rate(real, control.config().clock_ppm))
}

/// Converts wall clock time to what this node shows, in milliseconds since 1970.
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
    fn a_rate_is_in_millionths_and_minus_a_million_stands_still() {
        let second = Duration::from_secs(1);
        assert_eq!(at_rate(second, 0), second);
        assert_eq!(at_rate(second, 9_000), Duration::from_millis(1009));
        assert_eq!(at_rate(second, -9_000), Duration::from_millis(991));
        assert_eq!(at_rate(second, -1_000_000), Duration::ZERO);
        assert_eq!(at_rate(second, -2_000_000), Duration::ZERO);
    }
}
