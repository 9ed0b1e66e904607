//! Detects process pauses, such as a stop signal, a suspended VM or CPU starvation.
//!
//! Requests that clients send during a pause wait in socket buffers for an unknown time. A request
//! that is read soon after a pause may therefore be much older than it appears.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use oarlock_core::time::ms;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A shorter delay is treated as ordinary scheduling latency on a busy host.
const PAUSE_MIN: Duration = Duration::from_millis(500);
/// Time that a node needs after a pause to read the requests that have accumulated.
const CATCH_UP: Duration = Duration::from_secs(2);

/// Detects that this process was paused, from gaps between the ticks of a timer.
#[derive(Debug, Default)]
pub struct ProcessPauseDetector {
    /// The time of the first tick.
    started_at: OnceLock<Instant>,
    /// The time of the last tick, in milliseconds since `started_at`.
    last_tick_ms: AtomicU64,
    /// The end of the catch-up period after the last pause, in milliseconds since `started_at`.
    caught_up_at_ms: AtomicU64,
}

impl ProcessPauseDetector {
    /// Reads the clock at short intervals, until the future is dropped.
    pub async fn watch(&self) {
        loop {
            self.tick();
            sleep(POLL_INTERVAL).await;
        }
    }

    fn tick(&self) {
        let now = Instant::now();
        let started_at = *self.started_at.get_or_init(|| now);
        let now_ms = ms(now - started_at);

        if self.is_tick_overdue(now_ms) {
            self.caught_up_at_ms.store(now_ms + ms(CATCH_UP), Relaxed);
        }
        self.last_tick_ms.store(now_ms, Relaxed);
    }

    fn is_tick_overdue(&self, now_ms: u64) -> bool {
        now_ms > self.last_tick_ms.load(Relaxed) + ms(POLL_INTERVAL + PAUSE_MIN)
    }

    /// Whether a request that is read now may have waited during a pause.
    pub fn is_catching_up(&self) -> bool {
        // No pause can be detected before `watch` runs.
        let Some(started_at) = self.started_at.get() else { return false };
        let now_ms = ms(Instant::now() - *started_at);

        // Right after a pause, a request can be read before the overdue tick has run.
        now_ms < self.caught_up_at_ms.load(Relaxed) || self.is_tick_overdue(now_ms)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pause_is_detected_immediately_and_until_caught_up() {
        let pauses = ProcessPauseDetector::default();
        assert!(!pauses.is_catching_up(), "the detector has not started");
        pauses.tick();
        advance(POLL_INTERVAL + PAUSE_MIN).await;
        assert!(!pauses.is_catching_up(), "a busy machine is no pause");
        advance(POLL_INTERVAL).await;
        assert!(pauses.is_catching_up());
        pauses.tick();
        assert!(pauses.is_catching_up());
        for _ in 0..CATCH_UP.as_millis() / POLL_INTERVAL.as_millis() {
            advance(POLL_INTERVAL).await;
            pauses.tick();
        }
        assert!(!pauses.is_catching_up());
    }
}
