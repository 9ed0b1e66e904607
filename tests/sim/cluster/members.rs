//! Membership changes in a running cluster. The node that receives a request may crash, so the
//! simulation retries each change at random nodes until the leader's state shows that it took
//! effect.

use std::collections::{BTreeMap, BTreeSet};

use oarlock_service::members::{REMOVED, removed_id};
use oarlock_service::replicator::{MemberChange, MemberStatus, Replicator};
use oarlock_service::rpc::messages::{KnownMember, MembershipRequest, RpcRequest};
use oarlock_storage::identity::Identity;
use oarlock_storage::types::Member;

use super::copy_faults::FIRST_CLONE_PLACE;
use super::{Cluster, Node};
use crate::fault_coverage::{FaultId, HEALING};
use crate::faults::Step;
use crate::node::call_as_admin;
use crate::node::{RunningNode, member_at};
use crate::trace::lock;

/// Backoff between attempts of a change.
const AGAIN_MS: u64 = 400;

/// With fewer voters, the loss of one stops the cluster.
const VOTERS_MIN: usize = 3;

/// Tracks which hosts are spares, joining, leaving or removed.
#[derive(Default)]
pub(super) struct Roster {
    /// Machines that may still join.
    spares: Vec<u64>,
    joining: BTreeMap<u64, FaultId>,
    leaving: BTreeMap<u64, FaultId>,
    /// Removed members, each with the member that replaced it, if any. Faults planned for the first
    /// then apply to the second.
    gone: BTreeMap<u64, Option<u64>>,
    joined: Vec<u64>,
    /// Removed members that were notified and have exited.
    ended: BTreeSet<u64>,
    again_at: u64,
    healed: bool,
    began: bool,
}

impl Roster {
    pub(super) fn new(spares: Vec<u64>) -> Self {
        Self { spares, ..Self::default() }
    }

    /// Whether no membership change is in progress.
    pub(super) fn is_quiet(&self) -> bool {
        self.joining.is_empty() && self.leaving.is_empty()
    }

    /// Whether the cluster still has its initial members.
    pub(super) fn is_original(&self) -> bool {
        !self.began
    }

    /// Whether the node is a spare, a clone or removed, and so does not count towards a quorum.
    pub(super) fn is_out(&self, node: u64) -> bool {
        self.spares.contains(&node) || self.gone.contains_key(&node) || node >= FIRST_CLONE_PLACE
    }

    pub(super) fn may_start(&self, node: u64) -> bool {
        !self.spares.contains(&node) && !self.ended.contains(&node)
    }

    /// Whether all changes are done and every removed member has stopped.
    pub(super) fn rests(&self) -> bool {
        self.is_quiet() && self.gone.keys().all(|node| self.ended.contains(node))
    }

    /// Maps a fault step from removed members to their replacements. `None` if it involves no
    /// replaced member.
    pub(super) fn echo(&self, step: &Step) -> Option<Step> {
        let other = |node: u64| self.gone.get(&node).copied().flatten();
        let links = |links: &[(u64, u64)]| -> Option<Vec<(u64, u64)>> {
            let moved: Vec<_> = links
                .iter()
                .map(|(a, b)| (other(*a).unwrap_or(*a), other(*b).unwrap_or(*b)))
                .collect();
            (moved != links).then_some(moved)
        };
        let mut step = step.clone();
        match &mut step {
            Step::Cut(cut)
            | Step::BlockDials(cut)
            | Step::StallReplication(cut)
            | Step::Heal(cut) => *cut = links(cut)?,
            Step::Crash { node, .. }
            | Step::Reset { node, .. }
            | Step::Start { node }
            | Step::Stop { node, .. }
            | Step::Distance { node, .. }
            | Step::Mtu { node, .. }
            | Step::Pause { node }
            | Step::Resume { node }
            | Step::DiskPace { node, .. }
            | Step::DiskStall { node, .. }
            | Step::DiskRoom { node, .. }
            | Step::ClockRate { node, .. } => *node = other(*node)?,
            Step::Transfer { to } | Step::Replay { to } => *to = other(*to)?,
            Step::LinkQuality(_)
            | Step::BlockDialsToLeader
            | Step::PauseFollowers
            | Step::PeerLatency { .. }
            | Step::Dns(_)
            | Step::WallClock { .. }
            | Step::WhenSnapshot(_)
            | Step::CrashLeader { .. }
            | Step::CrashNextVoter { .. }
            | Step::TakeImage { .. }
            | Step::StartClone { .. }
            | Step::Revert { .. }
            | Step::EndCopies { .. }
            | Step::PinLevel { .. }
            | Step::Join
            | Step::Leave { .. } => return None,
        }
        Some(step)
    }
}

