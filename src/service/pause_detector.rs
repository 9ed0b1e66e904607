//! Detects process pauses, such as a stop signal or CPU starvation.
//!
//! Requests that clients send during a pause wait in socket buffers for an unknown time, so they may
//! be much older than they appear. The same applies when a node starts to serve, because it may have
//! listened throughout its startup.
//!
//! A connection takes a [`Checkpoint`] whenever its socket is empty. Its next input is in doubt only
//! if the process has paused since that checkpoint. If a whole host is suspended, requests reach
//! their sockets only after the pause, and look like new ones.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use oarlock_core::ids::Token;
use oarlock_core::time::ms;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use crate::diagnostics::RecentEvents;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// After this gap between two ticks, a client with a short timeout may have given up. A shorter gap
/// is ordinary scheduling latency on a busy host.
const PAUSE_MIN: Duration = Duration::from_millis(250);
/// After this gap, any client may have given up.
const LONG_PAUSE_MIN: Duration = Duration::from_millis(600);

/// The time in which the runtime learns which sockets have input, even if thousands have.
const SOCKET_POLL_TIME: Duration = Duration::from_millis(10);

/// Detects that this process was paused, from gaps between the ticks of a timer.
#[derive(Debug, Default)]
pub struct ProcessPauseDetector {
    /// The time of the first tick.
    started_at: OnceLock<Instant>,
    /// The time of the last tick, in milliseconds since `started_at`.
    last_tick_ms: AtomicU64,
    /// The numbers of the last pause and of the last long one. The startup is pause 1.
    last_pause: AtomicU64,
    last_long_pause: AtomicU64,
    /// The number of the last pause after which the runtime has polled all sockets.
    last_polled_pause: AtomicU64,
    recent_pauses: RecentEvents,
    observed_token: AtomicU64,
}

/// A moment in the life of this process. The default precedes its start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Checkpoint {
    last_polled_pause: u64,
    observed_token: u64,
}

impl Checkpoint {
    /// Returns a fencing token that was granted before this moment.
    pub(crate) fn token(self) -> Token {
        Token(self.observed_token)
    }
}

