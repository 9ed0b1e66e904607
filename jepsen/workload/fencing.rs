//! A guarded resource and late clients. They pause for longer than their lease, as a suspended
//! process would, and then write. The resource rejects their token, the fence reports it as stale,
//! and their late release does not affect the new holder.

use std::time::Duration;

use super::Worker;

pub(super) async fn run(mut worker: Worker) {
    while worker.goes_on() {
        let ask = worker.locks.exclusive(&mut worker.chance);
        let wanted = worker.wants(vec![ask]);
        let Some(held) = worker.acquire(0, &wanted).await else { continue };
        let Some(lease) = held.leases.first().cloned() else { continue };
        worker.fence(&lease).await;
        worker.write(&held);
        if worker.once_in(3) {
            worker.history.left();
            let late = Duration::from_millis(worker.chance.below(400));
            tokio::time::sleep(held.trust.left().unwrap_or_default() + late).await;
            worker.fence(&lease).await;
            worker.write(&held);
        }
        worker.release(held).await;
    }
}
