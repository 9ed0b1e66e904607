//! Workload: lock values. Holders write values, which they and other workers read. Some holders
//! write after their lease should have expired.

use std::time::Duration;

use super::Worker;

pub(super) async fn run(mut worker: Worker) {
    while worker.is_running() {
        let lock_request = worker.locks.exclusive(&mut worker.rng);
        let lock = lock_request.lock.clone();
        let spec = worker.acquire_spec(vec![lock_request]);
        let Some(held) = worker.acquire(0, &spec).await else {
            worker.get_value(1, &lock).await;
            continue;
        };
        for _ in 0..=worker.rng.below(2) {
            worker.set_value(&held, worker.next_number()).await;
            worker.get_value(1, &lock).await;
        }
        if worker.once_in(8) {
            worker.history.left();
            let late = Duration::from_millis(worker.rng.below(200));
            tokio::time::sleep(held.trust.left().unwrap_or_default() + late).await;
            worker.set_value(&held, worker.next_number()).await;
        }
        worker.release(held).await;
    }
}
