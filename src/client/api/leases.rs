//! Requests that address a lease by its id: renewal, edit, release and hand-over.

use bytes::Bytes;
use hyper::Method;
use percent_encoding::utf8_percent_encode;

use crate::call::Call;
use crate::client::Client;
use crate::clock::since_boot;
use crate::error::ClientError;
use crate::lease_deadline::Trust;
use crate::net::url::QUERY;
use crate::request::api_request::RetryPolicy;
use crate::request::id::request_id;
use crate::request::json::encode;
use crate::wire::{
    EditLeaseRequest, HandOverRequest, Lease, LeaseState, Released, Wanted, WithTerms,
};

impl Client {
    /// Renews a lease, and returns it with its new local deadline.
    pub async fn renew(&self, lease_id: &str) -> Result<(Lease, Trust), ClientError> {
        let (lease, lease_deadline, _body) = self.renew_with_body(&self.call(), lease_id).await?;
        Ok((lease, lease_deadline))
    }

    /// Renews a lease. Returns its new local deadline, and any competing request for the lock.
    pub(crate) async fn renew_with_details(
        &self,
        call: &Call,
        lease_id: &str,
    ) -> Result<(Trust, Option<Wanted>), ClientError> {
        let (_lease, lease_deadline, body) = self.renew_with_body(call, lease_id).await?;

        // The response has the fields of `Wanted` only while other clients wait. A second pass over
        // the body costs less than `serde(flatten)`, which first copies every field into a map.
        let competing_request = serde_json::from_slice(&body).ok();
        Ok((lease_deadline, competing_request))
    }

    /// Like [`Client::renew`], but also returns the body of the response.
    async fn renew_with_body(
        &self,
        call: &Call,
        lease_id: &str,
    ) -> Result<(Lease, Trust, Bytes), ClientError> {
        let sent_at = since_boot();
        let path = format!("/v1/leases/{}/renew", utf8_percent_encode(lease_id, QUERY));
        let (lease, body) = self.send_renewal::<Lease>(call, &path).await?;
        self.observe_ttl(lease.ttl_ms);

        // Any time in the queue was spent before this request, and does not extend the deadline.
        let lease_deadline = Trust::of_retry(sent_at, &lease);
        Ok((lease, lease_deadline, body))
    }

    /// Returns the state of a lease, without renewing it.
    pub async fn lease(&self, lease_id: &str) -> Result<LeaseState, ClientError> {
        let path = format!("/v1/leases/{}", utf8_percent_encode(lease_id, QUERY));
        self.send(Method::GET, &path, Bytes::new(), RetryPolicy::Hedged).await
    }

    /// Changes the end or the reason of a lock or a freeze, without a gap and with the same token.
    pub async fn edit_lease(
        &self,
        lease_id: &str,
        request: EditLeaseRequest,
    ) -> Result<Lease, ClientError> {
        let path = format!("/v1/leases/{}", utf8_percent_encode(lease_id, QUERY));
        self.send(Method::PATCH, &path, encode(&request)?, RetryPolicy::Sequential).await
    }

    /// Releases a lease, or leaves the queue if it is still waiting.
    pub async fn release(&self, lease_id: &str) -> Result<Released, ClientError> {
        let path = format!("/v1/leases/{}", utf8_percent_encode(lease_id, QUERY));
        self.send(Method::DELETE, &path, Bytes::new(), RetryPolicy::Hedged).await
    }

    /// Hands a held lease over to another owner: the lock is never free in between, the old lease
    /// ends, and the new one has an id and a token of its own.
    ///
    /// Of the [`Terms`](crate::wire::Terms), only `holder` and `ttl_scope` apply. With `holder`, that
    /// [named holder](Client::holder) receives the new lease, and `ttl_ms` is the holder's TTL.
    pub async fn hand_over(
        &self,
        lease_id: &str,
        request: impl Into<WithTerms<HandOverRequest>>,
    ) -> Result<(Lease, Trust), ClientError> {
        let mut request = request.into();
        // With a request id, a retry returns the same new lease although the old one has ended.
        request.request.request_id.get_or_insert_with(request_id);

        let sent_at = since_boot();
        let path = format!("/v1/leases/{}/hand-over", utf8_percent_encode(lease_id, QUERY));
        let lease: Lease =
            self.send(Method::POST, &path, encode(&request)?, RetryPolicy::Hedged).await?;
        self.observe_ttl(lease.ttl_ms);

        let lease_deadline = Trust::of_retry(sent_at, &lease);
        Ok((lease, lease_deadline))
    }
}