/// Returns the member record of a spare host.
fn spare_member(id: u64) -> Member {
    Member { instance_id: 0x1000 + u128::from(id), ..member_at(id) }
}

impl Cluster {
    /// Starts the next spare host, and schedules its addition. The host has an empty log, and the
    /// identity file that an accepted join request leaves.
    pub(super) fn join(&mut self, fault: FaultId, now: u64) {
        if self.roster.spares.is_empty() {
            return;
        }
        // An early fault can delay the bootstrap. There is then no cluster to join yet.
        let identity = self.nodes.values().find_map(|node| node.hardware.identity());
        let Some(Identity { cluster_id, mut members, .. }) = identity else { return };

        self.roster.began = true;
        let spare = self.roster.spares.remove(0);
        members.push((spare, spare_member(spare)));
        let identity =
            Identity { cluster_id, node_id: spare, members, joined: false, invited: true };
        identity.save(&self.nodes[&spare].hardware.root).expect("the disk of a spare works");
        self.roster.joining.insert(spare, fault);
        self.start_at(spare, now);
    }

    /// Schedules the removal of this member, or of the leader for `None`.
    pub(super) fn leave(&mut self, fault: FaultId, node: Option<u64>) {
        self.roster.began = true;
        let Some(node) = node.or_else(|| self.serving()) else { return };
        if !self.roster.is_out(node) && !self.roster.joining.contains_key(&node) {
            self.roster.leaving.entry(node).or_insert(fault);
        }
    }

    /// After healing, no member is removed without a replacement if too few voters would be left.
    pub(super) fn settle_members(&mut self) {
        self.roster.healed = true;
    }

    pub(super) fn move_members(&mut self, now: u64) {
        self.check_conflicts();
        if !self.roster.began {
            return;
        }
        if !self.roster.is_quiet() {
            self.stable_since = now;
        }
        let Some(leader) = self.serving() else { return };
        let Some(process) = self.nodes.get(&leader).and_then(Node::running) else {
            return;
        };
        let members = process.replicator.status().members;
        let removed: BTreeSet<u64> = process.machine.with(|machine| {
            machine.cluster_records(REMOVED).filter_map(|(key, _)| removed_id(key)).collect()
        });
        self.note_members(&members, &removed);
        if self.roster.is_quiet() || now < self.roster.again_at {
            return;
        }
        self.roster.again_at = now + AGAIN_MS;
        let voters = members.iter().filter(|member| member.voter).count();
        if self.roster.healed && self.roster.joining.is_empty() && voters <= VOTERS_MIN {
            self.roster.leaving.clear();
        }
        let joining: Vec<u64> = self.roster.joining.keys().copied().collect();
        for node in joining {
            if members.iter().any(|member| member.id == node) {
                self.send_request(MembershipRequest::Promote(node));
            } else {
                self.add(leader, node);
            }
        }
        let leaving: Vec<u64> = self.roster.leaving.keys().copied().collect();
        for node_id in leaving {
            self.send_request(MembershipRequest::Remove { node_id, force: false });
        }
    }

