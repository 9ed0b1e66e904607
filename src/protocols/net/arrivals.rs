//! Tracks since when the input of a socket may have been waiting.
//!
//! Input has arrived after the last moment at which its socket was empty. A read that would block
//! shows such a moment. But nobody reads an idle connection, so its last read may have been hours
//! ago, before a pause. The runtime wakes the reader as soon as it finds input, so the socket was also
//! empty until that wake-up, however late the reader then runs.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;
use oarlock_service::pause_detector::{Checkpoint, ProcessPauseDetector};
use tokio::task::coop::has_budget_remaining;

/// Observes the reads of a connection, or the accepts of a listener.
pub(crate) struct ArrivalTracker(Arc<SocketWaker>);

/// The waker that the socket gets in place of that of its reader.
struct SocketWaker {
    reader: AtomicWaker,
    pauses: Arc<ProcessPauseDetector>,
    /// Set from a read that would block until the next wake-up.
    is_empty: AtomicBool,
    empty_at: Mutex<Checkpoint>,
}

impl ArrivalTracker {
    /// Creates the tracker of a socket that had no input at `empty_at`.
    pub(crate) fn new(pauses: &Arc<ProcessPauseDetector>, empty_at: Checkpoint) -> Self {
        Self(Arc::new(SocketWaker {
            reader: AtomicWaker::new(),
            pauses: Arc::clone(pauses),
            is_empty: AtomicBool::new(false),
            empty_at: Mutex::new(empty_at),
        }))
    }

    /// Returns the last moment at which the socket was known to be empty.
    pub(crate) fn empty_at(&self) -> Checkpoint {
        *self.0.empty_at()
    }

    /// Polls the socket for input with `poll_socket`.
    pub(crate) fn poll<T>(
        &self,
        context: &Context<'_>,
        poll_socket: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        self.0.reader.register(context.waker());
        let before_poll = self.0.pauses.checkpoint();
        let result = poll_socket(&mut Context::from_waker(&Waker::from(Arc::clone(&self.0))));

        // tokio also suspends a task that has used up its budget, although its socket has input.
        let is_empty = result.is_pending() && has_budget_remaining();
        if is_empty {
            *self.0.empty_at() = before_poll;
        }
        self.0.is_empty.store(is_empty, Ordering::Release);
        result
    }
}

impl SocketWaker {
    fn empty_at(&self) -> MutexGuard<'_, Checkpoint> {
        self.empty_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wake for SocketWaker {
    fn wake(self: Arc<Self>) {
        if self.is_empty.swap(false, Ordering::AcqRel) {
            *self.empty_at() = self.pauses.checkpoint();
        }
        self.reader.wake();
    }
}
