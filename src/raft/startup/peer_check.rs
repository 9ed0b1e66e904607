//! Verifies a starting node against its peers, and stops a node that its cluster rejects.
//!
//! A node is rejected permanently if its disk was reverted (`transport::verification`), if it was
//! removed, if a restore replaced its cluster, or if its newly bootstrapped cluster is contacted by
//! an older one.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::Arc;

use oarlock_core::machine::Machine;
use oarlock_core::time::LeaseTime;
use oarlock_service::members::{REMOVED, STARTED, removed_address, removed_id, started};
use oarlock_service::restore::replaced_clusters;
use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::identity::Identity;
use oarlock_storage::incarnation::{Incarnation, IncarnationLog};
use oarlock_storage::log::{DurableState, LogObserver, LogStore};
use oarlock_storage::snapshot::Snapshots;
use oarlock_storage::state_machine::{MachineHandle, RaftHandle};
use oarlock_storage::types::LogId;
use tokio_util::sync::CancellationToken;

use crate::transport::Peers;
use crate::transport::foreign_cluster::ForeignCluster;
use crate::transport::local_node::LocalNode;
use crate::transport::rejection::{OLDER_CLUSTER, REPLACED, is_removal};
use crate::transport::verification::OwnDisk;

/// The part of an error message that tells the operator how to join a running cluster.
pub(crate) const JOIN_HINT: &str =
    "with a join token from `oarlock members add`, in --join or OARLOCK_JOIN_TOKEN";

/// Maximum age at which a cluster stops in favor of an older one. It is longer than hosts take to
/// boot after a power loss, and short enough that few clients depend on the new cluster.
const YIELDING_AGE_MAX: LeaseTime = LeaseTime(15 * 60 * 1_000_000);

/// The log and the snapshots of this node, as the handshake reads them.
struct LogAndSnapshots {
    log: LogObserver,
    snapshots: Arc<Snapshots>,
}

impl OwnDisk for LogAndSnapshots {
    /// An installed snapshot is acknowledged before the log is durably purged up to it, so the
    /// snapshot can be ahead of the log.
    fn durable(&self) -> DurableState {
        let DurableState { vote, last, committed } = self.log.durable();
        let snapshot_end = self.snapshots.current().and_then(|file| file.meta().last_log_id);
        DurableState { vote, last: last.max(snapshot_end), committed: committed.max(snapshot_end) }
    }

    fn committed_near(&self, index: u64) -> Vec<LogId> {
        self.log.committed_near(index)
    }
}

/// Gives the handshake access to this node's disk. Until then, the peer listener accepts only
/// bootstrap connections.
pub fn register_disk(
    log: &LogStore,
    snapshots: Arc<Snapshots>,
    local: &LocalNode,
    incarnations: IncarnationLog,
) {
    let disk = LogAndSnapshots { log: log.observer(), snapshots };
    local.verifier.set_own(incarnations, disk);
}

/// The cluster rejects this node, and a restart will not change that. The message includes the
/// operator's next step.
#[derive(Debug)]
pub struct NodeRejectedError(pub String);

impl fmt::Display for NodeRejectedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for NodeRejectedError {}

impl NodeRejectedError {
    /// Returns whether an I/O error wraps a rejection.
    pub fn is_in(error: &io::Error) -> bool {
        matches!(error.get_ref(), Some(inner) if inner.is::<Self>())
    }
}

impl From<NodeRejectedError> for io::Error {
    fn from(rejection: NodeRejectedError) -> Self {
        Self::other(rejection)
    }
}

/// Performs a handshake with every member, if this node's log was in use, and fails if the node is
/// rejected. The members come from the state machine, because the configuration may be outdated.
pub async fn handshake_with_members(
    identity: &Identity,
    peers: &Peers,
    machine: &MachineHandle,
) -> Result<(), NodeRejectedError> {
    if identity.joined {
        sync_member_records(peers, machine);
        let membership = machine.with_position(|_, position| position.last_membership.clone());
        peers.set_members(membership.nodes().map(|(id, member)| (*id, member)));
        peers.handshake_with_all().await;
    }
    check_not_rejected(&peers.local)
}

/// Copies the removed members, the replaced clusters and each member's latest incarnation from the
/// state machine to the transport.
pub(crate) fn sync_member_records(peers: &Peers, machine: &MachineHandle) {
    let removed_members = machine.with(removed_members);
    for (id, address) in &removed_members {
        if let Some(address) = address {
            peers.add_removed_member(*id, address);
        }
    }

    peers.local.verifier.set_recorded(machine.with(recorded_incarnations));
    peers.local.set_replaced_clusters(machine.with(replaced_clusters));
    peers.set_removed(removed_members.into_iter().map(|(id, _)| id).collect());
}

