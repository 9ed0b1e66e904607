//! Requests that address locks by name: reads, dry runs and force releases.

use bytes::Bytes;
use hyper::Method;
use percent_encoding::utf8_percent_encode;

use crate::client::Client;
use crate::error::ClientError;
use crate::net::url::{PATH, QUERY, parameter};
use crate::request::api_request::RetryPolicy;
use crate::request::json::encode;
use crate::wire::{
    AcquireRequest, DryRun, ForceReleased, InspectedLock, ListedLocks, Lock, Locks, Overview,
    Problem, WithTerms,
};

impl Client {
    /// Reports whether a request would be granted now, and what blocks it, without acquiring
    /// anything.
    pub async fn dry_run(
        &self,
        name: &str,
        request: WithTerms<AcquireRequest>,
    ) -> Result<DryRun, ClientError> {
        let path = format!("{}?dry_run=true", lock_path(name));
        let client = self.requiring_level(request.terms.required_level());
        client.send(Method::POST, &path, encode(&request)?, RetryPolicy::Hedged).await
    }

    /// Returns the state of one lock. With `stale`, reads the node's local state.
    pub async fn inspect(&self, name: &str, stale: bool) -> Result<Lock, ClientError> {
        self.inspect_all(name, stale).await.map(|inspected| inspected.lock)
    }

    /// Returns the state of one lock, with its freezes and its latest build number.
    pub async fn inspect_all(&self, name: &str, stale: bool) -> Result<InspectedLock, ClientError> {
        let query = if stale { "?consistency=stale" } else { "" };
        self.get(&format!("{}{query}", lock_path(name))).await
    }

    /// One page of the locks whose names start with a prefix.
    pub async fn list(
        &self,
        prefix: &str,
        limit: u32,
        cursor: Option<&str>,
    ) -> Result<Locks, ClientError> {
        require_complete(self.list_visible(prefix, limit, cursor).await?)
    }

    /// Like [`Client::list`], but also succeeds if the caller may see only some of the locks. The
    /// response lists the visible prefixes.
    pub async fn list_visible(
        &self,
        prefix: &str,
        limit: u32,
        cursor: Option<&str>,
    ) -> Result<ListedLocks, ClientError> {
        self.get(&listing_path(prefix, &format!("limit={limit}"), cursor)).await
    }

    /// Like [`Client::list`], but reads the node's local state, which may be stale.
    pub async fn list_stale(
        &self,
        prefix: &str,
        cursor: Option<&str>,
    ) -> Result<Locks, ClientError> {
        require_complete(self.get(&listing_path(prefix, "consistency=stale", cursor)).await?)
    }

    /// Counts the locks under a prefix, and lists `limit` of them after the first `skip`, longest
    /// wait first. Reads the local state of the responding node.
    pub async fn overview(
        &self,
        prefix: &str,
        skip: u64,
        limit: u32,
    ) -> Result<Overview, ClientError> {
        let prefix = utf8_percent_encode(prefix, QUERY);
        self.get(&format!("/v1/overview?prefix={prefix}&skip={skip}&limit={limit}")).await
    }

    /// Like [`Client::overview`], with the last run of each lock, and with the free locks that only
    /// the history knows. A node before release 0.5.0 reports neither.
    pub async fn overview_with_runs(
        &self,
        prefix: &str,
        limit: u32,
    ) -> Result<Overview, ClientError> {
        let encoded = utf8_percent_encode(prefix, QUERY);
        match self.get(&format!("/v1/overview?prefix={encoded}&limit={limit}&runs=true")).await {
            Err(ClientError::Refused(problem)) if problem.kind == "bad-request" => {
                self.overview(prefix, 0, limit).await
            }
            result => result,
        }
    }

    /// Force-releases the grant with this token, or all grants for `None`. The lock then stays
    /// unavailable for the lock-delay, or for the remaining time of the lease.
    pub async fn force_release(
        &self,
        name: &str,
        token: Option<u64>,
        reason: &str,
        lock_delay_ms: Option<u64>,
    ) -> Result<ForceReleased, ClientError> {
        let target = match token {
            Some(token) => format!("token={token}"),
            None => "all=true".to_owned(),
        };
        let reason = utf8_percent_encode(reason, QUERY);
        let delay = parameter("lock_delay_ms", lock_delay_ms);
        let path = format!("{}?{target}&reason={reason}{delay}", lock_path(name));

        // Without a token, a retry could revoke a grant that was made in the meantime.
        let retry_policy =
            if token.is_some() { RetryPolicy::Sequential } else { RetryPolicy::Never };
        self.send(Method::DELETE, &path, Bytes::new(), retry_policy).await
    }

    /// Removes a waiter from the queue of a lock, and a multi-lock waiter from all its queues. Its
    /// client gets the error `waiter-removed`. Requires the `force` permission.
    ///
    /// `waiter_id` is one of [`InspectedLock::waiter_ids`]. `released` in the result is empty if
    /// that request no longer waits, for example because it has been granted the lock.
    pub async fn remove_waiter(
        &self,
        name: &str,
        waiter_id: &str,
        reason: &str,
    ) -> Result<ForceReleased, ClientError> {
        let waiter_id = utf8_percent_encode(waiter_id, QUERY);
        let reason = utf8_percent_encode(reason, QUERY);
        let path = format!("{}?waiter={waiter_id}&reason={reason}", lock_path(name));
        self.send(Method::DELETE, &path, Bytes::new(), RetryPolicy::Sequential).await
    }
}

/// Rejects a partial listing, which a caller that checks for holders could mistake for a complete
/// one.
fn require_complete(listed: ListedLocks) -> Result<Locks, ClientError> {
    if listed.only.is_empty() {
        return Ok(listed.page);
    }

    let prefixes = listed.only.join(", ");
    let detail = format!(
        "permission denied: the access token may list only the locks that start with {prefixes}"
    );
    let problem = Problem::new("forbidden", "Permission denied", 403, detail);
    Err(ClientError::Refused(Box::new(problem)))
}

/// The path of a page of locks. `option` is one further query parameter, such as `limit=10`.
fn listing_path(prefix: &str, option: &str, cursor: Option<&str>) -> String {
    let prefix = utf8_percent_encode(prefix, QUERY);
    let cursor = parameter("cursor", cursor.map(|cursor| utf8_percent_encode(cursor, QUERY)));
    format!("/v1/locks?prefix={prefix}&{option}{cursor}")
}

pub(crate) fn lock_path(name: &str) -> String {
    format!("/v1/locks/{}", utf8_percent_encode(name, PATH))
}
