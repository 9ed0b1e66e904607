//! Tracks the requests that wait on this leader for a queued lease. The event that grants or ends
//! the lease wakes each of them once.
//!
//! Multiple requests can wait for the same lease, because a client may retry while its first
//! connection is still open.
//!
//! A request that ends before its event detaches the lease, which then keeps its queue position for
//! a grace period. The leader cannot tell why the request was dropped: its gateway may be
//! restarting, or may have lost the peer connection. The period is therefore short only if the
//! gateway has reported that the client closed its connection (see
//! `gateway::forwarding::closed_clients`).

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Mutex, MutexGuard, PoisonError};

use oarlock_core::command::Operation;
use oarlock_core::ids::LeaseId;
use oarlock_core::outcome::{Grant, LeaseEnd};
use tokio::sync::oneshot;

use crate::replicator::Replicator;

/// The event that wakes a client request waiting on the leader for a queued lock, such as the grant
/// or the end of its lease.
#[derive(Debug, Clone)]
pub(super) enum Wake {
    Granted(Box<Grant>),
    /// The request must attach to get the result: the lease was marked as detached, belongs to a
    /// multi-lock acquire, or has changed.
    AttachFirst,
    Ended(LeaseEnd),
}

/// The mutex-protected table of client requests that wait on the leader for a queued lease. Each
/// has a channel through which it is woken when the lease is granted or ends.
#[derive(Debug, Default)]
struct WaiterTable {
    /// Keyed by lease id, then by registration order.
    senders: BTreeMap<(LeaseId, u64), oneshot::Sender<Wake>>,
    next_key: u64,
    /// Whether the client of a request has closed its connection, by the lease id in the request.
    /// A retry has an id of its own, although it waits for the lease of the original.
    is_closed: BTreeMap<LeaseId, bool>,
}

impl WaiterTable {
    fn has_waiter(&self, lease_id: LeaseId) -> bool {
        self.senders.range(keys_of(lease_id)).next().is_some()
    }
}

/// Returns the range of keys of all requests that wait for a lease.
fn keys_of(lease_id: LeaseId) -> RangeInclusive<(LeaseId, u64)> {
    (lease_id, 0)..=(lease_id, u64::MAX)
}

/// All requests that wait on this node. The mutex is never held across an await.
#[derive(Debug, Default)]
pub(super) struct Waiters(Mutex<WaiterTable>);

impl Waiters {
    fn table(&self) -> MutexGuard<'_, WaiterTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn len(&self) -> usize {
        self.table().senders.len()
    }

    /// Registers a request that waits for the lease `lease_id`. `request_lease_id` is the id in the
    /// request, which differs for a retry. Returns `None` if `limit` is reached.
    pub(super) fn register<'a>(
        &'a self,
        replicator: &'a dyn Replicator,
        lease_id: LeaseId,
        request_lease_id: LeaseId,
        limit: usize,
    ) -> Option<Waiter<'a>> {
        let (key, receiver) = self.insert(lease_id, limit)?;
        self.table().is_closed.insert(request_lease_id, false);
        Some(Waiter {
            waiters: self,
            replicator,
            lease_id,
            request_lease_id,
            key,
            receiver,
            detaches_on_drop: true,
        })
    }

    /// Records that the client of a request has closed its connection, if the request still waits.
    pub(super) fn mark_closed(&self, request_lease_id: LeaseId) {
        if let Some(is_closed) = self.table().is_closed.get_mut(&request_lease_id) {
            *is_closed = true;
        }
    }

    fn insert(&self, lease_id: LeaseId, limit: usize) -> Option<(u64, oneshot::Receiver<Wake>)> {
        let mut table = self.table();
        if table.senders.len() >= limit {
            return None;
        }

        let key = table.next_key;
        table.next_key += 1;
        let (sender, receiver) = oneshot::channel();
        table.senders.insert((lease_id, key), sender);
        Some((key, receiver))
    }

    /// Wakes and unregisters all requests that wait for the lease.
    pub(super) fn wake(&self, lease_id: LeaseId, wake: &Wake) {
        // Remove all senders atomically, so that a request which registers again waits for the next
        // event.
        let senders: Vec<_> =
            self.table().senders.extract_if(keys_of(lease_id), |_, _| true).collect();

        for (_, sender) in senders {
            // Fails if the request has just ended, in which case its `Waiter` cleans up.
            let _ = sender.send(wake.clone());
        }
    }

    /// Unregisters a request. Returns whether it was the last one for the lease.
    fn remove(&self, lease_id: LeaseId, key: u64) -> bool {
        let mut table = self.table();
        table.senders.remove(&(lease_id, key));
        !table.has_waiter(lease_id)
    }
}

/// The registration of one request that waits for one lease.
///
/// Dropping it without [`Waiter::settle`] means that the client has disconnected. The leader then
/// proposes a detach, unless another request waits for the same lease.
pub(super) struct Waiter<'a> {
    waiters: &'a Waiters,
    replicator: &'a dyn Replicator,
    pub(super) lease_id: LeaseId,
    request_lease_id: LeaseId,
    key: u64,
    receiver: oneshot::Receiver<Wake>,
    detaches_on_drop: bool,
}

impl Waiter<'_> {
    /// Waits for the next event. Never returns `None` while the request is registered.
    pub(super) async fn woken(&mut self) -> Option<Wake> {
        (&mut self.receiver).await.ok()
    }

    /// Registers the request again after an event that did not end the wait.
    pub(super) fn register_again(&mut self) {
        // No limit applies, since the request was counted a moment ago.
        if let Some((key, receiver)) = self.waiters.insert(self.lease_id, usize::MAX) {
            self.key = key;
            self.receiver = receiver;
        }
    }

    /// Unregisters without a detach, because the wait has ended or continues at another node.
    pub(super) fn settle(mut self) {
        self.detaches_on_drop = false;
    }
}

impl Drop for Waiter<'_> {
    /// Unregisters the request. Unless `settle` has cleared `detaches_on_drop`, the client has
    /// gone, and the lease is detached: it keeps its queue position only for a grace period.
    fn drop(&mut self) {
        let lease_id = self.lease_id;
        // The entry is `false` from the registration until the gateway reports a close.
        let is_closed = self.waiters.table().is_closed.remove(&self.request_lease_id) == Some(true);
        let was_last = self.waiters.remove(lease_id, self.key);

        // The lease stays attached while another request, such as a retry, waits for it.
        if !was_last || !self.detaches_on_drop {
            return;
        }
        // The grace period is short if the gateway has reported that the client closed its
        // connection.
        let detach = if is_closed {
            Operation::DetachClosed { lease_id }
        } else {
            Operation::Detach { lease_id }
        };
        self.replicator.propose_detached(detach.into());

        // Another request may have registered and attached just before the detach. Attach again so
        // that the detach does not win.
        if self.waiters.table().has_waiter(lease_id) {
            self.replicator.propose_detached(Operation::Attach { lease_id }.into());
        }
    }
}
