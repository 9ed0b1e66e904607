//! Access to the disks of a node, for tests that damage or fill one of them.

use super::Cluster;
use crate::host::Machine;

impl Cluster {
    pub(crate) fn hardware(&self, id: u64) -> &Machine {
        &self.nodes[&id].hardware
    }
}
