//! Membership changes, one at a time.
//!
//! A change of voters uses joint consensus and takes two entries. After the first, commits need a
//! quorum of both the old and the new voters. The second drops the old set. If the leader fails or
//! the request is cancelled between the two, the current leader completes the change.

use std::collections::BTreeSet;

use oarlock_core::timing::PROMOTION_WAIT_MAX;
use oarlock_service::replicator::{MemberChange, MemberStatus, ProposeError};
use oarlock_service::rpc::messages::{KnownMember, MembershipError, NodeId, TransferResult};
use oarlock_storage::types::{Member, StoredMembership, TypeConfig, index_of};
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::metrics::RaftDataMetrics;
use tokio::time::{Instant, timeout};

use super::transfer::acknowledged_within;
use super::{RaftReplicator, STOPPING};
use crate::clock;
use crate::convert::to_raft_member;

/// With fewer voters, a single failure stops the cluster.
const VOTERS_MIN: usize = 3;

/// Number of leader leases after which the leader treats a joint configuration as abandoned and
/// completes it.
const JOINT_CONFIG_LEASES: u32 = 2;

/// Result of a membership change. The inner error is a rejection by the safety checks.
type ChangeResult = Result<Result<(), MembershipError>, ProposeError>;

type WriteError = RaftError<TypeConfig, ClientWriteError<TypeConfig>>;

impl RaftReplicator {
    /// Returns the voters and learners, ordered by id.
    pub(super) fn members(&self) -> Vec<MemberStatus> {
        let server_watch = self.raft.server_metrics();
        let data_watch = self.raft.data_metrics();
        let server_metrics = server_watch.borrow_watched();
        let data_metrics = data_watch.borrow_watched();

        let membership = &server_metrics.membership_config;
        let voters: Vec<NodeId> = membership.voter_ids().collect();
        let mut members: Vec<_> = membership
            .nodes()
            .map(|(&id, member)| MemberStatus {
                id,
                api_address: member.api_address.clone(),
                peer_address: member.peer_address.clone(),
                voter: voters.contains(&id),
                instance_id: member.instance_id,
                lag_entries: self.lag_entries(&data_metrics, id),
            })
            .collect();

        members.sort_by_key(|member| member.id);
        members
    }

    pub(super) fn voter_ids(&self) -> BTreeSet<NodeId> {
        self.members().iter().filter(|member| member.voter).map(|member| member.id).collect()
    }

    /// Returns the number of entries that a member is missing, if that is known.
    fn lag_entries(&self, metrics: &RaftDataMetrics<TypeConfig>, id: NodeId) -> Option<u64> {
        let is_leader = metrics.replication.is_some();
        if is_leader && id == self.node_id {
            return Some(0);
        }

        let matched_index = matched_index(metrics, id)?;
        Some(index_of(metrics.last_log).saturating_sub(matched_index))
    }

    /// Performs a membership change, unless it would endanger the quorum.
    ///
    /// A change may be retried after a lost response, so it succeeds if it is already in effect.
    pub(super) async fn change(&self, change: MemberChange) -> ChangeResult {
        // A joint configuration means that the previous change has not completed.
        let Some(membership) = self.settled_membership() else {
            return Ok(Err(MembershipError::Busy));
        };

        match change {
            MemberChange::Add(member) => {
                let nodes = [(member.node_id, to_raft_member(member))];
                self.write(ChangeMembers::AddNodes(nodes.into())).await
            }
            MemberChange::Move(member) => self.change_address(&membership, member).await,
            MemberChange::Promote(id) => self.promote(&membership, id).await,
            MemberChange::Remove { node_id, force } => {
                self.remove(&membership, node_id, force).await
            }
            MemberChange::Replace { old, new } => self.replace(&membership, old, new).await,
        }
    }

