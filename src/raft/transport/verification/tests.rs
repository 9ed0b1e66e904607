//! Tests of the comparison between a peer's report and a node's disk.

use oarlock_storage::disk::directory::on_disk;
use oarlock_storage::log::{LogOptions, LogStore};
use oarlock_storage::snapshot::Snapshots;
use oarlock_storage::types::{LogEntry, SnapshotMeta};
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::vote::RaftLeaderId;

use super::*;
use crate::startup::peer_check;
use crate::transport::local_node::LocalNode;

const INCARNATION: Incarnation = Incarnation { number: 1, process: 7 };

#[expect(clippy::unnecessary_wraps, reason = "every use takes an option")]
fn entry(term: u64, index: u64) -> Option<LogId> {
    let leader = openraft::impls::leader_id_adv::LeaderId::new(term, 1);
    Some(LogId::new(leader.to_committed(), index))
}

#[expect(clippy::unnecessary_wraps, reason = "every use takes an option")]
fn vote(term: u64) -> Option<Vote> {
    Some(Vote::new(term, 1))
}

/// Returns a node whose last entry is committed.
fn node(vote: Option<Vote>, last: Option<LogId>) -> ProcessVerifier {
    let verifier = ProcessVerifier::default();
    verifier
        .set_own([INCARNATION].into_iter().collect(), DurableState { vote, last, committed: last });
    verifier
}

/// Returns whether `own`, as node 2, finds from the report of `peer` that it was rolled back.
fn is_rolled_back(own: &ProcessVerifier, peer: &ProcessVerifier) -> bool {
    matches!(own.check_report(2, &peer.report(2)), Err(Contradiction::RolledBack(_)))
}

fn open_log(dir: &tempfile::TempDir) -> LogStore {
    let files = on_disk(&dir.path().join("log"), None).expect("the directory opens");
    let fatal = Arc::new(|why: &str| panic!("{why}"));
    LogStore::open(files, LogOptions::default(), Box::new(|_, _| {}), fatal).expect("the log opens")
}

fn open_snapshots(dir: &tempfile::TempDir) -> Arc<Snapshots> {
    Arc::new(
        Snapshots::open(&dir.path().join("snapshots"), 7, None).expect("the snapshot store opens"),
    )
}

#[test]
fn node_with_less_than_it_acknowledged_is_rolled_back() {
    let peer = node(vote(5), entry(4, 12));
    assert!(!is_rolled_back(&node(None, None), &peer), "the peer remembers nothing");
    for (term, last, committed) in [(3, entry(3, 10), entry(3, 9)), (4, entry(4, 11), entry(3, 10))]
    {
        peer.memory.acknowledged(2, AppendAck { vote: Vote::new(term, 1), last, committed });
    }
    peer.memory.voted(2, Vote::new(5, 1));
    for (vote, last) in
        [(None, None), (vote(4), entry(4, 11)), (vote(5), entry(3, 10)), (vote(6), None)]
    {
        assert!(is_rolled_back(&node(vote, last), &peer), "{vote:?} {last:?}");
    }
    assert!(!is_rolled_back(&node(vote(5), entry(4, 11)), &peer));
}

#[test]
fn acknowledged_entry_counts_only_once_it_is_committed() {
    let peer = |committed| {
        let peer = node(vote(3), committed);
        for last in [entry(3, 10), entry(3, 9)] {
            let ack = AppendAck { vote: Vote::new(3, 1), last, committed: entry(2, 8) };
            peer.memory.acknowledged(2, ack);
        }
        peer
    };
    assert!(!is_rolled_back(&node(vote(3), entry(2, 8)), &peer(entry(3, 9))));
    assert!(is_rolled_back(&node(vote(3), entry(2, 8)), &peer(entry(3, 10))));
    assert!(is_rolled_back(&node(vote(3), entry(3, 9)), &peer(entry(3, 10))));
    // A later leader may have replaced the entry.
    assert!(!is_rolled_back(&node(vote(3), entry(2, 8)), &peer(entry(4, 10))));
}

#[test]
fn node_is_rolled_back_if_the_cluster_recorded_an_incarnation_that_it_lacks() {
    let (peer, own) = (node(None, None), node(None, None));
    peer.set_recorded([(2, INCARNATION)].into());
    assert!(!is_rolled_back(&own, &peer));
    peer.set_recorded([(2, Incarnation { number: 2, process: 99 }), (3, INCARNATION)].into());
    assert!(is_rolled_back(&own, &peer));
}

