//! Named holders, whose locks outlive the process that acquired them.

use std::fmt;
use std::time::Duration;

use hyper::{Method, StatusCode};
use oarlock_core::limits::{LONG_WAIT_MS_MAX, WAIT_MS_MAX};
use percent_encoding::utf8_percent_encode;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::acquire::cluster_wait::{GRACE_MS, Queued};
use crate::acquire::id_source::IdSource;
use crate::client::Client;
use crate::clock::{ms, since_boot};
use crate::error::{AcquireError, ClientError};
use crate::lease_deadline::Trust;
use crate::lock::default_owner;
use crate::net::url::{PATH, QUERY, parameter};
use crate::request::api_request::{ApiRequest, RetryPolicy};
use crate::request::id::request_id;
use crate::request::json::{decode, encode};
use crate::wire::{
    self, AcquireManyRequest, ClaimRequest, History, HolderReleased, Lease, Leases, NamedHolder,
    ReleaseHolderRequest, RenewHolderRequest, Terms, TtlMs, WithTerms,
};

/// Time after which a wait is sent again. Below feature level 7, a wait ends after an hour, and a
/// new request of the holder before then keeps the queue position.
const RESEND_AFTER: Duration = Duration::from_mins(50);
const RELEASE_PATH: &str = "/v1/holders/release";

/// A client that acts as one named holder. Created by [`Client::holder`].
///
/// Nothing is renewed in the background, and nothing is released when this value or one of its
/// futures is dropped, because a lock may have been acquired by an earlier process with the same
/// name.
#[derive(Clone)]
pub struct HolderClient {
    client: Client,
    name: String,
}

impl fmt::Debug for HolderClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HolderClient").field("name", &self.name).finish_non_exhaustive()
    }
}

/// The result of [`HolderClient::enqueue`], which requests locks for a named holder without
/// waiting: either the grant or the queue position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Enqueued {
    /// The holder has the locks.
    Granted(Leases),
    /// The holder is queued, and stays queued without a connection.
    Waiting(wire::Queued),
}

impl Client {
    /// Returns a client for the named holder `name`. All processes with the same name and identity
    /// are the same holder, so one can acquire a lock, another can work under it, and a third can
    /// release it.
    ///
    /// ```no_run
    /// # async fn example(client: oarlock_client::Client) -> Result<(), oarlock_client::ClientError> {
    /// use std::time::Duration;
    ///
    /// let minutes = |count: u64| Duration::from_secs(60 * count);
    /// client.holder("run 17").acquire("deploy/prod", minutes(15), minutes(60)).await?;
    /// // In a later program:
    /// let lock = client.lock("deploy/prod").holder("run 17").held().acquire().await?;
    /// lock.release().await?;
    /// // In the last one:
    /// client.holder("run 17").release(None).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn holder(&self, name: impl Into<String>) -> HolderClient {
        HolderClient { client: self.clone(), name: name.into() }
    }
}

