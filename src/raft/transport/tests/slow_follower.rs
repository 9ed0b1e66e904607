//! Tests of snapshots and heartbeats at a real follower with a manually driven disk.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use oarlock_core::machine::Machine;
use oarlock_storage::blocking::work_in_place;
use oarlock_storage::snapshot::{SnapshotFile, Snapshots};
use oarlock_storage::testing::MemoryFiles;
use oarlock_storage::types::{
    LogEntry, LogId, Member, SnapshotMeta, StoredMembership, TypeConfig, Vote,
};
use openraft::vote::RaftLeaderIdExt;
use openraft::{EntryPayload, Membership};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::test_raft::{CLUSTER, TestRaft, settle};
use crate::transport::heartbeat;
use crate::transport::hung_disk::HungDiskDetector;
use crate::transport::raft_messages::AppendRequest;
use crate::transport::raft_peer::{LocalRaft, RaftPeer};
use crate::transport::wire::Request;

type LeaderId = <TypeConfig as openraft::RaftTypeConfig>::LeaderId;

fn id(index: u64) -> LogId {
    LogId::new(LeaderId::new_committed(1, 1), index)
}

/// Returns a request of node 1, the leader.
fn append(entries: std::ops::Range<u64>, committed: Option<u64>) -> Request {
    let nodes = [1, 2, 3].map(|id| (id, Member::default()));
    let membership = Membership::new(vec![[1, 2, 3].into()], BTreeMap::from(nodes));
    let payload = EntryPayload::Membership(membership.expect("the membership is valid"));
    let entry = |index| LogEntry { log_id: id(index), payload: payload.clone() };
    Request::Append(AppendRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: entries.start.checked_sub(1).map(id),
        entries: entries.map(entry).collect(),
        leader_commit: committed.map(id),
    })
}

/// Starts node 3, and gives it the first entry.
async fn follower() -> (TestRaft, LocalRaft) {
    let mut node = TestRaft::start(3).await;
    let hung_disk = Arc::new(HungDiskDetector::new(node.log.observer()));
    let peer = LocalRaft::new(node.raft.clone(), node.machine.snapshots(), hung_disk);
    let first = tokio::spawn(peer.respond(append(0..1, None)));
    node.drive(first).await.expect("the append is answered");
    (node, peer)
}

/// Returns the leader's snapshot of an empty state at this index.
fn snapshot_at(index: u64) -> SnapshotFile {
    let snapshots = Snapshots::open_in(Arc::new(MemoryFiles::new()), CLUSTER, None)
        .expect("the snapshot store opens");
    let last_membership = StoredMembership::default();
    let meta = SnapshotMeta { last_log_id: Some(id(index)), last_membership };
    let machine = Machine::new();
    let writer = snapshots.begin(meta, machine.rows().count() as u64);
    writer.and_then(|writer| writer.write_all(machine.rows())).expect("the snapshot is written")
}

fn install(peer: &LocalRaft, file: SnapshotFile) -> JoinHandle<Vote> {
    let installing = peer.install(Vote::new_committed(1, 1), file.meta().clone(), file);
    tokio::spawn(async move { installing.await.expect("Raft runs").vote })
}

#[tokio::test]
async fn snapshot_is_installed_while_append_responses_wait_for_the_disk() {
    work_in_place(Duration::ZERO);
    let (mut node, peer) = follower().await;
    let entries = tokio::spawn(peer.respond(append(1..5, None)));
    let heartbeat = tokio::spawn(peer.respond(append(5..5, None)));
    settle().await;
    assert!(node.writer.begin(), "the sync of the entries starts");

    let installing = install(&peer, snapshot_at(50));
    settle().await;
    assert_eq!(node.drive(installing).await, Vote::new_committed(1, 1));
    for response in [entries, heartbeat] {
        node.drive(response).await.expect("the request is answered");
    }
    assert_eq!(node.machine.with_position(|_, at| at.last_log_id), Some(id(50)));
}

/// The leader treats the response as durable. If the follower then lost the entries in a power
/// failure, replication to it would never recover.
#[tokio::test]
async fn unneeded_snapshot_is_acknowledged_only_after_log_sync() {
    work_in_place(Duration::ZERO);
    let (mut node, peer) = follower().await;
    tokio::spawn(peer.respond(append(1..10, Some(9))));
    settle().await;

    let installing = install(&peer, snapshot_at(9));
    settle().await;
    assert!(!installing.is_finished(), "the entries are committed, but not synced");
    node.drive(installing).await;
    assert_eq!(node.log.observer().durable().last, Some(id(9)));
    assert!(node.machine.snapshots().current().is_none(), "the snapshot was not needed");
}

#[tokio::test]
async fn heartbeat_does_not_wait_for_a_slow_disk_which_counts_as_hung_after_ten_seconds() {
    work_in_place(Duration::ZERO);
    let (mut node, peer) = follower().await;
    let entries = tokio::spawn(peer.respond(append(1..5, None)));
    settle().await;

    let send_heartbeat = async || {
        let Request::Append(request) = append(1..1, None) else { unreachable!() };
        let response = timeout(Duration::from_millis(100), heartbeat::respond(&peer, request));
        response.await.expect("a response within one heartbeat interval")
    };
    tokio::time::pause();
    send_heartbeat().await.expect("a slow disk");
    tokio::time::advance(Duration::from_secs(10)).await;
    send_heartbeat().await.expect_err("a hung disk");

    // `drive` never lets the runtime idle, so a paused clock would not reach openraft's timers.
    tokio::time::resume();
    node.drive(entries).await.expect("the append is answered");
    tokio::time::pause();
    send_heartbeat().await.expect("the disk works again");
}
