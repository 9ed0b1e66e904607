//! Workload: duplicate requests. The same acquire is sent to two nodes concurrently, as a proxy or
//! a hedging client would. It must be applied only once (P7).

use super::{WAIT_MS, Worker};

/// Sends each acquire through both of the worker's clients (0 and 1) at once, as a proxy or a
/// hedging client would. The checker later verifies that it was applied only once.
pub(super) async fn run(mut worker: Worker) {
    while worker.is_running() {
        // Cover all three lock modes.
        let lock_request = match worker.rng.below(3) {
            0 => worker.locks.permits(&mut worker.rng),
            1 => worker.locks.shared(&mut worker.rng),
            _ => worker.locks.exclusive(&mut worker.rng),
        };
        let mut spec = worker.acquire_spec(vec![lock_request]);

        // The common request id is what makes the copies duplicates.
        spec.sets_request_id = true;
        // The request must wait. An acquire that is rejected without waiting is not recorded for
        // deduplication, so the second copy could be granted after the first was rejected.
        spec.wait_ms = WAIT_MS;

        // If both copies succeed, they return the same lease.
        let (first, second) = tokio::join!(worker.acquire(0, &spec), worker.acquire(1, &spec));
        let Some(held) = first.or(second) else { continue };

        let hold_ms_max = 40;
        worker.sleep_below(hold_ms_max).await;
        if worker.once_in(4) {
            // Send another duplicate while the lock is held.
            worker.acquire(1, &spec).await;
        }
        worker.release_or_abandon(held).await;
    }
}
