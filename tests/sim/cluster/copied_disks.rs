//! Cluster operations that clone a node's data or roll its disk back.

use std::collections::BTreeMap;

use super::{Cluster, Node};
use crate::disk::Survival;
use crate::fault_coverage::HEALING;
use crate::host::Machine;
use crate::node::Common;
use crate::oracle::Oracle;

/// The configuration and the oracle of a cluster of clones.
#[derive(Clone)]
pub(super) struct Drill {
    pub(super) listed: BTreeMap<u64, u64>,
    pub(super) common: Common,
}

impl Cluster {
    /// Returns a copy of a node's disks.
    pub(crate) fn image(&self, node: u64) -> Machine {
        self.nodes[&node].hardware.copied(node)
    }

    /// Starts a clone of member `of` at the address `place`.
    pub(crate) fn start_copy(&mut self, of: u64, place: u64, image: &Machine) {
        let mut node = Node::new(image.copied(place), Some(self.now.ms() + 1));
        node.image_of = Some(of);
        self.nodes.insert(place, node);
        self.copied_members.insert(of);
    }

    /// Starts clones that list each other as members. Each item has the member, the clone's address
    /// and its disks. Members without a clone keep their production addresses.
    pub(crate) fn start_drill(&mut self, clones: &[(u64, u64, Machine)]) {
        let place = |id: u64| clones.iter().find(|clone| clone.0 == id).map_or(id, |clone| clone.1);
        let members = self.common.members.iter();
        let listed = members.map(|id| (*id, place(*id))).collect();
        // Clones commit their own entries, which the oracle of production must not see.
        let oracle =
            Oracle::new(self.now.clone(), self.common.trace.clone(), &self.common.coverage);
        let drill = Drill { listed, common: Common { oracle, ..self.common.clone() } };
        for (member, place, image) in clones {
            self.start_copy(*member, *place, image);
            self.nodes.entry(*place).and_modify(|node| node.drill = Some(drill.clone()));
        }
    }

    /// Restarts a node from an earlier image of its disks.
    pub(crate) fn roll_back_disk(&mut self, id: u64, image: &Machine) {
        self.crash(id, Survival::Everything, HEALING);
        self.start_copy(id, id, image);
    }

    /// Returns the copies that have exited after a rejection, since the last call.
    pub(crate) fn take_rejected(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.rejected)
    }

    pub(crate) fn runs(&self, id: u64) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.process.is_some())
    }
}