    /// Stores the new addresses of a member.
    async fn change_address(
        &self,
        membership: &StoredMembership,
        member: KnownMember,
    ) -> ChangeResult {
        // Another data directory must not take the member's place by changing its address.
        let is_same_instance = membership
            .nodes()
            .any(|(id, stored)| *id == member.node_id && stored.instance_id == member.instance_id);
        if !is_same_instance {
            return Ok(Err(MembershipError::NoSuchMember(member.node_id)));
        }

        // openraft warns against this change because a different node could respond at the new
        // address. This transport verifies the node id and instance id on every connection.
        let nodes = [(member.node_id, to_raft_member(member))];
        self.write(ChangeMembers::SetNodes(nodes.into())).await
    }

    /// Makes a learner a voter.
    async fn promote(&self, membership: &StoredMembership, id: NodeId) -> ChangeResult {
        if !is_member(membership, id) {
            return Ok(Err(MembershipError::NoSuchMember(id)));
        }
        if is_voter(membership, id) {
            return Ok(Ok(()));
        }

        // A voter that is down or lags behind would stall every commit for which it is needed.
        if let Err(error) = self.await_catch_up(id).await? {
            return Ok(Err(error));
        }
        self.write(ChangeMembers::AddVoterIds([id].into())).await
    }

    /// Removes a voter or a learner.
    async fn remove(&self, membership: &StoredMembership, id: NodeId, force: bool) -> ChangeResult {
        if !is_member(membership, id) {
            return Ok(Ok(()));
        }

        // A learner is part of no quorum, so its removal needs no check.
        if !is_voter(membership, id) {
            return self.write(ChangeMembers::RemoveNodes([id].into())).await;
        }

        let remaining_voters = membership.voter_ids().filter(|voter| *voter != id).collect();
        if let Err(error) = self.check_remaining_voters(&remaining_voters, force) {
            return Ok(Err(error));
        }

        self.step_down_if(id).await?;
        self.write(ChangeMembers::RemoveVoters([id].into())).await
    }

    /// Makes the member `new` a voter and removes the member `old`, in one change.
    async fn replace(
        &self,
        membership: &StoredMembership,
        old: NodeId,
        new: NodeId,
    ) -> ChangeResult {
        // A retry after a lost response succeeds.
        if is_voter(membership, new) && !is_member(membership, old) {
            return Ok(Ok(()));
        }
        for id in [old, new] {
            if !is_member(membership, id) {
                return Ok(Err(MembershipError::NoSuchMember(id)));
            }
        }

        // The arguments are swapped: the change would remove the learner that was meant to vote.
        // Release 0.6.0 could not decode a more specific error.
        if is_voter(membership, new) && !is_voter(membership, old) {
            return Ok(Err(MembershipError::NoSuchMember(new)));
        }

        // A voter that is down or lags behind would stall every commit for which it is needed. If
        // `new` already votes, this keeps a lost node from replacing a healthy one. This node is
        // the leader, and has nothing to catch up with.
        if new != self.node_id
            && let Err(error) = self.await_catch_up(new).await?
        {
            return Ok(Err(error));
        }

        // If `new` already votes, only the removal is left, and it must leave enough voters.
        if is_voter(membership, new) {
            let force = false;
            return self.remove(membership, old, force).await;
        }

        // The number of voters does not shrink, so only check that a quorum is responsive.
        let new_voters = membership.voter_ids().filter(|id| *id != old).chain([new]).collect();
        if let Err(error) = self.check_quorum_responds(&new_voters) {
            return Ok(Err(error));
        }

        self.step_down_if(old).await?;
        let promotion = ChangeMembers::AddVoterIds([new].into());
        let removal = if is_voter(membership, old) {
            ChangeMembers::RemoveVoters([old].into())
        } else {
            ChangeMembers::RemoveNodes([old].into())
        };
        self.write(ChangeMembers::Batch(vec![promotion, removal])).await
    }

