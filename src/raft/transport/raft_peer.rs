//! The interface through which the peer listener calls Raft. Tests replace it with a fake.

use std::io;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::blocking::blocking;
use oarlock_storage::snapshot::{SnapshotFile, SnapshotReceiver, Snapshots};
use oarlock_storage::state_machine::RaftHandle;
use oarlock_storage::types::{Member, SnapshotMeta, TypeConfig, Vote};
use openraft::async_runtime::WatchReceiver;
use openraft::raft::SnapshotResponse;
use openraft::type_config::alias::SnapshotOf;

use crate::transport::hung_disk::HungDiskDetector;
use crate::transport::raft_messages::VoteRequest;
use crate::transport::wire::{Request, Response, misplaced};

/// The local Raft node, as seen by the peer listener. An error means that Raft is stopping, or that
/// the request is not a Raft RPC.
pub trait RaftPeer: Send + Sync + 'static {
    /// Handles an append, a vote or a leadership transfer. Raft receives requests in the order in
    /// which the returned futures are first polled.
    fn respond(&self, request: Request) -> BoxFuture<'static, io::Result<Response>>;
    /// Returns whether `vote` is the node's current vote in memory, without waiting for the disk.
    fn follows(&self, vote: Vote) -> BoxFuture<'static, bool>;
    /// Returns whether entries have waited for the disk for so long that it counts as hung.
    fn is_disk_hung(&self) -> bool;
    /// Creates the temporary file for an incoming snapshot. Blocks on the disk.
    fn receive(&self) -> io::Result<SnapshotReceiver>;
    /// Installs a received snapshot, provided that its rows decode to a valid state.
    fn install(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> BoxFuture<'static, io::Result<SnapshotResponse<TypeConfig>>>;
    /// Returns a node's entry in the membership.
    fn member(&self, id: NodeId) -> Option<Member>;
}

/// The implementation of [`RaftPeer`] on openraft.
pub struct LocalRaft {
    raft: RaftHandle,
    snapshots: Arc<Snapshots>,
    hung_disk: Arc<HungDiskDetector>,
}

impl LocalRaft {
    pub fn new(
        raft: RaftHandle,
        snapshots: Arc<Snapshots>,
        hung_disk: Arc<HungDiskDetector>,
    ) -> Self {
        Self { raft, snapshots, hung_disk }
    }
}

impl RaftPeer for LocalRaft {
    /// Passes a peer's Raft RPC to openraft. Fails if Raft has stopped, or for any other kind of
    /// request.
    fn respond(&self, request: Request) -> BoxFuture<'static, io::Result<Response>> {
        let raft = self.raft.clone();
        async move {
            match request {
                Request::Append(request) => {
                    let response = raft.append_entries(request.into()).await;
                    Ok(Response::Append(response.map_err(io::Error::other)?.into()))
                }
                // A vote request of a leadership transfer overrides the lease of the old leader,
                // which `vote` looks up in this node's stored vote.
                Request::Vote(request) => vote(&raft, request).await,
                Request::PreVote(request) => {
                    // A pre-vote overrides no lease, so the stored vote is not needed.
                    let own_vote = None;
                    let response = raft.pre_vote(request.into_raft(own_vote)).await;
                    Ok(Response::Vote(response.map_err(io::Error::other)?.into()))
                }
                Request::Transfer(request) => {
                    let response = raft.handle_transfer_leader(request).await;
                    Ok(Response::Transfer(response.map_err(io::Error::other)?))
                }
                _ => Err(misplaced()),
            }
        }
        .boxed()
    }

    fn follows(&self, vote: Vote) -> BoxFuture<'static, bool> {
        let raft = self.raft.clone();
        async move {
            raft.with_raft_state(move |state| *state.vote_ref() == vote).await.unwrap_or(false)
        }
        .boxed()
    }

    fn is_disk_hung(&self) -> bool {
        self.hung_disk.is_hung()
    }

    fn receive(&self) -> io::Result<SnapshotReceiver> {
        self.snapshots.receive()
    }

    /// Installs a snapshot from the leader, provided that its rows decode to a valid state.
    fn install(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> BoxFuture<'static, io::Result<SnapshotResponse<TypeConfig>>> {
        let raft = self.raft.clone();
        async move {
            // Load the file first. A failed installation stops Raft, and the bad file would fail
            // every restart as well.
            let file = snapshot.clone();
            blocking(move || file.load()).await.inspect_err(|error| {
                tracing::error!(
                    %error,
                    "rejected the snapshot from the leader; waiting for another one"
                );
            })?;

            let snapshot = SnapshotOf::<TypeConfig, SnapshotFile> { meta, snapshot };
            raft.install_full_snapshot(vote, snapshot).await.map_err(io::Error::other)
        }
        .boxed()
    }

    fn member(&self, id: NodeId) -> Option<Member> {
        let metrics_watch = self.raft.server_metrics();
        let metrics = metrics_watch.borrow_watched();
        metrics.membership_config.membership().get_node(&id).cloned()
    }
}

async fn vote(raft: &RaftHandle, request: VoteRequest) -> io::Result<Response> {
    // The request does not name the leader that started a transfer, so that is taken from the vote.
    let own_vote = raft.with_raft_state(|state| *state.vote_ref()).await;
    let request = request.into_raft(Some(own_vote.map_err(io::Error::other)?));

    let response = raft.vote(request).await.map_err(io::Error::other)?;
    Ok(Response::Vote(response.into()))
}
