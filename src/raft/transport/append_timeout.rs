//! The time that a leader waits for the response to an append before it reconnects.
//!
//! A short timeout replaces a dead connection quickly, for example after a partition has healed. But
//! a follower responds only after it has synced, and a timeout below its sync time would discard
//! every response. So the timeout follows the follower's recent response times. A disk can also slow
//! down suddenly, so the leader waits for up to [`TIMEOUT_MAX`] while the follower responds to pings.

use std::sync::Mutex;
use std::time::Duration;

use oarlock_storage::mutex::lock;

use crate::transport::connection::silence_max;
use crate::transport::wire::Purpose;

const TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// Pings end a connection that is silent for this long in any case.
pub(super) const TIMEOUT_MAX: Duration = silence_max(Purpose::Append);

/// The adaptive time for which the Raft leader waits for one follower's response to an append
/// before it reconnects.
#[derive(Default)]
pub(super) struct AppendTimeout(Mutex<Duration>);

impl AppendTimeout {
    pub(super) fn get(&self) -> Duration {
        lock(&self.0).clamp(TIMEOUT_MIN, TIMEOUT_MAX)
    }

    /// Raises the timeout to three times a slow response, or lowers it by an eighth after a fast one.
    pub(super) fn responded_after(&self, latency: Duration) {
        let mut timeout = lock(&self.0);
        *timeout = (*timeout * 7 / 8).max(3 * latency).min(TIMEOUT_MAX);
    }

    /// Doubles the timeout.
    pub(super) fn expired(&self) {
        let doubled = 2 * self.get();
        *lock(&self.0) = doubled.min(TIMEOUT_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_grows_with_slow_responses_and_recovers_with_fast_ones() {
        let timeout = AppendTimeout::default();
        assert_eq!(timeout.get(), TIMEOUT_MIN);
        timeout.expired();
        assert_eq!(timeout.get(), 2 * TIMEOUT_MIN);
        timeout.responded_after(Duration::from_secs(2));
        assert_eq!(timeout.get(), Duration::from_secs(6));
        timeout.expired();
        assert_eq!(timeout.get(), TIMEOUT_MAX);
        (0..20).for_each(|_| timeout.responded_after(Duration::from_millis(1)));
        assert_eq!(timeout.get(), TIMEOUT_MIN);
    }
}
