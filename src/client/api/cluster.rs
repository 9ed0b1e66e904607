//! Requests for the status of the cluster, its leadership and its metrics.

use bytes::Bytes;
use hyper::Method;

use crate::client::Client;
use crate::error::{ClientError, response_error};
use crate::request::api_request::{ApiRequest, RetryPolicy};
use crate::request::json::encode;
use crate::wire::{Cluster, Diagnostics, Leader, LeaderRequest, Level, Stoppages};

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

    /// Returns the ids of the members that the responding node cannot reach. Followers of older
    /// releases do not track this, and report none.
    pub async fn silent_members(&self) -> Result<Vec<u64>, ClientError> {
        /// The part of the `GET /v1/cluster` response that lists the IDs of unreachable members.
        #[derive(serde::Deserialize)]
        struct Reachability {
            #[serde(default)]
            silent: Vec<u64>,
        }

        let reachability: Reachability = self.get("/v1/cluster").await?;
        Ok(reachability.silent)
    }

    /// Returns what the responding node has recently observed about the cluster's health. Returns
    /// `None` if it runs a release before 0.5.0.
    pub async fn diagnostics(&self) -> Result<Option<Diagnostics>, ClientError> {
        /// The part of the `GET /v1/cluster` response that has the diagnostics.
        #[derive(serde::Deserialize)]
        struct Status {
            diagnostics: Option<Diagnostics>,
        }

        let status: Status = self.get("/v1/cluster").await?;
        Ok(status.diagnostics)
    }

    /// Returns the results of [`Client::cluster`], [`Client::silent_members`] and
    /// [`Client::diagnostics`] from one response. Separate requests may reach different nodes.
    #[doc(hidden)]
    pub async fn cluster_with_details(
        &self,
    ) -> Result<(Cluster, Vec<u64>, Option<Diagnostics>), ClientError> {
        /// The whole response of `GET /v1/cluster`. [`Cluster`] cannot gain a field.
        #[derive(serde::Deserialize)]
        struct Response {
            #[serde(flatten)]
            cluster: Cluster,
            #[serde(default)]
            silent: Vec<u64>,
            diagnostics: Option<Diagnostics>,
        }

        let Response { cluster, silent, diagnostics } = self.get("/v1/cluster").await?;
        Ok((cluster, silent, diagnostics))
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
        let (status, body) = self.execute(&request).await?;
        if !status.is_success() {
            return Err(response_error(status, &body));
        }
        Ok(String::from_utf8_lossy(&body).into_owned())
    }
}
