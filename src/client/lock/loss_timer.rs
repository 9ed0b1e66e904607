//! The timer that reports the loss of a lock even when the application's runtimes are busy.
//!
//! The runtime that renews a lock may be blocked while the application awaits the loss of that lock
//! in another runtime, or in an executor without timers. This timer therefore runs on a dedicated
//! runtime, which executes no application task.

use std::time::Duration;

use tokio::task::JoinSet;

use crate::clock::sleep_until;
use crate::host::with_host;

/// Completes at the given time since boot, in any executor. Never completes for `None`.
pub(crate) async fn reached(since_boot: Option<Duration>) {
    // Without the timer thread, only the keep-alive task can report the loss.
    let timers = with_host(|host| host.timer_runtime());
    let (Some(since_boot), Some(timers)) = (since_boot, timers) else {
        return std::future::pending().await;
    };

    // Dropping the set cancels the timer.
    let mut timer = JoinSet::new();
    timer.spawn_on(sleep_until(since_boot), &timers);
    let _ = timer.join_next().await;
}
