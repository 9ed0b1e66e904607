//! Per-lock FIFO latches for read-modify-write transactions.
//!
//! Such transactions are optimistic, and fail if another client wrote first. Under contention, a
//! gateway far from the leader would lose every conflict. Latches make the transactions queue:
//!
//! ```text
//!  gateway computes writes from stale state -> leader: `acquire` the latches
//!    preconditions hold -> propose, release the latches
//!    conflict           -> `park` the latches, respond with the current state
//!  gateway computes again                   -> leader: `resume` the latches, propose
//! ```
//!
//! A retry may find that it has nothing to write, like the loser of a race for a lock. The
//! transactions behind it have probably lost too, and would each take round trips to find that out.
//! The quorum that confirms its result also confirms what they read, so they get the current state
//! at once, and nothing is parked for them. Those that still have to write queue again.
//!
//! A gateway that hangs never retries, and each of its queued transactions would keep the latches
//! until they time out. After a timeout, a quorum therefore confirms the state in the same way.
//!
//! A plain transaction, which is never computed again, waits for its turn too. It shares the latch
//! with its neighbours in the queue, because a crowd would otherwise need one log entry each.
//!
//! Latches provide fairness only. Safety does not depend on them, because the state machine checks
//! every precondition. Parked latches can therefore simply time out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oarlock_core::ids::LockName;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;

/// Maximum time that latches stay parked while a gateway recomputes. Other writers of these locks
/// wait meanwhile.
pub(super) const PARK_TIMEOUT: Duration = Duration::from_millis(200);
/// The same, for a gateway whose previous latches have timed out. On a busy node, a script can wait
/// longer than [`PARK_TIMEOUT`] for a thread, and would lose every conflict.
pub(super) const SLOW_PARK_TIMEOUT: Duration = Duration::from_secs(1);

/// The permits of a latch. An exclusive holder takes all of them, and a shared holder one.
const ALL_PERMITS: u32 = 1 << 20;

/// The leader's latches: those that are held or contended, and those parked for a gateway.
#[derive(Debug, Clone, Default)]
pub(super) struct LatchManager(Arc<Mutex<LatchTable>>);

/// The leader's table of per-lock latches, which queue read-modify-write transactions in FIFO
/// order. After a conflict, the latches stay in `parked` until the gateway node retries the
/// transaction.
#[derive(Debug, Default)]
struct LatchTable {
    /// A queue for each lock whose latch is held or awaited.
    queues: BTreeMap<LockName, LatchQueue>,
    parked: BTreeMap<u64, LatchGuard>,
    last_id: u64,
    last_moment: Moment,
}

/// The position of an event in the order of all events that the table has been told of.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Moment(u64);

#[derive(Debug)]
struct LatchQueue {
    /// It is fair, so the transactions get the latch in FIFO order.
    semaphore: Arc<Semaphore>,
    /// The start of the latest read barrier that has succeeded under this latch.
    confirmed_from: Moment,
}

impl Default for LatchQueue {
    fn default() -> Self {
        let semaphore = Arc::new(Semaphore::new(ALL_PERMITS as usize));
        Self { semaphore, confirmed_from: Moment::default() }
    }
}

/// Holds the latches on a set of locks, in name order, until it is dropped.
#[derive(Debug)]
pub(super) struct LatchGuard(Vec<Latch>);

/// The leader's in-memory FIFO latch on one lock name, held until dropped. It makes competing
/// read-modify-write transactions queue instead of conflicting.
#[derive(Debug)]
struct Latch {
    name: LockName,
    guard: Option<OwnedSemaphorePermit>,
    latches: LatchManager,
}

impl LatchManager {
    fn table(&self) -> MutexGuard<'_, LatchTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Acquires the latches on all of these locks exclusively.
    pub(super) async fn acquire(&self, names: BTreeSet<&LockName>) -> LatchGuard {
        self.acquire_permits(names, ALL_PERMITS).await
    }

    /// Latches are always acquired in name order, which prevents deadlocks.
    async fn acquire_permits(&self, names: BTreeSet<&LockName>, permits: u32) -> LatchGuard {
        let mut held = Vec::with_capacity(names.len());
        for name in names {
            // Created before the await, so that its `Drop` cleans up the queue if the request is
            // cancelled.
            let mut latch = Latch { name: name.clone(), guard: None, latches: self.clone() };
            let queue = Arc::clone(&self.table().queues.entry(name.clone()).or_default().semaphore);
            // This fails only for a semaphore that was closed, which none ever is.
            latch.guard = queue.acquire_many_owned(permits).await.ok();
            held.push(latch);
        }
        LatchGuard(held)
    }

