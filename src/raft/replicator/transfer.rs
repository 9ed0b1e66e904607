//! Leadership transfer: on request, before a shutdown, and when the leader's disk is full.

use std::time::Duration;

use oarlock_service::replicator::{Leadership, ProposeError, Replicator};
use oarlock_service::rpc::messages::{NodeId, TransferResult};
use oarlock_storage::mutex::lock;
use oarlock_storage::state_machine::RaftHandle;
use openraft::async_runtime::WatchReceiver;

use super::{RaftReplicator, STOPPING, own_leader_id};
use crate::clock;

/// Number of leader leases to wait for a transfer. If the target does not take over, an ordinary
/// election follows.
const TRANSFER_LEASES: u32 = 4;

/// Upper bound of that wait, so that the request completes within its deadline.
const TRANSFER_WAIT_MAX: Duration = Duration::from_secs(8);

impl RaftReplicator {
    /// Returns the other responsive voters, ordered by increasing replication lag.
    pub fn successors(&self) -> Vec<NodeId> {
        let responsive = acknowledged_within(&self.raft, self.leader_lease);
        let mut others = self.members();
        others.retain(|it| it.voter && it.id != self.node_id && responsive.contains(&it.id));
        others.sort_by_key(|it| it.lag_entries.unwrap_or(u64::MAX));
        others.iter().map(|it| it.id).collect()
    }

    /// Transfers leadership to `to`, or else to the voter with the least lag, and waits for the new
    /// leader. `why` is logged.
    pub async fn transfer(
        &self,
        to: Option<NodeId>,
        why: &str,
    ) -> Result<TransferResult, ProposeError> {
        let members = self.members();
        let is_other_voter =
            |id| members.iter().any(|m| m.voter && m.id == id && id != self.node_id);
        // No node serves until the target takes over, so the target must be responsive.
        let successors = self.successors();
        let target = match to {
            Some(id) if id == self.node_id => return Ok(TransferResult::To(id)),
            Some(id) if !is_other_voter(id) => return Ok(TransferResult::NoSuchVoter),
            None if !members.iter().any(|m| is_other_voter(m.id)) => {
                return Ok(TransferResult::NoSuchVoter);
            }
            Some(id) => successors.contains(&id).then_some(id),
            None => successors.first().copied(),
        };
        let Some(target) = target else { return Ok(TransferResult::Unresponsive) };
        tracing::info!(to = target, "transferring leadership: {why}");
        self.trigger_transfer(target).await?;
        let mut leadership = self.leadership();
        let elsewhere = |now: &Leadership| now.leader_id.filter(|id| *id != self.node_id);
        let gone = leadership.wait_for(|now| elsewhere(now).is_some());
        // The election syncs a vote four times in sequence.
        let step = self.leader_lease + *lock(&self.vote_sync_time);
        let wait_max = TRANSFER_WAIT_MAX.min(step * TRANSFER_LEASES);
        let known = tokio::time::timeout(wait_max, gone).await;
        let leader = known.ok().and_then(Result::ok).and_then(|now| elsewhere(&now));
        Ok(leader.map_or(TransferResult::NotInTime, TransferResult::To))
    }

    /// Starts a leadership transfer without checking that the target is responsive. This leader
    /// accepts no commands afterwards. If the target has not taken over after an election timeout,
    /// this node campaigns again.
    pub async fn trigger_transfer(&self, to: NodeId) -> Result<(), ProposeError> {
        let vote = self.raft.server_metrics().borrow_watched().vote;
        let leads = own_leader_id(&vote, self.node_id);
        self.peers.local.record_transfer(self.node_id, vote.leader_id().term);
        self.transferring
            .send_if_modified(|transferring| std::mem::replace(transferring, leads) != leads);
        let triggered = self.raft.trigger().transfer_leader(to).await;
        triggered.map_err(|_| ProposeError::NotDone(STOPPING))
    }
}

/// Returns the nodes that acknowledged this leader within the given time.
pub(crate) fn acknowledged_within(raft: &RaftHandle, within: Duration) -> Vec<NodeId> {
    let watched = raft.data_metrics();
    let data = watched.borrow_watched();
    let heartbeat = data.heartbeat.iter().flatten();
    let lately = heartbeat.filter(|(_, acked)| {
        acked.as_ref().is_some_and(|at| clock::age_of(at.into_inner()) <= within)
    });
    lately.map(|(id, _)| *id).collect()
}
