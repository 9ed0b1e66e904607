//! Transfers leadership: on request, before a shutdown, and when the disk is full.

use std::time::Duration;

use oarlock_service::call::{NodeId, Transfer};
use oarlock_service::replicator::{Leadership, ProposeError, Replicator};
use oarlock_storage::mutex::lock;
use oarlock_storage::state_machine::RaftHandle;
use openraft::async_runtime::WatchReceiver;

use super::{RaftReplicator, STOPPING, leads_by};
use crate::clock;

/// Leader leases to wait for a transfer. If the target does not take over, the others elect a
/// leader after one.
const TRANSFER_TIMEOUTS: u32 = 4;

/// Longest wait for a transfer, however long elections take: the call has to end by its deadline.
const TRANSFER_WAIT_MAX: Duration = Duration::from_secs(8);

impl RaftReplicator {
    /// The other voters that are alive, the one that is closest behind first.
    pub fn successors(&self) -> Vec<NodeId> {
        let responsive = acknowledged_within(&self.raft, self.leader_lease);
        let mut others = self.members();
        others.retain(|it| it.voter && it.id != self.node_id && responsive.contains(&it.id));
        others.sort_by_key(|it| it.lag_entries.unwrap_or(u64::MAX));
        others.iter().map(|it| it.id).collect()
    }

    /// Transfers leadership to that node, or else to the voter that is closest behind. `why` is for the
    /// log.
    pub async fn transfer(&self, to: Option<NodeId>, why: &str) -> Result<Transfer, ProposeError> {
        let members = self.members();
        let is_other_voter =
            |id| members.iter().any(|m| m.voter && m.id == id && id != self.node_id);
        // No node serves until the target takes over, so leadership is offered only to a live one.
        let successors = self.successors();
        let target = match to {
            Some(id) if id == self.node_id => return Ok(Transfer::To(id)),
            Some(id) if !is_other_voter(id) => return Ok(Transfer::NoSuchVoter),
            None if !members.iter().any(|m| is_other_voter(m.id)) => {
                return Ok(Transfer::NoSuchVoter);
            }
            Some(id) => successors.contains(&id).then_some(id),
            None => successors.first().copied(),
        };
        let Some(target) = target else { return Ok(Transfer::Unresponsive) };
        tracing::info!(to = target, "this node hands leadership over: {why}");
        self.offer(target).await?;
        let mut leadership = self.leadership();
        let elsewhere = |now: &Leadership| now.leader_id.filter(|id| *id != self.node_id);
        let gone = leadership.wait_for(|now| elsewhere(now).is_some());
        // The election syncs a vote four times in sequence.
        let step = self.leader_lease + *lock(&self.vote_sync_time);
        let patience = TRANSFER_WAIT_MAX.min(step * TRANSFER_TIMEOUTS);
        let known = tokio::time::timeout(patience, gone).await;
        let leader = known.ok().and_then(Result::ok).and_then(|now| elsewhere(&now));
        Ok(leader.map_or(Transfer::NotInTime, Transfer::To))
    }

    /// Asks another node to take over this leadership, without a check that it is alive. From then
    /// on this leader accepts no more commands: openraft cannot cancel a transfer.
    pub async fn offer(&self, to: NodeId) -> Result<(), ProposeError> {
        let vote = self.raft.server_metrics().borrow_watched().vote;
        let leads = leads_by(&vote, self.node_id);
        self.peers.local.offers(self.node_id, vote.leader_id().term);
        self.offered.send_if_modified(|offered| std::mem::replace(offered, leads) != leads);
        let asked = self.raft.trigger().transfer_leader(to).await;
        asked.map_err(|_| ProposeError::NotDone(STOPPING))
    }

    /// Repeats the offer of leadership, to a node that is alive by then. If the first target was
    /// lost right after the offer, this leader would reject all commands. The others would not
    /// replace it as long as replication to a returning node renews its lease.
    pub(super) async fn offer_for_ever(&self) {
        for round in 0.. {
            tokio::time::sleep(self.leader_lease).await;
            let mut others = self.members();
            others.retain(|it| it.voter && it.id != self.node_id);
            // If no node responded lately, try one after the other.
            let in_turn = others.get(round % others.len().max(1)).map(|it| it.id);
            if let Some(next) = self.successors().first().copied().or(in_turn) {
                // The offer fails only if this node is stopping.
                let _ = self.offer(next).await;
            }
        }
    }
}

/// Returns the nodes that acknowledged this leader within that time.
pub(crate) fn acknowledged_within(raft: &RaftHandle, within: Duration) -> Vec<NodeId> {
    let watched = raft.data_metrics();
    let data = watched.borrow_watched();
    let heartbeat = data.heartbeat.iter().flatten();
    let lately = heartbeat.filter(|(_, acked)| {
        acked.as_ref().is_some_and(|at| clock::age_of(at.into_inner()) <= within)
    });
    lately.map(|(id, _)| *id).collect()
}
