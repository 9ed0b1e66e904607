//! Bounds the size of the log, by requesting snapshots and by purging the entries that they cover.
//!
//! openraft requests a snapshot after a number of entries, but an entry has between a few bytes and
//! several megabytes. This module therefore also requests one after each *interval* of bytes. The
//! interval grows with the state, so that the cost of snapshots per logged byte stays constant.
//!
//! The log is kept back to the second-latest snapshot. If the latest one is found to be corrupt at
//! startup, the node recovers from the previous one and needs the entries after it. openraft could
//! keep a fixed number of entries, but the distance between two snapshots varies, because a snapshot
//! waits until the state store has flushed all changes.
//!
//! Nothing is purged while a member is receiving a snapshot, because that member then needs the
//! entries after it. If the leader took two snapshots during each transfer, the member would never
//! catch up.

use std::time::Duration;

use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::blocking::blocking;
use oarlock_storage::snapshot::SnapshotFile;
use oarlock_storage::types::{LogId, TypeConfig};
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftDataMetrics;
use openraft::{LogIdOptionExt, LogIndexOptionExt};

use super::transfer::acknowledged_within;
use super::{RaftReplicator, ticks_every};

/// The interval of a small state, in bytes of entries.
///
/// With the constants below, a log stays under five intervals unless snapshots fall behind. `doctor`
/// and the alert `OarlockNoSnapshot` report a larger one, and have their own copies of these figures.
const INTERVAL_BYTES_MIN: u64 = 64 * 1024 * 1024;
/// The interval of a large state, as a multiple of its snapshot.
const INTERVAL_PER_SNAPSHOT_BYTE: u64 = 2;

/// The entries between the two latest snapshots are kept only up to this many intervals. There are
/// more after snapshots have failed for a while, or after an upgrade from 0.6.0. Their node may then
/// have a full disk, which accepts no writes that would lead to another snapshot.
const FALLBACK_INTERVALS_MAX: u64 = 2;

/// Size up to which the log may grow for members that are receiving a snapshot, in intervals. The
/// limit keeps a member that cannot install snapshots from filling the leader's disk.
const RETAINED_INTERVALS_MAX: u64 = 3;

/// No entries are retained for a member that has acknowledged nothing for this long.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(5);

impl RaftReplicator {
    /// Requests a snapshot when one is due, and purges the log after each. Never returns.
    pub(super) async fn bound_log_size(&self) {
        let mut ticks = ticks_every(self.heartbeat_interval);
        let mut purged_after = None;
        let mut overdue_guard = None;
        loop {
            ticks.tick().await;
            let (snapshot_id, applied_id) = {
                let metrics = self.raft.data_metrics();
                let metrics = metrics.borrow_watched();
                (metrics.snapshot, metrics.last_applied)
            };
            let file = self.machine.snapshots().current();
            let snapshot_bytes = file.as_ref().map_or(0, SnapshotFile::bytes);
            let interval_bytes =
                INTERVAL_BYTES_MIN.max(INTERVAL_PER_SNAPSHOT_BYTE * snapshot_bytes);

            // A request also replaces a file that could not be read or verified, and makes Raft
            // adopt the snapshot of a compaction. openraft ignores the request while it builds a
            // snapshot, and fails only at shutdown.
            let new_bytes = self.log.bytes_in(snapshot_id.next_index()..applied_id.next_index());
            if new_bytes > interval_bytes
                || file.is_some_and(|file| file.is_damaged())
                || self.machine.has_unreported_snapshot()
            {
                let _ = self.raft.trigger().snapshot().await;
            }

            // The flusher leaves the CPU and the disk to clients, who could then outrun it.
            if new_bytes > interval_bytes + interval_bytes / 2 {
                overdue_guard.get_or_insert_with(|| self.machine.await_snapshot());
            } else {
                overdue_guard = None;
            }

            if let Some(snapshot_id) = snapshot_id
                && purged_after.replace(snapshot_id) != Some(snapshot_id)
                && let Some(index) = self.purge_index(snapshot_id, interval_bytes).await
            {
                let _ = self.raft.trigger().purge_log(index).await;
            }
        }
    }

