//! Detects a running cluster that connects to this node although the node does not belong to it.
//!
//! A node that lost its disk, or that was removed and wiped, looks like a new one. The members of
//! its former cluster still dial it, and their hellos carry the cluster id. Such a node must not
//! help to bootstrap a second cluster; see `startup::bootstrap`.

use oarlock_service::rpc::messages::NodeId;
use tokio::sync::watch;

use crate::transport::wire::Hello;

/// A running cluster that treats this node as one of its members, although it is not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ForeignCluster {
    pub cluster_id: u128,
    /// The member that connected to this node or to another initial member.
    pub member_id: NodeId,
}

impl ForeignCluster {
    /// Returns the sender's cluster, unless its log is empty and the cluster is not running yet.
    pub(super) fn of(hello: &Hello) -> Option<Self> {
        let cluster_id = hello.cluster_id?;
        let has_log = hello.mark.is_some_and(|state| state.last.is_some());
        has_log.then_some(Self { cluster_id, member_id: hello.from })
    }
}

/// Holds the first foreign cluster that this process saw. It is never cleared, because that cluster
/// may be only temporarily unreachable.
#[derive(Default)]
pub struct ForeignClusterSlot(watch::Sender<Option<ForeignCluster>>);

impl ForeignClusterSlot {
    /// Records a foreign cluster, unless one is already recorded.
    pub fn note(&self, foreign: ForeignCluster) {
        self.0.send_if_modified(|recorded| {
            if recorded.is_some() {
                return false;
            }
            *recorded = Some(foreign);
            true
        });
    }

    pub fn first(&self) -> Option<ForeignCluster> {
        *self.0.borrow()
    }

    /// Waits until a foreign cluster is recorded.
    pub async fn wait_for_first(&self) -> ForeignCluster {
        let mut foreign_cluster = self.0.subscribe();
        loop {
            if let Some(foreign) = *foreign_cluster.borrow_and_update() {
                return foreign;
            }
            // Never fails: `self` owns the sender.
            let _ = foreign_cluster.changed().await;
        }
    }
}
