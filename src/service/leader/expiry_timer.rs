//! Wakes the expiry task when something falls due earlier than the task sleeps for.

use std::sync::atomic::{AtomicU64, Ordering};

use oarlock_core::time::LeaseTime;
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(super) struct ExpiryTimer {
    wake: Notify,
    /// Until when the task sleeps, in microseconds of lease time. 0 until it has begun.
    sleeps_until: AtomicU64,
}

impl ExpiryTimer {
    /// Wakes the task if it would sleep beyond that time.
    pub(super) fn due_at(&self, at: Option<LeaseTime>) {
        if at.is_some_and(|at| at.0 < self.sleeps_until.load(Ordering::Acquire)) {
            self.wake_now();
        }
    }

    /// Wakes the task, because something falls due at an unknown time.
    pub(super) fn wake_now(&self) {
        self.wake.notify_one();
    }

    /// Sets until when the task sleeps; `None` for no limit, so that every time wakes it.
    pub(super) fn sleep_until(&self, at: Option<LeaseTime>) {
        self.sleeps_until.store(at.map_or(u64::MAX, |at| at.0), Ordering::Release);
    }

    pub(super) async fn woken(&self) {
        self.wake.notified().await;
    }
}
