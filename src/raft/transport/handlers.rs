//! The components of a node that respond to the requests of its peers.

use std::io;
use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::messages::{JoinRequest, NodeId, RpcRequest, RpcResponse};
use oarlock_storage::identity::Identity;
use oarlock_storage::types::Member;

use crate::transport::local_node::STARTING;
use crate::transport::raft_peer::RaftPeer;
use crate::transport::wire::{Beacon, JoinReply};

type CallHandler = Box<
    dyn Fn(Option<String>, RpcRequest) -> BoxFuture<'static, Result<RpcResponse, ServiceError>>
        + Send
        + Sync,
>;
type JoinHandler = Box<dyn Fn(JoinRequest) -> BoxFuture<'static, JoinReply> + Send + Sync>;
type BootstrapHandler =
    Box<dyn Fn(Identity) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// The handlers for peer requests. The listener starts before Raft and the service exist, so each
/// handler is set later, when its component is ready.
#[derive(Default)]
pub struct Handlers {
    /// Handles Raft RPCs and incoming snapshots.
    pub raft: OnceLock<Arc<dyn RaftPeer>>,
    /// Handles forwarded client requests. The future is dropped if the caller cancels or
    /// disconnects.
    pub call: OnceLock<CallHandler>,
    /// Counts a forwarded request that was rejected as late.
    pub late_request: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// Receives beacons. Must not block.
    pub beacon: OnceLock<Box<dyn Fn(Beacon) + Send + Sync>>,
    /// Returns the members to which this node can connect.
    pub contacts: OnceLock<Box<dyn Fn() -> Vec<NodeId> + Send + Sync>>,
    /// Forwards a join request to the leader.
    pub join: OnceLock<JoinHandler>,
    /// Accepts or rejects an identity that is offered during bootstrap.
    pub bootstrap: OnceLock<BootstrapHandler>,
}

impl Handlers {
    pub(super) fn raft(&self) -> io::Result<&Arc<dyn RaftPeer>> {
        self.raft.get().ok_or_else(|| io::Error::other(STARTING))
    }

    /// Returns a node's entry in the membership, which is unknown until Raft runs.
    pub(super) fn member(&self, id: NodeId) -> Option<Member> {
        self.raft.get()?.member(id)
    }
}
