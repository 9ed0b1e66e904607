//! Detects process pauses, such as a stop signal, a suspended VM or CPU starvation.
//!
//! Requests that clients send during a pause wait in socket buffers for an unknown time. A request
//! that is read soon after a pause may therefore be much older than it appears. The same
//! applies when a node starts to serve, because it may have listened throughout its startup.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use oarlock_core::ids::Token;
use oarlock_core::time::ms;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use crate::diagnostics::RecentEvents;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Delay of a write after a pause, so that a pending EOF is read before the write is sent.
const DELAY_AFTER_PAUSE: Duration = Duration::from_millis(20);

/// A gap between two ticks that counts as a pause, and the time that a node then needs to read the
/// requests that have accumulated.
struct PauseKind {
    gap_min: Duration,
    catch_up: Duration,
}

/// A client with a short timeout may have given up. A shorter gap is ordinary scheduling latency on
/// a busy host.
const SHORT: PauseKind =
    PauseKind { gap_min: Duration::from_millis(250), catch_up: Duration::from_millis(300) };
/// Any client may have given up.
const LONG: PauseKind =
    PauseKind { gap_min: Duration::from_millis(600), catch_up: Duration::from_secs(2) };

/// Detects that this process was paused, from gaps between the ticks of a timer.
#[derive(Debug, Default)]
pub struct ProcessPauseDetector {
    /// The time of the first tick.
    started_at: OnceLock<Instant>,
    /// The time of the last tick, in milliseconds since `started_at`.
    last_tick_ms: AtomicU64,
    /// The ends of the catch-up periods after the last short and the last long pause, in
    /// milliseconds since `started_at`.
    short_ends_at_ms: AtomicU64,
    long_ends_at_ms: AtomicU64,
    recent_pauses: RecentEvents,
    observed_token: AtomicU64,
}

impl ProcessPauseDetector {
    /// Reads the clock at short intervals, until the future is dropped. `latest_token` returns the
    /// fencing token of the latest grant that this node has applied.
    pub(crate) async fn watch(&self, latest_token: impl Fn() -> Token) {
        loop {
            self.tick();
            self.observe_token(latest_token());
            sleep(POLL_INTERVAL).await;
        }
    }

    fn tick(&self) {
        let now = Instant::now();
        let started_at = *self.started_at.get_or_init(|| now);
        let now_ms = ms(now - started_at);

        for (kind, ends_at_ms) in [(SHORT, &self.short_ends_at_ms), (LONG, &self.long_ends_at_ms)] {
            if self.is_tick_overdue(&kind, now_ms) {
                ends_at_ms.store(now_ms + ms(kind.catch_up), Relaxed);
            }
        }
        if self.is_tick_overdue(&SHORT, now_ms) {
            self.recent_pauses.record(now);
        }
        self.last_tick_ms.store(now_ms, Relaxed);
    }

    fn is_tick_overdue(&self, kind: &PauseKind, now_ms: u64) -> bool {
        now_ms > self.last_tick_ms.load(Relaxed) + ms(kind.gap_min)
    }

    /// Records that a fencing token has been granted, unless the node is catching up. A client may
    /// then have disconnected before that grant, although the node has not noticed it yet.
    pub(crate) fn observe_token(&self, token: Token) {
        if !self.is_catching_up() {
            self.observed_token.fetch_max(token.0, Relaxed);
        }
    }

    /// Returns a fencing token that was granted before any disconnect that the node notices now.
    pub fn observed_token(&self) -> Token {
        Token(self.observed_token.load(Relaxed))
    }

    /// Returns the time since the first tick, which is when the node has started to serve.
    pub(crate) fn uptime(&self) -> Duration {
        self.started_at.get().map_or(Duration::ZERO, |started_at| Instant::now() - *started_at)
    }

    /// Returns the number of short and long pauses in the last minute.
    pub(crate) fn recent_pauses(&self) -> u64 {
        self.recent_pauses.count(Instant::now())
    }

