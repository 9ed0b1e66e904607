//! Clones and reverts in the general fault mix.
//!
//! No rule can detect every copy ("What cannot be detected" in `docs/internals/membership.md`), and
//! random partitions and crashes would often create those cases. A firewall around each copy
//! excludes them, and nothing else:
//!
//! - A clone reaches only the nodes that are in contact with its original.
//! - A reverted node reaches only a process that saw it with a longer log, its *witness*.
//!
//! Within these limits a copy must never be accepted, and no healthy node may exit. A revert ends as
//! the manual advises: the operator puts the latest disks back.

use std::collections::{BTreeMap, BTreeSet};

use oarlock_service::replicator::Replicator;

use super::{Cluster, Node};
use crate::disk::Survival;
use crate::fault_coverage::{FaultId, HEALING};
use crate::host::Machine;
use crate::trace::lock;

/// Clones have addresses from this number on, above those of all members.
pub(super) const FIRST_CLONE_PLACE: u64 = 30;

/// Time after which two nodes that can communicate have certainly connected to each other.
const CONTACT_MS: u64 = 2_000;

/// Time within which a reverted node must exit while it can communicate with its witness.
const REJECTION_MS_MAX: u64 = 5_000;

/// A copy of a node's disks, and an upper bound of the last index in its log.
#[derive(Clone)]
struct Image {
    disks: Machine,
    last_index: u64,
}

struct RunningClone {
    original: u64,
    fault: FaultId,
    last_index: u64,
    /// The nodes that can communicate with the original, and since when.
    contact_since: BTreeMap<u64, u64>,
}

/// A revert that waits for a witness.
struct PendingRevert {
    fault: FaultId,
    image: Image,
    /// The node that could become the witness, and since when it qualifies.
    candidate: Option<(u64, u64)>,
}

struct RunningRevert {
    fault: FaultId,
    last_index: u64,
    latest_disks: Machine,
    /// `None` once the process of the witness has ended.
    witness: Option<u64>,
    contact_since: u64,
}

#[derive(Default)]
pub(super) struct CopyFaults {
    images: BTreeMap<u64, Image>,
    /// The clones by their addresses, which are not reused.
    clones: BTreeMap<u64, RunningClone>,
    clones_started: u64,
    pending_reverts: BTreeMap<u64, PendingRevert>,
    reverts: BTreeMap<u64, RunningRevert>,
}

impl Cluster {
    pub(super) fn take_image(&mut self, member: u64) {
        let Some(node) = self.nodes.get(&member).filter(|node| node.image_of.is_none()) else {
            return;
        };
        let Some(last_index) = last_log_index(node) else { return };
        let image = Image { disks: self.image(member), last_index };
        self.copy_faults.images.insert(member, image);
    }

    pub(super) fn start_clone(&mut self, original: u64, fault: FaultId) {
        let Some(Image { disks, last_index }) = self.copy_faults.images.get(&original).cloned()
        else {
            return;
        };
        let place = FIRST_CLONE_PLACE + self.copy_faults.clones_started;
        self.copy_faults.clones_started += 1;
        self.common.net.set_firewall(place, Some(BTreeSet::new()));
        self.start_copy(original, place, &disks);
        let clone = RunningClone { original, fault, last_index, contact_since: BTreeMap::new() };
        self.copy_faults.clones.insert(place, clone);
    }

    pub(super) fn plan_revert(&mut self, member: u64, fault: FaultId) {
        let Some(image) = self.copy_faults.images.get(&member).cloned() else { return };
        let revert = PendingRevert { fault, image, candidate: None };
        self.copy_faults.pending_reverts.insert(member, revert);
    }

    /// Stops the clones of a member, and ends its revert.
    pub(super) fn end_copies(&mut self, member: u64) {
        let clones = self.copy_faults.clones.extract_if(.., |_, clone| clone.original == member);
        for (place, _) in clones.collect::<Vec<_>>() {
            self.crash(place, Survival::Everything, HEALING);
            self.nodes.remove(&place);
            self.common.net.disconnect(place);
            self.common.net.set_firewall(place, None);
        }

        self.copy_faults.pending_reverts.remove(&member);
        let Some(revert) = self.copy_faults.reverts.remove(&member) else { return };
        self.crash(member, Survival::Everything, HEALING);
        self.common.net.disconnect(member);
        self.common.net.set_firewall(member, None);
        self.replace_disks(member, revert.latest_disks, None);
    }

    /// Adjusts the firewalls, starts the reverts that have a witness, and checks the copies.
    pub(super) fn move_copies(&mut self, now: u64) {
        let mut faults = std::mem::take(&mut self.copy_faults);
        for (place, clone) in &mut faults.clones {
            self.move_clone(*place, clone, now);
        }
        for (member, revert) in &mut faults.reverts {
            self.move_revert(*member, revert, now);
        }
        for (member, mut pending) in std::mem::take(&mut faults.pending_reverts) {
            if let Some(witness) = self.find_witness(member, &mut pending, now) {
                faults.reverts.insert(member, self.revert(member, pending, witness, now));
            } else {
                faults.pending_reverts.insert(member, pending);
            }
        }
        self.copy_faults = faults;
    }

