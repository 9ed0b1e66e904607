//! Moves blocking work, such as disk I/O or loading a large state, off the async runtime's worker
//! threads.

use std::cell::Cell;
use std::io;

use tokio::task::spawn_blocking;

thread_local! {
    static IN_PLACE: Cell<bool> = const { Cell::new(false) };
}

/// Makes [`blocking`] run its work inline on the current thread from now on, so that a simulation
/// is deterministic. Never call this in a real node, which would stop serving requests while it
/// loads a large state.
pub fn work_in_place() {
    IN_PLACE.set(true);
}

/// Runs `work` on tokio's blocking thread pool. A panic is returned as an error.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    if IN_PLACE.get() {
        return work();
    }
    spawn_blocking(work).await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[tokio::test]
    async fn blocking_work_runs_inline_only_in_simulation() {
        let here = || Ok(thread::current().id());
        let served = blocking(here).await.expect("done");
        assert_ne!(served, thread::current().id());
        work_in_place();
        let simulated = blocking(here).await.expect("done");
        assert_eq!(simulated, thread::current().id());
    }
}
