//! Detects a forwarded request that was delayed on its way to the leader.
//!
//! Some writes act on whatever has their name when they arrive, such as a release by holder name or
//! the change of an identity. If the link to the leader stalls, the client may give up, and repeat
//! its request elsewhere. TCP later delivers the first copy, which would undo what has happened
//! since. The leader therefore rejects such a request if it is late. The gateway sends it again,
//! but only if its client is still connected.
//!
//! The two nodes share no clock, and need none. Pings and such requests carry the time of the
//! sender. Their arrival time minus that time is the *transit*: the latency of the link, plus the
//! unknown offset between the clocks. A request is late if its transit exceeds the usual one.
//!
//! # Encoding
//!
//! The time is the request id, in microseconds, with [`TIMED`] set. A release before 0.5.0 treats
//! it as any other id, and never sets that bit itself, so nothing has to be negotiated.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::time::Instant;

use crate::clock;

/// The bit that marks a request id as a time. Part of the peer protocol.
const TIMED: u64 = 1 << 63;

/// A request is late if it takes this much longer than usual. A client that closes its connection
/// within 75 ms of its request does not count as disconnected, so a shorter delay cannot hide a
/// disconnect.
const TOLERANCE_US: i64 = 50_000;

/// Maximum rise of the usual transit in a first step. A stall causes one step, which together with the
/// tolerance stays within those 75 ms.
const FIRST_STEP_US: i64 = 25_000;

/// Creates the timed request ids of one channel.
pub(super) struct TimedIds {
    created_at: Instant,
    last_us: AtomicU64,
}

impl TimedIds {
    pub(super) fn new() -> Self {
        Self { created_at: clock::timer_now(), last_us: AtomicU64::new(0) }
    }

    /// Returns an id with the current time. Ids of the same microsecond get the following ones.
    pub(super) fn next(&self) -> u64 {
        self.last_us.fetch_max(micros_since(self.created_at).unsigned_abs(), Ordering::Relaxed);
        TIMED | self.last_us.fetch_add(1, Ordering::Relaxed)
    }
}

/// Tracks the usual transit of the requests on one inbound connection.
///
/// The estimate falls immediately. It must also rise, because clocks drift and routes change, but
/// not during the burst of old requests that follows a stall. It therefore rises only for a request
/// that was sent after the previous rise. The first step is small. If the next such request is late
/// too, the link has become slower, and the estimate rises by the smaller of the two delays.
pub(super) struct TransitTracker {
    created_at: Instant,
    usual_us: Option<i64>,
    raised_at_us: i64,
    step_us: i64,
}

impl TransitTracker {
    pub(super) fn new() -> Self {
        let created_at = clock::timer_now();
        Self { created_at, usual_us: None, raised_at_us: 0, step_us: FIRST_STEP_US }
    }

    /// Records the arrival of a request, and returns whether it is late. A request without a timed
    /// id never is.
    pub(super) fn record_arrival(&mut self, id: u64) -> bool {
        let Some(sent_us) = id.checked_sub(TIMED) else { return false };
        let now_us = micros_since(self.created_at);
        let transit_us = now_us.saturating_sub_unsigned(sent_us);

        // The first request of a connection is a ping.
        let usual_us = self.usual_us.get_or_insert(transit_us);
        let delay_us = transit_us.saturating_sub(*usual_us);
        let is_late = delay_us > TOLERANCE_US;

        let was_due_at_us = now_us.saturating_sub(delay_us);
        if delay_us <= 0 {
            *usual_us = transit_us;
            self.step_us = FIRST_STEP_US;
        } else if was_due_at_us >= self.raised_at_us {
            *usual_us += delay_us.min(self.step_us);
            self.raised_at_us = now_us;
            self.step_us = if is_late { delay_us } else { FIRST_STEP_US };
        }
        is_late
    }
}

fn micros_since(start: Instant) -> i64 {
    let elapsed = clock::timer_now().saturating_duration_since(start);
    i64::try_from(elapsed.as_micros()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::advance;

    use super::*;

    /// Both ends of a connection, whose clocks have different origins.
    struct Link {
        ids: TimedIds,
        tracker: TransitTracker,
    }

    impl Link {
        async fn open(latency_ms: u64) -> Self {
            let ids = TimedIds::new();
            advance(Duration::from_hours(1)).await;
            let mut link = Self { ids, tracker: TransitTracker::new() };
            assert!(!link.is_late_after(latency_ms).await);
            link
        }

        async fn is_late_after(&mut self, latency_ms: u64) -> bool {
            let id = self.ids.next();
            advance(Duration::from_millis(latency_ms)).await;
            self.tracker.record_arrival(id)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn every_request_that_waited_in_stall_is_late() {
        for latency_ms in [0, 125] {
            let mut link = Link::open(latency_ms).await;
            let mut stalled = Vec::new();
            for _ in 0..30 {
                stalled.push(link.ids.next());
                advance(Duration::from_millis(76)).await;
            }
            advance(Duration::from_millis(latency_ms)).await;

            assert!(stalled.into_iter().all(|id| link.tracker.record_arrival(id)));
            assert!(!link.is_late_after(latency_ms).await, "the retry is served");
            assert!(link.is_late_after(latency_ms + 51).await, "the stall has left no trace");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn link_that_becomes_slower_costs_two_retries() {
        for (latency_ms, retries) in [(50, 0), (125, 2), (1_000, 2)] {
            let mut link = Link::open(0).await;
            for _ in 0..retries {
                assert!(link.is_late_after(latency_ms).await, "{latency_ms} ms");
            }
            assert!(!link.is_late_after(latency_ms).await, "{latency_ms} ms");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn clock_drift_makes_no_request_late() {
        let mut tracker = TransitTracker::new();
        for second in 0..3_600 {
            assert!(!tracker.record_arrival(TIMED | (second * 990_000)), "after {second} s");
            advance(Duration::from_secs(1)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn id_of_older_release_is_never_late() {
        let mut link = Link::open(0).await;
        advance(Duration::from_secs(5)).await;
        assert!(!link.tracker.record_arrival(1));
    }

    #[tokio::test(start_paused = true)]
    async fn extreme_ids_do_not_overflow() {
        let mut link = Link::open(0).await;
        for id in [u64::MAX, TIMED].into_iter().chain([TIMED; 100]) {
            link.tracker.record_arrival(id);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn ids_of_same_instant_differ() {
        let ids = TimedIds::new();
        assert_ne!(ids.next(), ids.next());
    }
}
