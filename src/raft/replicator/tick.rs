//! What a node looks after at every heartbeat, whether it leads or not: the level of the log, the
//! removed members, and peers that it has not heard for long.

use std::collections::BTreeSet;

use oarlock_core::ids::Revision;
use oarlock_core::machine::Machine;
use oarlock_service::call::NodeId;
use oarlock_service::replicator::{Leadership, MemberStatus};

use super::RaftReplicator;
use super::transfer::acknowledged_within;
use crate::{clock, presence};

/// After this many leader leases without a leader, a node asks its peers whether it was removed.
const LOST_TIMEOUTS: u32 = 4;

impl RaftReplicator {
    /// Never returns.
    pub(super) async fn look_around(&self) {
        let mut ticks = tokio::time::interval(self.heartbeat_interval);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // The first call comes before this node can win an election.
        let mut called_at = None;
        let mut seen_at = Revision::default();
        let mut unlisted = BTreeSet::new();
        loop {
            ticks.tick().await;
            self.peers.local.levels.applied(self.machine.with(Machine::level));
            self.publish_members(&mut seen_at);
            self.warn_of_unlisted(&mut unlisted);
            let is_due = |at| clock::now().saturating_duration_since(at) > self.leader_lease;
            if called_at.is_none_or(is_due) {
                self.call_others().await;
                called_at = Some(clock::now());
            }
        }
    }

    /// Keeps a control connection to every other member, also on followers. The connections show
    /// which process answers at each address, and which members are down. Never returns.
    pub(super) async fn keep_connected(&self) {
        let mut ticks = tokio::time::interval(self.heartbeat_interval);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            for member in self.members().iter().filter(|member| member.id != self.node_id) {
                self.peers.keep_connected(member.id);
            }
        }
    }

    /// Passes the removed nodes and the newest start of each member to the transport, if a record was written since the
    /// revision `known`.
    pub(super) fn publish_members(&self, known: &mut Revision) {
        let revision = self.machine.with(Machine::record_revision);
        if std::mem::replace(known, revision) == revision {
            return;
        }
        presence::know_members(&self.peers, &self.machine);
    }

    /// Says hello to those whom no other message reaches. The leader calls removed members, so that
    /// their machines form no cluster of their own, and so does every node without a leader. Such a
    /// node calls the members as well after a while: if it was removed, they refuse it.
    ///
    /// A member may live at the address of a removed one, whose number its machine still has. If it
    /// does not answer, it may have lost its disk, and then it only knows that number.
    async fn call_others(&self) {
        let Leadership { serving_here, .. } = *self.leadership.borrow();
        let beacon_age = self.beacon_age();
        let lacks_leader_for = |leases: u32| {
            !serving_here && beacon_age.is_none_or(|age| age > leases * self.leader_lease)
        };
        if !serving_here && !lacks_leader_for(1) {
            return;
        }
        let mut answering = vec![self.node_id];
        if serving_here {
            answering.extend(acknowledged_within(&self.raft, self.leader_lease));
        }
        let members = self.members().into_iter().filter(|member| answering.contains(&member.id));
        let in_use = members.map(|member| member.peer_address).collect();
        if lacks_leader_for(LOST_TIMEOUTS) {
            tokio::join!(self.peers.greet(), self.peers.call_former(&in_use));
        } else {
            self.peers.call_former(&in_use).await;
        }
    }

    /// Warns of members that this node's configuration does not list, whenever there are others
    /// than before. If all listed machines lost their disks, they would form a cluster beside the
    /// members that are not listed. A machine that joined again may be listed under its old id.
    fn warn_of_unlisted(&self, known: &mut BTreeSet<NodeId>) {
        let first_members = &self.peers.local.first_members;
        let unlisted: BTreeSet<NodeId> = {
            let is_listed = |member: &MemberStatus| {
                let mut listed = first_members.iter();
                listed.any(|(id, at)| *id == member.id || *at == member.peer_address)
            };
            let members = self.members().into_iter().filter(|it| !is_listed(it));
            members.map(|member| member.id).collect()
        };
        if unlisted.contains(&self.node_id) {
            return;
        }
        if unlisted != *known {
            if !unlisted.is_subset(known) {
                tracing::warn!(
                    missing = ?unlisted,
                    "the list `members` in the configuration of this node lacks members of the \
                     cluster: add them on all nodes"
                );
            }
            *known = unlisted;
        }
    }
}
