//! The lease clock of a leader, and the only place of the server that reads clocks for a decision.
//!
//! The clock runs on the leader alone. It starts from the state machine's clock, follows monotonic
//! time, and advances only while a majority has acknowledged the leader recently: time in which no
//! client could renew is not counted. Each interval is bounded by the leader lease as known when
//! the interval began. Acknowledgements that arrive late, after a pause or a partition, would
//! otherwise count time in which the leader could not be reached. A pause of the process counts at
//! most one step. The wall clock is read for display, and for the windows of planned freezes.

use std::time::Duration;

use oarlock_core::time::{LeaseTime, ms};
#[cfg(feature = "proof")]
use oarlock_storage::disk::faults;
use tokio::time::Instant;

/// Turns monotonic time into lease time for one leadership at a time.
#[derive(Debug, Default)]
pub(crate) struct LeaseClock {
    running: Option<Running>,
    /// Longest time that one reading may add; the minimum election timeout.
    step_max: Duration,
}

#[derive(Debug)]
struct Running {
    now: LeaseTime,
    seen_at: Instant,
    /// End of the leader lease, as known at `seen_at`.
    counts_until: Instant,
}

impl LeaseClock {
    /// A stopped clock. `step_max` bounds what one reading may add.
    pub(crate) fn new(step_max: Duration) -> Self {
        Self { running: None, step_max }
    }

    /// Starts at `base`, the state machine's clock after the first entry of this leadership. Time
    /// after `counts_until`, the end of the leader lease, is not counted.
    pub(crate) fn start(&mut self, base: LeaseTime, at: Instant, counts_until: Instant) {
        self.running = Some(Running { now: base, seen_at: at, counts_until });
    }

    /// Stops the clock when leadership ends.
    pub(crate) fn stop(&mut self) {
        self.running = None;
    }

    /// Returns lease time at `at`, or `None` while stopped. `counts_until` is the end of the leader
    /// lease as known now: the next reading counts no time after it. The caller must read at least
    /// once in each leader lease, or the clock falls behind.
    pub(crate) fn read(&mut self, at: Instant, counts_until: Instant) -> Option<LeaseTime> {
        let running = self.running.as_mut()?;
        let counted = at.min(running.counts_until).saturating_duration_since(running.seen_at);
        let step_us = u64::try_from(counted.min(self.step_max).as_micros()).unwrap_or(u64::MAX);
        running.now = LeaseTime(running.now.0.saturating_add(step_us));
        running.seen_at = running.seen_at.max(at);
        running.counts_until = counts_until;
        Some(running.now)
    }
}

/// Monotonic time, simulated where tokio's clock is.
pub(crate) fn now() -> Instant {
    let now = Instant::now();
    #[cfg(feature = "proof")]
    let now = faults::clock::shown(now);
    now
}

/// Monotonic time for deadlines of timers. Fault injection changes [`now`], but not this clock.
pub(crate) fn timer_now() -> Instant {
    Instant::now()
}

/// Age of an instant of openraft.
pub(crate) fn age_of(at: impl openraft::async_runtime::Instant) -> Duration {
    let age = at.elapsed();
    #[cfg(feature = "proof")]
    let age = faults::clock::shown_age(age);
    age
}

/// Wall clock in milliseconds since 1970; zero before 1970.
#[expect(clippy::disallowed_methods, reason = "the one reading of the wall clock")]
pub fn wall_ms() -> u64 {
    let wall_ms = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, ms);
    #[cfg(feature = "proof")]
    let wall_ms = faults::clock::shown_wall_ms(wall_ms);
    wall_ms
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(500);

    fn ms(clock: &mut LeaseClock, at: Instant, until: Instant) -> u64 {
        clock.read(at, until).expect("the clock runs").0 / 1000
    }

    #[test]
    fn a_stopped_clock_stamps_nothing() {
        let at = now();
        let mut clock = LeaseClock::new(STEP);
        assert_eq!(clock.read(at, at), None);
        clock.start(LeaseTime(7), at, at);
        clock.stop();
        assert_eq!(clock.read(at, at), None);
    }

    #[test]
    fn time_without_a_quorum_is_never_counted() {
        let t0 = now();
        let at = |ms| t0 + Duration::from_millis(ms);
        let mut clock = LeaseClock::new(STEP);
        clock.start(LeaseTime(1_000_000), t0, at(150));
        assert_eq!(ms(&mut clock, at(100), at(150)), 1100);
        // The lease ends at 150; the reading at 400 counts 50 and the rest is lost for good.
        assert_eq!(ms(&mut clock, at(400), at(150)), 1150);
        assert_eq!(ms(&mut clock, at(420), at(1000)), 1150);
        assert_eq!(ms(&mut clock, at(470), at(1000)), 1200);
    }

    #[test]
    fn what_a_majority_said_counts_from_when_it_was_heard() {
        let t0 = now();
        let at = |ms| t0 + Duration::from_millis(ms);
        let mut clock = LeaseClock::new(STEP);
        clock.start(LeaseTime(0), t0, at(900));
        assert_eq!(ms(&mut clock, at(450), at(900)), 450, "nobody answers any more");
        assert_eq!(ms(&mut clock, at(850), at(900)), 850, "and then the process is paused");
        assert_eq!(ms(&mut clock, at(5_000), at(1_800)), 900, "answers that were on their way");
        assert_eq!(ms(&mut clock, at(5_100), at(6_000)), 900, "the majority is back");
        assert_eq!(ms(&mut clock, at(5_150), at(6_000)), 950);
    }

    #[test]
    fn a_pause_counts_one_step_at_most() {
        let t0 = now();
        let mut clock = LeaseClock::new(STEP);
        clock.start(LeaseTime(0), t0, t0 + 2 * STEP);
        let late = t0 + Duration::from_mins(1);
        assert_eq!(ms(&mut clock, late, late + STEP), 500);
        assert_eq!(ms(&mut clock, t0, late), 500, "and it never runs backwards");
    }
}
