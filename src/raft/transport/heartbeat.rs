//! Acknowledges heartbeats without waiting for the disk.
//!
//! openraft responds to a heartbeat only after all earlier entries are synced, and the leader waits
//! for only one heartbeat interval. With slow syncs no heartbeat would be acknowledged in time, and
//! a leader that commits steadily would lose its lease. A heartbeat promises nothing about the
//! disk: it confirms that the follower has not voted for a later leader. So the follower responds
//! as soon as its Raft state shows that.
//!
//! A follower whose disk has stopped altogether gets no such shortcut. The leader then sees it as
//! unresponsive, and does not count on it for a membership change or a leadership transfer.

use std::io;
use std::sync::Mutex;
use std::time::Duration;

use oarlock_storage::mutex::lock;
use oarlock_storage::types::{LogId, TypeConfig};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use tokio::time::{Instant, sleep};

use crate::clock;
use crate::transport::admission::Admission;
use crate::transport::raft_peer::RaftPeer;
use crate::transport::wire::{Request, Response};

/// Time that a heartbeat waits for openraft's own response. A healthy disk needs less.
const SYNC_WAIT: Duration = Duration::from_millis(10);

/// A disk counts as hung if no sync completes for this long.
const HUNG_AFTER: Duration = Duration::from_secs(10);

/// The last synced entry of this node at the time when heartbeats began to wait for the disk.
#[derive(Default)]
pub(super) struct SyncProgress(Mutex<Option<(Option<LogId>, Instant)>>);

impl SyncProgress {
    fn is_hung(&self, synced: Option<LogId>) -> bool {
        let now = clock::timer_now();
        let mut waiting = lock(&self.0);
        waiting.take_if(|(before, _)| *before != synced);
        let (_, since) = waiting.get_or_insert((synced, now));
        now - *since >= HUNG_AFTER
    }
}

/// Passes a heartbeat to Raft and returns the response.
pub(super) async fn respond(
    progress: &SyncProgress,
    admission: &Admission,
    raft: &dyn RaftPeer,
    heartbeat: AppendEntriesRequest<TypeConfig>,
) -> io::Result<Response> {
    let vote = heartbeat.vote;
    let is_following = async {
        sleep(SYNC_WAIT).await;
        let synced = admission.hello_state().and_then(|state| state.last);
        !progress.is_hung(synced) && raft.follows(vote).await
    };
    tokio::select! {
        biased;
        response = raft.respond(Request::Append(heartbeat)) => {
            *lock(&progress.0) = None;
            response
        }
        true = is_following => Ok(Response::Append(AppendEntriesResponse::Success)),
    }
}
