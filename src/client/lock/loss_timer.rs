//! The timer that reports the loss of a lock even when the application's runtimes are busy.
//!
//! The runtime that renews a lock may be blocked while the application awaits the loss of that lock
//! in another runtime, or in an executor without timers. This timer therefore runs on a dedicated
//! runtime, which executes no application task.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

use crate::clock::sleep_until;

/// `None` if the timer thread could not be spawned.
static TIMERS: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(1).thread_name("oarlock-timers").enable_time().build().ok()
});

/// Completes at the given time since boot, in any executor. Never completes for `None`.
pub(crate) async fn reached(since_boot: Option<Duration>) {
    // Without the timer thread, only the keep-alive task can report the loss.
    let (Some(since_boot), Some(timers)) = (since_boot, &*TIMERS) else {
        return std::future::pending().await;
    };

    // Dropping the set cancels the timer.
    let mut timer = JoinSet::new();
    timer.spawn_on(sleep_until(since_boot), timers.handle());
    let _ = timer.join_next().await;
}
