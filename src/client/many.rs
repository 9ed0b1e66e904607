//! Several locks in one decision, and handing one over.

use std::time::Duration;

use hyper::Method;
use percent_encoding::utf8_percent_encode;

use crate::call::{Repeat, encode, read};
use crate::client::{Client, IdFrom, QUERY, request_id};
use crate::error::{AcquireError, ClientError};
use crate::returns::Pending;
use crate::take::{Way, take};
use crate::time::{Trust, since_boot};
use crate::wait::{GRACE_MS, Queued};
use crate::wire::{AcquireManyRequest, HandOverRequest, Lease, Leases, Terms, WithTerms};

impl Client {
    /// Takes all the locks or none, or waits for all of them as long as the request says. Gives the
    /// request a request id if it has none, like [`Client::acquire`]. The trust covers all leases
    /// together.
    pub async fn acquire_many(
        &self,
        request: AcquireManyRequest,
    ) -> Result<(Leases, Trust), ClientError> {
        self.acquire_many_observed(request, |_| {}).await
    }

    /// Does what [`Client::acquire_many`] does, and calls `on_queued` with each new place in each
    /// of the queues while the request waits. Releasing one of the leases ends the wait for all.
    pub async fn acquire_many_observed(
        &self,
        request: AcquireManyRequest,
        on_queued: impl FnMut(Queued) + Send,
    ) -> Result<(Leases, Trust), ClientError> {
        let request = WithTerms { request, terms: Terms::default() };
        self.acquire_with_terms(request, on_queued).await
    }

    /// Does what [`Client::acquire_many_observed`] does for a request with terms, such as a build number. If it asks for
    /// any of its locks, the answer has one lease.
    pub async fn acquire_with_terms(
        &self,
        request: WithTerms<AcquireManyRequest>,
        on_queued: impl FnMut(Queued) + Send,
    ) -> Result<(Leases, Trust), ClientError> {
        Ok(self.acquire_by(Way::OfSeveral, request, on_queued).await?)
    }

    /// Takes one lock or several, with any terms, and calls `on_queued` with each new place while the request waits. Its
    /// error has all fields of a refusal, such as the freezes that cover the lock.
    ///
    /// A request for one lock without terms is sent as [`Client::acquire`] sends it, and any other as
    /// [`Client::acquire_with_terms`] does. That matters to a repeat with the same request id.
    pub async fn acquire_locks(
        &self,
        request: WithTerms<AcquireManyRequest>,
        on_queued: impl FnMut(Queued) + Send,
    ) -> Result<(Leases, Trust), AcquireError> {
        self.acquire_by(Way::Shortest, request, on_queued).await
    }

    async fn acquire_by(
        &self,
        way: Way,
        mut request: WithTerms<AcquireManyRequest>,
        mut on_queued: impl FnMut(Queued) + Send,
    ) -> Result<(Leases, Trust), AcquireError> {
        let mut id_from = IdFrom::of(&mut request.request.request_id);
        // The lease that a holder keeps may be that of an earlier request, so it is never taken back.
        if request.terms.holder.is_some() && request.terms.inside != Some(true) {
            id_from = IdFrom::Program;
        }
        request.request.grace_ms.get_or_insert(GRACE_MS);
        let mut pending = Pending::new(self, id_from, way, || request.clone());
        let on_queued = |queued: Queued| {
            pending.note(&queued);
            on_queued(queued);
        };
        let answer = take(self, &request, id_from, way, on_queued).await;
        let granted = answer.inspect_err(|failed| pending.failed(failed))?;
        pending.end();
        Ok(granted)
    }

    /// Sends a request that has a request id.
    pub(crate) async fn acquire_all(
        &self,
        request: &WithTerms<AcquireManyRequest>,
        id_from: IdFrom,
        mut on_queued: impl FnMut(Queued) + Send,
    ) -> Result<(Leases, Trust), AcquireError> {
        let sent_at = since_boot();
        let wait = Duration::from_millis(request.request.wait_ms.unwrap_or(0));
        let body = encode(request)?;
        let (status, body) =
            self.acquired("/v1/locks", body, wait, &mut on_queued, id_from).await?;
        let granted: Leases =
            read(status, &body).map_err(|error| AcquireError::new(error, &body))?;
        granted.leases.iter().for_each(|lease| self.heed_ttl(lease.ttl_ms));
        // The wait of a holder with a name may have begun with an earlier request.
        let waited_by = if request.terms.holder.is_some() { IdFrom::Program } else { id_from };
        let each = granted.leases.iter().map(|lease| waited_by.trust(sent_at, lease));
        let all = each
            .reduce(Trust::or_sooner)
            .ok_or_else(|| ClientError::Protocol("no lease in it".to_owned()))?;
        Ok((granted, all))
    }

    /// Hands a held lease over to another owner: the lock is never free in between, the old lease
    /// ends, and the new one has an id and a token of its own.
    pub async fn hand_over(
        &self,
        lease_id: &str,
        request: HandOverRequest,
    ) -> Result<(Lease, Trust), ClientError> {
        self.hand_over_to(lease_id, None, request).await
    }

    /// Does what [`Client::hand_over`] does. With a name, that [holder](Client::holder) keeps the new lease, and `ttl_ms`
    /// is the TTL of the holder.
    pub async fn hand_over_to(
        &self,
        lease_id: &str,
        holder: Option<&str>,
        request: HandOverRequest,
    ) -> Result<(Lease, Trust), ClientError> {
        let mut request = WithTerms { request, terms: Terms::default() };
        request.terms.holder = holder.map(str::to_owned);
        self.hand_over_with_terms(lease_id, request).await
    }

    /// Does what [`Client::hand_over_to`] does. Of the terms, `holder` and `ttl_scope` apply.
    pub async fn hand_over_with_terms(
        &self,
        lease_id: &str,
        mut request: WithTerms<HandOverRequest>,
    ) -> Result<(Lease, Trust), ClientError> {
        request.request.request_id.get_or_insert_with(request_id);
        let sent_at = since_boot();
        let path = format!("/v1/leases/{}/hand-over", utf8_percent_encode(lease_id, QUERY));
        let lease: Lease =
            self.send(Method::POST, &path, encode(&request)?, Repeat::Freely).await?;
        self.heed_ttl(lease.ttl_ms);
        let trust = Trust::of_repeat(sent_at, &lease);
        Ok((lease, trust))
    }
}
