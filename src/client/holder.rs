//! Holders with a name: their locks outlive the program that took them.

use std::fmt;
use std::time::Duration;

use hyper::{Method, StatusCode};
use oarlock_core::limits::{LONG_WAIT_MS_MAX, WAIT_MS_MAX};
use percent_encoding::utf8_percent_encode;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::call::{HttpCall, Repeat, encode, read};
use crate::client::{Client, IdFrom, PATH, QUERY, parameter, request_id};
use crate::error::{AcquireError, ClientError};
use crate::owner;
use crate::time::{Trust, ms, since_boot};
use crate::wait::{GRACE_MS, Queued};
use crate::wire::{
    self, AcquireManyRequest, ClaimRequest, History, HolderReleased, Lease, Leases, NamedHolder,
    ReleaseHolderRequest, RenewHolderRequest, Terms, TtlMs, WhoAmI, WithTerms,
};

/// Time after which a wait is sent again. Below feature level 7, a wait ends after an hour, and a
/// new request of the holder before then keeps the queue position.
const REPEAT_AFTER: Duration = Duration::from_mins(50);
const RELEASE_PATH: &str = "/v1/holders/release";

/// The calls of one holder with a name. Made by [`Client::holder`].
///
/// Nothing is renewed in the background, and nothing is released when this value or one of its futures is dropped: a
/// lock may belong to an earlier program with the same name.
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

/// The result of [`HolderClient::enqueue`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Enqueued {
    /// The holder has the locks.
    Granted(Leases),
    /// The holder has a place in the queue, which needs no connection.
    Waiting(wire::Queued),
}

impl Client {
    /// The holder with this name. Every program with the same name and the same identity is the same holder, so one
    /// can take a lock, another one work under it, and a third one release it.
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

    /// Returns the name of the access token or certificate of this client; `None` without access control.
    pub async fn whoami(&self) -> Result<Option<String>, ClientError> {
        self.credential().await.map(|answer| answer.name)
    }

    /// Returns the name and the rights of the access token or certificate of this client.
    pub async fn credential(&self) -> Result<WhoAmI, ClientError> {
        self.get("/v1/whoami").await
    }
}

impl HolderClient {
    /// The name of the holder.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Takes an exclusive lock, or waits for it. A repeat returns the same lease. All locks of the holder end `ttl` after
    /// the last use of its name.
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
        owner::sign(&mut request, true, &self.client.options.identity);
        let request = WithTerms { request, terms: Terms::default() };
        let (mut granted, _) = self.acquire_locks(request, |_| {}).await?;
        granted.leases.pop().ok_or_else(|| ClientError::Protocol("no lease in it".to_owned()))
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
            let patience = if left_ms > WAIT_MS_MAX { REPEAT_AFTER } else { Duration::MAX };
            let acquiring = self.client.acquire_all(&named, IdFrom::Program, &mut on_queued);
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

    /// Takes the locks if they are free, and otherwise leaves the holder in the queue and returns. The place lasts until
    /// the grant, a release, or the end of the holder's TTL.
    pub async fn enqueue(
        &self,
        request: WithTerms<AcquireManyRequest>,
    ) -> Result<Enqueued, AcquireError> {
        let mut named = self.named(request);
        named.request.wait_ms = None;
        named.terms.background = Some(true);
        let call = HttpCall::new(Method::POST, "/v1/locks", encode(&named)?, Repeat::Freely);
        let (status, body) = self.client.answered(&call).await?;
        let answer = if status == StatusCode::ACCEPTED {
            read(status, &body).map(Enqueued::Waiting)
        } else {
            read(status, &body).map(Enqueued::Granted)
        };
        answer.map_err(|error| AcquireError::new(error, &body))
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
            return self.client.send(Method::POST, path, encode(&request)?, Repeat::Freely).await;
        }
        // A delayed duplicate must not restore an old TTL.
        let identified = RenewHolderRequest { request_id: Some(request_id()), ..request.clone() };
        self.send_once(path, &identified, &request, Repeat::AfterLoss).await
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

    /// Returns the leases and places of the holder without renewing it; `None` if it has none.
    pub async fn inspect(&self) -> Result<Option<NamedHolder>, ClientError> {
        let path = format!("/v1/holders?as={}", utf8_percent_encode(&self.name, QUERY));
        match self.client.get(&path).await {
            Err(ClientError::Refused(problem)) if problem.kind == "holder-unknown" => Ok(None),
            answer => answer.map(Some),
        }
    }

    /// Releases one lock, or without one all locks and freezes of the holder, and leaves their queues. Programs that work
    /// under them lose them, and such a lock stays closed while they may still be at work. The request is
    /// retried during a failover. After [`ClientError::Unknown`] the caller may repeat it.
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
        client.send(Method::POST, RELEASE_PATH, encode(&request)?, Repeat::Freely).await
    }

    async fn send_release(
        &self,
        request: &ReleaseHolderRequest,
    ) -> Result<HolderReleased, ClientError> {
        // Without the id, a duplicate could end a lock that the holder has acquired since.
        let identified = ReleaseHolderRequest { request_id: Some(request_id()), ..request.clone() };
        self.send_once(RELEASE_PATH, &identified, request, Repeat::Never).await
    }

    /// Sends a request with a request id, which makes it safe to retry. If the cluster is below
    /// feature level 7, sends `legacy`, the same request without an id, under a stricter policy.
    async fn send_once<B: Serialize + Sync, T: DeserializeOwned>(
        &self,
        path: &str,
        identified: &B,
        legacy: &B,
        legacy_policy: Repeat,
    ) -> Result<T, ClientError> {
        let client = self.client.without_upgrade_wait();
        match client.send(Method::POST, path, encode(identified)?, Repeat::Freely).await {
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

/// Whether a request left the queue because no node could be reached for too long. A release by name ends it for good.
fn has_lost_its_place(failed: &AcquireError) -> bool {
    let ClientError::Refused(problem) = &failed.error else { return false };
    ["lease-gone", "lease-unknown"].contains(&problem.kind.as_str())
        && problem.how.as_deref() != Some("released")
}
