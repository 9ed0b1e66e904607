//! Tells the leader that the client of a waiting request has closed its connection.
//!
//! A waiter that loses its connection keeps its queue position for a grace period, which must
//! outlast a failover. If its client has exited, the lock would be granted to nobody for that long.
//! The leader shortens the period in that case, but only the gateway can tell it from a request
//! that has ended for another reason. It therefore reports the closed connection before it drops
//! the request. If the report is lost, the waiter has its full grace period.

use std::time::Duration;

use oarlock_core::ids::LeaseId;
use tokio::time::timeout;

use crate::Service;
use crate::rpc::messages::RpcRequest;

/// Time limit of the report. The request stays attached meanwhile, so a grant would have its full
/// TTL.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

impl Service {
    /// Reports that the client of a queued request has closed its connection. `request_lease_id` is
    /// the first lease id in that request, which the caller must drop afterwards.
    pub async fn report_client_closed(&self, request_lease_id: LeaseId) {
        let Some(leader) = self.leadership().leader_id else { return };

        // There is no retry, because the next leader detaches all waiters by itself.
        let request = RpcRequest::ClientClosed(request_lease_id);
        if leader == self.node_id {
            let _ = self.leader.serve_as(None, &request).await;
        } else {
            let _ = timeout(REPORT_TIMEOUT, self.replicator.forward(leader, None, request)).await;
        }
    }
}
