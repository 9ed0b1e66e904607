//! Changes of one lock that depend on its state take turns at the leader. Without turns they would race, and a
//! client far from the leader would lose each time.
//!
//! ```text
//!  a node computes a change from an old state ─> the leader: `enter`, wait for the turn
//!    the lock is as expected     -> propose the change, end the turn
//!    it has changed meanwhile    -> `keep` the turn, answer with the state
//!  the node computes again       ─> the leader: `resume` the turn, propose
//! ```
//! A turn orders clients and protects nothing: the log checks each change. So a turn that a node keeps for too long
//! simply ends.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oarlock_core::ids::LockName;
use tokio::sync::{Mutex as FairMutex, OwnedMutexGuard};
use tokio::time::sleep;

/// How long a node may keep a turn while it computes. Other clients of the lock wait meanwhile.
const PARK_TIMEOUT: Duration = Duration::from_millis(200);

/// Locks that are being changed, and turns that other nodes keep.
#[derive(Debug, Clone, Default)]
pub(super) struct LatchManager(Arc<Mutex<LatchTable>>);

#[derive(Debug, Default)]
struct LatchTable {
    /// One line of clients for each lock that has any. Clients get the mutex in the order in which they came.
    queues: BTreeMap<LockName, Arc<FairMutex<()>>>,
    parked: BTreeMap<u64, LatchGuard>,
    last_id: u64,
}

/// The right to change some locks next. It ends when it is dropped.
#[derive(Debug)]
pub(super) struct LatchGuard(Vec<Latch>);

/// The first place in the line of one lock.
#[derive(Debug)]
struct Latch {
    name: LockName,
    guard: Option<OwnedMutexGuard<()>>,
    latches: LatchManager,
}

impl LatchManager {
    fn state(&self) -> MutexGuard<'_, LatchTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the turn at all of these locks. All clients wait in the order of the names, so no two wait for
    /// each other.
    pub(super) async fn acquire(&self, names: BTreeSet<&LockName>) -> LatchGuard {
        let mut held = Vec::with_capacity(names.len());
        for name in names {
            // Made before the wait, because it removes the line if the client gives up.
            let mut latch = Latch { name: name.clone(), guard: None, latches: self.clone() };
            let queue = Arc::clone(self.state().queues.entry(name.clone()).or_default());
            latch.guard = Some(queue.lock_owned().await);
            held.push(latch);
        }
        LatchGuard(held)
    }

    /// As [`LatchManager::enter`], but only at those of the locks where others take turns now. `None` if there are none.
    pub(super) async fn acquire_contended<'a>(
        &self,
        names: impl Iterator<Item = &'a LockName>,
    ) -> Option<LatchGuard> {
        let contended: BTreeSet<&LockName> = {
            let state = self.state();
            if state.queues.is_empty() {
                return None;
            }
            names.filter(|name| state.queues.contains_key(*name)).collect()
        };
        if contended.is_empty() { None } else { Some(Box::pin(self.acquire(contended)).await) }
    }

    /// Keeps a turn for a client that computes its change again. Returns the number by which it resumes the turn.
    pub(super) fn park(&self, guards: LatchGuard) -> u64 {
        let id = {
            let mut state = self.state();
            state.last_id += 1;
            let id = state.last_id;
            state.parked.insert(id, guards);
            id
        };
        let latches = self.clone();
        tokio::spawn(async move {
            sleep(PARK_TIMEOUT).await;
            drop(latches.resume(id));
        });
        id
    }

    /// The kept turn with this number; `None` if it has ended.
    pub(super) fn resume(&self, id: u64) -> Option<LatchGuard> {
        self.state().parked.remove(&id)
    }
}

impl LatchGuard {
    pub(super) fn covers(&self, names: &BTreeSet<&LockName>) -> bool {
        names.iter().all(|name| self.0.iter().any(|latch| latch.name == **name))
    }
}

impl Drop for Latch {
    fn drop(&mut self) {
        drop(self.guard.take());
        let mut state = self.latches.state();
        // Who waits in the line has a share of it.
        if state.queues.get(&self.name).is_some_and(|queue| Arc::strong_count(queue) == 1) {
            state.queues.remove(&self.name);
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
        names.iter().map(|name| LockName::new(name).expect("a name")).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn clients_of_a_lock_get_their_turns_in_the_order_in_which_they_came() {
        let (latches, locks) = (LatchManager::default(), names(&["a", "b", "c"]));
        let first = latches.acquire(locks[..2].iter().collect()).await;
        let (mut second, mut third) = (
            pin!(latches.acquire([&locks[1]].into())),
            pin!(latches.acquire(locks[1..].iter().collect())),
        );
        let mut context = Context::from_waker(Waker::noop());
        assert!(second.as_mut().poll(&mut context).is_pending());
        assert!(third.as_mut().poll(&mut context).is_pending());
        let id = latches.park(first);
        assert!(second.as_mut().poll(&mut context).is_pending(), "a kept turn goes on");
        drop(latches.resume(id).expect("the turn"));
        assert!(third.as_mut().poll(&mut context).is_pending(), "the second is before the third");
        let Poll::Ready(second) = second.as_mut().poll(&mut context) else { panic!("its turn") };
        let id = latches.park(second);
        // A turn that is not resumed ends.
        drop(third.await);
        assert!(latches.resume(id).is_none());
        assert!(latches.acquire_contended(locks.iter()).await.is_none(), "no line is left");
    }
}