    /// Returns the index up to which the log can be purged, now that Raft has this snapshot.
    async fn purge_index(&self, snapshot_id: LogId, interval_bytes: u64) -> Option<u64> {
        let responsive = acknowledged_within(&self.raft, UNRESPONSIVE_AFTER);
        let may_grow = self.log.bytes() < RETAINED_INTERVALS_MAX * interval_bytes;
        if may_grow && needs_snapshot(&self.raft.data_metrics().borrow_watched(), &responsive) {
            return None;
        }

        // The second-latest snapshot is the fallback if the latest is corrupt. If there is none,
        // the fallback is the whole log.
        let snapshots = self.machine.snapshots();
        let fallback_index = match snapshots.index_before() {
            Ok(index) => index,
            Err(error) => {
                tracing::warn!(%error, "cannot list the snapshots; the log is not purged");
                return None;
            }
        };

        // The fallback is given up only for a snapshot that has been read back.
        let fallback_bytes = self.log.bytes_in(fallback_index.next_index()..snapshot_id.index + 1);
        if fallback_bytes > FALLBACK_INTERVALS_MAX * interval_bytes
            && let Some(file) = snapshots.current()
            && blocking(move || file.check()).await.is_ok()
        {
            return Some(snapshot_id.index);
        }
        fallback_index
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

    use oarlock_core::command::{
        Command, Entry, LEVEL, Mutation, NewTtl, Operation, Precondition, Put, Txn, TxnOp,
    };
    use oarlock_core::ids::{LeaseId, LockName, Owner, Payload};
    use oarlock_core::limits::PAYLOAD_BYTES_MAX;
    use oarlock_core::time::LeaseTime;
    use oarlock_storage::types::{LogEntry, Proposal, Vote};
    use openraft::EntryPayload;
    use openraft::raft::AppendEntriesRequest;
    use openraft::vote::RaftLeaderIdExt;

    use super::*;
    use crate::replicator::tests::{Disk, NEVER_MS, Node, log_id, membership_append};

    type LeaderId = <TypeConfig as openraft::RaftTypeConfig>::LeaderId;

    /// A timeout that no step reaches, even on a slow host.
    const TIMEOUT: Duration = Duration::from_secs(120);

    /// Returns an entry of a little more than 1 MiB, which rewrites one value 16 times.
    fn large_entry(index: u64) -> LogEntry {
        let put = Put {
            lease_id: LeaseId(1),
            owner: Owner::new("tester").expect("the owner is valid"),
            payload: Payload::new(&vec![7; PAYLOAD_BYTES_MAX]).expect("the payload is valid"),
            ttl: NewTtl::Never,
        };
        let op = TxnOp {
            name: LockName::new("value").expect("the name is valid"),
            precondition: Precondition::Anything,
            mutation: Mutation::Put(put),
        };
        let command = Command::from(Operation::from(Txn::new(vec![op])));
        let entry = Entry { level: LEVEL, wall_ms: 1, commands: vec![(LeaseTime(1), command); 16] };
        LogEntry { log_id: log_id(index), payload: EntryPayload::Normal(Proposal::new(entry)) }
    }

    /// Appends large entries after `last_index`, and only then commits them. Returns the index of
    /// the last one once a snapshot has it.
    async fn commit_mebibytes(node: &Node, last_index: u64, count: u64) -> u64 {
        let end = last_index + count;
        for index in last_index + 1..=end {
            let request = AppendEntriesRequest {
                vote: Vote::new_committed(1, 2),
                prev_log_id: Some(log_id(index - 1)),
                entries: vec![large_entry(index)],
                leader_commit: (index == end).then(|| log_id(end)),
            };
            assert!(node.raft.append_entries(request).await.expect("Raft runs").is_ok());
        }
        node.raft.wait(Some(TIMEOUT)).snapshot(log_id(end), "by bytes").await.expect("a snapshot");
        end
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn log_of_few_large_entries_is_purged() {
        let disk = Disk::new();
        let node = Node::start(&disk, NEVER_MS).await;
        let response = node.raft.append_entries(membership_append(0, "p3:1")).await;
        assert!(response.expect("Raft runs").is_ok());

        // An oversized log is purged after its first snapshot.
        let first = commit_mebibytes(&node, 0, 128).await;
        let waiting = node.raft.wait(Some(TIMEOUT));
        waiting.purged(Some(log_id(first)), "by bytes").await.expect("the log is purged");

        // One interval stays, as the fallback.
        let second = commit_mebibytes(&node, first, 64).await;
        let index = node.replicator.purge_index(log_id(second), INTERVAL_BYTES_MIN).await;
        assert_eq!(index, Some(first));
        node.stop().await;
    }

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
