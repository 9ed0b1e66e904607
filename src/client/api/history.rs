//! Requests for lock values, grant history, fencing checks and sessions.

use bytes::Bytes;
use hyper::Method;
use percent_encoding::utf8_percent_encode;

use crate::client::{Client, PATH, QUERY, parameter};
use crate::error::ClientError;
use crate::request::retry::{RetryPolicy, encode};
use crate::wire::{
    Fence, FenceRequest, History, PastGrant, RecentGrants, Session, Value, ValueDeleted,
    ValueRequest,
};

impl Client {
    /// The value of a lock.
    pub async fn value(&self, name: &str) -> Result<Value, ClientError> {
        self.get(&value_path(name)).await
    }

    /// Writes the value of a lock, under the lease that holds it.
    pub async fn set_value(
        &self,
        name: &str,
        lease_id: &str,
        value: &str,
    ) -> Result<Value, ClientError> {
        let body = value_body(lease_id, Some(value))?;
        self.send(Method::PUT, &value_path(name), body, RetryPolicy::Sequential).await
    }

    /// Deletes the value of a lock, under the lease that holds it.
    pub async fn delete_value(
        &self,
        name: &str,
        lease_id: &str,
    ) -> Result<ValueDeleted, ClientError> {
        let body = value_body(lease_id, None)?;
        self.send(Method::PUT, &value_path(name), body, RetryPolicy::Sequential).await
    }

    /// Deletes the value of a lock that no client holds. Fails with `lock-held` otherwise.
    pub async fn delete_unheld_value(&self, name: &str) -> Result<ValueDeleted, ClientError> {
        self.send(Method::DELETE, &value_path(name), Bytes::new(), RetryPolicy::Never).await
    }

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

    /// Returns recent grants from the node's local state: of one lock, or of all locks under `name`
    /// if it ends in a slash. `/` selects all locks. Releases before 0.2 reject this request.
    pub async fn recent_grants(&self, name: &str) -> Result<RecentGrants, ClientError> {
        let asked = if name.ends_with('/') { "prefix" } else { "lock" };
        let name = if name == "/" { "" } else { name };
        self.get(&format!("/v1/history?{asked}={}", utf8_percent_encode(name, QUERY))).await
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

    /// Shows the session with this id.
    pub async fn session(&self, session_id: &str) -> Result<Session, ClientError> {
        let path = format!("/v1/sessions/{}", utf8_percent_encode(session_id, QUERY));
        self.get(&path).await
    }
}

fn value_path(name: &str) -> String {
    format!("/v1/values/{}", utf8_percent_encode(name, PATH))
}

fn value_body(lease_id: &str, value: Option<&str>) -> Result<Bytes, ClientError> {
    let value = value.map(str::to_owned);
    encode(&ValueRequest { lease_id: lease_id.to_owned(), value })
}