    /// Whether a request that is read now may have waited during a pause or the startup.
    pub fn is_catching_up(&self) -> bool {
        let ends_at_ms =
            self.short_ends_at_ms.load(Relaxed).max(self.long_ends_at_ms.load(Relaxed));
        // The startup counts as a short pause that has ended with the first tick.
        let ends_at_ms = ends_at_ms.max(ms(SHORT.catch_up));
        self.is_after_pause(&SHORT, ends_at_ms)
    }

    /// Whether a request that is read now may have waited during a long pause.
    pub fn is_catching_up_after_long_pause(&self) -> bool {
        self.is_after_pause(&LONG, self.long_ends_at_ms.load(Relaxed))
    }

    /// Returns a time up to which the protocol of the calling request has seen any disconnect. After
    /// a pause, that requires a short wait, because an EOF may be unread in the socket.
    pub(crate) async fn wait_for_disconnects(&self) -> Instant {
        // The time is read first, so that it precedes a pause that starts during the check.
        let started_at = Instant::now();
        if self.is_catching_up() {
            Box::pin(let_reader_see_eof()).await;
        }
        started_at
    }

    fn is_after_pause(&self, kind: &PauseKind, ends_at_ms: u64) -> bool {
        // No pause can be detected before `watch` runs.
        let Some(started_at) = self.started_at.get() else { return false };
        let now_ms = ms(Instant::now() - *started_at);

        // Right after a pause, a request can be read before the overdue tick has run.
        now_ms < ends_at_ms || self.is_tick_overdue(kind, now_ms)
    }
}

/// Waits until the runtime has polled the socket, and the connection's reader has run since.
///
/// One sleep is not enough on a starved host. tokio reads a new connection before it first polls
/// the socket, so only a later poll reveals the EOF. A worker that is preempted between its poll
/// and its timers fires the first timer without that poll, but it must poll before the second one.
async fn let_reader_see_eof() {
    sleep(DELAY_AFTER_PAUSE / 2).await;
    sleep(DELAY_AFTER_PAUSE / 2).await;
    // The reader is in the same task as the request, and is polled only while the request waits.
    yield_now().await;
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pause_is_detected_immediately_and_until_caught_up() {
        for (kind, is_long) in [(SHORT, false), (LONG, true)] {
            let pauses = ProcessPauseDetector::default();
            assert!(!pauses.is_catching_up(), "the detector has not started");
            pauses.tick();
            assert!(pauses.is_catching_up(), "requests may have waited during the startup");
            advance(SHORT.gap_min).await;
            pauses.tick();
            advance(SHORT.gap_min).await;
            assert!(!pauses.is_catching_up(), "a busy machine is no pause");

            pauses.tick();
            advance(kind.gap_min + Duration::from_millis(1)).await;
            for _ in 0..kind.catch_up.as_millis() / POLL_INTERVAL.as_millis() {
                assert!(pauses.is_catching_up());
                assert_eq!(pauses.is_catching_up_after_long_pause(), is_long);
                pauses.tick();
                advance(POLL_INTERVAL).await;
            }
            assert!(!pauses.is_catching_up());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn token_that_is_observed_after_a_pause_is_ignored() {
        let pauses = ProcessPauseDetector::default();
        pauses.observe_token(Token(1));
        pauses.tick();
        advance(Duration::from_secs(1)).await;
        pauses.observe_token(Token(2));
        assert_eq!(pauses.observed_token(), Token(1));
    }

    #[tokio::test(start_paused = true)]
    async fn write_after_process_pause_outlasts_a_starved_reader() {
        let pauses = ProcessPauseDetector::default();
        pauses.tick();
        sleep(Duration::from_secs(1)).await;

        // However late the task runs again, the reader gets a turn after each of the two timers.
        let started_at = Instant::now();
        let mut check = Box::pin(pauses.wait_for_disconnects());
        for poll in 1..=3 {
            assert!(check.as_mut().now_or_never().is_none(), "the write ran at poll {poll}");
            sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(check.await, started_at, "a disconnect during the wait may be unread");
    }
}
