//! Chooses the endpoint of an acquire. A plain single lock uses the single-lock endpoint, which is
//! faster.

use crate::acquire::cluster_wait::Queued;
use crate::acquire::id_source::IdSource;
use crate::client::Client;
use crate::error::AcquireError;
use crate::lease_deadline::Trust;
use crate::wire::{AcquireManyRequest, AcquireRequest, ClaimRequest, Leases, Terms, WithTerms};

/// Selects the endpoint of an acquire. Retries must use the same one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    /// Use the single-lock endpoint for one lock without [`Terms`].
    PreferSingleLock,
    MultiLock,
}

/// Sends an acquire to the endpoint that `route` selects.
pub(crate) async fn acquire_by_route(
    client: &Client,
    request: &WithTerms<AcquireManyRequest>,
    id_source: IdSource,
    route: Route,
    on_queued: impl FnMut(Queued) + Send,
) -> Result<(Leases, Trust), AcquireError> {
    let WithTerms { request: many, terms } = request;
    let claim = match many.locks.as_slice() {
        [claim] if route == Route::PreferSingleLock && *terms == Terms::default() => claim,
        _ => return client.acquire_all(request, id_source, on_queued).await,
    };
    let one = AcquireRequest {
        owner: many.owner.clone(),
        ttl_ms: many.ttl_ms,
        wait_ms: many.wait_ms,
        mode: claim.mode,
        permits: claim.permits,
        limit: claim.limit,
        lock_delay_ms: claim.lock_delay_ms,
        session_id: many.session_id.clone(),
        request_id: many.request_id.clone(),
        grace_ms: many.grace_ms,
        metadata: many.metadata.clone(),
    };
    let (lease, trust) = client.acquire_one(&claim.name, &one, id_source, on_queued).await?;
    Ok((Leases { leases: vec![lease] }, trust))
}

/// Converts a single-lock request to the multi-lock form.
pub(crate) fn to_multi_lock(name: &str, request: &AcquireRequest) -> WithTerms<AcquireManyRequest> {
    let AcquireRequest { mode, permits, limit, lock_delay_ms, .. } = *request;
    let claim = ClaimRequest { name: name.to_owned(), mode, permits, limit, lock_delay_ms };
    let one = request.clone();
    let many = AcquireManyRequest {
        locks: vec![claim],
        owner: one.owner,
        ttl_ms: one.ttl_ms,
        wait_ms: one.wait_ms,
        session_id: one.session_id,
        request_id: one.request_id,
        grace_ms: one.grace_ms,
        metadata: one.metadata,
    };
    WithTerms { request: many, terms: Terms::default() }
}
