//! Workload: fencing of late writers. A client sleeps past its lease, as a paused process would,
//! and then writes anyway.
//!
//! If the lock has a new holder by then, the resource rejects the old token, the fence check
//! reports it as stale, and the late release must not affect the new holder.

use std::time::Duration;

use super::Worker;

/// Acts as a holder that is sometimes paused past its lease, and then writes anyway. Results are
/// recorded in the history, where the checker judges them.
pub(super) async fn run(mut worker: Worker) {
    while worker.is_running() {
        let lock_request = worker.locks.exclusive(&mut worker.rng);
        let spec = worker.acquire_spec(vec![lock_request]);
        let client_index = 0;
        let Some(held) = worker.acquire(client_index, &spec).await else { continue };
        let Some(lease) = held.leases.first().cloned() else { continue };

        // Ask the cluster whether the fencing token is still held, and write with it to a fake
        // resource that rejects tokens below the highest that it has seen.
        worker.fence(&lease).await;
        worker.write(&held);

        // Sleep past the local deadline, and then act as if the lease were still held. Nothing
        // renews the grant meanwhile, so it is counted as abandoned.
        if worker.once_in(3) {
            worker.history.record_abandoned_grant();
            let overrun = Duration::from_millis(worker.rng.below(400));
            tokio::time::sleep(held.time_left() + overrun).await;
            worker.fence(&lease).await;
            worker.write(&held);
        }

        // Release even an expired lease: that must not affect a new holder.
        worker.release(held).await;
    }
}
