//! The members as Raft knows them, and changes to them, one at a time.
//!
//! A change of voters takes two entries: the first requires both the old and the new majority, the
//! second ends the old one. If the leader is lost or the caller gives up between them, the current
//! leader completes the change.

use std::collections::BTreeSet;
use std::time::Duration;

use oarlock_service::call::{MembersRefusal, NodeId, Transfer};
use oarlock_service::replicator::{MemberChange, MemberStatus, ProposeError};
use oarlock_storage::types::{Member, StoredMembership, TypeConfig};
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::metrics::RaftDataMetrics;
use tokio::time::timeout;

use super::transfer::acknowledged_within;
use super::{RaftReplicator, STOPPING};
use crate::applied::member_of;

/// Longest wait for a learner to catch up before it becomes a voter. The caller may try again.
const CATCH_UP_MAX: Duration = Duration::from_secs(7);

/// With fewer voters the loss of one stops the cluster.
const VOTERS_MIN: usize = 3;

/// After this many leader leases the leader completes an unfinished change, because its caller has
/// given up.
const HALF_WAY_TIMEOUTS: u32 = 2;

/// Result of a change of members.
type Changed = Result<Result<(), MembersRefusal>, ProposeError>;

type WriteError = RaftError<TypeConfig, ClientWriteError<TypeConfig>>;

impl RaftReplicator {
    pub(super) fn members(&self) -> Vec<MemberStatus> {
        let watched_server = self.raft.server_metrics();
        let watched_data = self.raft.data_metrics();
        let server = watched_server.borrow_watched();
        let data = watched_data.borrow_watched();
        let last = data.last_log.as_ref().map_or(0, |id| id.index);
        let voters: Vec<NodeId> = server.membership_config.voter_ids().collect();
        let lag = |id: NodeId| {
            if id == self.node_id {
                return data.replication.as_ref().map(|_| 0);
            }
            // A new leader does not know how far a member is until that member answers.
            let matched = data.replication.as_ref()?.get(&id)?.as_ref()?.index;
            Some(last.saturating_sub(matched))
        };
        let mut members: Vec<_> = server
            .membership_config
            .nodes()
            .map(|(&id, member)| MemberStatus {
                id,
                api_address: member.api_address.clone(),
                peer_address: member.peer_address.clone(),
                voter: voters.contains(&id),
                instance_id: member.instance_id,
                lag_entries: lag(id),
            })
            .collect();
        members.sort_by_key(|member| member.id);
        members
    }

    /// Makes a change, unless it would put the cluster at risk.
    pub(super) async fn change(&self, change: MemberChange) -> Changed {
        let Some(membership) = self.settled_membership() else {
            return Ok(Err(MembersRefusal::Busy));
        };
        let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
        let is_member = |id: NodeId| membership.nodes().any(|(known, _)| *known == id);
        match change {
            MemberChange::Add(member) => {
                self.write(ChangeMembers::AddNodes([(member.node_id, member_of(member))].into()))
                    .await
            }
            MemberChange::Move(member) => {
                let mut nodes = membership.nodes();
                let is_same = nodes.any(|(id, known)| {
                    *id == member.node_id && known.instance_id == member.instance_id
                });
                if !is_same {
                    return Ok(Err(MembersRefusal::NoSuchMember(member.node_id)));
                }
                // openraft warns of this change because another node could answer at the new
                // address. Here every connection verifies the node and its instance.
                self.write(ChangeMembers::SetNodes([(member.node_id, member_of(member))].into()))
                    .await
            }
            MemberChange::Promote(id) if !is_member(id) => {
                Ok(Err(MembersRefusal::NoSuchMember(id)))
            }
            MemberChange::Promote(id) if voters.contains(&id) => Ok(Ok(())),
            MemberChange::Promote(id) => {
                let behind = self.catch_up(id).await?;
                if behind.is_err() {
                    return Ok(behind);
                }
                self.write(ChangeMembers::AddVoterIds([id].into())).await
            }
            MemberChange::Remove { node_id, .. } if !is_member(node_id) => Ok(Ok(())),
            MemberChange::Remove { node_id, .. } if !voters.contains(&node_id) => {
                self.write(ChangeMembers::RemoveNodes([node_id].into())).await
            }
            MemberChange::Remove { node_id, force } => {
                let left = voters.iter().copied().filter(|id| *id != node_id).collect();
                if let Some(refusal) = self.at_risk(&left, force) {
                    return Ok(Err(refusal));
                }
                self.unless_leader(node_id).await?;
                self.write(ChangeMembers::RemoveVoters([node_id].into())).await
            }
            MemberChange::Replace { old, new } => {
                self.replace(old, new, &voters, is_member(old), is_member(new)).await
            }
        }
    }

    async fn replace(
        &self,
        old: NodeId,
        new: NodeId,
        voters: &BTreeSet<NodeId>,
        is_old: bool,
        is_new: bool,
    ) -> Changed {
        if !is_old && voters.contains(&new) {
            return Ok(Ok(()));
        }
        if let Some(missing) = [(old, is_old), (new, is_new)].iter().find(|(_, known)| !known) {
            return Ok(Err(MembersRefusal::NoSuchMember(missing.0)));
        }
        let behind = self.catch_up(new).await?;
        if behind.is_err() {
            return Ok(behind);
        }
        let others = voters.iter().copied().filter(|id| *id != old);
        let left = others.chain([new]).collect();
        // The number of voters stays, so only check that a majority responds.
        if let Some(refusal) = self.out_of_touch(&left) {
            return Ok(Err(refusal));
        }
        self.unless_leader(old).await?;
        let mut steps = vec![ChangeMembers::AddVoterIds([new].into())];
        steps.push(if voters.contains(&old) {
            ChangeMembers::RemoveVoters([old].into())
        } else {
            ChangeMembers::RemoveNodes([old].into())
        });
        self.write(ChangeMembers::Batch(steps)).await
    }

