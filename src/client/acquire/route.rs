//! Chooses the endpoint of an acquire. A plain single lock uses the single-lock endpoint, which is
//! faster.

use crate::acquire::cluster_wait::OnQueued;
use crate::acquire::id_source::IdSource;
use crate::call::Call;
use crate::client::Client;
use crate::error::ClientError;
use crate::lease_deadline::Trust;
use crate::wire::{AcquireManyRequest, AcquireRequest, ClaimRequest, Leases, Terms, WithTerms};

/// Sends an acquire to the endpoint for its form. Retries must have the same form.
pub(crate) async fn acquire_by_route(
    client: &Client,
    call: &Call,
    request: &WithTerms<AcquireManyRequest>,
    id_source: IdSource,
    on_queued: OnQueued<'_>,
) -> Result<(Leases, Trust), ClientError> {
    if request.terms == Terms::default()
        && let [claim] = request.request.locks.as_slice()
    {
        let single_request = to_single_lock(claim, &request.request);
        let (lease, lease_deadline) =
            client.acquire_one(call, &claim.name, &single_request, id_source, on_queued).await?;
        return Ok((Leases { leases: vec![lease] }, lease_deadline));
    }

    client.acquire_all(call, request, id_source, on_queued).await
}

/// Converts a multi-lock request, whose only lock is `claim`, to the single-lock form.
fn to_single_lock(claim: &ClaimRequest, request: &AcquireManyRequest) -> AcquireRequest {
    AcquireRequest {
        owner: request.owner.clone(),
        ttl_ms: request.ttl_ms,
        wait_ms: request.wait_ms,
        mode: claim.mode,
        permits: claim.permits,
        limit: claim.limit,
        lock_delay_ms: claim.lock_delay_ms,
        session_id: request.session_id.clone(),
        request_id: request.request_id.clone(),
        grace_ms: request.grace_ms,
        metadata: request.metadata.clone(),
    }
}

/// Converts a single-lock request to the multi-lock form.
pub(crate) fn to_multi_lock(name: &str, request: &AcquireRequest) -> WithTerms<AcquireManyRequest> {
    let AcquireRequest { mode, permits, limit, lock_delay_ms, .. } = *request;
    let claim = ClaimRequest { name: name.to_owned(), mode, permits, limit, lock_delay_ms };

    let request = AcquireManyRequest {
        locks: vec![claim],
        owner: request.owner.clone(),
        ttl_ms: request.ttl_ms,
        wait_ms: request.wait_ms,
        session_id: request.session_id.clone(),
        request_id: request.request_id.clone(),
        grace_ms: request.grace_ms,
        metadata: request.metadata.clone(),
    };
    WithTerms { request, terms: Terms::default() }
}
