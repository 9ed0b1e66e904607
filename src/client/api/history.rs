//! Requests for the grant history, and for fencing checks.

use std::time::SystemTime;

use hyper::Method;
use oarlock_core::time::ms;
use percent_encoding::utf8_percent_encode;

use crate::client::Client;
use crate::error::ClientError;
use crate::net::url::{PATH, QUERY, parameter};
use crate::request::api_request::RetryPolicy;
use crate::request::json::encode;
use crate::wire::{Fence, FenceRequest, History, PastGrant, RecentGrants};

impl Client {
    /// Returns the grants of a lock, latest first. For the next page, pass the previous page's
    /// `next` as `before`.
    pub async fn history(
        &self,
        name: &str,
        before: Option<u64>,
        limit: u32,
    ) -> Result<History, ClientError> {
        let before = parameter("before", before);
        let name = utf8_percent_encode(name, PATH);
        let path = format!("/v1/history/{name}?limit={limit}{before}");
        self.get(&path).await
    }

    /// Returns the latest grants of a lock from the node's local state, which may be stale.
    pub async fn history_stale(&self, name: &str, limit: u32) -> Result<History, ClientError> {
        let name = utf8_percent_encode(name, PATH);
        let path = format!("/v1/history/{name}?limit={limit}&consistency=stale");
        self.get(&path).await
    }

    /// Returns the recent grants of one lock, or of all locks under `name` if it ends in a slash.
    /// `/` selects all locks.
    pub async fn recent_grants(&self, name: &str) -> Result<RecentGrants, ClientError> {
        self.get(&recent_path(name)).await
    }

    /// Like [`Self::recent_grants`], without the grants, freezes and waits that ended before `since`.
    pub async fn recent_grants_since(
        &self,
        name: &str,
        since: SystemTime,
    ) -> Result<RecentGrants, ClientError> {
        let since_ms = since.duration_since(SystemTime::UNIX_EPOCH).map_or(0, ms);
        self.get(&format!("{}&since_ms={since_ms}", recent_path(name))).await
    }

    /// The grant with a token, held or ended.
    pub async fn grant_of_token(&self, token: u64) -> Result<PastGrant, ClientError> {
        self.get(&format!("/v1/history?token={token}")).await
    }

    /// Checks that a fencing token is currently held. Fails with `token-stale` otherwise.
    pub async fn fence(&self, name: &str, token: u64) -> Result<Fence, ClientError> {
        let body = encode(&FenceRequest { name: name.to_owned(), token })?;
        self.send(Method::POST, "/v1/fence", body, RetryPolicy::Hedged).await
    }
}

fn recent_path(name: &str) -> String {
    let selector = if name.ends_with('/') { "prefix" } else { "lock" };
    // No lock name starts with a slash, so the prefix of all locks is the empty one.
    let name = if name == "/" { "" } else { name };
    format!("/v1/history?{selector}={}", utf8_percent_encode(name, QUERY))
}
