//! Requests for the value that is stored with a lock.

use bytes::Bytes;
use hyper::Method;
use percent_encoding::utf8_percent_encode;

use crate::client::Client;
use crate::error::ClientError;
use crate::net::url::PATH;
use crate::request::api_request::RetryPolicy;
use crate::request::json::encode;
use crate::wire::{Value, ValueDeleted, ValueRequest};

impl Client {
    /// The value of a lock.
    pub async fn value(&self, name: &str) -> Result<Value, ClientError> {
        self.get(&value_path(name)).await
    }

    /// Writes the value of a lock, under the lease that holds it.
    ///
    /// The request is retried if its response is lost. After `lease-gone`, an earlier attempt may
    /// therefore have written the value while the lease was still held.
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
}

fn value_path(name: &str) -> String {
    format!("/v1/values/{}", utf8_percent_encode(name, PATH))
}

fn value_body(lease_id: &str, value: Option<&str>) -> Result<Bytes, ClientError> {
    let value = value.map(str::to_owned);
    encode(&ValueRequest { lease_id: lease_id.to_owned(), value })
}
