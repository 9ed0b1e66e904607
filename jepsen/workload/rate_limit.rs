//! A limit on the calls per second of all clients together.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// Slots at equal distances. An unused slot is lost, so there are no bursts.
pub(super) struct Pace {
    between: Duration,
    /// A standard mutex: held for an addition, never across an await.
    next: Mutex<Instant>,
}

impl Pace {
    /// Allows at most this many calls per second.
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
