//! Timers that go on while the runtimes of the program are busy.
//!
//! A lock may be kept in a runtime whose threads are blocked, and its loss be awaited elsewhere: in another
//! runtime, or with an executor that has no timers. So these timers have a runtime of their own, in which no
//! task of the program runs.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

use crate::time::sleep_until;

/// `None` if the system starts no further thread.
static TIMERS: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    let mut runtime = Builder::new_multi_thread();
    runtime.worker_threads(1).thread_name("oarlock-timers").enable_time().build().ok()
});

/// Completes at that time since boot, in any executor; never without a time.
pub(crate) async fn reached(since_boot: Option<Duration>) {
    if let (Some(since_boot), Some(timers)) = (since_boot, &*TIMERS) {
        // Dropping the set ends the timer.
        let mut timer = JoinSet::new();
        timer.spawn_on(sleep_until(since_boot), timers.handle());
        let _ = timer.join_next().await;
    } else {
        std::future::pending::<()>().await;
    }
}
