//! Wakes the expiry task when a new deadline is earlier than its planned wakeup.

use std::sync::atomic::{AtomicU64, Ordering};

use oarlock_core::time::LeaseTime;
use tokio::sync::Notify;

/// The wakeup signal of the leader's task that expires leases. The task sleeps until the next known
/// deadline, and is woken early when a command creates an earlier one.
#[derive(Debug, Default)]
pub(super) struct ExpiryTimer {
    wakeup: Notify,
    /// The task's planned wakeup, in microseconds of lease time. 0 until the task has started.
    planned_wakeup_us: AtomicU64,
}

impl ExpiryTimer {
    /// Wakes the task if it would sleep past `deadline`.
    pub(super) fn due_at(&self, deadline: Option<LeaseTime>) {
        if let Some(LeaseTime(deadline_us)) = deadline
            && deadline_us < self.planned_wakeup_us.load(Ordering::Acquire)
        {
            self.wake_now();
        }
    }

    /// Wakes the task unconditionally, for a new deadline whose time is not known here.
    pub(super) fn wake_now(&self) {
        self.wakeup.notify_one();
    }

    /// Records the task's planned wakeup. With `None`, every new deadline wakes the task.
    pub(super) fn sleep_until(&self, planned_wakeup: Option<LeaseTime>) {
        let LeaseTime(wakeup_us) = planned_wakeup.unwrap_or(LeaseTime(u64::MAX));
        self.planned_wakeup_us.store(wakeup_us, Ordering::Release);
    }

    pub(super) async fn woken(&self) {
        self.wakeup.notified().await;
    }
}
