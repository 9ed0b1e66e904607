//! Workload: lock values. Holders write values, which they and other workers read. Some holders
//! write after their lease should have expired.

use std::time::Duration;

use super::Worker;

/// Writes and reads the values that are stored with locks. The operations are recorded, and the
/// checker later verifies that each read returned the latest write.
pub(super) async fn run(mut worker: Worker) {
    let (main_client, other_client) = (0, 1);
    while worker.is_running() {
        let lock_request = worker.locks.exclusive(&mut worker.rng);
        let lock = lock_request.lock.clone();
        let spec = worker.acquire_spec(vec![lock_request]);
        let Some(held) = worker.acquire(main_client, &spec).await else {
            // Reading a value needs no lease.
            worker.get_value(other_client, &lock).await;
            continue;
        };

        // Each value is unique, so that the checker can match a read with its write. The read goes
        // through the worker's other client, which prefers another node.
        for _ in 0..=worker.rng.below(2) {
            worker.set_value(&held, worker.next_number()).await;
            worker.get_value(other_client, &lock).await;
        }

        // Sleep past the local deadline, and write anyway. The cluster must reject the write if the
        // lease has expired.
        if worker.once_in(8) {
            worker.history.record_abandoned_grant();
            let overrun = Duration::from_millis(worker.rng.below(200));
            tokio::time::sleep(held.time_left() + overrun).await;
            worker.set_value(&held, worker.next_number()).await;
        }

        // Release even an expired lease: that must not affect a new holder.
        worker.release(held).await;
    }
}
