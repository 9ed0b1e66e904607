//! Undoes the acquire of a caller that has given up.
//!
//! When an acquire is cancelled or its outcome is unknown, the cluster may have queued or granted
//! it without the client having a lease id. The client then resends the request with the same
//! request id, which returns the original leases, and releases them. It sends nothing if the nodes
//! have rejected every copy, for example for the request rate: the resend would then execute the
//! request, and a release does not undo a take-over.
//!
//! The start of a scheduled job is never undone. A resend could take the tick away from the other
//! hosts, and the cluster would record the release as a successful run. A grant that does not reach
//! the job is left to expire.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use crate::acquire::cluster_wait::Queued;
use crate::acquire::encoded::SHORTEST_WAIT_MS;
use crate::acquire::id_source::IdSource;
use crate::acquire::route::acquire_by_route;
use crate::call::Call;
use crate::client::Client;
use crate::error::ClientError;
use crate::wire::{AcquireManyRequest, FailureRequest, Lease, WithTerms, WorkResult};

/// Time limit for reporting an unused grant. The release that follows matters more.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The lease ids of a request, by lock name.
type Places = BTreeMap<String, String>;

fn record_place(places: &mut Places, queued: &Queued) {
    places.insert(queued.place.lock.clone(), queued.lease_id.clone());
}

/// An acquire whose outcome the caller has not received. Unless it is disarmed, dropping it leaves
/// the queues and releases any grant in the background.
pub(crate) struct PendingAcquire<'a, F: Fn() -> WithTerms<AcquireManyRequest>> {
    client: &'a Client,
    call: &'a Call,
    id_source: IdSource,
    /// Copies the request. Only a cancellation calls it, so a successful acquire needs no copy.
    copy_request: F,
    places: Mutex<Places>,
    is_armed: bool,
}

impl<'a, F: Fn() -> WithTerms<AcquireManyRequest>> PendingAcquire<'a, F> {
    pub(crate) fn new(
        client: &'a Client,
        call: &'a Call,
        id_source: IdSource,
        copy_request: F,
    ) -> Self {
        // An application that supplied the id may retry, so its request is never cleaned up. A
        // persistent lease may stem from an earlier request, so it must not be released.
        let is_armed = id_source == IdSource::Generated;
        Self { client, call, id_source, copy_request, places: Mutex::default(), is_armed }
    }

    /// Wraps the caller's callback for queue positions, so that their lease ids are kept.
    pub(crate) fn listener(&self, on_queued: impl FnMut(Queued) + Send) -> impl Fn(Queued) + Sync {
        let (places, on_queued) = (&self.places, Mutex::new(on_queued));
        move |queued| {
            record_place(&mut lock(places), &queued);
            lock(&on_queued)(queued);
        }
    }

    /// Keeps the lease ids of a grant that the caller has not received yet.
    pub(crate) fn record_grant(&self, leases: &[Lease]) {
        let places = leases.iter().map(|lease| (lease.lock.clone(), lease.lease_id.clone()));
        *lock(&self.places) = places.collect();
    }

    /// Whether a node has reported a queue position or a grant.
    pub(crate) fn has_lease_ids(&self) -> bool {
        !lock(&self.places).is_empty()
    }

    /// Disables the cleanup, for example because the caller has the outcome.
    pub(crate) fn disarm(&mut self) {
        self.is_armed = false;
    }

    /// Records the result that the caller receives. The cleanup stays enabled only if the locks may
    /// have been granted despite an error.
    pub(crate) fn record_result<T>(&mut self, result: &Result<T, ClientError>) {
        // A response that the client could not decode may have been a grant.
        if matches!(result, Err(ClientError::Unknown(_) | ClientError::Protocol(_))) {
            self.call.record_unresolved();
        } else {
            self.disarm();
        }
    }

    fn may_have_leases(&self) -> bool {
        self.call.may_be_applied() || self.has_lease_ids()
    }

    /// Cancels the request, and returns whether the cluster has confirmed that. With a `failure`, a
    /// grant is reported as failed before it is released.
    pub(crate) async fn cancel(&self, failure: Option<&'static str>) -> bool {
        let places = lock(&self.places).clone();
        !self.may_have_leases() || cancel_acquire(self.client, &self.retry(), places, failure).await
    }

