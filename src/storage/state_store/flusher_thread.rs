//! Spawns and joins the flusher's thread. Shutdown need not wait for it, because the log contains
//! everything that it has not written.

use std::io;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use oarlock_platform::platform;

/// Niceness of the threads that write the state store (see `nice(2)`), so that request handling
/// gets the CPU first. No request waits for the store, and delayed changes are merged into fewer
/// batches.
const NICENESS: i32 = 10;

/// Lowers the scheduling priority of the calling thread. Does nothing on systems other than Linux.
pub(crate) fn lower_thread_priority() -> io::Result<()> {
    platform().set_thread_niceness(NICENESS)
}

/// A handle to the flusher's thread that can be joined with a timeout.
pub(crate) struct FlusherThread {
    thread: JoinHandle<()>,
    /// Disconnected when the thread exits or panics.
    ended: mpsc::Receiver<()>,
}

impl FlusherThread {
    pub(crate) fn spawn(run: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        let (alive, ended) = mpsc::sync_channel(1);
        let run = move || {
            let _alive_guard = alive;
            run();
        };
        let thread = std::thread::Builder::new().name("state-writer".to_owned()).spawn(run)?;
        Ok(Self { thread, ended })
    }

    /// Waits up to `limit` for the thread to exit.
    ///
    /// After 1,000,000 new locks the flusher may need another minute, whereas the next startup
    /// replays them from the log in seconds. The limit is also needed because a sled database whose
    /// files were deleted never closes.
    pub(crate) fn join_within(self, limit: Duration) {
        if self.ended.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
            tracing::info!(
                "the state store was not fully flushed; the next start replays the rest from the \
                 log"
            );
        } else if self.thread.join().is_err() {
            tracing::error!(
                "the state store's writer panicked; the next start verifies the state store"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_times_out_if_flusher_is_stuck() {
        let (end, ends) = mpsc::sync_channel::<()>(1);
        let (sender, receiver) = mpsc::sync_channel(1);
        let thread = FlusherThread::spawn(move || {
            let _disconnected = ends.recv();
            sender.send(()).expect("the test listens");
        });
        thread.expect("the thread starts").join_within(Duration::from_millis(1));
        assert!(receiver.try_recv().is_err(), "the thread still runs");
        drop(end);
        receiver.recv().expect("the thread continues");
    }

    #[test]
    fn join_waits_until_flusher_exits_or_panics() {
        let (sender, receiver) = mpsc::sync_channel(1);
        let thread = FlusherThread::spawn(move || sender.send(()).expect("the test listens"));
        thread.expect("the thread starts").join_within(Duration::MAX);
        receiver.try_recv().expect("the thread has ended");
        let thread = FlusherThread::spawn(|| panic!("injected"));
        thread.expect("the thread starts").join_within(Duration::MAX);
    }
}