/// Returns the removed members with their last peer addresses. Early releases stored no address.
fn removed_members(machine: &Machine) -> Vec<(NodeId, Option<String>)> {
    let mut members = Vec::new();
    for (key, record) in machine.cluster_records(REMOVED) {
        if let Some(id) = removed_id(key) {
            members.push((id, removed_address(record).map(str::to_owned)));
        }
    }
    members
}

fn recorded_incarnations(machine: &Machine) -> BTreeMap<NodeId, Incarnation> {
    machine
        .cluster_records(STARTED)
        .filter_map(|(key, record)| started(key, record))
        .map(|(member, number, process)| (member, Incarnation { number, process }))
        .collect()
}

/// Fails if this node was rejected permanently.
pub fn check_not_rejected(local: &LocalNode) -> Result<(), NodeRejectedError> {
    match local.rejection.reason() {
        Some(reason) => Err(explain_rejection(&reason, local.identity().is_some())),
        None => Ok(()),
    }
}

/// Adds the operator's next step to the reason for a permanent rejection.
///
/// Reasons are classified by their prefix. `has_data` is whether this node has an identity.
pub fn explain_rejection(reason: &str, has_data: bool) -> NodeRejectedError {
    let message = if reason.starts_with(OLDER_CLUSTER) {
        // This node wrote the reason itself, and included the next step.
        reason.to_owned()
    } else if let Some(cluster) = reason.strip_prefix(REPLACED) {
        // The reason ends with the cluster id.
        format!(
            "a restore has replaced this node's cluster{cluster}, and both clusters would grant \
             the same locks. To add this host to the restored cluster, empty its data directory \
             and rejoin under a new ID, with a join token from `oarlock members add`. If the \
             restore was a mistake and no client has used the restored cluster, stop that cluster \
             and delete the file `rejected` in this node's data directory. After any such use, \
             this node's cluster lacks the new locks and would issue lower fencing tokens"
        )
    } else if is_removal(reason) && !has_data {
        format!(
            "a peer rejected this node: {reason}. This node has no data. To join under a new ID, \
             start it {JOIN_HINT}"
        )
    } else if is_removal(reason) {
        format!(
            "a peer rejected this node: {reason}. Its data is no longer needed. To add this host \
             again, empty the data directory and rejoin under a new ID, with a join token from \
             `oarlock members add`"
        )
    } else {
        // The remaining reason is a reverted or copied disk.
        format!(
            "this node is rejected: {reason}. Its disk is missing votes or entries that it \
             acknowledged, so it must never vote under this ID again. If this node is a copy, \
             leave the original running. Otherwise put the latest data directory back, or move \
             this one away and rejoin under a new ID, with a join token from `oarlock members add`"
        )
    };
    NodeRejectedError(message)
}

/// Waits for a permanent rejection and then stops the node.
///
/// A rejection can arrive long after startup, if the peer that has the evidence was unreachable.
/// Raft is shut down immediately, because this node's votes and acknowledgements are unreliable.
pub async fn stop_if_rejected(local: Arc<LocalNode>, raft: RaftHandle, stop: CancellationToken) {
    let reason = local.rejection.wait().await;
    if is_removal(&reason) {
        tracing::warn!(why = reason, "shutting down: this node was removed from the cluster");
    } else {
        tracing::error!(why = reason, "shutting down: this node was rejected by its cluster");
    }

    stop.cancel();
    if let Err(error) = raft.shutdown().await {
        tracing::warn!(%error, "Raft did not stop cleanly");
    }
}

/// Rejects this node if an older cluster contacts it after an automatic bootstrap.
///
/// This happens if the initial members lost their disks and bootstrapped while all surviving
/// members were down. Both clusters would grant the same locks and fencing tokens, so the younger
/// one stops. It keeps running if the bootstrap was forced, or if its `age` has reached 15 minutes.
pub async fn stop_if_older_cluster_returns(local: Arc<LocalNode>, age: impl Fn() -> LeaseTime) {
    // Ages are not compared: a cluster that takes this node for its member is assumed to be older.
    let ForeignCluster { cluster_id, member_id } = local.foreign_cluster.wait_for_first().await;

    // A forced bootstrap sets the lowest bit of the cluster id. A node that joined with a token
    // took part in no bootstrap.
    let identity = local.identity().unwrap_or_default();
    let was_forced = identity.cluster_id & 1 == 1;
    if was_forced || identity.invited {
        return;
    }

    // An established cluster never stops, or a test cluster with a wrong address could stop
    // production.
    if age() >= YIELDING_AGE_MAX {
        return;
    }

    local.reject(&format!(
        "{OLDER_CLUSTER}: node {member_id} of cluster {cluster_id:032x} is connecting to this \
         node, whose cluster {:032x} was bootstrapped while the older cluster was down. Both would \
         grant the same locks and fencing tokens. To keep the older cluster, empty the data \
         directories of the newer one and join its hosts with join tokens from `oarlock members \
         add`. To keep the newer cluster, stop the nodes of the older one and delete the file \
         `rejected` in this node's data directory",
        identity.cluster_id
    ));
}
