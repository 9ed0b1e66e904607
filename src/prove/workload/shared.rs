//! Workload: shared holders, which compete with the exclusive workers for the same locks.

use super::Worker;

pub(super) async fn run(mut worker: Worker) {
    while worker.is_running() {
        let lock_request = worker.locks.shared(&mut worker.rng);
        let spec = worker.acquire_spec(vec![lock_request]);
        let Some(held) = worker.acquire(0, &spec).await else { continue };
        worker.sleep_below(100).await;
        worker.release_or_abandon(held).await;
    }
}