    /// The request with which a cancellation finds the leases of the original.
    fn retry(&self) -> WithTerms<AcquireManyRequest> {
        let mut request = (self.copy_request)();
        // The cluster remembers the id of a rejected request only if it has a wait. Without that
        // record, a delayed copy of the original could still acquire the locks later. An
        // application that has supplied the id may use it again, so its request stays as it is.
        if self.id_source != IdSource::Application {
            request.request.wait_ms = Some(SHORTEST_WAIT_MS);
        }
        request
    }
}

impl<F: Fn() -> WithTerms<AcquireManyRequest>> Drop for PendingAcquire<'_, F> {
    fn drop(&mut self) {
        if self.is_armed && self.may_have_leases() {
            // If this fails, the leases end with their grace period or TTL.
            let (client, request) = (self.client.clone(), self.retry());
            let places = lock(&self.places).clone();
            self.client.spawn_cleanup(async move {
                cancel_acquire(&client, &request, places, None).await;
            });
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Ends every lease of a request, whether it is still queued or has been granted. `places` has the
/// lease ids that its events have reported. Returns whether the cluster has confirmed all of it.
async fn cancel_acquire(
    client: &Client,
    request: &WithTerms<AcquireManyRequest>,
    places: Places,
    failure: Option<&'static str>,
) -> bool {
    if request.terms.once.is_some() {
        if let Some(reason) = failure {
            client.report_unused(places.into_values().collect(), reason).await;
        }
        return false;
    }

    // A retry with the same request id has the result of the original request.
    let (places, mut known_places) = watch::channel(places);
    let on_queued = |queued| places.send_modify(|places| record_place(places, &queued));
    let end_by_retry = || async {
        // Each retry needs a connection, and thousands of acquires may be cancelled at once.
        let _permit = client.nodes.request_budget.cleanups.acquire().await;
        let call = client.call();
        match acquire_by_route(client, &call, request, IdSource::Cleanup, &on_queued).await {
            Ok((granted, _)) => {
                let lease_ids = granted.leases.into_iter().map(|lease| lease.lease_id).collect();
                end_leases(client, lease_ids, failure).await
            }
            // A rejected request neither holds nor waits for anything.
            Err(error) => matches!(error, ClientError::Refused(_)),
        }
    };

    // A pool that may only join the grants of its holder is narrowed to the locks that the holder
    // has. Only its first position is then certain to come.
    let lock_count = request.request.locks.len();
    let is_narrowed =
        request.terms.held == Some(true) && request.terms.any == Some(true) && lock_count > 1;
    let expected_count = if is_narrowed { 1 } else { lock_count };

    // If the request is still queued, the events of the retry report its ids long before a grant.
    if known_places.borrow().len() < expected_count {
        let are_known =
            async { known_places.wait_for(|it| it.len() >= expected_count).await.is_ok() };
        tokio::select! {
            biased;
            has_ended = end_by_retry() => return has_ended,
            _ = are_known => {}
        }
    }

    // A narrowed request may have been granted under a lease id that no position has shown.
    let lease_ids = known_places.borrow().values().cloned().collect();
    end_leases(client, lease_ids, failure).await && (!is_narrowed || end_by_retry().await)
}

/// Releases each lease, even after an error. Returns whether all are known to have ended.
async fn end_leases(client: &Client, lease_ids: Vec<String>, failure: Option<&str>) -> bool {
    if let Some(reason) = failure {
        client.report_unused(lease_ids.clone(), reason).await;
    }

    let mut have_all_ended = true;
    for lease_id in lease_ids {
        // A rejection means that the lease has already ended.
        let result = client.release(&lease_id).await;
        have_all_ended &= matches!(result, Ok(_) | Err(ClientError::Refused(_)));
    }
    have_all_ended
}

impl Client {
    /// Ends the granted leases among these with a failure report, because their work will not start.
    /// A release would record a successful run. The caller must still release them: the report
    /// rejects a lease that is waiting. A grant between the two does count as a success.
    #[doc(hidden)]
    pub async fn report_unused(&self, lease_ids: Vec<String>, reason: &str) {
        if !lease_ids.is_empty() {
            let request = FailureRequest::new(lease_ids, WorkResult::Failed, reason);
            let _ = timeout(REPORT_TIMEOUT, self.report_failure(&request)).await;
        }
    }
}
