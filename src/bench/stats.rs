//! Counts latencies, errors and the longest time without success for all clients of a run.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crate::histogram::Histogram;

/// A kind of request with a latency of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Timed {
    Acquire,
    Release,
    Renew,
    RenewSession,
    Read,
    /// From a release to the grant of the next waiter.
    HandOver,
}

impl Timed {
    /// All kinds, with their names in the JSON report.
    pub(crate) const ALL: [(Self, &'static str); 6] = [
        (Self::Acquire, "acquire"),
        (Self::Release, "release"),
        (Self::Renew, "renew"),
        (Self::RenewSession, "renew_session"),
        (Self::Read, "read"),
        (Self::HandOver, "hand_over"),
    ];
}

pub(crate) struct Tally {
    /// Start of the measurement. Operations that begin earlier do not count.
    pub(crate) start: Instant,
    latencies: [Histogram; Timed::ALL.len()],
    /// Number of all operations, for the progress. Includes those of the warm-up.
    pub(crate) done: AtomicU64,
    pub(crate) errors: AtomicU64,
    pub(crate) first_error: OnceLock<String>,
    last_success_us: AtomicU64,
    /// The upper 32 bits hold the length, the lower 32 bits the start, both in microseconds.
    longest_gap: AtomicU64,
}

/// The longest time in which no operation of any client succeeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Gap {
    pub(crate) us: u64,
    /// Start of the gap, in microseconds since the start of the measurement.
    pub(crate) began_us: u64,
}

impl Tally {
    pub(crate) fn new(start: Instant) -> Self {
        Self {
            start,
            latencies: Default::default(),
            done: AtomicU64::default(),
            errors: AtomicU64::default(),
            first_error: OnceLock::new(),
            last_success_us: AtomicU64::default(),
            longest_gap: AtomicU64::default(),
        }
    }

    pub(crate) fn latency(&self, what: Timed) -> &Histogram {
        &self.latencies[what as usize]
    }

    pub(crate) fn time(&self, what: Timed, took: Duration) {
        self.latency(what).add(micros(took));
    }

    pub(crate) fn error(&self, why: &str) {
        self.errors.fetch_add(1, Relaxed);
        self.first_error.get_or_init(|| why.to_owned());
    }

    /// Records a success.
    pub(crate) fn success(&self, at: Instant) {
        let Some(since) = at.checked_duration_since(self.start) else { return };
        let at_us = micros(since);
        let before_us = self.last_success_us.fetch_max(at_us, Relaxed);
        let gap_us = at_us.saturating_sub(before_us);
        self.longest_gap.fetch_max(gap_us << 32 | before_us, Relaxed);
    }

    /// The longest time without success up to this moment.
    pub(crate) fn longest_gap(&self, end: Instant) -> Gap {
        self.success(end);
        let packed = self.longest_gap.load(Relaxed);
        Gap { us: packed >> 32, began_us: packed & u64::from(u32::MAX) }
    }
}

/// Microseconds, at most 71 minutes. A run is shorter.
pub(crate) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX).min(u32::MAX.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_gap_may_lie_before_the_first_success_between_two_or_at_the_end() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let gap = |successes: &[u64], end| {
            let tally = Tally::new(start);
            for ms in successes {
                tally.success(at(*ms));
            }
            let Gap { us, began_us } = tally.longest_gap(at(end));
            (began_us / 1_000, us / 1_000)
        };
        assert_eq!(gap(&[700, 900], 1_000), (0, 700));
        assert_eq!(gap(&[100, 600, 700], 1_000), (100, 500));
        assert_eq!(gap(&[100, 50, 200], 1_000), (200, 800));
        assert_eq!(gap(&[], 1_000), (0, 1_000));
    }

    #[test]
    fn only_the_first_error_is_kept_and_all_are_counted() {
        let tally = Tally::new(Instant::now());
        tally.error("one");
        tally.error("two");
        assert_eq!(tally.errors.load(Relaxed), 2);
        assert_eq!(tally.first_error.get().map(String::as_str), Some("one"));
    }

    #[test]
    fn each_kind_has_a_histogram_of_its_own() {
        let tally = Tally::new(Instant::now());
        for (place, (what, _)) in Timed::ALL.into_iter().enumerate() {
            assert_eq!(what as usize, place);
            tally.time(what, Duration::from_micros(place as u64));
            assert_eq!(tally.latency(what).max_us(), place as u64);
        }
    }
}
