//! Reaps the child processes of this process, including adopted orphans.

use std::future::Future;
use std::io;

use rustix::process::{Pid, WaitOptions, WaitStatus, wait};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The reaper of all child processes. No other code may wait for a child, because each exit status
/// is delivered only once.
pub(super) struct Children {
    sigchld: Signal,
    /// True once [`Children::next`] has reported that no children remain, and before the first
    /// child is seen.
    is_end_reported: bool,
}

impl Children {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self { sigchld: signal(SignalKind::child())?, is_end_reported: true })
    }

    /// Waits for the next child that exits. Returns `None` once when the last child has been reaped.
    pub(super) async fn next(&mut self) -> Option<(Pid, WaitStatus)> {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some(child)) => {
                    self.is_end_reported = false;
                    return Some(child);
                }
                // There are children, but none has changed its state.
                Ok(None) => self.is_end_reported = false,
                // `wait` fails if there are no children. Returning that each time would make the
                // caller's loop spin.
                Err(_) if !self.is_end_reported => {
                    self.is_end_reported = true;
                    return None;
                }
                Err(_) => {}
            }
            self.sigchld.recv().await;
        }
    }

    /// Runs `work` and reaps children in the meantime. As PID 1 of a container, this process
    /// inherits all orphans.
    pub(super) async fn reap_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::pin!(work);
        loop {
            tokio::select! {
                biased;
                output = &mut work => return output,
                _ = self.next() => {}
            }
        }
    }
}
