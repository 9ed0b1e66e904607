//! Configures and starts openraft.
//!
//! The futures are boxed, so that openraft's generic code is compiled only in this crate and not
//! again in its callers.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::log::LogStore;
use oarlock_storage::state_machine::{RaftHandle, StateMachine};
use oarlock_storage::types::{SeededRuntime, TypeConfig};
use openraft::errors::RaftError;
use openraft::{Config, ConfigError, SnapshotPolicy};

use crate::transport::NetworkFactory;

/// The Raft heartbeat interval and election timeouts of a cluster, in milliseconds, with which a
/// node configures openraft.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// Interval between the leader's heartbeats.
    pub heartbeat_interval_ms: u64,
    /// Minimum time before a follower campaigns again after an election without a winner.
    pub election_timeout_min_ms: u64,
    /// Maximum of that time. It is also the leader lease.
    pub election_timeout_max_ms: u64,
}

/// Builds Raft on the recovered log and state machine. Nothing runs before [`run`]. The seeds that
/// are passed to both functions determine the election jitter.
pub fn build(
    node_id: NodeId,
    seed: u64,
    timing: Timing,
    snapshot_log_entries: u64,
    network: NetworkFactory,
    log: LogStore,
    machine: StateMachine,
) -> BoxFuture<'static, Result<RaftHandle, RaftError<TypeConfig, ConfigError>>> {
    let config = Arc::new(config(timing, snapshot_log_entries));
    let build_raft = RaftHandle::build(node_id, config, network, log, machine);
    Box::pin(SeededRuntime::scope(seed, build_raft))
}

/// Builds openraft's configuration, with a snapshot at least every `snapshot_log_entries` entries.
pub(crate) fn config(timing: Timing, snapshot_log_entries: u64) -> Config {
    // Retry at every heartbeat, without a growing backoff. Replication to a returning member then
    // resumes within two heartbeats, even if another member is lost at that time.
    // openraft extrapolates from the listed delays, so three equal ones mean a constant delay.
    let backoff = format!("{0}ms {0}ms {0}ms", timing.heartbeat_interval_ms);

    Config {
        backoff: Some(backoff),
        cluster_name: "oarlock".to_owned(),
        heartbeat_interval: timing.heartbeat_interval_ms,
        election_timeout_min: timing.election_timeout_min_ms,
        election_timeout_max: timing.election_timeout_max_ms,
        // Pre-vote keeps a partitioned node from deposing a healthy leader when it reconnects.
        enable_pre_vote: Some(true),
        // A leader without a quorum alternates between silence and sending, so that the others can
        // elect a successor even if they still hear it. openraft requires each phase to last a
        // leader lease plus an election timeout. Without this, a leader that can receive from one
        // half of the members and send only to the other would deadlock the cluster.
        quorum_loss_probe_interval: Some(2 * timing.election_timeout_max_ms),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(snapshot_log_entries),
        // `replicator::log_size` decides how much of the log is kept.
        max_in_snapshot_log_to_keep: u64::MAX,
        // A restarted leader would campaign without a pre-vote, and could depose its successor.
        enable_leader_restore: Some(false),
        ..Config::default()
    }
}

/// Starts Raft. Its tasks inherit their random seed from the task that spawns them, so Raft must be
/// started only through this function.
pub fn run(raft: &RaftHandle, seed: u64) -> BoxFuture<'static, ()> {
    let raft = raft.clone();
    Box::pin(SeededRuntime::scope(seed, async move { raft.run() }))
}
