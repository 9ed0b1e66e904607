//! Workload: queue order. A few workers keep a lock's queue occupied and read it frequently, so
//! that the history reveals the order of the waiters (P8).

use super::{WAIT_MS, Worker};

/// Queues for a contended lock and reads its queue, so that the checker can verify FIFO order.
/// Acquires use the worker's client 0, and reads use client 1, which prefers another node.
pub(super) async fn run(mut worker: Worker) {
    while worker.is_running() {
        let lock_request = worker.locks.queue(&mut worker.rng);
        let lock = lock_request.lock.clone();

        // The waiters that this read shows must be granted before the request that follows it.
        worker.read(1, &lock).await;
        let mut spec = worker.acquire_spec(vec![lock_request]);

        // Always wait: a request without a wait would never join the queue.
        spec.wait_ms = WAIT_MS;
        let Some(held) = worker.acquire(0, &spec).await else { continue };

        // The other clients are in the queue while this one holds the lock.
        let hold_ms_max = 30;
        worker.sleep_below(hold_ms_max).await;
        worker.read(1, &lock).await;

        // Occasionally let the lease expire, so that the queue also advances without a release.
        if worker.once_in(16) {
            worker.history.record_abandoned_grant();
        } else {
            worker.release(held).await;
        }
    }
}
