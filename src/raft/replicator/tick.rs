//! Housekeeping that leaders and followers run at every heartbeat.
//!
//! It passes the applied feature level and the member records to the transport, and dials peers
//! with which the node would otherwise exchange no messages.

use std::collections::BTreeSet;

use oarlock_core::ids::Revision;
use oarlock_core::machine::Machine;
use oarlock_service::replicator::MemberStatus;
use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::mutex::lock;

use super::transfer::acknowledged_within;
use super::{RaftReplicator, ticks_every};
use crate::clock;
use crate::convert::id_list;
use crate::startup::peer_check;

/// After this many leader leases without a leader, a node dials all members to find out whether it
/// was removed.
const LEADERLESS_LEASES: u32 = 4;

/// Number of leader leases within which a new leader is usually known.
const FAILOVER_LEASES: u32 = 2;

impl RaftReplicator {
    /// Runs the housekeeping loop. Never returns.
    pub(super) async fn run_ticks(&self) {
        let mut ticks = ticks_every(self.heartbeat_interval);
        // The first round of dialing happens before this node can win an election.
        let mut last_dialed_at = None;
        let mut published_revision = Revision::default();
        let mut unlisted_members = BTreeSet::new();
        let mut former_members = BTreeSet::new();
        loop {
            ticks.tick().await;
            // Give the transport the applied feature level and member records, which its handshakes
            // check.
            self.peers.local.levels.applied(self.machine.with(Machine::level));
            self.publish_members(&mut published_revision);
            // The sets prevent the same warning at every tick.
            self.warn_of_unlisted(&mut unlisted_members);
            self.warn_of_former(&mut former_members);

            // Once per leader lease, dial the peers that get no other messages, such as removed
            // members.
            let is_dial_due = last_dialed_at.is_none_or(|dialed_at| {
                clock::now().saturating_duration_since(dialed_at) > self.leader_lease
            });
            if is_dial_due {
                self.dial_idle_peers().await;
                last_dialed_at = Some(clock::now());
            }
        }
    }

    /// Keeps a control connection to every other member, also on followers. The connections show
    /// which process responds at each address, and which members are down. Never returns.
    pub(super) async fn keep_connected(&self) {
        let mut ticks = ticks_every(self.heartbeat_interval);
        loop {
            ticks.tick().await;
            for member in self.members().iter().filter(|member| member.id != self.node_id) {
                self.peers.keep_connected(member.id);
                if self.peers.can_forward_to(member.id) {
                    lock(&self.connected_at).insert(member.id, clock::now());
                }
            }
        }
    }

    /// Returns whether this node could forward to the member within the time of a failover.
    ///
    /// A crash of the leader closes all its connections. If every follower failed its readiness
    /// check at that moment, a load balancer could drop all clients.
    pub(super) fn was_connected_recently(&self, member: NodeId) -> bool {
        let Some(connected_at) = lock(&self.connected_at).get(&member).copied() else {
            return false;
        };
        clock::now().saturating_duration_since(connected_at) < FAILOVER_LEASES * self.leader_lease
    }

    /// Passes the removed members and the recorded incarnations to the transport, if any cluster
    /// record was written since `published_revision`.
    pub(super) fn publish_members(&self, published_revision: &mut Revision) {
        let revision = self.machine.with(Machine::record_revision);
        if revision != *published_revision {
            *published_revision = revision;
            peer_check::sync_member_records(&self.peers, &self.machine);
        }
    }

    /// Performs handshakes with peers that receive no other messages.
    ///
    /// The leader, and every node without a leader, dials the removed members, so that their hosts
    /// do not bootstrap a second cluster. A node that has had no leader for a while also dials the
    /// current members, which reject it if it was removed.
    ///
    /// A current member may run at the address of a removed one, and still have the removed id in
    /// its configuration. If it loses its disk, it restarts under that id, and accepts only
    /// handshakes for it. Such an address is therefore dialed whenever the member is unresponsive.
    async fn dial_idle_peers(&self) {
        let is_leader = self.leadership.borrow().serving_here;
        let beacon_age = self.beacon_age();

        // A follower leaves the dialing to its leader. A recent beacon shows that there is a
        // leader.
        let has_recent_beacon = beacon_age.is_some_and(|age| age <= self.leader_lease);
        if !is_leader && has_recent_beacon {
            return;
        }

        // Only the leader knows which other members are responsive.
        let mut responsive = vec![self.node_id];
        if is_leader {
            responsive.extend(acknowledged_within(&self.raft, self.leader_lease));
        }
        let addresses_in_use = self
            .members()
            .into_iter()
            .filter(|member| responsive.contains(&member.id))
            .map(|member| member.peer_address)
            .collect();

        let may_be_removed =
            !is_leader && beacon_age.is_none_or(|age| age > LEADERLESS_LEASES * self.leader_lease);
        if may_be_removed {
            tokio::join!(
                self.peers.handshake_with_all(),
                self.peers.dial_removed_members(&addresses_in_use)
            );
        } else {
            self.peers.dial_removed_members(&addresses_in_use).await;
        }
    }

    /// Warns when the cluster gains members that this node's configuration does not list.
    ///
    /// If all listed hosts lost their disks, they would bootstrap a second cluster next to the
    /// unlisted members.
    fn warn_of_unlisted(&self, previously_unlisted: &mut BTreeSet<NodeId>) {
        let unlisted: BTreeSet<NodeId> = self
            .members()
            .iter()
            .filter(|member| !self.is_listed(member))
            .map(|member| member.id)
            .collect();

        // A node that its own configuration does not list takes part in no bootstrap, so its list
        // cannot cause a second cluster.
        if unlisted.contains(&self.node_id) {
            return;
        }

        let has_new_member = !unlisted.is_subset(previously_unlisted);
        if has_new_member {
            tracing::warn!(
                missing = %id_list(&unlisted),
                "some cluster members are missing from the `members` setting of this node; add \
                 them on all nodes"
            );
        }
        *previously_unlisted = unlisted;
    }

    /// Warns when this node's configuration lists an address that no member has. A restore with that
    /// configuration would wait for a node there.
    fn warn_of_former(&self, previously_former: &mut BTreeSet<NodeId>) {
        // A node that has just joined does not know the membership yet.
        let members = self.members();
        if members.iter().all(|member| member.id != self.node_id) {
            return;
        }

        let listed = self.peers.local.first_members.iter();
        let former: BTreeSet<NodeId> = listed
            .filter(|(_, address)| members.iter().all(|member| member.peer_address != *address))
            .map(|(id, _)| *id)
            .collect();
        // This runs at every heartbeat, so warn only if a further entry has become outdated.
        if !former.is_subset(previously_former) {
            tracing::warn!(
                listed = %id_list(&former),
                "the `members` setting of this node lists addresses that no member has, and a \
                 restore would wait for them; update it on all nodes"
            );
        }
        *previously_former = former;
    }

    /// Returns whether this node's configuration lists the member. A host that rejoined under a new
    /// id is recognized by its address.
    fn is_listed(&self, member: &MemberStatus) -> bool {
        let mut listed = self.peers.local.first_members.iter();
        listed.any(|(id, address)| *id == member.id || *address == member.peer_address)
    }
}
