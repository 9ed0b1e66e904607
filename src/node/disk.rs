//! The tasks of a node that look at its disk: whether there is room, and how much is used.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use oarlock_observe::metrics::Metrics;
use oarlock_raft::replicator::RaftReplicator;
use oarlock_service::replicator::Replicator;
use oarlock_storage::disk::reserve::{DiskReserve, DiskState};
use oarlock_storage::log::LogStore;
use oarlock_storage::snapshot::Snapshots;

/// Longest time for handing over leadership, also before a stop. After that the other nodes elect a
/// leader.
pub(super) const HAND_OVER_DEADLINE: Duration = Duration::from_secs(2);

/// Time between two checks of the free disk space. The node alone does not fill the reserve so soon, and if another
/// program does, the log takes it.
const DISK_INTERVAL: Duration = Duration::from_secs(1);

/// Looks at the disk between the first offer of leadership by a node without room and its second one. They
/// double with each offer, up to [`PAUSE_MAX`]: the others may have no room either.
const PAUSE: u32 = 5;
const PAUSE_MAX: u32 = 600;

/// Pace of the disk use gauges.
const SIZES_INTERVAL: Duration = Duration::from_secs(2);

/// Checks the free disk space. When it runs low, releases the reserve so that releases of locks and
/// snapshots still work, and moves leadership to a node with enough space.
pub(super) async fn watch(
    reserve: Arc<DiskReserve>,
    replicator: Arc<RaftReplicator>,
    metrics: Arc<Metrics>,
) {
    let mut ticks = tokio::time::interval(DISK_INTERVAL);
    let mut offers = Offers::default();
    loop {
        ticks.tick().await;
        let looking = Arc::clone(&reserve);
        let looked = tokio::task::spawn_blocking(move || {
            let state = looking.check()?;
            if state == DiskState::Low {
                looking.release()?;
            }
            Ok::<_, io::Error>(state)
        })
        .await;
        metrics.disk_low(reserve.state() == DiskState::Low);
        match looked {
            Ok(Ok(DiskState::Low)) => offers.make(&replicator).await,
            Ok(Ok(DiskState::Enough)) => offers = Offers::default(),
            Ok(Err(error)) => tracing::warn!(%error, "looking at the disk failed"),
            Err(error) => tracing::error!(%error, "looking at the disk panicked"),
        }
    }
}

/// What a leader without room does to be replaced. It cannot know who has room, so it offers its place to
/// one voter after the other.
#[derive(Default)]
struct Offers {
    made: u32,
    /// Looks at the disk until the next one is due.
    pause: u32,
}

impl Offers {
    async fn make(&mut self, replicator: &RaftReplicator) {
        self.pause = self.pause.saturating_sub(1);
        let serves = replicator.leadership().borrow().serving_here;
        let successors = replicator.successors();
        if !serves || successors.is_empty() || self.pause > 0 {
            return;
        }
        let to = successors[self.made as usize % successors.len()];
        self.pause = PAUSE.saturating_mul(1 << self.made.min(16)).min(PAUSE_MAX);
        self.made += 1;
        let transfer = replicator.transfer(Some(to), "its disk is nearly full");
        // If the transfer takes too long, an election follows.
        let _ = tokio::time::timeout(HAND_OVER_DEADLINE, transfer).await;
    }
}

/// Updates the metrics of disk use. No decision depends on them.
pub(super) async fn measure(log: LogStore, snapshots: Arc<Snapshots>, metrics: Arc<Metrics>) {
    let mut ticks = tokio::time::interval(SIZES_INTERVAL);
    loop {
        ticks.tick().await;
        metrics.log_size(log.sizes().bytes);
        metrics.snapshot_size(snapshots.current().map_or(0, |file| file.bytes()));
    }
}
