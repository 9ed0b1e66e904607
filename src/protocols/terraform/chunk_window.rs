//! Limits the chunks that a node has on their way into the log.
//!
//! A renewal waits in the log behind all chunks that were proposed before it. At 4 Mbit/s, each
//! 256 KiB take half a second, so eight writers with one transaction each would delay it by 4 s. The
//! writers of a node therefore share a window, which starts small.
//!
//! On a fast link between distant nodes, a small window would cost many round trips, although the
//! chunks delay nothing. Like TCP's congestion window, it therefore grows with each transaction that
//! commits quickly, and shrinks with each that does not.

use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use oarlock_core::limits::{PAYLOAD_BYTES_MAX, TRANSACT_BYTES_MAX};
use tokio::sync::{Mutex as FifoMutex, watch};
use tokio::time::timeout;

/// Limits each transaction to 256 KiB. On a slow link, a larger log entry would delay the writes of
/// other clients, and the heartbeats.
const TXN_CHUNKS_MAX: usize = 4;
const _: () = assert!(TXN_CHUNKS_MAX * PAYLOAD_BYTES_MAX <= TRANSACT_BYTES_MAX);
/// 128 KiB. At 4 Mbit/s, the windows of three nodes then take 0.8 s together.
const WINDOW_CHUNKS_MIN: usize = 2;
/// 2 MiB, which are 20 MiB/s at a round trip of 100 ms.
const WINDOW_CHUNKS_MAX: usize = 32;
/// A commit counts as quick if it takes at most this much longer than a small read at the leader.
const QUICK_COMMIT_EXCESS_MAX: Duration = Duration::from_millis(200);
/// The time of that read is taken to be in this range. The lower end allows for a slow sync. The upper
/// end is two of the longest round trips that the default timeouts suit; a read takes longer only if
/// the link is congested.
const READ_TIME_MIN: Duration = Duration::from_millis(200);
const READ_TIME_MAX: Duration = Duration::from_millis(500);

/// The window of the writes that are in progress. It ends with the last of them, because the link
/// may be slower by the time of the next write.
#[derive(Default)]
pub(super) struct SharedChunkWindow {
    current: Mutex<Weak<ChunkWindow>>,
    latest_read_time: Mutex<Duration>,
}

pub(super) struct ChunkWindow {
    quick_commit_max: Duration,
    /// Held by the writer that is next.
    queue: FifoMutex<()>,
    chunks: watch::Sender<ChunkCounts>,
}

struct ChunkCounts {
    allowed: usize,
    in_flight: usize,
}

/// Room in the window for one transaction, until it is dropped.
pub(super) struct WindowGuard<'a> {
    window: &'a ChunkWindow,
    pub(super) chunk_count: usize,
}

impl SharedChunkWindow {
    /// Records the duration of a small read at the leader, which shows the distance to it.
    pub(super) fn record_read_time(&self, read_time: Duration) {
        *self.latest_read_time.lock().unwrap_or_else(PoisonError::into_inner) = read_time;
    }

    pub(super) fn join(&self) -> Arc<ChunkWindow> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(window) = current.upgrade() {
            return window;
        }

        let chunks = watch::Sender::new(ChunkCounts { allowed: WINDOW_CHUNKS_MIN, in_flight: 0 });
        let read_time = *self.latest_read_time.lock().unwrap_or_else(PoisonError::into_inner);
        let quick_commit_max =
            read_time.clamp(READ_TIME_MIN, READ_TIME_MAX) + QUICK_COMMIT_EXCESS_MAX;
        let window =
            Arc::new(ChunkWindow { quick_commit_max, queue: FifoMutex::default(), chunks });
        *current = Arc::downgrade(&window);
        window
    }
}

impl ChunkWindow {
    /// Waits in FIFO order for room for a transaction with up to `wanted_chunks`. No deadline applies.
    pub(super) async fn reserve(&self, wanted_chunks: usize) -> WindowGuard<'_> {
        let _queue_guard = self.queue.lock().await;

        let mut chunk_count = 0;
        let has_room = |chunks: &ChunkCounts| {
            chunk_count = wanted_chunks.min(TXN_CHUNKS_MAX).min(chunks.allowed);
            chunks.in_flight + chunk_count <= chunks.allowed
        };
        // Never fails: `self` owns the sender.
        let _ = self.chunks.subscribe().wait_for(has_room).await;

        self.chunks.send_modify(|chunks| chunks.in_flight += chunk_count);
        WindowGuard { window: self, chunk_count }
    }
}

impl WindowGuard<'_> {
    /// Runs the transaction, and adapts the window to its duration.
    pub(super) async fn run<E>(self, txn: impl Future<Output = Result<(), E>>) -> Result<(), E> {
        let mut txn = pin!(txn);
        let Ok(result) = timeout(self.window.quick_commit_max, &mut txn).await else {
            self.window.chunks.send_modify(|chunks| {
                let allowed = chunks.allowed.saturating_sub(self.chunk_count);
                chunks.allowed = allowed.max(WINDOW_CHUNKS_MIN);
            });
            return txn.await;
        };

        // A rejection may not have crossed the link, so it says nothing about its speed.
        result?;
        self.window.chunks.send_modify(|chunks| {
            chunks.allowed = (chunks.allowed + self.chunk_count).min(WINDOW_CHUNKS_MAX);
        });
        Ok(())
    }
}

impl Drop for WindowGuard<'_> {
    fn drop(&mut self) {
        self.window.chunks.send_modify(|chunks| chunks.in_flight -= self.chunk_count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn window_grows_if_commits_are_slow_only_because_of_distance() {
        for (read_ms, next_chunk_count) in [(1, WINDOW_CHUNKS_MIN), (500, TXN_CHUNKS_MAX)] {
            let shared = SharedChunkWindow::default();
            shared.record_read_time(Duration::from_millis(read_ms));
            let window = shared.join();

            let commit = async {
                tokio::time::sleep(Duration::from_millis(600)).await;
                Ok::<(), ()>(())
            };
            assert_eq!(window.reserve(TXN_CHUNKS_MAX).await.run(commit).await, Ok(()));
            assert_eq!(window.reserve(TXN_CHUNKS_MAX).await.chunk_count, next_chunk_count);
        }
    }
}
