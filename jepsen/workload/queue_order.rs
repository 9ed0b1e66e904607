//! Queue order. A few clients are nearly always in one queue and read it while others wait, so that
//! the history shows the order of the waiters (P8).

use super::{WAIT_MS, Worker};

pub(super) async fn run(mut worker: Worker) {
    while worker.goes_on() {
        let ask = worker.locks.queue(&mut worker.chance);
        let lock = ask.lock.clone();
        worker.look(1, &lock).await;
        let mut wanted = worker.wants(vec![ask]);
        wanted.wait_ms = WAIT_MS;
        let Some(held) = worker.acquire(0, &wanted).await else { continue };
        worker.sleep_below(30).await;
        // The other clients are in the queue while this one holds the lock.
        worker.look(1, &lock).await;
        if worker.once_in(16) {
            worker.history.left();
        } else {
            worker.release(held).await;
        }
    }
}
