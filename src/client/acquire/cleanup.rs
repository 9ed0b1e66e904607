//! Background cleanup of dropped guards and cancelled acquires.
//!
//! When an acquire is cancelled or its outcome is unknown, the cluster may have queued or granted
//! it without the client having a lease id. The client then resends the request with the same
//! request id, which returns the original leases, and releases them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::acquire::cluster_wait::{Queued, SHORTEST_WAIT_MS};
use crate::acquire::id_source::IdSource;
use crate::acquire::route::{Route, acquire_by_route};
use crate::client::Client;
use crate::error::{AcquireError, ClientError};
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
    pub(crate) fn spawn_cleanup(&self, giving: impl Future<Output = ()> + Send + 'static) {
        let Ok(runtime) = Handle::try_current() else { return };
        let returned = self.begin_cleanup();
        runtime.spawn(async move {
            giving.await;
            drop(returned);
        });
    }

    /// Waits for the background releases of all dropped guards and cancelled acquires, across all
    /// clones of this client.
    ///
    /// Call it with a timeout at the end of `main`, because runtime shutdown cancels those tasks.
    /// Other clients would then wait for the TTL of a lock, or for the 20 s grace period of a
    /// disconnected waiter.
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
type Places = BTreeMap<String, String>;

fn note(places: &mut Places, queued: &Queued) {
    if let Some(lease_id) = &queued.lease_id {
        places.insert(queued.place.lock.clone(), lease_id.clone());
    }
}

/// An acquire whose outcome the caller has not received. Dropping it leaves the queues and releases
/// any grants.
pub(crate) struct PendingAcquire<'a, F: Fn() -> WithTerms<AcquireManyRequest>> {
    client: &'a Client,
    /// Makes a copy of the request.
    request: F,
    route: Route,
    places: Mutex<Places>,
    is_disarmed: bool,
}

impl<'a, F: Fn() -> WithTerms<AcquireManyRequest>> PendingAcquire<'a, F> {
    pub(crate) fn new(client: &'a Client, id_source: IdSource, route: Route, request: F) -> Self {
        // An application that supplied the id may retry, so its request is never cleaned up.
        let is_disarmed = id_source == IdSource::Application;
        Self { client, request, route, places: Mutex::default(), is_disarmed }
    }

    pub(crate) fn record_queued(&self, queued: &Queued) {
        note(&mut self.places.lock().unwrap_or_else(PoisonError::into_inner), queued);
    }

    /// Disables the cleanup, because the caller has the outcome.
    pub(crate) fn disarm(&mut self) {
        self.is_disarmed = true;
    }

    /// Records an error. The cleanup stays enabled only if the locks may have been granted.
    pub(crate) fn record_error(&mut self, failed: &AcquireError) {
        self.is_disarmed |=
            !matches!(failed.error, ClientError::Unknown(_) | ClientError::Protocol(_));
    }
}

impl<F: Fn() -> WithTerms<AcquireManyRequest>> Drop for PendingAcquire<'_, F> {
    fn drop(&mut self) {
        if !self.is_disarmed {
            let places = self.places.get_mut().unwrap_or_else(PoisonError::into_inner);
            let client = self.client.clone();
            let places = std::mem::take(places);
            self.client.spawn_cleanup(cancel_acquire(client, (self.request)(), self.route, places));
        }
    }
}

async fn cancel_acquire(
    client: Client,
    mut request: WithTerms<AcquireManyRequest>,
    route: Route,
    places: Places,
) {
    let is_any = request.terms.any == Some(true);
    let count = request.request.locks.len();
    // Only a request with a wait is recorded for deduplication, which stops a delayed copy from
    // acquiring later.
    request.request.wait_ms = Some(SHORTEST_WAIT_MS);
    let mut lease_ids: Vec<String> = places.values().cloned().collect();
    // With `any`, a lock may be granted under the lease id that was queued for another lock.
    if lease_ids.len() < count || is_any {
        let _cleanup_guard = client.nodes.request_budget.cleanups.acquire().await;
        let places = watch::Sender::new(places);
        let mut known = places.subscribe();
        // A retry with the same request id returns the leases of the original request.
        let on_queued = |queued| places.send_modify(|places| note(places, &queued));
        let again = acquire_by_route(&client, &request, IdSource::Cleanup, route, on_queued);
        lease_ids = tokio::select! {
            reply = again => match reply {
                Ok((granted, _)) => granted.leases.into_iter().map(|it| it.lease_id).collect(),
                Err(_) => return,
            },
            Ok(places) = known.wait_for(|places| places.len() >= count) => {
                places.values().cloned().collect()
            }
        };
    }
    for lease_id in lease_ids {
        // If this fails, the lease ends with its grace or TTL.
        let _ = client.release(&lease_id).await;
    }
}