    /// Records the changes since the last call.
    fn note_members(&mut self, members: &[MemberStatus], removed: &BTreeSet<u64>) {
        let came = |node: &u64| members.iter().any(|member| member.id == *node && member.voter);
        let ready: Vec<u64> = self.roster.joining.keys().copied().filter(came).collect();
        for node in ready {
            if let Some(fault) = self.roster.joining.remove(&node) {
                self.common.coverage.mark_triggered(fault);
                self.common.trace.note("joined", &[node], 0);
                self.roster.joined.push(node);
            }
        }
        for node in removed {
            // The simulation may have abandoned a removal that was already in progress.
            let fault = self.roster.leaving.remove(node);
            if !self.roster.gone.contains_key(node) {
                self.common.coverage.mark_triggered(fault.unwrap_or(HEALING));
                self.common.coverage.reach("a member removed");
                self.common.trace.note("removed", &[*node], 0);
                let taken: Vec<u64> = self.roster.gone.values().copied().flatten().collect();
                let free =
                    self.roster.joined.iter().find(|joined| !taken.contains(joined)).copied();
                self.roster.gone.insert(*node, free);
            }
        }
    }

    fn add(&self, leader: u64, node: u64) {
        let process = self.nodes.get(&leader).and_then(Node::running);
        let Some(process) = process else { return };
        let replicator = process.replicator.clone();
        let Member { peer_address, api_address, instance_id } = spare_member(node);
        let change = MemberChange::Add(KnownMember {
            node_id: node,
            peer_address,
            api_address,
            instance_id,
        });
        process.handle.spawn(async move { replicator.change_members(change).await.is_ok() });
    }

    /// Sends the request to a random running member.
    fn send_request(&mut self, request: MembershipRequest) {
        let running: Vec<u64> = self
            .nodes
            .iter()
            .filter(|(id, node)| node.process.is_some() && !self.roster.is_out(**id))
            .map(|(id, _)| *id)
            .collect();
        if running.is_empty() {
            return;
        }
        let node = *self.random.pick(&running);
        if let Some((handle, service)) = self.listeners.service(node) {
            let request = RpcRequest::Members(request);
            handle.spawn(async move { call_as_admin(&service, request).await.is_ok() });
        }
    }

    /// Checks that no member reports a conflict with a member that was never copied.
    fn check_conflicts(&self) {
        let originals = self.nodes.values().filter(|node| node.image_of.is_none());
        for node in originals.filter_map(Node::running) {
            let mut conflicting = node.conflicting_peers().into_iter();
            if let Some(peer) = conflicting.find(|peer| !self.copied_members.contains(peer)) {
                lock(&self.common.oracle)
                    .report_violation(format!("marks: node {peer} counts as a copy"));
            }
        }
    }

    /// Records that a node has exited permanently, because it was notified of its removal.
    pub(super) fn record_removal(&mut self, node: u64) {
        if !self.roster.gone.contains_key(&node) && !self.roster.leaving.contains_key(&node) {
            let why = format!("members: node {node} was told to stop and is a member");
            lock(&self.common.oracle).report_violation(why);
        }
        self.roster.ended.insert(node);
    }

    /// The voter sets in the configurations of all running members.
    pub(super) fn voters_known(&self) -> BTreeSet<BTreeSet<u64>> {
        let initial = || self.common.members.iter().copied().collect();
        if self.roster.is_original() {
            return [initial()].into();
        }
        let counts = self.nodes.iter().filter(|(id, _)| !self.roster.is_out(**id));
        let processes = counts.filter_map(|(_, node)| node.running());
        let mut sets: BTreeSet<BTreeSet<u64>> =
            processes.flat_map(RunningNode::voters).filter(|voters| !voters.is_empty()).collect();
        if sets.is_empty() {
            sets.insert(initial());
        }
        sets
    }

    /// The nodes that are members or are joining.
    pub(crate) fn there(&self) -> Vec<u64> {
        self.nodes.keys().copied().filter(|node| !self.roster.is_out(*node)).collect()
    }

    /// Checks that at the end enough voters are left to survive the loss of one.
    pub(crate) fn check_members(&self) {
        for voters in self.voters_known() {
            if voters.len() < VOTERS_MIN {
                let why = format!("members: {voters:?} alone are left at the end");
                lock(&self.common.oracle).report_violation(why);
            }
        }
    }
}
