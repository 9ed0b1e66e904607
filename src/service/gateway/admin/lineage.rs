//! Relates a cluster ID that a client presents to this node's cluster.
//!
//! A restore creates a cluster with a new ID, in which the locks of the backup are still held. It
//! records the source cluster and all earlier ones as its ancestors, so that their clients can
//! continue. A drill has no ancestors.

use crate::Service;
use crate::restore::replaced_clusters;

/// The relation of a cluster to the cluster of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterRelation {
    Same,
    /// This cluster was restored from it, directly or through other restores.
    Ancestor,
    Unrelated,
    /// The ID is not this cluster's, and this node has not received the list of ancestors yet.
    Unknown,
}

impl Service {
    /// Returns the ID of this node's cluster, as 32 hexadecimal digits.
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// Relates the cluster with this ID, in hexadecimal digits of either case, to this node's.
    pub fn relation_to(&self, cluster_id: &str) -> ClusterRelation {
        if cluster_id.eq_ignore_ascii_case(&self.cluster_id) {
            return ClusterRelation::Same;
        }

        // The ancestors are in the snapshot with which every node of a restored cluster starts.
        if self.replicator.status().applied_index == 0 {
            return ClusterRelation::Unknown;
        }

        let ancestors = self.replicator.with_machine(replaced_clusters);
        if ancestors.iter().any(|id| cluster_id.eq_ignore_ascii_case(&format!("{id:032x}"))) {
            ClusterRelation::Ancestor
        } else {
            ClusterRelation::Unrelated
        }
    }
}
