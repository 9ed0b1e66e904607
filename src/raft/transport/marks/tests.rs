//! Which processes learn that they have less than they had.

use std::sync::Arc;

use oarlock_storage::disk::directory::on_disk;
use oarlock_storage::log::{LogOptions, LogStore};
use oarlock_storage::snapshot::Snapshots;
use oarlock_storage::testing::MemoryFiles;
use oarlock_storage::types::SnapshotMeta;
use openraft::vote::RaftLeaderId;

use super::*;
use crate::presence;
use crate::transport::local::Local;

#[expect(clippy::unnecessary_wraps, reason = "a node may have none, so that all take an option")]
fn entry(term: u64, index: u64) -> Option<LogId> {
    let leader = openraft::impls::leader_id_adv::LeaderId::new(term, 1);
    Some(LogId::new(leader.to_committed(), index))
}

#[expect(clippy::unnecessary_wraps, reason = "a node may have none, so that all take an option")]
fn vote(term: u64) -> Option<Vote> {
    Some(Vote::new(term, 1))
}

/// What a process of node 2 knows whose newest committed entry is its last.
fn with(vote: Option<Vote>, last: Option<LogId>) -> Marks {
    let marks = Marks::default();
    let starts = Starts::begin(&MemoryFiles::new(), 7).expect("written");
    marks.set_own(starts, Box::new(move || DurableState { vote, last, committed: last }));
    marks
}

/// Whether a process of node 2 may go on after a report of that peer.
fn goes_on(process: &Marks, peer: &Marks) -> bool {
    let heard = process.receive_report(2, 1, &peer.report(2));
    assert_eq!(heard.as_ref().err(), process.refusal().as_ref());
    heard.is_ok()
}

#[test]
fn a_node_that_comes_back_with_less_than_it_acknowledged_does_not_go_on() {
    let peer = with(vote(5), entry(4, 12));
    assert!(goes_on(&with(None, None), &peer), "nothing is known of it");
    let acknowledges = |term, last, committed| {
        let vote = Vote::new(term, 1);
        peer.acknowledged(2, Acknowledged { vote, last, committed });
    };
    acknowledges(3, entry(3, 10), entry(3, 9));
    acknowledges(4, entry(4, 11), entry(3, 10));
    peer.voted(2, Vote::new(5, 1));
    for less in [
        with(None, None),
        with(vote(4), entry(4, 11)),
        with(vote(5), entry(3, 11)),
        with(vote(5), entry(4, 10)),
        with(vote(6), None),
    ] {
        assert!(!goes_on(&less, &peer), "{:?}", less.own());
    }
    assert!(goes_on(&with(vote(5), entry(4, 11)), &peer), "exactly that");
}

#[test]
fn an_entry_counts_only_once_it_is_committed() {
    let acknowledged = |committed| {
        let peer = with(vote(3), committed);
        let vote = Vote::new(3, 1);
        for last in [entry(3, 10), entry(3, 9)] {
            peer.acknowledged(2, Acknowledged { vote, last, committed: entry(2, 8) });
        }
        peer
    };
    assert!(goes_on(&with(vote(3), entry(2, 8)), &acknowledged(entry(3, 9))));
    assert!(!goes_on(&with(vote(3), entry(2, 8)), &acknowledged(entry(3, 10))));
    assert!(!goes_on(&with(vote(3), entry(3, 9)), &acknowledged(entry(3, 10))), "it had one more");
    // A later leader may have put another entry into its place.
    assert!(goes_on(&with(vote(3), entry(2, 8)), &acknowledged(entry(4, 10))));
}

#[test]
fn a_leader_tells_its_followers_what_it_has() {
    let (leader, follower) = (with(vote(3), entry(3, 10)), with(vote(3), entry(3, 10)));
    follower.receive_report(1, 2, &leader.report(1)).expect("it goes on");
    assert!(goes_on(&with(vote(3), entry(3, 10)), &follower));
    assert!(!goes_on(&with(vote(3), entry(3, 9)), &follower));
}

#[test]
fn a_process_is_out_once_the_cluster_has_recorded_one_that_it_does_not_know() {
    let files = MemoryFiles::new();
    let starts = Starts::begin(&files, 1).expect("written");
    let (peer, process) = (with(None, None), Marks::default());
    process.set_own(starts.clone(), Box::new(DurableState::default));
    peer.set_recorded([(2, starts.newest())].into());
    assert!(goes_on(&process, &peer));
    let copy = Start { number: 2, process: 99 };
    peer.set_recorded([(2, copy), (3, starts.newest())].into());
    assert!(!goes_on(&process, &peer));
}

/// The node installed a snapshot, and the power failed before its log was purged up to there.
#[test]
fn a_snapshot_that_is_ahead_of_the_log_is_no_disk_that_went_back() {
    let dir = tempfile::tempdir().expect("a directory");
    let files = on_disk(&dir.path().join("log"), None).expect("a directory");
    let fatal = Arc::new(|why: &str| panic!("{why}"));
    let log = LogStore::open(files, LogOptions::default(), Box::new(|_, _| {}), fatal);
    let log = log.expect("a log");
    let snapshots = Snapshots::open(&dir.path().join("snapshots"), 7, None);
    let snapshots = Arc::new(snapshots.expect("a directory"));
    let installed = entry(3, 40);
    let meta = SnapshotMeta { last_log_id: installed, ..SnapshotMeta::default() };
    let file = snapshots.begin(meta, 0).and_then(|file| file.finish(0)).expect("a snapshot");
    snapshots.put(&file).expect("a name");

    let leader = with(None, installed);
    leader.keeps(2, Kept { vote: None, entry: installed });
    let local = Local::new(2, Vec::new(), None);
    presence::show(&log, Some(snapshots), &local, Starts::default());
    assert!(goes_on(&local.marks, &leader));
}

#[test]
fn only_a_disk_that_went_back_or_a_removal_is_a_refusal_for_good() {
    for why in [WENT_BACK, REMOVED] {
        let marks = Marks::default();
        marks.was_refused(&format!("{why}: …"));
        assert!(marks.refusal().is_some(), "{why}");
    }
    let marks = Marks::default();
    marks.was_refused("it looks for node 3, this is node 2");
    assert_eq!(marks.refusal(), None);
}
