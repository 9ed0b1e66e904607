//! Moves blocking work, such as disk I/O or loading a large state, off the async runtime's worker
//! threads.

use std::cell::Cell;
use std::io;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

/// Interval at which delayed work checks whether its delay has changed.
const DELAY_POLL_INTERVAL: Duration = Duration::from_millis(20);

thread_local! {
    /// The simulated duration of blocking work. `None` in a real node.
    static IN_PLACE_DELAY: Cell<Option<Duration>> = const { Cell::new(None) };
}

/// Makes [`blocking`] run its work inline on the current thread from now on, so that a simulation
/// is deterministic. Never call this in a real node, which would stop serving requests while it
/// loads a large state.
///
/// The work first waits for `delay`, which simulates a slow disk. A later call also changes the
/// delay of work that is already waiting.
pub fn work_in_place(delay: Duration) {
    IN_PLACE_DELAY.set(Some(delay));
}

/// Runs `work` on tokio's blocking thread pool. A panic is returned as an error.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    if IN_PLACE_DELAY.get().is_none() {
        return spawn_blocking(work).await.map_err(io::Error::other)?;
    }

    let started_at = Instant::now();
    while IN_PLACE_DELAY.get() > Some(started_at.elapsed()) {
        sleep(DELAY_POLL_INTERVAL).await;
    }
    work()
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[tokio::test]
    async fn blocking_work_runs_inline_only_in_simulation() {
        let here = || Ok(thread::current().id());
        let served = blocking(here).await.expect("the work finishes");
        assert_ne!(served, thread::current().id());
        work_in_place(Duration::ZERO);
        let simulated = blocking(here).await.expect("the work finishes");
        assert_eq!(simulated, thread::current().id());
    }
}
