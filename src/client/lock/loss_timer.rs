//! The timer that reports the loss of a lock even when the application's runtimes are busy.
//!
//! The runtime that renews a lock may be blocked while the application awaits the loss of that lock
//! in another runtime, or in an executor without timers. This timer therefore runs on a dedicated
//! runtime, which executes no application task.

use std::sync::LazyLock;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use tokio::runtime::{Builder, Handle};
use tokio::task::JoinSet;

use crate::clock::sleep_until;

/// `None` if the timer thread could not be spawned.
static TIMERS: LazyLock<Option<Handle>> = LazyLock::new(|| {
    // The thread builds the runtime itself. If the caller did and the thread could not start, the
    // runtime would be dropped in an async task, which panics.
    let (sender, receiver) = sync_channel(1);
    let thread = std::thread::Builder::new().name("oarlock-timers".to_owned());
    let _ = thread.spawn(move || {
        let Ok(runtime) = Builder::new_current_thread().enable_time().build() else { return };
        let _ = sender.send(runtime.handle().clone());
        runtime.block_on(std::future::pending::<()>());
    });

    // If the thread or its runtime cannot start, the sender is dropped without a handle.
    receiver.recv().ok()
});

/// Completes at the given time since boot, in any executor. Never completes for `None`.
pub(crate) async fn reached(since_boot: Option<Duration>) {
    // Without the timer thread, only the keep-alive task can report the loss.
    let (Some(since_boot), Some(timers)) = (since_boot, &*TIMERS) else {
        return std::future::pending().await;
    };

    // Dropping the set cancels the timer.
    let mut timer = JoinSet::new();
    timer.spawn_on(sleep_until(since_boot), timers);
    let _ = timer.join_next().await;
}
