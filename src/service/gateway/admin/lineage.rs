//! Relates a cluster ID that a client presents to this node's cluster.
//!
//! A restore creates a cluster with a new ID, in which the locks of the backup are still held. It
//! records the source cluster and all earlier ones as its ancestors, so that their clients can
//! continue. A drill has no ancestors.

use crate::Service;
use crate::restore::{latest_replaced_clusters, replaced_clusters};

/// Maximum number of ancestors that a response lists. They take 1 KiB, and proxies commonly accept
/// 4 KiB of headers.
const LISTED_ANCESTORS_MAX: usize = 32;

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

    /// Returns the IDs of the latest ancestors, separated by commas. The list is empty for a cluster
    /// that was not restored, and `None` while this node has not received its cluster's state.
    pub fn ancestor_list(&self) -> Option<&str> {
        // The ancestors are in the snapshot with which every node of a restored cluster starts.
        if self.ancestor_list.get().is_none() && self.replicator.status().applied_index == 0 {
            return None;
        }
        Some(self.ancestor_list.get_or_init(|| {
            self.replicator.with_machine(|machine| {
                latest_replaced_clusters(machine, LISTED_ANCESTORS_MAX).join(",")
            })
        }))
    }

    /// Relates the cluster with this ID, in hexadecimal digits of either case, to this node's.
    pub fn relation_to(&self, cluster_id: &str) -> ClusterRelation {
        if cluster_id.eq_ignore_ascii_case(&self.cluster_id) {
            return ClusterRelation::Same;
        }

        if self.ancestor_list().is_none() {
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
