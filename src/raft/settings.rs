//! Configures openraft.
//!
//! The futures are boxed, so that openraft is compiled for this package alone and not for its callers as well.

use std::sync::Arc;

use oarlock_service::call::NodeId;
use oarlock_service::replicator::BoxFuture;
use oarlock_storage::log::LogStore;
use oarlock_storage::snapshot::Snapshots;
use oarlock_storage::state_machine::{RaftHandle, StateMachine};
use oarlock_storage::types::{SeededRuntime, TypeConfig};
use openraft::errors::Fatal;
use openraft::{Config, SnapshotPolicy};

use crate::purge::purge;
use crate::transport::NetworkFactory;

/// Heartbeat and election times of a cluster, in milliseconds.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// Time between two heartbeats of the leader.
    pub heartbeat_interval_ms: u64,
    /// Shortest time until a follower stands for election again, after one without a winner.
    pub election_timeout_min_ms: u64,
    /// Longest such time, and the leader lease.
    pub election_timeout_max_ms: u64,
}

/// Builds Raft over the recovered log and state machine. Nothing runs before [`run`]. Election
/// jitter comes from the seeds given to both.
pub fn build(
    node_id: NodeId,
    seed: u64,
    timing: Timing,
    snapshot_log_entries: u64,
    network: NetworkFactory,
    log: LogStore,
    machine: StateMachine,
) -> BoxFuture<Result<RaftHandle, Fatal<TypeConfig>>> {
    // Retry at every heartbeat, without a growing backoff. Replication to a returning member then
    // resumes within two heartbeats, even if another member is lost at that time.
    let retry = format!("{0}ms {0}ms {0}ms", timing.heartbeat_interval_ms);
    let config = Config {
        backoff: retry,
        cluster_name: "oarlock".to_owned(),
        heartbeat_interval: timing.heartbeat_interval_ms,
        election_timeout_min: timing.election_timeout_min_ms,
        election_timeout_max: timing.election_timeout_max_ms,
        // A node that was cut off must not depose a healthy leader when it comes back.
        enable_pre_vote: Some(true),
        // Ends the deadlock of a leader that receives from one half of the members and reaches only
        // the other.
        quorum_loss_probe_interval: Some(2 * timing.election_timeout_max_ms),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(snapshot_log_entries),
        // `purge` decides what the log keeps.
        max_in_snapshot_log_to_keep: u64::MAX,
        replication_lag_threshold: snapshot_log_entries.saturating_mul(2),
        // A restarted leader must win an election, because its lease clock has no base.
        enable_leader_restore: Some(false),
        ..Config::default()
    };
    let built = RaftHandle::build(node_id, Arc::new(config), network, log, machine);
    Box::pin(SeededRuntime::scope(seed, built))
}

/// Starts Raft. Its tasks inherit their seed from the task that spawns them, so start it only here. `log_bytes` reads the
/// size of the log.
pub fn run(
    raft: &RaftHandle,
    seed: u64,
    snapshots: Arc<Snapshots>,
    log_bytes: impl Fn() -> u64 + Send + 'static,
) -> BoxFuture<()> {
    let raft = raft.clone();
    Box::pin(async move {
        SeededRuntime::scope(seed, async { raft.run() }).await;
        tokio::spawn(purge(raft, snapshots, log_bytes));
    })
}
