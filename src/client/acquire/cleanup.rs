//! Background cleanup of dropped guards and cancelled acquires.
//!
//! When an acquire is cancelled or its outcome is unknown, the cluster may have queued or granted
//! it without the client having a lease id. The client then resends the request with the same
//! request id, which returns the original leases, and releases them. It sends nothing if the nodes
//! have rejected every copy, because the cleanup would then execute the request.
//!
//! The start of a scheduled job is never cleaned up. A resend could take the tick away from the
//! other hosts, and the cluster would record the release as a successful run. A grant that does not
//! reach the job is left to expire.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::acquire::cluster_wait::{Queued, SHORTEST_WAIT_MS};
use crate::acquire::id_source::IdSource;
use crate::acquire::route::acquire_by_route;
use crate::client::Client;
use crate::error::ClientError;
use crate::wire::{AcquireManyRequest, WithTerms};

/// Counts one background cleanup of the client, such as the release of a dropped lock guard, as in
/// progress until dropped. The count lets the client wait for all cleanups to finish.
pub(crate) struct CleanupGuard(Arc<watch::Sender<usize>>);

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl Client {
    /// Registers a cleanup that [`Client::given_back`] must wait for.
    pub(crate) fn begin_cleanup(&self) -> CleanupGuard {
        self.pending_cleanups.send_modify(|count| *count += 1);
        CleanupGuard(Arc::clone(&self.pending_cleanups))
    }

    /// Runs a cleanup in a background task. Without a runtime it is skipped: a waiter then expires
    /// with its grace period, and a lock with its TTL.
    pub(crate) fn spawn_cleanup(&self, cleanup: impl Future<Output = ()> + Send + 'static) {
        let Ok(runtime) = Handle::try_current() else { return };

        // Register before the task starts, so that `given_back` cannot miss it.
        let cleanup_guard = self.begin_cleanup();
        runtime.spawn(async move {
            cleanup.await;
            drop(cleanup_guard);
        });
    }

    /// Waits for the background releases of all dropped guards and cancelled acquires, across all
    /// clones of this client.
    ///
    /// Call it with a timeout at the end of `main`, because runtime shutdown cancels those tasks.
    /// Other clients would then wait for the TTL of a lock, or for the grace period of a
    /// disconnected waiter: 3 s if the leader sees its connection close, and otherwise 20 s.
    ///
    /// ```no_run
    /// # async fn example(client: oarlock_client::Client) {
    /// let _in_time = tokio::time::timeout(std::time::Duration::from_secs(3), client.given_back()).await;
    /// # }
    /// ```
    pub async fn given_back(&self) {
        // The client has the sender, so the channel stays open.
        let mut pending_cleanups = self.pending_cleanups.subscribe();
        let _ = pending_cleanups.wait_for(|count| *count == 0).await;
    }
}

/// The lease ids of a queued request, by lock name.
type QueuedLeases = BTreeMap<String, String>;

fn record_lease_id(queued_leases: &mut QueuedLeases, queued: &Queued) {
    queued_leases.insert(queued.place.lock.clone(), queued.lease_id.clone());
}

/// An acquire whose outcome the caller has not received. Dropping it leaves the queues and releases
/// any grants.
pub(crate) struct PendingAcquire<'a, F: Fn() -> WithTerms<AcquireManyRequest>> {
    client: Cow<'a, Client>,
    /// Copies the request. Only a cleanup calls it, so a successful acquire needs no copy.
    copy_request: F,
    queued_leases: Mutex<QueuedLeases>,
    is_disarmed: bool,
}

impl<'a, F: Fn() -> WithTerms<AcquireManyRequest>> PendingAcquire<'a, F> {
    pub(crate) fn new(client: &'a Client, id_source: IdSource, copy_request: F) -> Self {
        // An application that supplied the id may retry, so its request is never cleaned up. A
        // persistent lease may stem from an earlier request, so it must not be released.
        let is_disarmed = matches!(id_source, IdSource::Application | IdSource::Holder);
        let client =
            if is_disarmed { Cow::Borrowed(client) } else { Cow::Owned(client.tracking_copies()) };
        Self { client, copy_request, queued_leases: Mutex::default(), is_disarmed }
    }

