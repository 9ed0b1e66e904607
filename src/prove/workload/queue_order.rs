//! Workload: queue order. A few workers keep a lock's queue occupied and read it frequently, so
//! that the history reveals the order of the waiters (P8).

use super::{WAIT_MS, Worker};

pub(super) async fn run(mut worker: Worker) {
    while worker.is_running() {
        let lock_request = worker.locks.queue(&mut worker.rng);
        let lock = lock_request.lock.clone();
        worker.read(1, &lock).await;
        let mut spec = worker.acquire_spec(vec![lock_request]);
        spec.wait_ms = WAIT_MS;
        let Some(held) = worker.acquire(0, &spec).await else { continue };
        worker.sleep_below(30).await;
        // The other clients are in the queue while this one holds the lock.
        worker.read(1, &lock).await;
        if worker.once_in(16) {
            worker.history.left();
        } else {
            worker.release(held).await;
        }
    }
}
