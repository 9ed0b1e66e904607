//! Workload: semaphores. Clients request one, two or all three permits. Small requests must not
//! overtake a large one (P1, P8).

use super::Worker;

pub(super) async fn run(mut worker: Worker) {
    while worker.is_running() {
        let lock_request = worker.locks.permits(&mut worker.rng);
        let spec = worker.acquire_spec(vec![lock_request]);
        let Some(mut held) = worker.acquire(0, &spec).await else { continue };
        worker.sleep_below(150).await;
        if worker.once_in(3) {
            worker.renew(&mut held).await;
        }
        worker.release_or_abandon(held).await;
    }
}
