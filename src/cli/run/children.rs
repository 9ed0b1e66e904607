//! Collects the children of this process that have ended, those that it adopted included.

use std::future::Future;
use std::io;

use rustix::process::{Pid, WaitOptions, WaitStatus, wait};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The children of this process. No other part of the program may wait for one.
pub(super) struct Children {
    changes: Signal,
    /// Whether [`Children::next`] has said that there is none.
    is_end_reported: bool,
}

impl Children {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self { changes: signal(SignalKind::child())?, is_end_reported: true })
    }

    /// The next child that ended or stopped, or `None` when the last one has ended.
    pub(super) async fn next(&mut self) -> Option<(Pid, WaitStatus)> {
        loop {
            match wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
                Ok(Some(child)) => {
                    self.is_end_reported = false;
                    return Some(child);
                }
                Ok(None) => self.is_end_reported = false,
                Err(_) if !self.is_end_reported => {
                    self.is_end_reported = true;
                    return None;
                }
                Err(_) => {}
            }
            self.changes.recv().await;
        }
    }

    /// Does something else, and collects children meanwhile. The first process of a container gets all orphans.
    pub(super) async fn beside<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                _ = self.next() => {}
            }
        }
    }
}
