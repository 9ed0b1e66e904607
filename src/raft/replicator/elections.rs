//! Stands for election as soon as the lease of a lost leader has ended.
//!
//! ```text
//!  last message of the leader ── leader lease ──┬─ step ─┬─ step ─┬─ step ─┬─ …
//!                                     lease ends    node 3   node 2   node 3
//! ```
//! openraft waits for a random election timeout after the lease, so that two followers seldom stand at once. Turns do the
//! same without the wait. A turn is only a pre-vote, which voters refuse while their own lease lasts or if their log is
//! longer. So a follower that cannot win costs one step, and disturbs no leader. If all turns fail, openraft's timer goes on.

use std::sync::atomic::Ordering;
use std::time::Duration;

use oarlock_service::call::NodeId;
use oarlock_storage::types::TypeConfig;
use openraft::RaftState;
use openraft::type_config::alias::InstantOf;
use openraft::vote::RaftLeaderId;
use tokio::time::sleep;

use super::RaftReplicator;
use crate::clock;

/// Turns in one heartbeat. A step of 25 ms is long enough for an election within a region. With longer ways two followers
/// stand at once, and the higher id wins.
const STEPS_PER_HEARTBEAT: u32 = 4;

/// Turns of each follower. Together they outlast one heartbeat, by which the leases of two followers may differ.
const ROUNDS: u32 = 3;

/// A voter that follows a leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Following {
    contact_at: InstantOf<TypeConfig>,
    order: Order,
}

/// The place of a node among the voters that may succeed a leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Order {
    ahead: u32,
    all: u32,
}

impl Order {
    /// Higher ids come first, because they win a tie: a later turn then cannot displace a candidate. `None` if the node is
    /// the leader or has no vote.
    fn of(node_id: NodeId, leader: NodeId, voters: impl Iterator<Item = NodeId>) -> Option<Self> {
        let followers: Vec<NodeId> = voters.filter(|id| *id != leader).collect();
        let ahead = followers.iter().filter(|id| **id > node_id).count().try_into().ok()?;
        let all = followers.len().try_into().ok()?;
        followers.contains(&node_id).then_some(Self { ahead, all })
    }

    /// The turns of this node, in steps after the end of the lease.
    fn turns(self) -> impl Iterator<Item = u32> {
        (0..ROUNDS).map(move |round| round * self.all + self.ahead + 1)
    }
}

impl RaftReplicator {
    /// Never returns.
    pub(super) async fn stand_in_turn(&self) {
        loop {
            let Some((following, turn)) = self.next_turn().await else {
                // The first turn after a new leader is a whole lease away.
                sleep(self.leader_lease / 2).await;
                continue;
            };
            let silence = || clock::age_of(following.contact_at);
            sleep(turn.saturating_sub(silence())).await;
            // A node that wakes late was paused itself, and messages of the leader may wait in its sockets.
            if self.following().await == Some(following)
                && silence() < turn + self.heartbeat_interval
                && !self.peers.local.are_elections_paused.load(Ordering::Relaxed)
            {
                // This fails only if the node is stopping.
                let _ = self.raft.trigger().elect(true).await;
            }
        }
    }

    /// Returns for how long the leader has to be silent until the next turn of this node.
    async fn next_turn(&self) -> Option<(Following, Duration)> {
        let following = self.following().await?;
        let silence = clock::age_of(following.contact_at);
        let step = self.heartbeat_interval / STEPS_PER_HEARTBEAT;
        let mut turns = following.order.turns().map(|steps| self.leader_lease + step * steps);
        Some((following, turns.find(|turn| *turn > silence)?))
    }

    /// `None` also once this node has voted for a candidate, or is one.
    async fn following(&self) -> Option<Following> {
        let node_id = self.node_id;
        let look = move |state: &RaftState<TypeConfig>| {
            let vote = Some(state.vote_ref()).filter(|vote| vote.is_committed())?;
            let voters = state.membership_state.effective().voter_ids();
            let order = Order::of(node_id, *vote.leader_id().node_id(), voters)?;
            Some(Following { contact_at: state.vote_last_modified()?, order })
        };
        self.raft.with_raft_state(look).await.ok().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn followers_take_turns_and_the_leader_and_learners_have_none() {
        let turns = |node_id| {
            let order = Order::of(node_id, 2, [1, 2, 7].into_iter());
            order.map(|order| order.turns().collect::<Vec<_>>())
        };
        assert_eq!(turns(7), Some(vec![1, 3, 5]));
        assert_eq!(turns(1), Some(vec![2, 4, 6]));
        assert_eq!((turns(2), turns(9)), (None, None));
    }
}
