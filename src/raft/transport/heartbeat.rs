//! Acknowledges heartbeats without waiting for the disk.
//!
//! openraft responds to no heartbeat while it installs a snapshot, or while an earlier command waits
//! for a sync. A leader whose quorum needs this follower would lose its lease meanwhile, and abort
//! the transfer of the snapshot. A heartbeat promises nothing about the disk: it confirms that the
//! follower has not voted for a later leader. So the follower responds as soon as its Raft state
//! shows that.
//!
//! A follower whose log has stopped altogether acknowledges no heartbeat. The leader then sees it as
//! unresponsive, and does not count on it for a membership change or a leadership transfer.

use std::io;
use std::time::Duration;

use tokio::time::sleep;

use crate::transport::raft_messages::{AppendRequest, AppendResponse};
use crate::transport::raft_peer::RaftPeer;
use crate::transport::wire::{Request, Response};

/// Time that a heartbeat waits for openraft's own response. A healthy disk needs less.
const SYNC_WAIT: Duration = Duration::from_millis(10);

/// Passes a heartbeat to Raft and returns the response. Raft receives it even if the disk is hung,
/// so that this node does not campaign.
pub(super) async fn respond(raft: &dyn RaftPeer, heartbeat: AppendRequest) -> io::Result<Response> {
    // If openraft is slow to respond, a matching vote in memory is enough for an acknowledgement.
    let vote = heartbeat.vote;
    let is_following = async {
        sleep(SYNC_WAIT).await;
        raft.follows(vote).await
    };
    let response = tokio::select! {
        biased;
        response = raft.respond(Request::Append(heartbeat)) => response?,
        true = is_following => Response::Append(AppendResponse::Success),
    };

    // The leader must not count on a follower whose log has stopped.
    if raft.is_disk_hung() {
        return Err(io::Error::other("the disk of this node has stopped completing syncs"));
    }
    Ok(response)
}
