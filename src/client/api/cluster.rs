//! Requests for the status of the cluster, its leadership and its metrics.

use bytes::Bytes;
use hyper::Method;

use crate::client::Client;
use crate::error::ClientError;
use crate::request::api_request::{ApiRequest, RetryPolicy};
use crate::request::json::encode;
use crate::wire::{Cluster, Leader, LeaderRequest, Level, Stoppages};

impl Client {
    /// Returns the cluster status as seen by the responding node.
    pub async fn cluster(&self) -> Result<Cluster, ClientError> {
        self.get("/v1/cluster").await
    }

    /// Returns the cluster's feature level and the members that pin it, as seen by the responding
    /// node.
    pub async fn level(&self) -> Result<Level, ClientError> {
        self.get("/v1/cluster/level").await
    }

    /// Returns the leader's active alarms ("stoppages"): conditions that block all grants.
    pub async fn stoppages(&self) -> Result<Stoppages, ClientError> {
        self.get("/v1/cluster/stoppages").await
    }

    /// Transfers leadership to the given node, or to the most up-to-date voter.
    pub async fn transfer_leader(&self, node_id: Option<u64>) -> Result<Leader, ClientError> {
        let body = encode(&LeaderRequest { node_id })?;

        // Without a target, a retry would move the leadership a second time.
        let retry_policy =
            if node_id.is_some() { RetryPolicy::Sequential } else { RetryPolicy::Never };
        self.send(Method::POST, "/v1/cluster/leader", body, retry_policy).await
    }

    /// Returns the metrics of the responding node in the Prometheus text format.
    pub async fn metrics(&self) -> Result<String, ClientError> {
        let mut request =
            ApiRequest::new(Method::GET, "/metrics", Bytes::new(), RetryPolicy::Hedged);
        request.is_success_body = |body| body.starts_with(b"# ");
        let (_status, body) = self.execute(&self.call(), &request).await?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }
}
