//! Decides how much of the log to purge after a snapshot.
//!
//! The log is kept back to the second-latest snapshot. If the latest one is found to be corrupt at
//! startup, the node recovers from the previous one and needs the entries after it. openraft could
//! keep a fixed number of entries, but the distance between two snapshots is unbounded, because a
//! snapshot waits until the state store has flushed all changes.
//!
//! Nothing is purged while a member is receiving a snapshot, because that member then needs the
//! entries after it. If the leader took two snapshots during each transfer, the member would never
//! catch up.

use std::sync::Arc;
use std::time::Duration;

use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::snapshot::{SnapshotFile, Snapshots};
use oarlock_storage::state_machine::RaftHandle;
use oarlock_storage::types::TypeConfig;
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftDataMetrics;

use crate::replicator::acknowledged_within;

/// Size up to which the log may grow for members that are receiving a snapshot, or the size of the
/// snapshot if that is larger. Beyond it, sending another snapshot is cheaper. The limit also keeps
/// a member that cannot install snapshots from filling the leader's disk.
const RETAINED_BYTES_MIN: u64 = 64 * 1024 * 1024;

/// No entries are retained for a member that has acknowledged nothing for this long.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(5);

/// Purges the log after each snapshot, until Raft shuts down.
pub(crate) async fn purge(
    raft: RaftHandle,
    snapshots: Arc<Snapshots>,
    log_bytes: impl Fn() -> u64,
) {
    let mut latest_snapshot = snapshots.watch();
    while latest_snapshot.changed().await.is_ok() {
        let snapshot_bytes = latest_snapshot.borrow().as_ref().map_or(0, SnapshotFile::bytes);
        let responsive = acknowledged_within(&raft, UNRESPONSIVE_AFTER);
        let may_grow = log_bytes() < snapshot_bytes.max(RETAINED_BYTES_MIN);
        if may_grow && needs_snapshot(&raft.data_metrics().borrow_watched(), &responsive) {
            continue;
        }

        // Purge up to the second-latest snapshot, which is the fallback if the latest is corrupt.
        let purge_index = match snapshots.index_before() {
            Ok(Some(index)) => index,
            // If the only snapshot is corrupt at startup, the node needs the whole log.
            Ok(None) => continue,
            Err(error) => {
                tracing::warn!(%error, "cannot list the snapshots; the log is not purged");
                continue;
            }
        };

        // This fails only if Raft has shut down.
        if raft.trigger().purge_log(purge_index).await.is_err() {
            return;
        }
    }
}

/// Returns whether any of `members` is missing entries that the leader has already purged.
fn needs_snapshot(metrics: &RaftDataMetrics<TypeConfig>, members: &[NodeId]) -> bool {
    let mut progress = metrics.replication.iter().flatten();
    progress.any(|(id, last_matched)| *last_matched < metrics.purged && members.contains(id))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use oarlock_storage::types::LogId;
    use openraft::vote::RaftLeaderIdExt;

    use super::*;

    type LeaderId = <TypeConfig as openraft::RaftTypeConfig>::LeaderId;

    #[test]
    fn responsive_member_behind_purge_point_needs_snapshot() {
        let id = |index| Some(LogId::new(LeaderId::new_committed(1, 1), index));
        let replication = BTreeMap::from([(1, id(90)), (2, id(50)), (3, id(49)), (4, None)]);
        let replication = Some(replication);
        let mut metrics = RaftDataMetrics { purged: id(50), replication, ..Default::default() };
        for (responsive, needed) in [(vec![1, 2], false), (vec![1, 3], true), (vec![4], true)] {
            assert_eq!(needs_snapshot(&metrics, &responsive), needed, "{responsive:?}");
        }
        metrics.purged = None;
        assert!(!needs_snapshot(&metrics, &[1, 2, 3, 4]), "the log has everything");
    }
}
