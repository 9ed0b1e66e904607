//! The phases in which the service of a stopping node rejects more and more requests.
//!
//! oarlock's clients retry a rejected request at another node. A client with only one address, such
//! as a Redis client behind a load balancer, reports it as a failure, and may never release its
//! lock. Raft runs until the last client connection has closed, so the node first continues to
//! serve every request that completes quickly.

use crate::rpc::messages::RpcRequest;
use crate::rpc::request_info::RequestInfo;

/// How far the shutdown of a node has progressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ShutdownPhase {
    Serving,
    /// The node is not ready, and ends streams and waits in queues so that their clients can resume
    /// them at another node. It serves all other requests.
    LameDuck,
    /// The node rejects all requests. Those that the leader has received complete.
    Draining,
}

impl ShutdownPhase {
    pub(crate) fn is_stopping(self) -> bool {
        self != Self::Serving
    }

    /// Whether this request fails with `ServiceError::ShuttingDown`.
    pub(crate) fn rejects(self, request: &RpcRequest) -> bool {
        match self {
            Self::Serving => false,
            Self::LameDuck => RequestInfo::of(request).wait().is_some(),
            Self::Draining => true,
        }
    }
}
