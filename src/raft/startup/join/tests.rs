//! Tests of the moment at which a node persists that its log is in use.

use std::sync::atomic::{AtomicBool, Ordering};

use oarlock_storage::types::{LogEntry, LogId, TypeConfig, Vote};
use openraft::entry::RaftEntry;
use openraft::raft::AppendEntriesRequest;
use openraft::vote::RaftLeaderIdExt;

use super::*;
use crate::test_raft::{TestRaft, settle};

#[tokio::test]
async fn joined_flag_is_saved_only_after_first_entry_is_durable() {
    type LeaderId = <TypeConfig as openraft::RaftTypeConfig>::LeaderId;
    let first = LogId::new(LeaderId::new_committed(1, 1), 0);
    let request = AppendEntriesRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: None,
        entries: vec![LogEntry::new_blank(first)],
        leader_commit: None,
    };
    let mut node = TestRaft::start(3).await;
    let (local, is_noted) = (LocalNode::new(3, Vec::new(), None), Arc::new(AtomicBool::default()));
    let noted = Arc::clone(&is_noted);
    let save = move || {
        noted.store(true, Ordering::Relaxed);
        Ok(())
    };
    let remembers = save_joined_when_durable(local, node.raft.clone(), node.log.synced(), save);
    let remembers = tokio::spawn(remembers);
    let raft = node.raft.clone();
    let appends = tokio::spawn(async move { raft.append_entries(request).await.is_ok() });
    // The vote of the leader is written first.
    while !node.writer.begin() {
        tokio::task::yield_now().await;
    }
    node.writer.finish();
    while node.log.newest().borrow().last.is_none() {
        tokio::task::yield_now().await;
    }
    settle().await;
    assert!(!is_noted.load(Ordering::Relaxed), "a kill would leave no entry");
    node.drive(remembers).await;
    assert!(is_noted.load(Ordering::Relaxed));
    assert!(node.drive(appends).await, "Raft goes on");
}
