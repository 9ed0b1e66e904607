//! Workload: multi-lock requests, with the locks in random order. The service grants all locks or
//! none, so these requests cannot deadlock by holding one lock while waiting for another (P1, P8).

use super::Worker;
use crate::history::LockClaim;

pub(super) async fn run(mut worker: Worker) {
    while worker.is_running() {
        let lock_requests = choose_locks(&mut worker);
        let spec = worker.acquire_spec(lock_requests);
        let Some(mut held) = worker.acquire(0, &spec).await else { continue };

        worker.sleep_below(60).await;
        if worker.once_in(4) {
            worker.renew(&mut held).await;
        }
        worker.release_or_abandon(held).await;
    }
}

/// Chooses up to three different locks, in random modes.
fn choose_locks(worker: &mut Worker) -> Vec<LockClaim> {
    let mut lock_requests: Vec<LockClaim> = Vec::new();
    for _ in 0..2 + worker.rng.below(2) {
        let lock_request = match worker.rng.below(4) {
            0 => worker.locks.permits(&mut worker.rng),
            1 => worker.locks.shared(&mut worker.rng),
            _ => worker.locks.exclusive(&mut worker.rng),
        };

        // The service rejects a request that has the same lock twice.
        if lock_requests.iter().all(|other| other.lock != lock_request.lock) {
            lock_requests.push(lock_request);
        }
    }
    lock_requests
}