    /// Returns the membership, or `None` during joint consensus.
    fn settled_membership(&self) -> Option<StoredMembership> {
        let metrics_watch = self.raft.server_metrics();
        let metrics = metrics_watch.borrow_watched();
        let membership = metrics.membership_config.as_ref();
        let is_joint = membership.membership().get_joint_config().len() > 1;
        if is_joint { None } else { Some(membership.clone()) }
    }

    /// Waits until a learner has replicated the leader's current last entry, and has acknowledged a
    /// message that was sent during this call.
    ///
    /// The log position is not enough. In an idle cluster, it stays current after the learner has
    /// stopped, and a promotion could then create a quorum that cannot be reached. One more voter
    /// raises the quorum by at most one, so promoting a learner that responds keeps the quorum.
    ///
    /// The outer error means that this node no longer leads, and the inner one that the learner is
    /// still behind or does not respond.
    async fn await_catch_up(&self, id: NodeId) -> ChangeResult {
        let mut metrics = self.raft.data_metrics();
        let target_index = index_of(metrics.borrow_watched().last_log);
        let started_at = clock::now();

        // Only the leader sees a member's progress, so the next leader has to continue the wait.
        let caught_up = async {
            // The heartbeat interval may be longer than this wait.
            self.raft
                .trigger()
                .heartbeat()
                .await
                .map_err(|_| ProposeError::NotApplied(STOPPING))?;

            while live_matched_index(&metrics.borrow_watched(), id, started_at) < Some(target_index)
            {
                if metrics.changed().await.is_err() || !self.leadership.borrow().serving_here {
                    return Err(ProposeError::NotLeader(None));
                }
            }
            Ok(Ok(()))
        };
        if let Ok(result) = timeout(PROMOTION_WAIT_MAX, caught_up).await {
            return result;
        }

        // The wait has timed out. Only a node that still leads can blame the member for that.
        if !self.leadership.borrow().serving_here {
            return Err(ProposeError::NotLeader(None));
        }
        let matched_index = live_matched_index(&metrics.borrow_watched(), id, started_at);
        let entries = matched_index.map(|index| target_index.saturating_sub(index));
        Ok(Err(MembershipError::Behind { node_id: id, entries }))
    }

    /// Fails if the cluster must not be reduced to these voters.
    fn check_remaining_voters(
        &self,
        voters: &BTreeSet<NodeId>,
        force: bool,
    ) -> Result<(), MembershipError> {
        // An operator may accept the risk of an outage, but a cluster cannot exist without a voter.
        let voters_min = if force { 1 } else { VOTERS_MIN };
        if voters.len() < voters_min {
            return Err(MembershipError::TooFew { left: voters.len() as u64 });
        }

        if !force {
            self.check_quorum_responds(voters)?;
        }
        Ok(())
    }

    /// Fails if fewer than a quorum of `voters` acknowledged this leader recently.
    fn check_quorum_responds(&self, voters: &BTreeSet<NodeId>) -> Result<(), MembershipError> {
        let responsive = acknowledged_within(&self.raft, self.leader_lease);
        let responsive_count =
            voters.iter().filter(|&id| *id == self.node_id || responsive.contains(id)).count();

        let quorum_size = voters.len() / 2 + 1;
        if responsive_count < quorum_size {
            return Err(MembershipError::OutOfTouch {
                answer: responsive_count as u64,
                needed: quorum_size as u64,
            });
        }
        Ok(())
    }

    /// If `id` is this node, transfers leadership and fails with `NotLeader`, so that the request
    /// is retried at the next leader.
    async fn step_down_if(&self, id: NodeId) -> Result<(), ProposeError> {
        if id != self.node_id {
            return Ok(());
        }

        match self.transfer(None, "this node is being removed from the cluster").await? {
            TransferResult::To(leader) => Err(ProposeError::NotLeader(Some(leader))),
            // There is no other voter, or none took over.
            TransferResult::NoSuchVoter
            | TransferResult::NotInTime
            | TransferResult::Unresponsive => Err(ProposeError::NotApplied(
                "the leader cannot remove itself, and the leadership transfer to another voter \
                 timed out",
            )),
        }
    }

