//! Queries about the clients connected to each node.
//!
//! Some Redis clients treat a lock as acquired when they are the only subscriber of its channel. A
//! count that misses a node could give the lock to two of them, so `query_all_nodes` fails unless
//! every member responds. Counts that are only displayed can use partial results.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::Service;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{ResponseBody, RpcRequest, RpcResponse};
use crate::telemetry::observer::ClientQueryFn;

impl Service {
    /// Registers the handler for queries about this node's clients.
    pub fn on_client_query(&self, handler: ClientQueryFn) {
        let _ = self.leader.client_query.set(handler);
    }

    /// Queries all nodes, and fails if any of them does not respond. The local response comes
    /// first.
    pub async fn query_all_nodes(
        &self,
        query: &[Vec<u8>],
        deadline: Duration,
    ) -> Result<Vec<Vec<u8>>, ServiceError> {
        let mut responses = vec![self.leader.query_local_clients(query)];
        for result in self.query_other_nodes(query, deadline).await {
            responses.push(result?);
        }
        Ok(responses)
    }

    /// Queries the other nodes, and returns a separate result for each.
    pub async fn query_other_nodes(
        &self,
        query: &[Vec<u8>],
        deadline: Duration,
    ) -> Vec<Result<Vec<u8>, ServiceError>> {
        let status = self.replicator.status();
        let member_ids = status.members.iter().map(|member| member.id);
        let requests = member_ids.filter(|id| *id != status.node_id).map(|id| async move {
            let request = RpcRequest::ClientQuery(query.to_vec());
            match timeout(deadline, self.replicator.forward(id, None, request)).await {
                Ok(Ok(RpcResponse { body: ResponseBody::ClientQuery(response), .. })) => {
                    Ok(response)
                }
                _ => Err(ServiceError::Unknown(format!("node {id} did not report its clients"))),
            }
        });
        join_all(requests).await
    }
}
