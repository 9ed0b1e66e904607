//! Tests of snapshot installation in a real Raft node with a manually driven disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use oarlock_core::machine::Machine;
use oarlock_storage::snapshot::Snapshots;
use oarlock_storage::testing::MemoryFiles;
use oarlock_storage::types::{
    LogEntry, LogId, Member, SnapshotMeta, StoredMembership, TypeConfig, Vote,
};
use openraft::raft::AppendEntriesRequest;
use openraft::vote::RaftLeaderIdExt;
use openraft::{EntryPayload, Membership};

use crate::test_raft::{CLUSTER, TestRaft, settle};
use crate::transport::raft_peer::RaftPeer;
use crate::transport::wire::Request;

type LeaderId = <TypeConfig as openraft::RaftTypeConfig>::LeaderId;

fn id(index: u64) -> LogId {
    LogId::new(LeaderId::new_committed(1, 1), index)
}

/// Returns a request of node 2, the leader.
fn append(entries: std::ops::Range<u64>) -> Request {
    let nodes = [1, 2, 3].map(|id| (id, Member::default()));
    let membership = Membership::new(vec![[1, 2, 3].into()], BTreeMap::from(nodes));
    let payload = EntryPayload::Membership(membership.expect("a membership"));
    let entry = |index| LogEntry { log_id: id(index), payload: payload.clone() };
    Request::Append(AppendEntriesRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: entries.start.checked_sub(1).map(id),
        entries: entries.map(entry).collect(),
        leader_commit: None,
    })
}

/// openraft panics if it receives the snapshot while an append response waits for the disk.
#[tokio::test]
async fn snapshot_install_waits_for_unsynced_entries() {
    let mut node = TestRaft::start(3).await;
    let peer = (node.raft.clone(), node.machine.snapshots(), node.log.synced());
    let first = tokio::spawn(peer.respond(append(0..1)));
    node.drive(first).await.expect("it is written");

    // These entries are not synced yet, so the response to the next request waits.
    let entries = tokio::spawn(peer.respond(append(1..5)));
    let heartbeat = tokio::spawn(peer.respond(append(5..5)));
    while !node.writer.begin() {
        tokio::task::yield_now().await;
    }
    settle().await;
    let theirs =
        Snapshots::open_in(Arc::new(MemoryFiles::new()), CLUSTER, None).expect("a directory");
    let last_membership = StoredMembership::default();
    let meta = SnapshotMeta { last_log_id: Some(id(50)), last_membership };
    let machine_of_leader = Machine::new();
    let file = theirs.begin(meta.clone(), machine_of_leader.rows().count() as u64);
    let file = file.and_then(|file| file.write_all(machine_of_leader.rows()));
    let file = file.expect("a snapshot");
    let installing = tokio::spawn(peer.install(Vote::new_committed(1, 1), meta, file));
    settle().await;
    let installed = node.drive(installing).await;
    assert_eq!(installed.expect("Raft lives").vote, Vote::new_committed(1, 1));
    for response in [entries, heartbeat] {
        node.drive(response).await.expect("it is answered");
    }
    assert_eq!(node.machine.with_position(|_, at| at.last_log_id), Some(id(50)));
}