impl ProcessPauseDetector {
    /// Reads the clock at short intervals, until the future is dropped. `latest_token` returns the
    /// fencing token of the latest grant that this node has applied.
    pub(crate) async fn watch(&self, latest_token: impl Fn() -> Token) {
        loop {
            self.tick();
            let last_pause = self.last_pause.load(SeqCst);
            if last_pause > self.last_polled_pause.load(SeqCst) {
                wait_for_socket_poll().await;
                self.last_polled_pause.store(last_pause, SeqCst);
            } else {
                self.observe_token(latest_token());
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    fn tick(&self) {
        let now = Instant::now();
        let has_paused = self.is_tick_overdue(PAUSE_MIN);
        if has_paused {
            self.recent_pauses.record(now);
        }
        if has_paused || self.started_at.get().is_none() {
            self.last_pause.fetch_add(1, SeqCst);
        }
        if self.is_tick_overdue(LONG_PAUSE_MIN) {
            self.last_long_pause.store(self.last_pause.load(SeqCst), SeqCst);
        }

        let started_at = *self.started_at.get_or_init(|| now);
        self.last_tick_ms.store(ms(now - started_at), SeqCst);
    }

    fn is_tick_overdue(&self, gap_min: Duration) -> bool {
        ms(self.uptime()) > self.last_tick_ms.load(SeqCst) + ms(gap_min)
    }

    /// Returns the current moment. Right after a pause, it still counts as a moment before that pause,
    /// because the runtime takes a socket for empty until it has polled it. This reads no clock.
    pub fn checkpoint(&self) -> Checkpoint {
        let observed_token = self.observed_token.load(SeqCst);
        Checkpoint { last_polled_pause: self.last_polled_pause.load(SeqCst), observed_token }
    }

    /// Whether input that has arrived after `checkpoint` may have waited during a pause or the startup.
    pub fn has_paused_since(&self, checkpoint: Checkpoint) -> bool {
        // Right after a pause, input can be read before the overdue tick has run.
        self.is_tick_overdue(PAUSE_MIN)
            || self.last_pause.load(SeqCst) > checkpoint.last_polled_pause
    }

    /// Like [`Self::has_paused_since`], for a long pause.
    pub fn has_paused_long_since(&self, checkpoint: Checkpoint) -> bool {
        self.is_tick_overdue(LONG_PAUSE_MIN)
            || self.last_long_pause.load(SeqCst) > checkpoint.last_polled_pause
    }

    /// Whether the process has paused, and the runtime has not polled all sockets since.
    pub(crate) fn is_catching_up(&self) -> bool {
        self.has_paused_since(self.checkpoint())
    }

    /// Records that a fencing token has been granted. Right after a pause, it is ignored: a client may
    /// have disconnected before that grant, although its socket still looks empty.
    pub(crate) fn observe_token(&self, token: Token) {
        if !self.is_catching_up() {
            self.observed_token.fetch_max(token.0, SeqCst);
        }
    }

    /// Returns the time since the first tick, which is when the node has started to serve.
    pub(crate) fn uptime(&self) -> Duration {
        self.started_at.get().map_or(Duration::ZERO, |started_at| Instant::now() - *started_at)
    }

    /// Returns the number of short and long pauses in the last minute.
    pub(crate) fn recent_pauses(&self) -> u64 {
        self.recent_pauses.count(Instant::now())
    }
}

/// Waits until the runtime has polled all sockets, and the other futures of this task have run since.
///
/// One sleep is not enough on a starved host. A worker that is preempted between its poll and its
/// timers fires the first timer without another poll, but it must poll before the second one.
pub async fn wait_for_socket_poll() {
    sleep(SOCKET_POLL_TIME / 2).await;
    sleep(SOCKET_POLL_TIME / 2).await;
    // A connection's reader is in the same task as its request, and runs only while that waits.
    yield_now().await;
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use tokio::time::{advance, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pause_casts_doubt_only_on_checkpoints_before_the_next_socket_poll() {
        for (gap_min, is_long) in [(PAUSE_MIN, false), (LONG_PAUSE_MIN, true)] {
            let pauses = ProcessPauseDetector::default();
            let mut watch = pin!(pauses.watch(|| Token(0)));
            let _ = timeout(POLL_INTERVAL, watch.as_mut()).await;
            assert!(pauses.has_paused_since(Checkpoint::default()), "the startup is a pause");

            let before = pauses.checkpoint();
            advance(PAUSE_MIN / 2).await;
            let _ = watch.as_mut().now_or_never();
            assert!(!pauses.has_paused_since(before), "a busy machine is no pause");

            advance(gap_min + Duration::from_millis(1)).await;
            assert!(pauses.has_paused_since(pauses.checkpoint()), "the tick has not run");
            let _ = watch.as_mut().now_or_never();
            assert!(pauses.has_paused_since(pauses.checkpoint()), "no socket has been polled");

            let _ = timeout(2 * SOCKET_POLL_TIME, watch.as_mut()).await;
            assert!(!pauses.has_paused_since(pauses.checkpoint()));
            assert!(pauses.has_paused_since(before));
            assert_eq!(pauses.has_paused_long_since(before), is_long);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn token_that_is_observed_after_a_pause_is_ignored() {
        let pauses = ProcessPauseDetector::default();
        pauses.observe_token(Token(1));
        pauses.tick();
        advance(Duration::from_secs(1)).await;
        pauses.observe_token(Token(2));
        assert_eq!(pauses.checkpoint().token(), Token(1));
    }

    /// However late the task runs again, the reader gets a turn after each of the two timers.
    #[tokio::test(start_paused = true)]
    async fn wait_for_socket_poll_outlasts_a_starved_reader() {
        let mut wait = pin!(wait_for_socket_poll());
        for poll in 1..=3 {
            assert!(wait.as_mut().now_or_never().is_none(), "the wait ended at poll {poll}");
            sleep(Duration::from_secs(1)).await;
        }
        wait.await;
    }
}
