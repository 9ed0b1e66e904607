//! Requests that manage the issuers of JWTs.

use bytes::Bytes;
use hyper::Method;
use percent_encoding::utf8_percent_encode;

use crate::client::Client;
use crate::error::ClientError;
use crate::net::url::QUERY;
use crate::request::api_request::RetryPolicy;
use crate::request::json::encode;
use crate::wire::{IssuerChanged, IssuerRequest, Issuers};

impl Client {
    /// Lists the issuers. Without a quorum, the list can be out of date.
    pub async fn issuers(&self) -> Result<Issuers, ClientError> {
        self.get("/v1/issuers").await
    }

    /// Adds an issuer, or replaces its settings. If the response is lost, the request is safe to send
    /// again.
    pub async fn put_issuer(&self, request: &IssuerRequest) -> Result<IssuerChanged, ClientError> {
        self.send(Method::POST, "/v1/issuers", encode(request)?, RetryPolicy::Never).await
    }

    /// Removes an issuer that no credential uses. A second call reports that it does not exist.
    pub async fn remove_issuer(&self, name: &str) -> Result<IssuerChanged, ClientError> {
        let path = format!("/v1/issuers/{}", utf8_percent_encode(name, QUERY));
        self.send(Method::DELETE, &path, Bytes::new(), RetryPolicy::Never).await
    }
}
