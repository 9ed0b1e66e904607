//! Leadership transfer: on request, before a shutdown, and when the leader's disk is full or hung.

use std::time::Duration;

use oarlock_core::timing::TRANSFER_WAIT_MAX;
use oarlock_service::replicator::{ProposeError, Replicator};
use oarlock_service::rpc::messages::{NodeId, TransferResult};
use oarlock_storage::mutex::lock;
use oarlock_storage::state_machine::RaftHandle;
use openraft::async_runtime::WatchReceiver;

use super::{RaftReplicator, STOPPING, own_leader_id, send_if_changed};
use crate::clock;

/// Number of leader leases to wait for a transfer. If the target does not take over, an ordinary
/// election follows.
const TRANSFER_LEASES: u32 = 4;

impl RaftReplicator {
    /// Returns the other responsive voters, ordered by increasing replication lag.
    pub fn successors(&self) -> Vec<NodeId> {
        let responsive = acknowledged_within(&self.raft, self.leader_lease);
        let mut candidates = self.members();
        candidates.retain(|member| {
            member.voter && member.id != self.node_id && responsive.contains(&member.id)
        });

        // A member whose progress is unknown comes last.
        candidates.sort_by_key(|member| member.lag_entries.unwrap_or(u64::MAX));
        candidates.iter().map(|member| member.id).collect()
    }

    /// Returns a successor that can be elected quickly and without the vote of this node, if there is
    /// one.
    pub async fn independent_successor(&self) -> Option<NodeId> {
        // An election takes about seven commits' time, in which nothing is renewed.
        if lock(&self.stall_detector).commit_time(clock::timer_now()) > self.leader_lease / 2 {
            return None;
        }

        let successors = self.successors();
        let quorum = self.voter_ids().len() / 2 + 1;
        for &candidate in &successors {
            let Ok(contacts) = self.peers.contacts_of(candidate).await else { continue };
            let votes = successors.iter().filter(|id| **id == candidate || contacts.contains(id));
            if votes.count() >= quorum {
                return Some(candidate);
            }
        }
        None
    }

    /// Transfers leadership to `to`, or else to the voter with the least lag, and waits for the new
    /// leader. `reason` is logged.
    pub async fn transfer(
        &self,
        to: Option<NodeId>,
        reason: &str,
    ) -> Result<TransferResult, ProposeError> {
        let mut other_voters = self.voter_ids();
        other_voters.remove(&self.node_id);

        // No node serves until the target takes over, so the target must be responsive.
        let successors = self.successors();
        // A transfer to this node succeeds at once, because it is the leader already.
        let target = match to {
            Some(id) if id == self.node_id => return Ok(TransferResult::To(id)),
            Some(id) if !other_voters.contains(&id) => return Ok(TransferResult::NoSuchVoter),
            Some(id) if !successors.contains(&id) => return Ok(TransferResult::Unresponsive),
            Some(id) => id,
            None if other_voters.is_empty() => return Ok(TransferResult::NoSuchVoter),
            None if successors.is_empty() => return Ok(TransferResult::Unresponsive),
            None => successors[0],
        };

        tracing::info!(to = target, "transferring leadership: {reason}");
        self.trigger_transfer(target).await?;

        // If the target does not take over, another voter may win the election that follows.
        match self.await_other_leader().await {
            Some(leader) => Ok(TransferResult::To(leader)),
            None => Ok(TransferResult::NotInTime),
        }
    }

    /// Waits until another node is the leader. Returns `None` if a transfer should have completed
    /// by now.
    async fn await_other_leader(&self) -> Option<NodeId> {
        let mut leadership = self.leadership();
        let leader_changed =
            leadership.wait_for(|current| current.leader_id.is_some_and(|id| id != self.node_id));

        // The election syncs a vote four times in sequence.
        let step = self.leader_lease + *lock(&self.vote_sync_time);
        let wait_max = TRANSFER_WAIT_MAX.min(step * TRANSFER_LEASES);
        match tokio::time::timeout(wait_max, leader_changed).await {
            Ok(Ok(current)) => current.leader_id,
            Ok(Err(_)) | Err(_) => None,
        }
    }

    /// Starts a leadership transfer without checking that the target is responsive. This leader
    /// accepts no commands afterwards. If the target has not taken over after an election timeout,
    /// this node campaigns again.
    pub async fn trigger_transfer(&self, to: NodeId) -> Result<(), ProposeError> {
        let vote = self.raft.server_metrics().borrow_watched().vote;
        self.peers.local.record_transfer(self.node_id, vote.leader_id().term);

        // This makes `follow_leadership` stop serving.
        send_if_changed(&self.transferring, own_leader_id(&vote, self.node_id));

        let result = self.raft.trigger().transfer_leader(to).await;
        result.map_err(|_| ProposeError::NotApplied(STOPPING))
    }
}

/// Returns the nodes that acknowledged this leader within the last `age_max`.
pub(crate) fn acknowledged_within(raft: &RaftHandle, age_max: Duration) -> Vec<NodeId> {
    let metrics_watch = raft.data_metrics();
    let metrics = metrics_watch.borrow_watched();

    let mut responsive = Vec::new();
    for (id, acknowledged_at) in metrics.heartbeat.iter().flatten() {
        if let Some(acknowledged_at) = acknowledged_at
            && clock::age_of(acknowledged_at.into_inner()) <= age_max
        {
            responsive.push(*id);
        }
    }
    responsive
}
