//! Checks a starting node against its peers, and stops a node that its cluster rejects.
//!
//! A node is rejected permanently if its disk was reverted (`transport::admission`), if it was
//! removed, if a restore replaced its cluster, or if its young cluster meets an older one.

use std::fmt;
use std::io;
use std::sync::Arc;

use oarlock_core::time::LeaseTime;
use oarlock_service::call::NodeId;
use oarlock_service::members::{REMOVED, STARTED, removed_address, removed_id, started};
use oarlock_service::restored::replaced_clusters;
use oarlock_storage::identity::Identity;
use oarlock_storage::log::{CommittedIds, DurableState, LogStore};
use oarlock_storage::snapshot::Snapshots;
use oarlock_storage::starts::{Start, Starts};
use oarlock_storage::state_machine::{MachineHandle, RaftHandle};
use oarlock_storage::types::LogId;
use tokio_util::sync::CancellationToken;

use crate::transport::Peers;
use crate::transport::admission::OwnDisk;
use crate::transport::claims::Claim;
use crate::transport::local::Local;
use crate::transport::rejection::{OLDER_CLUSTER, REPLACED, is_removal};

/// How a machine without data becomes a member of a running cluster.
pub(crate) const WITH_TOKEN: &str =
    "with a token of `oarlock members add`, as --join or OARLOCK_JOIN_TOKEN";

/// Age up to which a cluster gives way. It is longer than machines take to start after a loss of
/// power, and short enough that few depend on the new cluster.
const YOUNG: LeaseTime = LeaseTime(15 * 60 * 1_000_000);

/// The log and the snapshots of this node, as the handshake reads them.
struct LogAndSnapshots {
    log: Box<dyn Fn() -> DurableState + Send + Sync>,
    committed_ids: CommittedIds,
    snapshots: Option<Arc<Snapshots>>,
}

impl OwnDisk for LogAndSnapshots {
    /// An installed snapshot is acknowledged before the log is durably purged up to it, so the
    /// snapshot can be ahead of the log.
    fn durable(&self) -> DurableState {
        let DurableState { vote, last, committed } = (self.log)();
        let snapshot = self.snapshots.as_ref().and_then(|all| all.current()?.meta().last_log_id);
        DurableState { vote, last: last.max(snapshot), committed: committed.max(snapshot) }
    }

    fn committed_near(&self, index: u64) -> Vec<LogId> {
        self.committed_ids.near(index)
    }
}

/// Gives the handshake access to this node's disk. Call it before the peer listener starts.
/// `snapshots` is `None` for a node that is not a member yet.
pub fn show(log: &LogStore, snapshots: Option<Arc<Snapshots>>, local: &Local, starts: Starts) {
    let committed_ids = log.committed_ids();
    let disk = LogAndSnapshots { log: Box::new(log.durable()), committed_ids, snapshots };
    local.admission.set_own(starts, disk);
}

/// Why the cluster refuses this node, now and at every later start. The text says what to do.
#[derive(Debug)]
pub struct ClusterRefusal(pub String);

impl fmt::Display for ClusterRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ClusterRefusal {}

impl ClusterRefusal {
    /// Whether an error stands for a refusal.
    pub fn is_in(error: &io::Error) -> bool {
        matches!(error.get_ref(), Some(inner) if inner.is::<Self>())
    }
}

impl From<ClusterRefusal> for io::Error {
    fn from(refusal: ClusterRefusal) -> Self {
        Self::other(refusal)
    }
}

/// Says hello to all members if this node was part of the cluster. Fails if one refuses the node. The
/// state knows the members better than the configuration, which may list former ones.
pub async fn greet(
    identity: &Identity,
    peers: &Peers,
    machine: &MachineHandle,
) -> Result<(), ClusterRefusal> {
    if identity.joined {
        know_members(peers, machine);
        let members = machine.with_position(|_, at| at.last_membership.clone());
        peers.set_members(members.nodes().map(|(id, member)| (*id, member)));
        peers.greet().await;
    }
    refused(&peers.local)
}

