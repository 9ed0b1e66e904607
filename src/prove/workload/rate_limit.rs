//! Limits the request rate of all workers together.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// Hands out evenly spaced time slots for requests. Unused slots do not accumulate, so there are no
/// bursts.
pub(super) struct RateLimiter {
    interval: Duration,
    /// A standard mutex: held for an addition, never across an await.
    next_slot: Mutex<Instant>,
}

impl RateLimiter {
    /// Allows at most `rate` requests per second.
    pub(super) fn new(rate: u32) -> Self {
        let interval = Duration::from_secs(1) / rate.max(1);
        Self { interval, next_slot: Mutex::new(Instant::now()) }
    }

    /// Reserves the next free slot, and returns the time at which its request may be sent.
    pub(super) fn reserve_slot(&self) -> Instant {
        let mut next_slot = self.next_slot.lock().unwrap_or_else(PoisonError::into_inner);
        let slot = (*next_slot).max(Instant::now());
        *next_slot = slot + self.interval;
        slot
    }
}
