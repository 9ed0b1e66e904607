//! Questions about the clients of all nodes.
//!
//! Some clients of Redis take a lock by being the only one who follows its channel. An answer that leaves out a node would
//! give the lock to two of them, so there is none unless every member answers. A count for display may do without some.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::Service;
use crate::replicator::Replicator;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{ResponseBody, RpcRequest, RpcResponse};
use crate::telemetry::observer::ClientQueryFn;

impl<R: Replicator> Service<R> {
    /// Sets what answers for this node.
    pub fn on_client_query(&self, handler: ClientQueryFn) {
        let _ = self.leader.client_query.set(handler);
    }

    /// Asks all nodes. The answer of this one comes first.
    pub async fn query_all_nodes(
        &self,
        query: &[Vec<u8>],
        deadline: Duration,
    ) -> Result<Vec<Vec<u8>>, ServiceError> {
        let own = Ok(self.leader.query_local_clients(query));
        std::iter::once(own).chain(self.query_other_nodes(query, deadline).await).collect()
    }

    /// Asks the other nodes. Each of them may fail to answer in time.
    pub async fn query_other_nodes(
        &self,
        query: &[Vec<u8>],
        deadline: Duration,
    ) -> Vec<Result<Vec<u8>, ServiceError>> {
        let status = self.replicator.status();
        let others = status.members.iter().map(|member| member.id);
        let responses = others.filter(|id| *id != status.node_id).map(|id| async move {
            let call = RpcRequest::ClientQuery(query.to_vec());
            match timeout(deadline, self.replicator.forward(id, None, call)).await {
                Ok(Ok(RpcResponse { body: ResponseBody::ClientQuery(response), .. })) => {
                    Ok(response)
                }
                _ => {
                    Err(ServiceError::Unknown(format!("node {id} says nothing about its clients")))
                }
            }
        });
        join_all(responses).await
    }
}
