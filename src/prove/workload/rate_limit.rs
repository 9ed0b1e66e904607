//! Limits the request rate of all workers together.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// Hands out evenly spaced time slots for requests. Unused slots do not accumulate, so there are no
/// bursts.
pub(super) struct RateLimiter {
    between: Duration,
    /// A standard mutex: held for an addition, never across an await.
    next: Mutex<Instant>,
}

impl RateLimiter {
    /// Allows at most `rate` requests per second.
    pub(super) fn new(rate: u32) -> Self {
        Self { between: Duration::from_secs(1) / rate.max(1), next: Mutex::new(Instant::now()) }
    }

    pub(super) fn slot(&self) -> Instant {
        let mut next = self.next.lock().unwrap_or_else(PoisonError::into_inner);
        let slot = (*next).max(Instant::now());
        *next = slot + self.between;
        slot
    }
}
