//! Named holders, whose locks outlive the process that acquired them.

use std::fmt;
use std::future::pending;
use std::time::Duration;

use hyper::{Method, StatusCode};
use percent_encoding::utf8_percent_encode;

use crate::acquire::cluster_wait::Queued;
use crate::acquire::encoded::queuing_wait_ms;
use crate::client::Client;
use crate::clock::ms;
use crate::error::ClientError;
use crate::lease_deadline::Trust;
use crate::lock::acquire_loop::Acquire;
use crate::lock::default_owner;
use crate::net::url::{PATH, QUERY, parameter};
use crate::request::api_request::{ApiRequest, RetryPolicy};
use crate::request::id::request_id;
use crate::request::json::{decode, encode};
use crate::wire::{
    self, AcquireManyRequest, ClaimRequest, History, HolderReleased, Lease, Leases, NamedHolder,
    ReleaseHolderRequest, RenewHolderRequest, TtlMs, WithTerms,
};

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

    /// The client that sends the holder's requests.
    #[doc(hidden)]
    pub fn client(&self) -> &Client {
        &self.client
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
            wait_ms: Some(queuing_wait_ms(ms(wait))),
            ..AcquireManyRequest::default()
        };

        let has_holder = true;
        default_owner::set_owner(&mut request, has_holder, &self.client.options.identity);

        let (mut granted, _local_deadline) =
            self.acquire_locks(request.into(), |_position| {}).await?;

        // One lock was requested, so a valid grant has one lease.
        let Some(lease) = granted.leases.pop() else {
            return Err(ClientError::Protocol("the grant contains no lease".to_owned()));
        };
        Ok(lease)
    }

    /// Acquires one or more locks with any acquire options, and calls `on_queued` with each new
    /// queue position. The request keeps its position however long it waits. If it has a request
    /// id, a retry with that id has no second effect. Returns the leases, and the local deadline
    /// until which the client may assume that it holds all of them.
    ///
    /// A grant that is already lost when it arrives is requested again, as by
    /// [`LockBuilder::acquire`](crate::LockBuilder::acquire), unless the request has an id.
    pub async fn acquire_locks(
        &self,
        request: WithTerms<AcquireManyRequest>,
        mut on_queued: impl FnMut(Queued) + Send,
    ) -> Result<(Leases, Trust), ClientError> {
        let mut acquire =
            Acquire::new(&self.client, self.with_holder_name(request), &mut on_queued);
        let (leases, trust) = acquire.leases(pending::<!>()).await?;
        Ok((Leases { leases }, trust))
    }

    /// Acquires the locks if they are free, and otherwise queues the holder and returns. It stays
    /// queued until the grant, a release, or the expiry of the holder's TTL.
    pub async fn enqueue(
        &self,
        request: WithTerms<AcquireManyRequest>,
    ) -> Result<Enqueued, ClientError> {
        let mut request = self.with_holder_name(request);
        request.request.request_id.get_or_insert_with(request_id);
        request.request.wait_ms = None;
        request.terms.background = Some(true);

        let api_request =
            ApiRequest::new(Method::POST, "/v1/locks", encode(&request)?, RetryPolicy::Hedged);
        let (status, body) = self.client.execute(&self.client.call(), &api_request).await?;
        if status == StatusCode::ACCEPTED {
            decode(status, &body).map(Enqueued::Waiting)
        } else {
            decode(status, &body).map(Enqueued::Granted)
        }
    }

    /// Renews the holder, and with it all its locks. Fails with `holder-unknown` if it has none.
    pub async fn renew(&self) -> Result<NamedHolder, ClientError> {
        self.renew_with(None, TtlMs::Absent).await
    }

    /// Renews the holder with a new TTL, unless that is absent. Fails with `not-held` if it does
    /// not hold `lock`.
    pub async fn renew_with(
        &self,
        lock: Option<&str>,
        ttl_ms: TtlMs,
    ) -> Result<NamedHolder, ClientError> {
        let mut request = RenewHolderRequest::new(self.name.clone());
        request.lock = lock.map(str::to_owned);
        request.ttl_ms = ttl_ms;

        // A delayed duplicate must not restore an old TTL. A renewal that keeps it is idempotent.
        request.request_id = (ttl_ms != TtlMs::Absent).then(request_id);
        let body = encode(&request)?;
        self.client.send(Method::POST, "/v1/holders/renew", body, RetryPolicy::Hedged).await
    }

    /// Returns the grants to this holder among the latest `limit` grants of a lock, newest first.
    /// Grants to the same name under another identity are left out.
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
            result => result.map(Some),
        }
    }

    /// Releases `lock`, or for `None` all locks and freezes of the holder, and leaves their queues.
    /// Processes that work under those locks lose them, and such a lock stays unavailable while
    /// they may still be running. The request is retried during a failover, and the caller may
    /// retry after [`ClientError::Unknown`].
    pub async fn release(&self, lock: Option<&str>) -> Result<HolderReleased, ClientError> {
        let mut request = ReleaseHolderRequest::new(self.name.clone());
        request.lock = lock.map(str::to_owned);
        self.send_release(request).await
    }

    /// Lifts the freeze of the holder. `name` is exactly what was frozen.
    pub async fn lift(&self, name: &str) -> Result<HolderReleased, ClientError> {
        let mut request = ReleaseHolderRequest::new(self.name.clone());
        request.freeze = Some(name.to_owned());
        self.send_release(request).await
    }

    /// Cleans up after the future of an acquire was dropped. Ends the waits for `lock` that have no
    /// connection, and a grant that no client has received.
    pub async fn release_abandoned(&self, lock: &str) -> Result<HolderReleased, ClientError> {
        let mut request = ReleaseHolderRequest::new(self.name.clone());
        request.lock = Some(lock.to_owned());
        request.abandoned = true;
        self.send_release(request).await
    }

    async fn send_release(
        &self,
        mut request: ReleaseHolderRequest,
    ) -> Result<HolderReleased, ClientError> {
        // Without the id, a duplicate could end a lock that the holder has acquired since.
        request.request_id = Some(request_id());
        self.client.send(Method::POST, RELEASE_PATH, encode(&request)?, RetryPolicy::Hedged).await
    }

    /// Adds the holder's name to a request.
    fn with_holder_name(
        &self,
        mut request: WithTerms<AcquireManyRequest>,
    ) -> WithTerms<AcquireManyRequest> {
        request.terms.holder = Some(self.name.clone());
        request
    }
}
