//! The calls that wait on this node for a lease in a queue. The event that grants or ends the lease
//! wakes each of them once.
//!
//! Several calls may wait for one lease, because a client may repeat a request while its first
//! connection is still open.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use oarlock_core::command::Command;
use oarlock_core::ids::LeaseId;
use oarlock_core::outcome::{Grant, LeaseEnd};
use tokio::sync::oneshot;

use crate::replicator::Replicator;

/// What ends a wait.
#[derive(Debug, Clone)]
pub(super) enum Wake {
    Granted(Box<Grant>),
    /// The lease is granted, but an attach has to confirm it: the connection was thought lost, or
    /// the lease is one of several.
    AttachFirst,
    Ended(LeaseEnd),
}

#[derive(Debug, Default)]
struct Entries {
    /// By lease, then in the order of registration.
    senders: BTreeMap<(LeaseId, u64), oneshot::Sender<Wake>>,
    next_key: u64,
}

impl Entries {
    fn has(&self, lease_id: LeaseId) -> bool {
        self.senders.range((lease_id, 0)..=(lease_id, u64::MAX)).next().is_some()
    }
}

/// All waiting calls of this node. The standard lock is never held across an await.
#[derive(Debug, Default)]
pub(super) struct Waiters(Mutex<Entries>);

impl Waiters {
    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn len(&self) -> usize {
        self.entries().senders.len()
    }

    /// Adds a call that waits for the lease; `None` if `limit` calls wait already.
    pub(super) fn register<'a, R: Replicator>(
        &'a self,
        replicator: &'a R,
        lease_id: LeaseId,
        limit: usize,
    ) -> Option<Waiter<'a, R>> {
        let (key, woken) = self.insert(lease_id, limit)?;
        Some(Waiter { waiters: self, replicator, lease_id, key, woken, detaches: true })
    }

    fn insert(&self, lease_id: LeaseId, limit: usize) -> Option<(u64, oneshot::Receiver<Wake>)> {
        let mut entries = self.entries();
        if entries.senders.len() >= limit {
            return None;
        }
        let key = entries.next_key;
        entries.next_key += 1;
        let (sender, woken) = oneshot::channel();
        entries.senders.insert((lease_id, key), sender);
        Some((key, woken))
    }

    /// Wakes and removes all calls that wait for the lease.
    pub(super) fn wake(&self, lease_id: LeaseId, wake: &Wake) {
        // Removed in one step: a call that registers again after this waits for the next event.
        let all = (lease_id, 0)..=(lease_id, u64::MAX);
        let senders: Vec<_> = self.entries().senders.extract_if(all, |_, _| true).collect();
        for (_, sender) in senders {
            // Fails if the call has just ended; dropping its `Waiter` does the rest.
            let _ = sender.send(wake.clone());
        }
    }

    /// Removes a call. Returns whether no other call waits for the lease.
    fn remove(&self, lease_id: LeaseId, key: u64) -> bool {
        let mut entries = self.entries();
        entries.senders.remove(&(lease_id, key));
        !entries.has(lease_id)
    }
}

/// One call that waits for one lease. If it is dropped before [`Waiter::settle`], the client is
/// gone: the log then learns that, unless another call waits for the same lease.
pub(super) struct Waiter<'a, R: Replicator> {
    waiters: &'a Waiters,
    replicator: &'a R,
    pub(super) lease_id: LeaseId,
    key: u64,
    woken: oneshot::Receiver<Wake>,
    detaches: bool,
}

impl<R: Replicator> Waiter<'_, R> {
    /// Waits for the wake. `None` cannot happen while the call is registered.
    pub(super) async fn woken(&mut self) -> Option<Wake> {
        (&mut self.woken).await.ok()
    }

    /// Registers the call again after a wake that did not end the wait.
    pub(super) fn register_again(&mut self) {
        // Without a limit: the call was registered a moment ago.
        if let Some((key, woken)) = self.waiters.insert(self.lease_id, usize::MAX) {
            self.key = key;
            self.woken = woken;
        }
    }

    /// Ends the wait without a detach, because it is over or continues at another node.
    pub(super) fn settle(mut self) {
        self.detaches = false;
    }
}

impl<R: Replicator> Drop for Waiter<'_, R> {
    fn drop(&mut self) {
        let is_last = self.waiters.remove(self.lease_id, self.key);
        if is_last && self.detaches {
            let lease_id = self.lease_id;
            self.replicator.propose_detached(Command::Detach { lease_id });
            // Another call may have registered and attached before the detach, which must not count
            // then.
            if self.waiters.entries().has(lease_id) {
                self.replicator.propose_detached(Command::Attach { lease_id });
            }
        }
    }
}