    /// Acquires shared latches on those of these locks that are currently latched. Returns `None`
    /// if there are none.
    pub(super) async fn acquire_contended<'a>(
        &self,
        names: impl Iterator<Item = &'a LockName>,
    ) -> Option<LatchGuard> {
        let contended: BTreeSet<&LockName> = {
            let table = self.table();
            if table.queues.is_empty() {
                return None;
            }
            names.filter(|name| table.queues.contains_key(*name)).collect()
        };
        if contended.is_empty() {
            return None;
        }

        // Boxed, so that it does not enlarge the future of every command.
        Some(Box::pin(self.acquire_permits(contended, 1)).await)
    }

    /// Returns a moment that is later than all that were returned before.
    pub(super) fn next_moment(&self) -> Moment {
        let mut table = self.table();
        table.last_moment.0 += 1;
        table.last_moment
    }

    /// Records that a read barrier has succeeded under these latches.
    pub(super) fn record_barrier(&self, guard: &LatchGuard, started_at: Moment) {
        let mut table = self.table();
        for latch in &guard.0 {
            if let Some(queue) = table.queues.get_mut(&latch.name) {
                queue.confirmed_from = started_at;
            }
        }
    }

    /// Whether a read barrier has started after `arrived_at`, and has succeeded under one of these
    /// latches. The local state is then a linearizable result for a request that arrived then.
    pub(super) fn has_barrier_since(&self, guard: &LatchGuard, arrived_at: Moment) -> bool {
        let table = self.table();
        let mut queues = guard.0.iter().filter_map(|latch| table.queues.get(&latch.name));
        queues.any(|queue| queue.confirmed_from > arrived_at)
    }

    /// Keeps latches for a gateway that recomputes its transaction. Returns the id for `resume`.
    ///
    /// A gateway that hangs may have more transactions queued, and each would be parked for the
    /// full timeout. After a timeout, `read_barrier` therefore runs before the latches are
    /// released. If it returns true, a quorum has confirmed the local state. First attempts that
    /// were already queued then get that state as a linearizable result, and are not parked.
    pub(super) fn park(
        &self,
        guard: LatchGuard,
        timeout: Duration,
        read_barrier: impl Future<Output = bool> + Send + 'static,
    ) -> u64 {
        let id = {
            let mut table = self.table();
            table.last_id += 1;
            let id = table.last_id;
            table.parked.insert(id, guard);
            id
        };

        // The gateway may never come back, and other writers wait for these latches.
        let latches = self.clone();
        tokio::spawn(async move {
            sleep(timeout).await;
            let Some(guard) = latches.resume(id) else { return };

            // A barrier is valid only for transactions that arrived before it started.
            let started_at = latches.next_moment();
            if read_barrier.await {
                latches.record_barrier(&guard, started_at);
            }
        });
        id
    }

    /// Takes the parked latches with this id, or returns `None` if they have timed out.
    pub(super) fn resume(&self, id: u64) -> Option<LatchGuard> {
        self.table().parked.remove(&id)
    }
}

impl LatchGuard {
    /// Whether the guard holds the latches on all of these locks.
    pub(super) fn covers(&self, names: &BTreeSet<&LockName>) -> bool {
        names.iter().all(|name| self.0.binary_search_by(|latch| latch.name.cmp(name)).is_ok())
    }
}

impl Drop for Latch {
    fn drop(&mut self) {
        // The guard holds a reference to the queue too, so it is dropped before they are counted.
        drop(self.guard.take());

        let mut table = self.latches.table();
        // Each waiter holds a reference, so a count of 1 means that the queue is unused.
        let is_unused = |queue: &LatchQueue| Arc::strong_count(&queue.semaphore) == 1;
        if table.queues.get(&self.name).is_some_and(is_unused) {
            table.queues.remove(&self.name);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn names(names: &[&str]) -> Vec<LockName> {
        names.iter().map(|name| LockName::new(name).expect("the name is valid")).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn latches_are_granted_in_fifo_order() {
        let (latches, locks) = (LatchManager::default(), names(&["a", "b", "c"]));
        let first = latches.acquire(locks[..2].iter().collect()).await;
        let (mut second, mut third) = (
            pin!(latches.acquire([&locks[1]].into())),
            pin!(latches.acquire(locks[1..].iter().collect())),
        );
        let mut context = Context::from_waker(Waker::noop());
        assert!(second.as_mut().poll(&mut context).is_pending());
        assert!(third.as_mut().poll(&mut context).is_pending());
        let id = latches.park(first, PARK_TIMEOUT, async { true });
        assert!(second.as_mut().poll(&mut context).is_pending(), "parked latches stay held");
        drop(latches.resume(id).expect("the latches are parked"));
        assert!(third.as_mut().poll(&mut context).is_pending(), "the second is before the third");
        let Poll::Ready(second) = second.as_mut().poll(&mut context) else {
            panic!("the second request is next")
        };
        let id = latches.park(second, PARK_TIMEOUT, async { true });
        // Parked latches time out unless they are resumed.
        drop(third.await);
        assert!(latches.resume(id).is_none());
        assert!(latches.acquire_contended(locks.iter()).await.is_none(), "no queue is left");
    }

    #[tokio::test(start_paused = true)]
    async fn plain_transactions_share_a_latch_in_their_turn() {
        let (latches, locks) = (LatchManager::default(), names(&["a"]));
        let first = latches.acquire(locks.iter().collect()).await;
        let mut plain = pin!(futures_util::future::join(
            latches.acquire_contended(locks.iter()),
            latches.acquire_contended(locks.iter())
        ));
        let mut last = pin!(latches.acquire(locks.iter().collect()));
        let mut context = Context::from_waker(Waker::noop());
        assert!(plain.as_mut().poll(&mut context).is_pending());
        assert!(last.as_mut().poll(&mut context).is_pending());

        drop(first);
        let Poll::Ready(both) = plain.as_mut().poll(&mut context) else {
            panic!("the plain transactions wait for each other")
        };
        assert!(last.as_mut().poll(&mut context).is_pending());
        drop(both);
        assert!(last.as_mut().poll(&mut context).is_ready());
    }
}
