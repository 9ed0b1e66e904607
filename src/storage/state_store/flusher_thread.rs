//! The thread that writes the view. A stop need not wait for it: the log has what it leaves undone.

use std::io;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

/// Niceness of the threads that write the view (see `nice(2)`), so that threads that answer callers get the CPU first.
/// No caller waits for the view, and changes that wait longer are written in fewer batches.
#[cfg(target_os = "linux")]
const NICENESS: i32 = 10;

/// Lets other threads go first from now on. On Linux this affects the calling thread alone.
pub(crate) fn lower_thread_priority() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::setpriority_process(None, NICENESS)?;
    Ok(())
}

pub(crate) struct FlusherThread {
    thread: JoinHandle<()>,
    /// Disconnected when the thread ends, also by a panic.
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

    /// Waits for the thread to end, but no longer than `limit`. After 1,000,000 new locks it may
    /// still write for a minute, while the next start replays them from the log in seconds. A sled
    /// whose files were removed never closes.
    pub(crate) fn join_within(self, limit: Duration) {
        if self.ended.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
            tracing::info!(
                "the view is left unfinished; the next start takes the rest from the log"
            );
        } else if self.thread.join().is_err() {
            tracing::error!("the view's writer panicked; the view is checked at the next start");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writer_that_does_not_end_holds_up_no_stop() {
        let (end, ends) = mpsc::sync_channel::<()>(1);
        let (sender, receiver) = mpsc::sync_channel(1);
        let thread = FlusherThread::spawn(move || {
            let _disconnected = ends.recv();
            sender.send(()).expect("the test listens");
        });
        thread.expect("a thread").join_within(Duration::from_millis(1));
        assert!(receiver.try_recv().is_err(), "it still runs");
        drop(end);
        receiver.recv().expect("it went on");
    }

    #[test]
    fn a_writer_is_waited_for_until_it_ends_or_panics() {
        let (sender, receiver) = mpsc::sync_channel(1);
        let thread = FlusherThread::spawn(move || sender.send(()).expect("the test listens"));
        thread.expect("a thread").join_within(Duration::MAX);
        receiver.try_recv().expect("it had ended");
        let thread = FlusherThread::spawn(|| panic!("injected"));
        thread.expect("a thread").join_within(Duration::MAX);
    }
}