#[test]
fn short_history_with_a_later_term_is_diverged_and_not_newer() {
    let (production, clone) = (node(vote(3), entry(3, 213)), node(vote(4), entry(4, 13)));
    clone.memory.raise(2, clone.durable_mark());
    assert_eq!(production.check_report(2, &clone.report(2)), Err(Contradiction::Diverged));
    assert_eq!(clone.check_report(1, &production.report(1)), Err(Contradiction::Diverged));
}

#[test]
fn sibling_incarnations_reveal_divergence_when_log_ids_are_equal() {
    let original = node(vote(2), entry(2, 17));
    original.set_recorded([(2, INCARNATION)].into());
    let follower_of_clones = node(vote(2), entry(2, 39));
    follower_of_clones.set_recorded([(2, Incarnation { process: 99, ..INCARNATION })].into());
    follower_of_clones.memory.raise(2, follower_of_clones.durable_mark());
    let report = follower_of_clones.report(2);
    assert_eq!(original.check_report(2, &report), Err(Contradiction::Diverged));
}

#[test]
fn member_that_has_diverged_cannot_make_this_node_exit_later() {
    let original = node(vote(2), entry(2, 17));
    let peer = node(vote(2), entry(2, 39));
    original.conflicts.diverged(3, INCARNATION.process);
    let restarted = Incarnation { number: 2, process: 8 };
    let report = || PeerReport { incarnation: restarted, ..peer.report(2) };
    assert_eq!(original.check_peer(2, 3, &report()), Ok(()), "the peer may have a good disk now");
    peer.memory.raise(2, peer.durable_mark());
    assert_eq!(original.check_peer(2, 3, &report()), Err(Contradiction::Diverged));
}

#[test]
fn divergence_ends_when_it_is_refuted_but_not_when_its_evidence_is_purged() {
    let own = node(vote(5), entry(5, 400));
    let check = |committed| own.check_peer(2, 3, &node(None, committed).report(2));
    assert_eq!(check(entry(4, 300)), Ok(()), "a member that lags behind");

    own.conflicts.diverged(3, INCARNATION.process);
    assert_eq!(check(entry(4, 300)), Err(Contradiction::Diverged));
    assert_eq!(check(entry(5, 390)), Ok(()), "the same leader has committed both entries");
}

#[tokio::test]
async fn longer_log_detects_divergence_by_looking_up_the_peers_commit_position() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let mut log = open_log(&dir);
    let ids = [entry(1, 0), entry(1, 1), entry(3, 2), entry(3, 3), entry(3, 4), entry(5, 5)];
    let entries = ids.into_iter().flatten().map(LogEntry::new_blank);
    log.append(entries, IOFlushed::noop()).await.expect("the append succeeds");
    for committed in [entry(3, 2), entry(3, 4)] {
        log.save_committed(committed).await.expect("the commit index is saved");
    }
    log.synced()().await.expect("the sync succeeds");
    let local = LocalNode::new(2, Vec::new(), None);
    peer_check::register_disk(&log, open_snapshots(&dir), &local, IncarnationLog::default());
    let is_diverged = |last| local.verifier.check_report(2, &node(None, last).report(2)).is_err();
    assert!(is_diverged(entry(1, 2)) && is_diverged(entry(2, 3)));
    assert!(!is_diverged(entry(1, 1)) && !is_diverged(entry(3, 3)));
    assert!(!is_diverged(entry(6, 5)), "entry 5 is not committed here");
    log.purge(entry(1, 1).unwrap()).await.expect("the log is purged");
    assert!(is_diverged(entry(2, 0)) && !is_diverged(entry(1, 0)));
    log.purge(entry(3, 4).unwrap()).await.expect("the log is purged");
    assert!(is_diverged(entry(1, 3)), "term 3 had committed entry 2 already");
}

/// The node installed a snapshot, and lost power before its log was purged up to the snapshot.
#[test]
fn snapshot_ahead_of_the_log_is_not_a_rollback() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let log = open_log(&dir);
    let snapshots = open_snapshots(&dir);
    let installed = entry(3, 40);
    let meta = SnapshotMeta { last_log_id: installed, ..SnapshotMeta::default() };
    let file =
        snapshots.begin(meta, 0).and_then(|file| file.finish(0)).expect("the snapshot is written");
    snapshots.put(&file).expect("the snapshot is stored");

    let leader = node(None, installed);
    leader.memory.raise(2, leader.durable_mark());
    let local = LocalNode::new(2, Vec::new(), None);
    peer_check::register_disk(&log, snapshots, &local, IncarnationLog::default());
    assert_eq!(local.verifier.check_report(2, &leader.report(2)), Ok(()));
}
