//! Waits for a condition in another process by polling.

use std::time::{Duration, Instant};

const INTERVAL_MIN: Duration = Duration::from_millis(5);
const INTERVAL_MAX: Duration = Duration::from_millis(250);

/// The pacing and the time limit of a polling loop.
///
/// A poll often starts a process or sends a request, so a short fixed interval would take CPU time
/// from the nodes during a long wait. The interval is therefore 10 % of the time waited so far.
///
/// ```text
/// let poller = Poller::new(timeout);
/// while !condition() {
///     if !poller.pause().await { /* timed out */ }
/// }
/// ```
#[derive(Debug)]
pub struct Poller {
    started: Instant,
    timeout: Duration,
}

impl Poller {
    pub fn new(timeout: Duration) -> Self {
        Self { started: Instant::now(), timeout }
    }

    /// Sleeps until the next poll is due. Returns `false` instead if the time limit has passed.
    #[must_use]
    pub async fn pause(&self) -> bool {
        let Some(interval) = self.interval() else { return false };
        tokio::time::sleep(interval).await;
        true
    }

    /// Like [`Self::pause`], but blocks the thread.
    #[must_use]
    #[expect(clippy::disallowed_methods, reason = "the caller has no runtime")]
    pub fn pause_thread(&self) -> bool {
        let Some(interval) = self.interval() else { return false };
        std::thread::sleep(interval);
        true
    }

    fn interval(&self) -> Option<Duration> {
        let waited = self.started.elapsed();
        (waited < self.timeout).then(|| (waited / 10).clamp(INTERVAL_MIN, INTERVAL_MAX))
    }
}
