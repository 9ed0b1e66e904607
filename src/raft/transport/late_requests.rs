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
//! Jitter above the tolerance looks like a stall, and costs retries. The higher it is, the more
//! requests miss their deadline because every attempt is late.
//!
//! # Encoding
//!
//! The time is part of the request id: [`TIMED`], then the milliseconds, then a counter.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use oarlock_core::time::ms;
use oarlock_core::timing::{TRANSIT_STEP_MS, TRANSIT_TOLERANCE_MS};
use tokio::time::Instant;

use super::frame::FrameTransfer;
use crate::clock;

/// The bit that marks a request id as timed. Part of the peer protocol.
const TIMED: u64 = 1 << 63;
/// The low bits of a timed id, which distinguish the requests of one millisecond. Part of the peer
/// protocol.
const COUNTER_BITS: u32 = 20;

/// The slowest transfer that does not make a request late, which is 8 Mbit/s. Small requests set the
/// usual transit, so without this allowance every copy of a large one could be rejected.
const BYTES_PER_MS_MIN: u64 = 1_000;

/// Whether a request id contains the time of its sender.
pub(super) fn is_timed(id: u64) -> bool {
    id & TIMED != 0
}

/// Creates the timed request ids of one node.
pub(super) struct TimedIds {
    created_at: Instant,
    counter: AtomicU64,
}

impl Default for TimedIds {
    fn default() -> Self {
        Self { created_at: clock::timer_now(), counter: AtomicU64::new(0) }
    }
}

impl TimedIds {
    /// Returns a new id for a request that counts as sent at `time`.
    pub(super) fn at(&self, time: Instant) -> u64 {
        let sent_ms = ms(time.saturating_duration_since(self.created_at));
        let count = self.counter.fetch_add(1, Ordering::Relaxed) % (1 << COUNTER_BITS);
        TIMED | (sent_ms << COUNTER_BITS) | count
    }

    /// Returns the time since the request with this id was sent, or `None` if it is not timed.
    pub(super) fn age_of(&self, id: u64) -> Option<Duration> {
        let sent_after = Duration::from_millis(id.checked_sub(TIMED)? >> COUNTER_BITS);
        clock::timer_now().saturating_duration_since(self.created_at).checked_sub(sent_after)
    }
}

/// Tracks the usual transit of the requests on one connection.
///
/// The estimate falls immediately. It must also rise, because clocks drift and routes change, but a
/// stall must not raise it far enough to hide the next one. Two rules ensure that:
///
/// 1. A rise applies only to the requests that are sent after it, and only those can cause the next
///    one. The burst of old requests that follows a stall is thus judged by the earlier estimate.
/// 2. A rise is small, unless the previous one was caused by about the same transit. The link has
///    then become slower, which costs a request two retries.
pub(super) struct TransitTracker {
    created_at: Instant,
    usual_ms: Option<i64>,
    last_rise: Option<Rise>,
}

/// A rise of the usual transit.
#[derive(Clone, Copy)]
#[expect(clippy::struct_field_names, reason = "the suffix is the unit")]
struct Rise {
    at_ms: i64,
    /// The estimate before the rise.
    from_ms: i64,
    /// The transit of the request that caused it.
    transit_ms: i64,
}

impl TransitTracker {
    pub(super) fn new() -> Self {
        Self { created_at: clock::timer_now(), usual_ms: None, last_rise: None }
    }

