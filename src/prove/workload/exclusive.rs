//! Workload: exclusive locks. Holders write to the fenced resource until their local deadline. At
//! random, they also renew or abandon a lease, or acquire without waiting.

use super::operations::{AcquireSpec, HeldLeases, Lifetime};
use super::{WAIT_MS, Worker};
use crate::history::LockClaim;

pub(super) async fn run(mut worker: Worker) {
    while worker.is_running() {
        let lock_request = worker.locks.exclusive(&mut worker.rng);
        let spec = worker.acquire_spec(vec![lock_request]);
        let Some(mut held) = worker.acquire(0, &spec).await else { continue };

        for _ in 0..worker.rng.below(4) {
            worker.sleep_below(60).await;
            if held.is_valid() {
                worker.write(&held);
            }
            if worker.once_in(3) {
                worker.renew(&mut held).await;
            }
        }

        worker.release_or_abandon(held).await;
    }
}

impl Worker {
    /// A request for these locks with a random TTL. Three of four requests wait.
    pub(super) fn acquire_spec(&mut self, lock_requests: Vec<LockClaim>) -> AcquireSpec {
        let wait_ms = if self.once_in(4) { 0 } else { WAIT_MS };
        AcquireSpec {
            request: self.next_number(),
            lock_requests,
            wait_ms,
            lifetime: Lifetime::TtlMs(self.random_ttl_ms()),
            sets_request_id: false,
        }
    }

    /// Releases the leases, or abandons them so that they expire.
    pub(super) async fn release_or_abandon(&mut self, held: HeldLeases) {
        if self.once_in(6) {
            self.history.record_abandoned_grant();
            return;
        }
        self.release(held).await;
    }
}
