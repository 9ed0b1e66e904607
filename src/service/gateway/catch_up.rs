//! Brings this node's state up to date before a request is rejected for something that the node
//! does not know.
//!
//! A follower applies an entry some time after the leader has acknowledged it. A client can
//! therefore present a new access token, or release a new lease, before the follower has it. The
//! follower then asks the leader for its log position, and waits until it has applied that entry.
//!
//! Any client can cause this by sending an invalid token, so requests share the work:
//!
//! ```text
//!  requests   a       b  c   d             e
//!  rounds     [ for a ] pause [ for b, c, d ] pause [ for e ]
//! ```
//!
//! A request never joins a round that has already started, because the position of that round may
//! precede the write that the request depends on.

use std::sync::{Mutex, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::Service;
use crate::access::break_glass;
use crate::replicator::Replicator;
use crate::rpc::messages::{ResponseBody, RpcRequest};

/// Time limit of a catch-up. It covers a typical failover, and is shorter than the 2 s timeout of
/// common Redis clients.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Pause after each round, which limits a node to 100 requests per second at the leader.
const ROUND_PAUSE: Duration = Duration::from_millis(10);
/// Backoff after the leader could not be reached.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);
const APPLY_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The catch-up rounds of a node. At most one runs, and one more waits for its turn.
#[derive(Debug, Default)]
pub(crate) struct CatchUpRounds {
    /// Becomes true when the round that has not started yet succeeds, and closes if it fails.
    next: Mutex<Option<watch::Receiver<bool>>>,
    running: tokio::sync::Mutex<()>,
}

impl<R: Replicator> Service<R> {
    /// Waits until this node has applied every write that was acknowledged before the call. Returns
    /// false if that takes longer than [`CATCH_UP_TIMEOUT`].
    pub(crate) async fn catch_up(&self) -> bool {
        let mut round = {
            let mut next = self.catch_ups.next.lock().unwrap_or_else(PoisonError::into_inner);
            next.get_or_insert_with(|| spawn_round(Weak::clone(&self.this))).clone()
        };
        let has_succeeded = async { round.wait_for(|has_succeeded| *has_succeeded).await.is_ok() };
        timeout(CATCH_UP_TIMEOUT, has_succeeded).await.unwrap_or(false)
    }

    async fn apply_up_to_leader(&self) {
        let position = loop {
            match self.leader_position().await {
                Some(position) => break position,
                None => sleep(RETRY_BACKOFF).await,
            }
        };
        while self.replicator.status().applied_index < position {
            sleep(APPLY_POLL_INTERVAL).await;
        }
        self.access.credentials.detect_snapshot();
    }

    /// Requests the leader's log position. No client has authenticated yet, so the node sends the
    /// request under the one credential id that the leader accepts on the word of a member.
    async fn leader_position(&self) -> Option<u64> {
        let leadership = self.leadership();
        let reply = if leadership.serving_here {
            self.leader.serve_as(Some(break_glass::ID), &RpcRequest::Position).await.ok()?
        } else {
            let leader = leadership.leader_id.filter(|leader| *leader != self.node_id)?;
            let credential_id = Some(break_glass::ID.to_owned());
            let request = self.replicator.forward(leader, credential_id, RpcRequest::Position);
            // A hung leader may keep the connection open, so the request is abandoned when a new
            // leader appears.
            let mut changes = self.leadership.clone();
            tokio::select! {
                biased;
                reply = request => reply.ok()?,
                _ = changes.wait_for(|now| now.leader_id.is_some_and(|id| id != leader)) => {
                    return None;
                }
            }
        };
        let ResponseBody::Position(position) = reply.body else { return None };
        Some(position)
    }
}

/// Runs a round in a dedicated task, so that a client that disconnects or stops reading does not
/// hold up the other requests of the round.
fn spawn_round<R: Replicator>(service: Weak<Service<R>>) -> watch::Receiver<bool> {
    let (succeeded, round) = watch::channel(false);
    tokio::spawn(async move {
        let Some(service) = service.upgrade() else { return };
        let _running_guard = service.catch_ups.running.lock().await;
        service.catch_ups.next.lock().unwrap_or_else(PoisonError::into_inner).take();
        if timeout(CATCH_UP_TIMEOUT, service.apply_up_to_leader()).await.is_ok() {
            succeeded.send_replace(true);
        }
        sleep(ROUND_PAUSE).await;
    });
    round
}
