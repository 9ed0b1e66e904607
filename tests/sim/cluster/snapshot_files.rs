//! Access to the snapshot files of a node, for tests that damage them.

use super::Cluster;
use crate::disk::SimDisk;

impl Cluster {
    pub(crate) fn snapshot_files(&self, id: u64) -> &SimDisk {
        &self.nodes[&id].hardware.snapshots
    }
}