    async fn write(&self, change: ChangeMembers<NodeId, Member>) -> ChangeResult {
        let keep_removed_voters_as_learners = false;
        match self.raft.change_membership(change, keep_removed_voters_as_learners).await {
            Ok(_) => Ok(Ok(())),
            Err(error) => map_write_error(error),
        }
    }

    /// Completes abandoned joint configurations while this node is the leader. Never returns.
    ///
    /// A change of voters takes two entries. After the first, the configuration is joint: commits
    /// need a quorum of both the old and the new voters. It stays so if the leader fails or the
    /// request is cancelled before the second.
    pub(super) async fn finish_joint_changes(&self) {
        let mut metrics = self.raft.server_metrics();
        let mut leadership = self.leadership.subscribe();
        loop {
            let is_joint = self.settled_membership().is_none();
            // Without a change to complete as the leader, wait until either fact may have changed.
            if !is_joint || !self.leadership.borrow().serving_here {
                tokio::select! {
                    // An error means that Raft has stopped.
                    changed = metrics.changed() => if changed.is_err() {
                        return std::future::pending().await;
                    },
                    // Never fails: `self` owns the sender.
                    _ = leadership.changed() => {}
                }
                continue;
            }

            // The request that started the change may still be running, and complete it.
            let joint = self.raft.server_metrics().borrow_watched().membership_config.clone();
            tokio::time::sleep(self.leader_lease * JOINT_CONFIG_LEASES).await;
            if self.raft.server_metrics().borrow_watched().membership_config != joint {
                continue;
            }

            // An empty change only leaves the joint configuration, and keeps the new set of voters.
            // The loop retries after a failure.
            let empty_change = ChangeMembers::AddVoterIds(BTreeSet::new());
            let _ = timeout(self.leader_lease, self.write(empty_change)).await;
        }
    }
}

fn is_member(membership: &StoredMembership, id: NodeId) -> bool {
    membership.nodes().any(|(member, _)| *member == id)
}

fn is_voter(membership: &StoredMembership, id: NodeId) -> bool {
    membership.voter_ids().any(|voter| voter == id)
}

/// Returns the index up to which a member has replicated the log. Only a leader knows it, and only
/// once that member has responded.
fn matched_index(metrics: &RaftDataMetrics<TypeConfig>, id: NodeId) -> Option<u64> {
    let last_matched = metrics.replication.as_ref()?.get(&id)?.as_ref()?;
    Some(last_matched.index)
}

/// Like [`matched_index`], but returns `None` unless the member has acknowledged a message that was
/// sent at or after `since`.
fn live_matched_index(
    metrics: &RaftDataMetrics<TypeConfig>,
    id: NodeId,
    since: Instant,
) -> Option<u64> {
    // openraft records when the acknowledged message was sent, not when the response arrived.
    let sent_at = metrics.heartbeat.as_ref()?.get(&id)?.as_ref()?.into_inner();
    if clock::age_of(sent_at) > clock::now().saturating_duration_since(since) {
        return None;
    }
    matched_index(metrics, id)
}

/// Converts openraft's error for a membership change to the service's result.
///
/// The inner error rejects the change itself. After any other error, the outcome is unknown: a change
/// can take two entries, and the next leader completes it if the first one was committed.
fn map_write_error(error: WriteError) -> ChangeResult {
    let RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) = error else {
        return Err(ProposeError::Unknown("the leader was lost before the change was committed"));
    };

    // Any error without a counterpart is reported as "another change is in progress".
    Ok(Err(match error {
        ChangeMembershipError::LearnerNotFound(learner) => {
            MembershipError::NoSuchMember(learner.node_id)
        }
        ChangeMembershipError::EmptyMembership(_) => MembershipError::TooFew { left: 0 },
        _ => MembershipError::Busy,
    }))
}