/// Passes the removed nodes and the newest start of each member to the transport.
pub(crate) fn know_members(peers: &Peers, machine: &MachineHandle) {
    let removed: Vec<(NodeId, Option<String>)> = machine.with(|machine| {
        let records = machine.cluster_records(REMOVED);
        let removed = records.filter_map(|(key, record)| {
            Some((removed_id(key)?, removed_address(record).map(str::to_owned)))
        });
        removed.collect()
    });
    for (id, address) in &removed {
        if let Some(address) = address {
            peers.know_former(*id, address);
        }
    }
    let starts = machine.with(|machine| {
        let starts = machine.cluster_records(STARTED).filter_map(|(key, it)| started(key, it));
        starts.map(|(member, number, process)| (member, Start { number, process })).collect()
    });
    peers.local.admission.set_recorded(starts);
    peers.local.set_replaced_clusters(machine.with(replaced_clusters));
    peers.set_removed(removed.into_iter().map(|(id, _)| id).collect());
}

/// Fails if this node was rejected permanently.
pub fn refused(local: &Local) -> Result<(), ClusterRefusal> {
    match local.rejection.reason() {
        Some(why) => Err(explain_rejection(&why, local.identity().is_some())),
        None => Ok(()),
    }
}

/// Adds the operator's next step to the reason for a permanent rejection.
pub fn explain_rejection(why: &str, has_data: bool) -> ClusterRefusal {
    ClusterRefusal(if why.starts_with(OLDER_CLUSTER) {
        why.to_owned()
    } else if let Some(cluster) = why.strip_prefix(REPLACED) {
        format!(
            "a restore has replaced this node's cluster{cluster}, and both would grant the same \
             locks. To add this machine to the restored cluster, empty its data directory and let \
             it join under a new id, with a token of `oarlock members add`. If the restore was a \
             mistake, stop the restored cluster and delete the file `rejected` in this node's data \
             directory"
        )
    } else if is_removal(why) && !has_data {
        format!(
            "a peer refused this node: {why}. This machine has no data: to let it join under a new id, \
             start it {WITH_TOKEN}; node_id may stay as it is"
        )
    } else if is_removal(why) {
        format!(
            "a peer refused this node: {why}. The cluster no longer needs what is in its data directory: \
             to bring the machine back, empty the directory and let it join under a new id, with a \
             token of `oarlock members add`"
        )
    } else {
        format!(
            "this node is rejected: {why}. Its disk lacks votes or entries that it acknowledged, so \
             it must never vote under this id again. If this is a copy, leave the original running. \
             Otherwise put the newest data directory back, or move this one away and let the node \
             join under a new id, with a token of `oarlock members add`"
        )
    })
}

/// Stops the node when it learns this after the start: the peer that knows it was out of reach before. Raft
/// is shut down at once, because votes and acknowledgements of this node are unreliable.
pub async fn stop_if_refused(local: Arc<Local>, raft: RaftHandle, stop: CancellationToken) {
    let why = local.rejection.wait().await;
    if is_removal(&why) {
        tracing::warn!(why, "this node was removed from the cluster, and stops");
    } else {
        tracing::error!(why, "this node stops");
    }
    stop.cancel();
    if let Err(error) = raft.shutdown().await {
        tracing::warn!(%error, "Raft did not stop cleanly");
    }
}

/// Stops this node if its cluster formed by itself while all members of an older one were away, and
/// one of them calls now. Two clusters would give out the same locks and tokens. A cluster for which
/// a person asked goes on, and so does one that is no longer young.
pub async fn give_way(local: Arc<Local>, age: impl Fn() -> LeaseTime) {
    let Claim { cluster_id, by } = local.claims.wait_for_first().await;
    let own = local.identity().unwrap_or_default();
    let formed_by_itself = own.cluster_id & 1 == 0 && !own.invited;
    if formed_by_itself && age() < YOUNG {
        local.reject(&format!(
            "{OLDER_CLUSTER}: node {by} of cluster {cluster_id:032x} calls this node, whose own cluster {:032x} formed \
             while that one was away. Two clusters would give the same locks and tokens twice. To keep \
             the older one, empty the data directories of the younger one and let its machines join \
             with tokens of `oarlock members add`. To keep the younger one, stop the nodes of the older \
             one and delete the file `rejected` in this node's data directory",
            own.cluster_id
        ));
    }
}