    /// Records the arrival of a request, and returns whether it is late. Only an id with the bit
    /// `TIMED` contains the sender's time, so no other request is ever late.
    pub(super) fn record_arrival(&mut self, id: u64, transfer: FrameTransfer) -> bool {
        // Both times have at most 43 bits, so no sum or difference below can overflow.
        let Some(timed) = id.checked_sub(TIMED) else { return false };
        let sent_ms = (timed >> COUNTER_BITS).cast_signed();
        let now_ms =
            ms(clock::timer_now().saturating_duration_since(self.created_at)).cast_signed();
        let transit_ms = now_ms - sent_ms;

        // Only the measured transfer is excused, so that a large request cannot hide a stall that
        // came before its first byte.
        let transfer_ms = ms(transfer.duration).min(transfer.bytes as u64 / BYTES_PER_MS_MIN);
        let tolerance_ms = TRANSIT_TOLERANCE_MS + transfer_ms.cast_signed();

        // The first request of a connection, a ping, sets the estimate.
        let usual_ms = self.usual_ms.unwrap_or(transit_ms).min(transit_ms);
        self.usual_ms = Some(usual_ms);

        // The sum is the time, on this node's clock, at which the request should have arrived.
        if let Some(rise) = self.last_rise
            && sent_ms + rise.from_ms < rise.at_ms
        {
            return transit_ms - rise.from_ms.min(usual_ms) > tolerance_ms;
        }

        let is_late = transit_ms - usual_ms > tolerance_ms;
        let previous_rise = self.last_rise.take();
        if transit_ms > usual_ms {
            let is_steady = is_late
                && previous_rise.is_some_and(|rise| {
                    (transit_ms - rise.transit_ms).abs() <= TRANSIT_TOLERANCE_MS
                });
            let limit_ms = if is_steady { transit_ms } else { usual_ms + TRANSIT_STEP_MS };
            self.usual_ms = Some(transit_ms.min(limit_ms));
            self.last_rise = Some(Rise { at_ms: now_ms, from_ms: usual_ms, transit_ms });
        }
        is_late
    }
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
            let ids = TimedIds::default();
            advance(Duration::from_hours(1)).await;
            let mut link = Self { ids, tracker: TransitTracker::new() };
            assert!(!link.is_late_after(latency_ms).await);
            link
        }

        async fn is_late_after(&mut self, latency_ms: u64) -> bool {
            let id = self.ids.at(Instant::now());
            advance(Duration::from_millis(latency_ms)).await;
            self.tracker.record_arrival(id, FrameTransfer::default())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn every_request_that_waited_in_stall_is_late() {
        for latency_ms in [0, 125] {
            let mut link = Link::open(latency_ms).await;
            let mut stalled = Vec::new();
            for _ in 0..30 {
                stalled.push(link.ids.at(Instant::now()));
                advance(Duration::from_millis(76)).await;
            }
            advance(Duration::from_millis(latency_ms)).await;

            assert!(
                stalled
                    .into_iter()
                    .all(|id| link.tracker.record_arrival(id, FrameTransfer::default()))
            );
            assert!(!link.is_late_after(latency_ms).await, "the retry is served");
            assert!(link.is_late_after(latency_ms + 51).await, "the stall has left no trace");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stall_does_not_hide_next_ones() {
        // No request is sent between the stalls, which could lower the estimate.
        for stalls_ms in [[1_500, 1_300, 900], [1_300, 1_500, 1_700], [900, 900, 0]] {
            let mut link = Link::open(0).await;
            for stall_ms in stalls_ms {
                advance(Duration::from_millis(100)).await;
                let mut stalled = Vec::new();
                for _ in 0..stall_ms / 150 {
                    stalled.push(link.ids.at(Instant::now()));
                    advance(Duration::from_millis(150)).await;
                }
                assert!(
                    stalled
                        .into_iter()
                        .all(|id| link.tracker.record_arrival(id, FrameTransfer::default())),
                    "{stalls_ms:?}"
                );
            }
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
    async fn large_request_gets_time_for_its_transfer_but_not_for_a_stall() {
        for (stall_ms, transfer_ms, is_late) in [(0, 250, false), (0, 251, true), (51, 5, true)] {
            let mut link = Link::open(0).await;
            let id = link.ids.at(Instant::now());
            advance(Duration::from_millis(stall_ms + transfer_ms)).await;

            let duration = Duration::from_millis(transfer_ms);
            let transfer = FrameTransfer { bytes: 200_000, duration };
            let context = format!("a stall of {stall_ms} ms and a transfer of {transfer_ms} ms");
            assert_eq!(link.tracker.record_arrival(id, transfer), is_late, "{context}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn clock_drift_makes_no_request_late() {
        let mut tracker = TransitTracker::new();
        for second in 0..3_600 {
            assert!(
                !tracker.record_arrival(
                    TIMED | ((second * 990) << COUNTER_BITS),
                    FrameTransfer::default()
                ),
                "after {second} s"
            );
            advance(Duration::from_secs(1)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn id_of_older_release_is_never_late() {
        let mut link = Link::open(0).await;
        advance(Duration::from_secs(5)).await;
        assert!(!link.tracker.record_arrival(1, FrameTransfer::default()));
    }

    #[tokio::test(start_paused = true)]
    async fn extreme_ids_do_not_overflow() {
        let mut link = Link::open(0).await;
        for id in [u64::MAX, TIMED].into_iter().chain([TIMED; 100]) {
            link.tracker.record_arrival(id, FrameTransfer::default());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn ids_of_same_instant_differ() {
        let ids = TimedIds::default();
        assert_ne!(ids.at(Instant::now()), ids.at(Instant::now()));
    }
}