impl HolderClient {
    /// The name of the holder.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Acquires an exclusive lock, waiting up to `wait`. A retry returns the same lease. All locks
    /// of the holder expire `ttl` after the last use of its name.
    pub async fn acquire(
        &self,
        lock: &str,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Lease, ClientError> {
        let mut request = AcquireManyRequest {
            locks: vec![ClaimRequest { name: lock.to_owned(), ..ClaimRequest::default() }],
            ttl_ms: TtlMs::Ms(ms(ttl)),
            wait_ms: Some(ms(wait)),
            ..AcquireManyRequest::default()
        };
        default_owner::set_owner(&mut request, true, &self.client.options.identity);
        let request = WithTerms { request, terms: Terms::default() };
        let (mut granted, _) = self.acquire_locks(request, |_| {}).await?;
        granted
            .leases
            .pop()
            .ok_or_else(|| ClientError::Protocol("the grant contains no lease".to_owned()))
    }

    /// Acquires one or more locks with any terms, and calls `on_queued` with each new queue
    /// position. The request keeps its position however long it waits. If it has a request id, a
    /// retry with that id has no second effect.
    pub async fn acquire_locks(
        &self,
        request: WithTerms<AcquireManyRequest>,
        mut on_queued: impl FnMut(Queued) + Send,
    ) -> Result<(Leases, Trust), AcquireError> {
        let mut left_ms = request.request.wait_ms.unwrap_or_default();
        let until = since_boot().saturating_add(Duration::from_millis(left_ms));
        // With the caller's id, an ended lease may be the result of an earlier call.
        let mut may_requeue = request.request.request_id.is_none();
        let mut named = self.named(request);
        named.request.grace_ms.get_or_insert(GRACE_MS);
        loop {
            // The server reads a take-over that waits for exactly one hour as one without a limit.
            let extra_ms = u64::from(left_ms == WAIT_MS_MAX && named.terms.take_over.is_some());
            named.request.wait_ms = Some(left_ms.min(LONG_WAIT_MS_MAX) + extra_ms);
            // JWTs need feature level 7, and an expired one could not start a new request.
            let resends = left_ms > WAIT_MS_MAX && !self.client.nodes.credentials.get().has_jwt();
            let patience = if resends { RESEND_AFTER } else { Duration::MAX };
            let acquiring = self.client.acquire_all(&named, IdSource::Application, &mut on_queued);
            match timeout(patience, acquiring).await {
                Ok(Err(failed))
                    if may_requeue && since_boot() < until && has_lost_its_place(&failed) => {}
                Ok(result) => return result,
                Err(_elapsed) => {}
            }
            left_ms = ms(until.saturating_sub(since_boot()));
            named.request.request_id = Some(request_id());
            may_requeue = true;
        }
    }

    /// Acquires the locks if they are free, and otherwise queues the holder and returns. It stays
    /// queued until the grant, a release, or the expiry of the holder's TTL.
    pub async fn enqueue(
        &self,
        request: WithTerms<AcquireManyRequest>,
    ) -> Result<Enqueued, AcquireError> {
        let mut named = self.named(request);
        named.request.wait_ms = None;
        named.terms.background = Some(true);
        let request =
            ApiRequest::new(Method::POST, "/v1/locks", encode(&named)?, RetryPolicy::Hedged);
        let (status, body) = self.client.execute(&request).await?;
        let reply = if status == StatusCode::ACCEPTED {
            decode(status, &body).map(Enqueued::Waiting)
        } else {
            decode(status, &body).map(Enqueued::Granted)
        };
        reply.map_err(|error| AcquireError::new(error, &body))
    }

    /// Renews the holder, and with it all its locks. Fails with `holder-unknown` if it has none.
    pub async fn renew(&self) -> Result<NamedHolder, ClientError> {
        self.renew_with(None, TtlMs::Absent).await
    }

    /// Renews the holder with a new TTL, unless that is absent. Fails with `not-held` if it does not hold `lock`.
    pub async fn renew_with(
        &self,
        lock: Option<&str>,
        ttl_ms: TtlMs,
    ) -> Result<NamedHolder, ClientError> {
        let mut request = RenewHolderRequest::new(self.name.clone());
        request.lock = lock.map(str::to_owned);
        request.ttl_ms = ttl_ms;
        let path = "/v1/holders/renew";
        if ttl_ms == TtlMs::Absent {
            return self
                .client
                .send(Method::POST, path, encode(&request)?, RetryPolicy::Hedged)
                .await;
        }
        // A delayed duplicate must not restore an old TTL.
        let identified = RenewHolderRequest { request_id: Some(request_id()), ..request.clone() };
        self.send_once(path, &identified, &request, RetryPolicy::Sequential).await
    }

    /// Returns the grants to this holder among the latest `limit` grants of a lock, newest first.
    /// Grants to the same name under another identity are left out. Nodes that do not support
    /// feature level 7 reject the query.
    pub async fn history(
        &self,
        lock: &str,
        before: Option<u64>,
        limit: u32,
    ) -> Result<History, ClientError> {
        let lock = utf8_percent_encode(lock, PATH);
        let name = utf8_percent_encode(&self.name, QUERY);
        let before = parameter("before", before);
        self.client.get(&format!("/v1/history/{lock}?as={name}&limit={limit}{before}")).await
    }

    /// Returns the holder's leases and queue positions without renewing it, or `None` if it has
    /// neither.
    pub async fn inspect(&self) -> Result<Option<NamedHolder>, ClientError> {
        let path = format!("/v1/holders?as={}", utf8_percent_encode(&self.name, QUERY));
        match self.client.get(&path).await {
            Err(ClientError::Refused(problem)) if problem.kind == "holder-unknown" => Ok(None),
            reply => reply.map(Some),
        }
    }

    /// Releases `lock`, or for `None` all locks and freezes of the holder, and leaves their queues.
    /// Processes that work under those locks lose them, and such a lock stays unavailable while
    /// they may still be running. The request is retried during a failover, and the caller may
    /// retry after [`ClientError::Unknown`].
    pub async fn release(&self, lock: Option<&str>) -> Result<HolderReleased, ClientError> {
        let mut request = ReleaseHolderRequest::new(self.name.clone());
        request.lock = lock.map(str::to_owned);
        self.send_release(&request).await
    }

    /// Lifts the freeze of the holder. `name` is exactly what was frozen.
    pub async fn lift(&self, name: &str) -> Result<HolderReleased, ClientError> {
        let mut request = ReleaseHolderRequest::new(self.name.clone());
        request.freeze = Some(name.to_owned());
        self.send_release(&request).await
    }

    /// Cleans up after the future of an acquire was dropped. Ends the waits for `lock` that have no
    /// connection, and a grant that no client has received. Needs feature level 7.
    pub async fn release_abandoned(&self, lock: &str) -> Result<HolderReleased, ClientError> {
        let mut request = ReleaseHolderRequest::new(self.name.clone());
        request.lock = Some(lock.to_owned());
        request.abandoned = true;
        request.request_id = Some(request_id());
        let client = self.client.without_upgrade_wait();
        client.send(Method::POST, RELEASE_PATH, encode(&request)?, RetryPolicy::Hedged).await
    }

    async fn send_release(
        &self,
        request: &ReleaseHolderRequest,
    ) -> Result<HolderReleased, ClientError> {
        // Without the id, a duplicate could end a lock that the holder has acquired since.
        let identified = ReleaseHolderRequest { request_id: Some(request_id()), ..request.clone() };
        self.send_once(RELEASE_PATH, &identified, request, RetryPolicy::Never).await
    }

    /// Sends a request with a request id, which makes it safe to retry. If the cluster is below
    /// feature level 7, sends `legacy`, the same request without an id, under a stricter policy.
    async fn send_once<B: Serialize + Sync, T: DeserializeOwned>(
        &self,
        path: &str,
        identified: &B,
        legacy: &B,
        legacy_policy: RetryPolicy,
    ) -> Result<T, ClientError> {
        let client = self.client.without_upgrade_wait();
        match client.send(Method::POST, path, encode(identified)?, RetryPolicy::Hedged).await {
            Err(error) if error.may_be_unsupported() => {}
            result => return result,
        }
        self.client.send(Method::POST, path, encode(legacy)?, legacy_policy).await
    }

    fn named(&self, mut request: WithTerms<AcquireManyRequest>) -> WithTerms<AcquireManyRequest> {
        request.terms.holder = Some(self.name.clone());
        request.request.request_id.get_or_insert_with(request_id);
        request
    }
}

/// Whether the request dropped out of the queue because no node was reachable for too long. An
/// explicit release does not count, because it must cancel the wait permanently.
fn has_lost_its_place(failed: &AcquireError) -> bool {
    let ClientError::Refused(problem) = &failed.error else { return false };
    ["lease-gone", "lease-unknown"].contains(&problem.kind.as_str())
        && problem.how.as_deref() != Some("released")
}