    /// Returns the members, or `None` while a change of voters is unfinished.
    fn settled_membership(&self) -> Option<StoredMembership> {
        let watched = self.raft.server_metrics();
        let metrics = watched.borrow_watched();
        let membership = metrics.membership_config.as_ref();
        let joint = membership.membership().get_joint_config().len() > 1;
        (!joint).then(|| membership.clone())
    }

    /// Waits until a member has the entries that the leader has now.
    async fn catch_up(&self, id: NodeId) -> Changed {
        let mut metrics = self.raft.data_metrics();
        let wanted = metrics.borrow_watched().last_log.as_ref().map_or(0, |id| id.index);
        let matched = |metrics: &RaftDataMetrics<TypeConfig>| {
            let of = metrics.replication.as_ref()?.get(&id)?.as_ref()?;
            Some(of.index)
        };
        let caught_up = async {
            while matched(&metrics.borrow_watched()).is_none_or(|index| index < wanted) {
                if metrics.changed().await.is_err() || !self.leadership.borrow().serving_here {
                    return Err(ProposeError::NotLeader(None));
                }
            }
            Ok(())
        };
        if let Ok(done) = timeout(CATCH_UP_MAX, caught_up).await {
            return done.map(Ok);
        }
        if !self.leadership.borrow().serving_here {
            return Err(ProposeError::NotLeader(None));
        }
        let metrics = self.raft.data_metrics();
        let matched = matched(&metrics.borrow_watched());
        let entries = matched.map(|index| wanted.saturating_sub(index));
        Ok(Err(MembersRefusal::Behind { node_id: id, entries }))
    }

    /// Returns why the cluster would be at risk with only the voters in `left`.
    fn at_risk(&self, left: &BTreeSet<NodeId>, force: bool) -> Option<MembersRefusal> {
        if left.is_empty() || (left.len() < VOTERS_MIN && !force) {
            return Some(MembersRefusal::TooFew { left: left.len() as u64 });
        }
        if force { None } else { self.out_of_touch(left) }
    }

    /// Returns a refusal if fewer than a majority of `voters` acknowledged this leader recently.
    fn out_of_touch(&self, voters: &BTreeSet<NodeId>) -> Option<MembersRefusal> {
        let responsive = acknowledged_within(&self.raft, self.leader_lease);
        let answers = |id: &NodeId| *id == self.node_id || responsive.contains(id);
        let answer = voters.iter().filter(|id| answers(id)).count() as u64;
        let needed = voters.len() as u64 / 2 + 1;
        (answer < needed).then_some(MembersRefusal::OutOfTouch { answer, needed })
    }

    /// Transfers leadership if `id` is this node, so that the next leader can remove it.
    async fn unless_leader(&self, id: NodeId) -> Result<(), ProposeError> {
        if id != self.node_id {
            return Ok(());
        }
        match self.transfer(None, "it is removed from the cluster").await? {
            Transfer::To(leader) => Err(ProposeError::NotLeader(Some(leader))),
            // There is no other voter, or none took over.
            Transfer::NoSuchVoter | Transfer::NotInTime | Transfer::Unresponsive => {
                Err(ProposeError::NotDone(
                    "the leader cannot remove itself, and no other voter took leadership over in time",
                ))
            }
        }
    }

    async fn write(&self, change: ChangeMembers<NodeId, Member>) -> Changed {
        match self.raft.change_membership(change, false).await {
            Ok(_) => Ok(Ok(())),
            Err(error) => refused(error, self.node_id),
        }
    }

    /// Completes unfinished changes of voters while this node leads. Never returns.
    pub(super) async fn finish_changes(&self) {
        let mut metrics = self.raft.server_metrics();
        let mut leadership = self.leadership.subscribe();
        loop {
            if self.settled_membership().is_some() || !self.leadership.borrow().serving_here {
                tokio::select! {
                    changed = metrics.changed() => if changed.is_err() {
                        return std::future::pending().await;
                    },
                    // Never fails: `self` owns the sender.
                    _ = leadership.changed() => {}
                }
                continue;
            }
            let before = self.raft.server_metrics().borrow_watched().membership_config.clone();
            tokio::time::sleep(self.leader_lease * HALF_WAY_TIMEOUTS).await;
            if self.raft.server_metrics().borrow_watched().membership_config == before {
                // An empty change only ends the joint configuration: the newer set of voters stays.
                let finish = ChangeMembers::AddVoterIds(BTreeSet::new());
                // After a failure the loop tries again.
                let _ = timeout(self.leader_lease, self.write(finish)).await;
            }
        }
    }
}

/// Translates an error of openraft for the caller.
fn refused(error: WriteError, own: NodeId) -> Changed {
    let error = match error {
        RaftError::Fatal(_) => return Err(ProposeError::NotDone(STOPPING)),
        RaftError::APIError(error) => error,
    };
    match error {
        ClientWriteError::ForwardToLeader(forward) => {
            Err(ProposeError::NotLeader(forward.leader_id.filter(|id| *id != own)))
        }
        ClientWriteError::ChangeMembershipError(error) => Ok(Err(match error {
            ChangeMembershipError::LearnerNotFound(it) => MembersRefusal::NoSuchMember(it.node_id),
            ChangeMembershipError::EmptyMembership(_) => MembersRefusal::TooFew { left: 0 },
            _ => MembersRefusal::Busy,
        })),
        ClientWriteError::LogEntryDiscarded(_) | ClientWriteError::PreconditionFailed(_) => {
            Err(ProposeError::Unknown("the leader was lost before the change was committed"))
        }
    }
}
