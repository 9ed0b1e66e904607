//! Purges the log.
//!
//! It goes back to the snapshot before the newest. If the newest turns out to be damaged at a start, the node continues
//! from the one before it, and needs the log from there on. openraft could keep a fixed number of entries, but the
//! distance of two snapshots has no bound: a snapshot waits until the view has all changes.
//!
//! It goes back further while a member receives a snapshot, because the member then needs the entries after it. If the
//! leader made two snapshots in that time, it would have to send another one, and so on for ever.

use std::sync::Arc;
use std::time::Duration;

use oarlock_service::call::NodeId;
use oarlock_storage::snapshot::{SnapshotFile, Snapshots};
use oarlock_storage::state_machine::RaftHandle;
use oarlock_storage::types::TypeConfig;
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftDataMetrics;

use crate::replicator::acknowledged_within;

/// What the log may take on disk for members that receive a snapshot, unless the snapshot is larger. Beyond that,
/// another snapshot is cheaper, and a member that cannot install any must not fill the disk of the leader.
const ROOM_MIN: u64 = 64 * 1024 * 1024;

/// A member that acknowledged nothing for this long is gone.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// Purges the log after each snapshot, until Raft ends.
pub(crate) async fn purge(
    raft: RaftHandle,
    snapshots: Arc<Snapshots>,
    log_bytes: impl Fn() -> u64,
) {
    let mut newest = snapshots.watch();
    while newest.changed().await.is_ok() {
        let room = newest.borrow().as_ref().map_or(0, SnapshotFile::bytes).max(ROOM_MIN);
        let responsive = acknowledged_within(&raft, SILENCE_MAX);
        if log_bytes() < room && needs_snapshot(&raft.data_metrics().borrow_watched(), &responsive)
        {
            continue;
        }
        let upto = match snapshots.index_before() {
            Ok(Some(index)) => index,
            Ok(None) => continue,
            Err(error) => {
                tracing::warn!(%error, "the log keeps its entries: the snapshots cannot be listed");
                continue;
            }
        };
        if raft.trigger().purge_log(upto).await.is_err() {
            return;
        }
    }
}

/// Whether one of these members of a leader lacks entries that are not in the log any more.
fn needs_snapshot(metrics: &RaftDataMetrics<TypeConfig>, members: &[NodeId]) -> bool {
    let mut matched = metrics.replication.iter().flatten();
    matched.any(|(id, last)| *last < metrics.purged && members.contains(id))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use oarlock_storage::types::LogId;
    use openraft::vote::RaftLeaderIdExt;

    use super::*;

    type LeaderId = <TypeConfig as openraft::RaftTypeConfig>::LeaderId;

    #[test]
    fn a_member_needs_a_snapshot_if_it_lives_and_lacks_what_was_purged() {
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