    /// The client that must send the acquire, so that the cleanup knows of its copies.
    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Records a grant that the caller has not received yet.
    pub(crate) fn record_grant(&self) {
        self.client.copies.record_unresolved();
    }

    /// Keeps the lease id of a queue position, with which a cleanup can leave that queue.
    pub(crate) fn record_queued(&self, queued: &Queued) {
        let mut queued_leases = self.queued_leases.lock().unwrap_or_else(PoisonError::into_inner);
        record_lease_id(&mut queued_leases, queued);
    }

    /// Disables the cleanup, for example because the caller has the outcome.
    pub(crate) fn disarm(&mut self) {
        self.is_disarmed = true;
    }

    /// Records an error. The cleanup stays enabled only if the locks may have been granted.
    pub(crate) fn record_error(&mut self, error: &ClientError) {
        // A response that the client could not decode may have been a grant.
        let may_be_granted = matches!(error, ClientError::Unknown(_) | ClientError::Protocol(_));
        if may_be_granted {
            self.client.copies.record_unresolved();
        } else {
            self.disarm();
        }
    }
}

impl<F: Fn() -> WithTerms<AcquireManyRequest>> Drop for PendingAcquire<'_, F> {
    fn drop(&mut self) {
        if self.is_disarmed || !self.client.has_unresolved_copy() {
            return;
        }

        let queued_leases = self.queued_leases.get_mut().unwrap_or_else(PoisonError::into_inner);
        let queued_leases = std::mem::take(queued_leases);
        let request = (self.copy_request)();
        let cleanup = cancel_acquire(self.client.after_acquire(), request, queued_leases);
        self.client.spawn_cleanup(cleanup);
    }
}

/// Releases every lease of a cancelled acquire, whether it is still queued or has been granted.
async fn cancel_acquire(
    client: Client,
    request: WithTerms<AcquireManyRequest>,
    queued_leases: QueuedLeases,
) {
    // With `any`, a lock may be granted under the lease id that was queued for another lock.
    let has_all_lease_ids =
        queued_leases.len() >= request.request.locks.len() && request.terms.any != Some(true);
    let lease_ids = if has_all_lease_ids {
        queued_leases.into_values().collect()
    } else {
        find_lease_ids(&client, request, queued_leases).await
    };

    for lease_id in lease_ids {
        // If this fails, the lease ends with its grace or TTL.
        let _ = client.release(&lease_id).await;
    }
}

/// Sends a cancelled acquire again to learn its lease ids. A retry with the same request id returns
/// the leases of the original request. `queued_leases` has the ids that its `queued` events have
/// already reported, by lock name.
async fn find_lease_ids(
    client: &Client,
    mut request: WithTerms<AcquireManyRequest>,
    queued_leases: QueuedLeases,
) -> Vec<String> {
    // Each retry needs a connection, and thousands of acquires may be cancelled at once.
    let _cleanup_permit = client.nodes.request_budget.cleanups.acquire().await;

    // The cluster remembers the id of a rejected request only if it has a wait. Without that
    // record, a delayed copy of the original could still acquire the locks later.
    request.request.wait_ms = Some(SHORTEST_WAIT_MS);

    // Collect the lease id of each lock from the `queued` events of the retry.
    let lock_count = request.request.locks.len();
    let (sender, mut receiver) = watch::channel(queued_leases);
    let on_queued = |queued| sender.send_modify(|leases| record_lease_id(leases, &queued));
    let retry = acquire_by_route(client, &request, IdSource::Cleanup, on_queued);

    tokio::select! {
        result = retry => match result {
            Ok((granted, _)) => granted.leases.into_iter().map(|lease| lease.lease_id).collect(),
            // A rejected request holds nothing. After any other error, its leases end with their
            // grace or TTL.
            Err(_) => Vec::new(),
        },
        // If the original request is still queued, its events report the ids long before a grant.
        Ok(leases) = receiver.wait_for(|leases| leases.len() >= lock_count) => {
            leases.values().cloned().collect()
        }
    }
}
