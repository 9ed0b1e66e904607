//! The leader's lease clock, and the server's access to the system clocks.
//!
//! Leases expire by *lease time*, which the leader writes into the log with each command. A lease
//! must not expire during an outage, because its holder could not have renewed it. The lease clock
//! therefore runs only on the leader, starts from the state machine's time, and follows the
//! monotonic clock only while the leader lease is valid, that is, while a quorum has recently
//! acknowledged the leader.
//!
//! Each interval between two readings is bounded by the leader lease as it was known at the start
//! of the interval. Otherwise acknowledgements that arrive late, after a process pause or a
//! partition, would retroactively count time in which the leader was unreachable. A process pause
//! adds at most one step.
//!
//! The wall clock is used only for display, the windows of scheduled freezes and JWTs. No other
//! module of the server reads a clock to make a decision.

use std::time::Duration;

use oarlock_core::time::{LeaseTime, ms};
#[cfg(feature = "proof")]
use oarlock_storage::disk::faults;
use tokio::time::Instant;

/// The leader's source of lease time, the replicated clock by which leases expire. It converts
/// local monotonic time during one leadership, to timestamp each proposed command.
#[derive(Debug, Default)]
pub(crate) struct LeaseClock {
    /// `None` while the clock is stopped.
    state: Option<ClockState>,
    /// Maximum time that one reading may add. It equals the minimum election timeout.
    step_max: Duration,
}

/// A running lease clock: it showed `lease_time` at the monotonic time `read_at`.
#[derive(Debug)]
struct ClockState {
    lease_time: LeaseTime,
    read_at: Instant,
    /// End of the leader lease, as it was known at `read_at`.
    lease_end: Instant,
}

impl LeaseClock {
    /// Creates a stopped clock.
    pub(crate) fn new(step_max: Duration) -> Self {
        Self { state: None, step_max }
    }

    /// Starts the clock at `base`, the state machine's time after the first entry of this
    /// leadership. Time after `lease_end` is not counted.
    pub(crate) fn start(&mut self, base: LeaseTime, now: Instant, lease_end: Instant) {
        self.state = Some(ClockState { lease_time: base, read_at: now, lease_end });
    }

    /// Stops the clock when leadership ends.
    pub(crate) fn stop(&mut self) {
        self.state = None;
    }

    /// Returns the lease time at `now`, or `None` if the clock is stopped.
    ///
    /// `lease_end` is the current end of the leader lease, and bounds the next reading. The caller
    /// must read at least once per leader lease, or the clock falls behind.
    pub(crate) fn read(&mut self, now: Instant, lease_end: Instant) -> Option<LeaseTime> {
        let state = self.state.as_mut()?;

        // The lease end of the previous reading applies, so that a late acknowledgement cannot
        // count an outage retroactively. The limit on the step keeps a process pause from counting.
        let elapsed = now.min(state.lease_end).saturating_duration_since(state.read_at);
        let step_us = u64::try_from(elapsed.min(self.step_max).as_micros()).unwrap_or(u64::MAX);

        debug_assert!(
            u128::from(step_us) <= now.saturating_duration_since(state.read_at).as_micros(),
            "lease time must not pass faster than monotonic time"
        );
        state.lease_time = LeaseTime(state.lease_time.0.saturating_add(step_us));
        state.read_at = state.read_at.max(now);
        state.lease_end = lease_end;
        Some(state.lease_time)
    }
}

/// Returns the monotonic time. It is simulated if tokio's clock is.
pub(crate) fn now() -> Instant {
    let now = Instant::now();
    #[cfg(feature = "proof")]
    let now = faults::clock::shown(now);
    now
}

/// Returns the monotonic time for timer deadlines. Fault injection affects [`now`], but not this.
pub(crate) fn timer_now() -> Instant {
    Instant::now()
}

/// Returns the time elapsed since one of openraft's instants.
pub(crate) fn age_of(instant: impl openraft::async_runtime::Instant) -> Duration {
    let age = instant.elapsed();
    #[cfg(feature = "proof")]
    let age = faults::clock::shown_age(age);
    age
}

/// Returns the wall-clock time in Unix milliseconds, or zero before 1970.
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
    fn stopped_lease_clock_returns_no_time() {
        let at = now();
        let mut clock = LeaseClock::new(STEP);
        assert_eq!(clock.read(at, at), None);
        clock.start(LeaseTime(7), at, at);
        clock.stop();
        assert_eq!(clock.read(at, at), None);
    }

    #[test]
    fn lease_clock_skips_time_without_quorum() {
        let t0 = now();
        let at = |ms| t0 + Duration::from_millis(ms);
        let mut clock = LeaseClock::new(STEP);
        clock.start(LeaseTime(1_000_000), t0, at(150));
        assert_eq!(ms(&mut clock, at(100), at(150)), 1100);
        // The leader lease ends at 150, so the reading at 400 adds only 50. The rest is never
        // counted.
        assert_eq!(ms(&mut clock, at(400), at(150)), 1150);
        assert_eq!(ms(&mut clock, at(420), at(1000)), 1150);
        assert_eq!(ms(&mut clock, at(470), at(1000)), 1200);
    }

    #[test]
    fn late_acknowledgements_do_not_advance_lease_clock_retroactively() {
        let t0 = now();
        let at = |ms| t0 + Duration::from_millis(ms);
        let mut clock = LeaseClock::new(STEP);
        clock.start(LeaseTime(0), t0, at(900));
        assert_eq!(ms(&mut clock, at(450), at(900)), 450, "nobody answers any more");
        assert_eq!(ms(&mut clock, at(850), at(900)), 850, "the pause does not count");
        assert_eq!(ms(&mut clock, at(5_000), at(1_800)), 900, "answers that were on their way");
        assert_eq!(ms(&mut clock, at(5_100), at(6_000)), 900, "the majority is back");
        assert_eq!(ms(&mut clock, at(5_150), at(6_000)), 950);
    }

    #[test]
    fn process_pause_adds_at_most_one_step() {
        let t0 = now();
        let mut clock = LeaseClock::new(STEP);
        clock.start(LeaseTime(0), t0, t0 + 2 * STEP);
        let late = t0 + Duration::from_mins(1);
        assert_eq!(ms(&mut clock, late, late + STEP), 500);
        assert_eq!(ms(&mut clock, t0, late), 500, "the clock never runs backwards");
    }
}