    fn move_clone(&self, place: u64, clone: &mut RunningClone, now: u64) {
        let original = clone.original;
        let mut reachable = BTreeSet::new();
        for peer in self.there().into_iter().filter(|peer| *peer != original) {
            if !self.are_in_contact(original, peer) || !self.has_voter(peer, original) {
                clone.contact_since.remove(&peer);
            } else if *clone.contact_since.entry(peer).or_insert(now) + CONTACT_MS <= now {
                reachable.insert(peer);
            }
        }
        if !reachable.is_empty() {
            self.common.coverage.mark_triggered(clone.fault);
        }
        self.common.net.set_firewall(place, Some(reachable));
        self.check_not_accepted(place, clone.last_index);
    }

    fn move_revert(&self, member: u64, revert: &mut RunningRevert, now: u64) {
        revert.witness.take_if(|witness| self.nodes[witness].running().is_none());
        self.common.net.set_firewall(member, Some(revert.witness.into_iter().collect()));
        self.check_not_accepted(member, revert.last_index);
        if self.nodes[&member].is_rejected {
            self.common.coverage.mark_triggered(revert.fault);
        }

        let can_be_told =
            revert.witness.is_some_and(|witness| self.can_communicate(member, witness));
        if !can_be_told {
            revert.contact_since = now;
        } else if now > revert.contact_since + REJECTION_MS_MAX {
            let why = format!("copies: the reverted node {member} does not exit");
            lock(&self.common.oracle).report_violation(why);
        }
    }

    /// Returns a node that has certainly seen the member with more entries than its image has. A
    /// leader sees that of its followers, and the followers of their leader.
    fn find_witness(&self, member: u64, revert: &mut PendingRevert, now: u64) -> Option<u64> {
        let running = self.nodes[&member].running();
        let is_ahead = running.is_some_and(|node| node.applied_index() > revert.image.last_index);
        let leader = self.serving();
        let qualifies = |peer: &u64| {
            let one_leads = leader == Some(member) || leader == Some(*peer);
            is_ahead && one_leads && *peer != member && self.are_in_contact(member, *peer)
        };

        revert.candidate.take_if(|(peer, _)| !qualifies(peer));
        if revert.candidate.is_none() {
            // The reverted node must dial its witness, so it has to know the address.
            let mut configured = self.common.members.iter().copied();
            revert.candidate = configured.find(qualifies).map(|peer| (peer, now));
        }
        let (witness, since) = revert.candidate?;
        (since + CONTACT_MS <= now && self.roster.is_quiet()).then_some(witness)
    }

    fn revert(
        &mut self,
        member: u64,
        pending: PendingRevert,
        witness: u64,
        now: u64,
    ) -> RunningRevert {
        let PendingRevert { fault, image: Image { disks, last_index }, .. } = pending;
        self.crash(member, Survival::Everything, HEALING);
        self.common.net.set_firewall(member, Some([witness].into()));
        let latest_disks = self.nodes[&member].hardware.clone();
        self.replace_disks(member, disks.copied(member), Some(member));
        self.copied_members.insert(member);
        RunningRevert {
            fault,
            last_index,
            latest_disks,
            witness: Some(witness),
            contact_since: now,
        }
    }

    /// Starts a stopped node on other disks, which have free space.
    fn replace_disks(&mut self, member: u64, disks: Machine, image_of: Option<u64>) {
        disks.set_room(HEALING, false, HEALING);
        self.nodes.entry(member).and_modify(|node| {
            (node.hardware, node.image_of, node.is_rejected) = (disks, image_of, false);
        });
        self.start_at(member, self.now.ms() + 1);
    }

    /// A copy that was accepted would soon receive entries, or append them as leader.
    fn check_not_accepted(&self, place: u64, image_index: u64) {
        if last_log_index(&self.nodes[&place]).is_some_and(|index| index > image_index) {
            let why = format!("copies: the copy at address {place} takes part in Raft");
            lock(&self.common.oracle).report_violation(why);
        }
    }

    /// Returns whether two members are healthy, and can communicate.
    fn are_in_contact(&self, a: u64, b: u64) -> bool {
        let is_healthy = |id| self.nodes[&id].is_healthy() && !self.roster.is_out(id);
        is_healthy(a) && is_healthy(b) && self.can_communicate(a, b)
    }

    /// Returns whether two processes run on working disks, with a good link between them.
    fn can_communicate(&self, a: u64, b: u64) -> bool {
        let works = |id| self.nodes[&id].is_working();
        works(a) && works(b) && self.common.net.linked(a, b) && self.common.net.is_fine()
    }

    /// Returns whether a node knows `voter` as a member, and therefore connects to its address.
    fn has_voter(&self, node: u64, voter: u64) -> bool {
        let running = self.nodes[&node].running();
        running.is_some_and(|node| node.voters().iter().any(|voters| voters.contains(&voter)))
    }
}

fn last_log_index(node: &Node) -> Option<u64> {
    let running = node.running()?;
    let _inside = running.handle.enter();
    Some(running.replicator.status().last_log_index)
}
