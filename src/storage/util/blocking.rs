//! Runs work that waits for the disk, or takes long, away from the threads that must not wait.

use std::cell::Cell;
use std::io;

use tokio::task::spawn_blocking;

thread_local! {
    static IN_PLACE: Cell<bool> = const { Cell::new(false) };
}

/// Makes [`blocking`] work in place on this thread from now on, so that a simulation always runs in one
/// order. A node that serves must never call it: while it reads a large state, it would answer no request.
pub fn work_in_place() {
    IN_PLACE.set(true);
}

/// Does blocking work on a thread of its own.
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
    async fn only_a_simulation_works_on_the_thread_that_answers() {
        let here = || Ok(thread::current().id());
        let served = blocking(here).await.expect("done");
        assert_ne!(served, thread::current().id());
        work_in_place();
        let simulated = blocking(here).await.expect("done");
        assert_eq!(simulated, thread::current().id());
    }
}
