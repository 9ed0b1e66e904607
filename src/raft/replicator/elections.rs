//! Starts an election as soon as the lease of a lost leader expires.
//!
//! ```text
//!  last message of the leader ── leader lease ──┬─ step ─┬─ step ─┬─ step ─┬─ …
//!                                     lease ends    node 3   node 2   node 3
//! ```
//!
//! openraft adds a random election timeout to the lease, so that two followers rarely campaign at
//! the same time. This module avoids that wait by giving each follower fixed time slots. A slot
//! starts only a pre-vote, which a voter rejects while its own view of the lease is valid or if its
//! log is longer. A follower that cannot win therefore costs one step and disturbs no leader. If
//! all slots fail, openraft's timer takes over.

use std::time::Duration;

use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::mutex::lock;
use oarlock_storage::types::TypeConfig;
use openraft::RaftState;
use openraft::type_config::alias::InstantOf;
use openraft::vote::RaftLeaderId;
use tokio::time::sleep;

use super::RaftReplicator;
use crate::clock;

/// Number of election slots per heartbeat interval. The default step of 25 ms is enough for an
/// election within a region. With higher latency two followers campaign concurrently, and the
/// higher id wins.
const STEPS_PER_HEARTBEAT: u32 = 4;

/// Number of slots per follower. Together they last longer than one heartbeat interval, which is
/// how far the lease ends of two followers may differ.
const ROUNDS: u32 = 3;

/// A voting follower's last contact with its leader, and its rank among the candidates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FollowerState {
    contact_at: InstantOf<TypeConfig>,
    rank: ElectionRank,
}

impl FollowerState {
    /// Returns `None` unless `node_id` is a voter that follows an elected leader.
    fn read(node_id: NodeId, state: &RaftState<TypeConfig>) -> Option<Self> {
        // An uncommitted vote names a candidate, and not a leader.
        let vote = state.vote_ref();
        if !vote.is_committed() {
            return None;
        }

        let voters = state.membership_state.effective().voter_ids();
        let rank = ElectionRank::of(node_id, *vote.leader_id().node_id(), voters)?;
        Some(Self { contact_at: state.vote_last_modified()?, rank })
    }
}

/// A follower's place in the order in which the voting followers campaign.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ElectionRank {
    /// Number of followers that campaign before this one.
    position: u32,
    follower_count: u32,
}

impl ElectionRank {
    /// Ranks higher ids first. They win a tie, so a later slot cannot displace a candidate. Returns
    /// `None` for the leader and for learners.
    fn of(node_id: NodeId, leader: NodeId, voters: impl Iterator<Item = NodeId>) -> Option<Self> {
        let followers: Vec<NodeId> = voters.filter(|id| *id != leader).collect();
        if !followers.contains(&node_id) {
            return None;
        }

        let position = followers.iter().filter(|id| **id > node_id).count();
        Some(Self {
            position: position.try_into().ok()?,
            follower_count: followers.len().try_into().ok()?,
        })
    }

    /// Returns this node's slots, in steps after the end of the leader lease.
    fn slots(self) -> impl Iterator<Item = u32> {
        (0..ROUNDS).map(move |round| round * self.follower_count + self.position + 1)
    }
}

/// The reasons for which this node currently starts no election.
#[derive(Default)]
pub(super) struct ElectionBlocks {
    /// An election is waiting for slow disks; see `slow_votes`.
    pub(super) is_waiting_for_disks: bool,
    /// This node could not commit as leader, and lets another node win; see `commit_stall`.
    pub(super) is_stepping_down: bool,
}

impl ElectionBlocks {
    fn may_campaign(&self) -> bool {
        !self.is_waiting_for_disks && !self.is_stepping_down
    }
}

impl RaftReplicator {
    /// Changes the reasons not to campaign, and switches openraft's election timer accordingly.
    pub(super) fn update_election_blocks(&self, update: impl FnOnce(&mut ElectionBlocks)) {
        let mut blocks = lock(&self.election_blocks);
        update(&mut blocks);
        self.raft.runtime_config().elect(blocks.may_campaign());
    }

    /// Triggers a pre-vote in each of this node's slots while the leader is unresponsive. Never
    /// returns.
    ///
    /// A slot is a fixed time after the last contact with the leader. Each follower has different
    /// slots, by its rank, so that they do not campaign at once.
    pub(super) async fn campaign_after_leader_loss(&self) {
        loop {
            let Some((follower_state, slot)) = self.next_slot().await else {
                // The first slot under a new leader is at least one leader lease away.
                sleep(self.leader_lease / 2).await;
                continue;
            };
            sleep(slot.saturating_sub(clock::age_of(follower_state.contact_at))).await;

            // The slot is void if a leader has been in contact meanwhile, or the rank has changed.
            if self.follower_state().await != Some(follower_state) {
                continue;
            }

            // If this task wakes late, the process was paused, and the leader's messages may be
            // waiting in the socket buffers. `may_campaign` is false while an election waits for
            // slow disks, and after this node has stepped down because it could not commit.
            let silence = clock::age_of(follower_state.contact_at);
            let is_on_time = silence < slot + self.heartbeat_interval;
            if is_on_time && lock(&self.election_blocks).may_campaign() {
                // A pre-vote keeps a node that cannot win from raising the term. The call fails
                // only if the node is stopping.
                let with_pre_vote = true;
                let _ = self.raft.trigger().elect(with_pre_vote).await;
            }
        }
    }

    /// Returns this node's next slot, as the time since the last contact with the leader. Returns
    /// `None` if this node is no voting follower, or if all its slots have passed.
    async fn next_slot(&self) -> Option<(FollowerState, Duration)> {
        let follower_state = self.follower_state().await?;
        let silence = clock::age_of(follower_state.contact_at);

        let step = self.heartbeat_interval / STEPS_PER_HEARTBEAT;
        let mut slots = follower_state.rank.slots().map(|steps| self.leader_lease + step * steps);
        let next_slot = slots.find(|slot| *slot > silence)?;
        Some((follower_state, next_slot))
    }

    /// Returns `None` unless this node is a voter that follows an elected leader.
    async fn follower_state(&self) -> Option<FollowerState> {
        let node_id = self.node_id;
        let state = self.raft.with_raft_state(move |state| FollowerState::read(node_id, state));
        // This fails only if the node is stopping.
        state.await.ok().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_voting_followers_get_election_slots() {
        let slots = |node_id| {
            let rank = ElectionRank::of(node_id, 2, [1, 2, 7].into_iter());
            rank.map(|rank| rank.slots().collect::<Vec<_>>())
        };
        assert_eq!(slots(7), Some(vec![1, 3, 5]));
        assert_eq!(slots(1), Some(vec![2, 4, 6]));
        assert_eq!((slots(2), slots(9)), (None, None));
    }
}
