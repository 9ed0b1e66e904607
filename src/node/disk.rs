//! Background tasks that monitor free disk space, hung syncs and disk usage.

use std::sync::Arc;
use std::time::Duration;

use oarlock_observe::metrics::Metrics;
use oarlock_raft::replicator::RaftReplicator;
use oarlock_raft::transport::hung_disk::{HUNG_AFTER, HungDiskDetector};
use oarlock_service::replicator::Replicator;
use oarlock_storage::blocking::blocking;
use oarlock_storage::disk::reserve::DiskState;
use oarlock_storage::log::LogObserver;
use oarlock_storage::snapshot::Snapshots;
use oarlock_storage::state_machine::MachineHandle;
use tokio::time::MissedTickBehavior;

use crate::host::Host;

/// Timeout of a leadership transfer, also at shutdown. If it expires, the other nodes hold an
/// election.
pub(super) const TRANSFER_DEADLINE: Duration = Duration::from_secs(2);

/// Interval between two checks of the disk. The node cannot use up the reserve that fast. If another
/// program fills the disk, the log releases the reserve itself.
const DISK_INTERVAL: Duration = Duration::from_secs(1);

/// Number of disk checks between the first and the second transfer attempt. It doubles with each
/// attempt, up to [`BACKOFF_CHECKS_MAX`], because the other nodes may be full as well.
const BACKOFF_CHECKS_MIN: u32 = 5;
const BACKOFF_CHECKS_MAX: u32 = 600;

/// Update interval of the disk usage metrics.
const SIZES_INTERVAL: Duration = Duration::from_secs(2);

/// Monitors the free disk space. When it is low, releases the reserve, so that lock releases and
/// snapshots still work, and tries to transfer leadership.
pub(super) async fn watch(
    host: Arc<dyn Host>,
    replicator: Arc<RaftReplicator>,
    metrics: Arc<Metrics>,
) {
    let mut ticks = tokio::time::interval(DISK_INTERVAL);
    let mut backoff = TransferBackoff::default();
    loop {
        ticks.tick().await;
        let checking_host = Arc::clone(&host);
        let disk_state = blocking(move || checking_host.check_disk_space()).await;
        metrics.disk_low(host.is_disk_low());

        match disk_state {
            Ok(DiskState::Low) => backoff.try_transfer(&replicator).await,
            Ok(DiskState::Enough) => backoff = TransferBackoff::default(),
            Err(error) => tracing::warn!(%error, "cannot check the free disk space"),
        }
    }
}

/// Reports a disk that has stopped completing syncs, and tries to transfer leadership. The cluster
/// would otherwise look healthy, and stop when one follower is restarted.
pub(super) async fn watch_syncs(
    hung_disk: Arc<HungDiskDetector>,
    machine: MachineHandle,
    replicator: Arc<RaftReplicator>,
    metrics: Arc<Metrics>,
) {
    let mut ticks = tokio::time::interval(DISK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut was_hung = false;
    loop {
        ticks.tick().await;
        let is_hung = hung_disk.is_hung();
        metrics.disk_hung(is_hung);
        if is_hung && !was_hung {
            tracing::error!(
                "the disk of this node is hung: no sync has completed for {} s; check the disk of \
                 data_dir, and stop no other node meanwhile",
                HUNG_AFTER.as_secs()
            );
        } else if was_hung && !is_hung {
            tracing::info!("the disk of this node completes syncs again");
        }
        was_hung = is_hung;

        // If this node has applied an entry that its own disk lacks, a quorum of the others has
        // synced it. Otherwise their disks are no better, and a transfer would only add an election.
        let applied = machine.with_position(|_, position| position.last_log_id);
        let is_leader = replicator.leadership().borrow().serving_here;
        if !is_hung || !is_leader || applied <= hung_disk.last_synced() {
            continue;
        }

        // This node cannot sync a vote, so it could neither elect a successor nor lead again.
        if let Some(successor) = replicator.independent_successor().await {
            let _ = replicator.transfer(Some(successor), "hung disk").await;
        }
    }
}

/// Paces the leadership transfers of a leader whose disk is nearly full. The leader does not know
/// which voter has free space, so it tries each in turn, with exponential backoff.
#[derive(Default)]
struct TransferBackoff {
    attempts: u32,
    /// Disk checks that remain until the next attempt.
    checks_left: u32,
}

impl TransferBackoff {
    /// Attempts a transfer if this node is the leader, and the backoff has elapsed.
    async fn try_transfer(&mut self, replicator: &RaftReplicator) {
        self.checks_left = self.checks_left.saturating_sub(1);
        let is_leader = replicator.leadership().borrow().serving_here;
        let successors = replicator.successors();
        if !is_leader || successors.is_empty() || self.checks_left > 0 {
            return;
        }

        let successor = successors[self.attempts as usize % successors.len()];
        self.checks_left =
            BACKOFF_CHECKS_MIN.saturating_mul(1 << self.attempts.min(16)).min(BACKOFF_CHECKS_MAX);
        self.attempts += 1;

        // If the transfer times out, an election follows.
        let transfer = replicator.transfer(Some(successor), "low disk space");
        let _ = tokio::time::timeout(TRANSFER_DEADLINE, transfer).await;
    }
}

/// Updates the disk usage metrics. No decision depends on them.
pub(super) async fn measure(log: LogObserver, snapshots: Arc<Snapshots>, metrics: Arc<Metrics>) {
    let mut ticks = tokio::time::interval(SIZES_INTERVAL);
    loop {
        ticks.tick().await;
        metrics.log_size(log.bytes());
        metrics.snapshot_size(snapshots.current().map_or(0, |file| file.bytes()));
    }
}
