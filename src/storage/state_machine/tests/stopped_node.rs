//! Tests of reading the state from the data directory of a stopped node.

use std::collections::BTreeMap;

use openraft::storage::{IOFlushed, RaftLogStorage};

use super::*;
use crate::disk::DirectoryLock;
use crate::identity::Identity;
use crate::log::{LogOptions, LogStore};
use crate::restore::source::{Origin, Source, Summary};
use crate::restore::stopped_node::{self, StoppedNode};
use crate::types::Vote;

/// Writes a log with a vote and the entries up to `last`, and purges it up to `purged`.
async fn write_log(dir: &Path, last: u64, purged: Option<u64>) {
    let identity =
        Identity { cluster_id: CLUSTER, node_id: 3, joined: true, ..Identity::default() };
    identity.save(&Disk::open(dir).expect("the directory opens")).expect("the save succeeds");
    let files = Arc::new(Disk::open(&dir.join("log")).expect("the directory opens"));
    let options = LogOptions { segment_bytes: 4_096, ..LogOptions::default() };
    let fatal = Arc::new(|why: &str| panic!("{why}"));
    let mut log =
        LogStore::open(files, options, Box::new(|_, _| {}), fatal).expect("the log opens");
    log.save_vote(&Vote::new(9, 1)).await.expect("the vote is saved");
    let blank = LogEntry { log_id: id(0), payload: EntryPayload::Blank };
    let entries = std::iter::once(blank).chain((1..=last).map(log_entry));
    log.append(entries, IOFlushed::noop()).await.expect("the append succeeds");
    if let Some(index) = purged {
        log.purge(id(index)).await.expect("the log is purged");
    }
    log.synced()().await.expect("the sync succeeds");
}

/// Takes snapshots at these entries.
async fn write_snapshots(dir: &Path, at: &[u64]) {
    let mut node = open(dir, 1, 1_000);
    let mut next = 1;
    for last in at {
        node.apply(next..=*last).await;
        node.snapshot().await;
        next = last + 1;
    }
    node.close();
}

fn read(dir: &Path) -> Result<StoppedNode, String> {
    stopped_node::read(dir, &|_| {}).map_err(|error| error.to_string())
}

fn flip(path: &Path) {
    let mut bytes = std::fs::read(path).expect("the file is readable");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 4;
    std::fs::write(path, bytes).expect("the file is written");
}

/// Returns all files under a directory, with their contents.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(dir).expect("the directory is listed") {
        let path = entry.expect("the entry is readable").path();
        if path.is_dir() {
            found.extend(contents(&path));
        } else {
            found.insert(path.clone(), std::fs::read(&path).expect("the file is readable"));
        }
    }
    found
}

#[tokio::test]
async fn stopped_node_is_read_to_last_entry_without_modification() {
    let dir = directory();
    write_snapshots(dir.path(), &[40, 80]).await;
    write_log(dir.path(), 150, Some(40)).await;
    let before = contents(dir.path());
    let found = read(dir.path()).expect("the state is readable");
    assert_eq!(image(&found.machine), image(&model(150)));
    assert_eq!(found.position.last_log_id, Some(id(150)));
    let told = Source::Node(dir.path()).inspect(&|_| {}).expect("the state is readable");
    let Summary { cluster_id, term, applied_index, origin, .. } = told;
    assert_eq!((cluster_id, term, applied_index), (CLUSTER, 2, 150));
    assert_eq!(origin, Origin::Node { id: 3, written_wall_ms: Some(150) });
    assert_eq!(contents(dir.path()), before);
}

#[tokio::test]
async fn stopped_node_without_snapshot_is_replayed_from_log() {
    let dir = directory();
    write_log(dir.path(), 60, None).await;
    let found = read(dir.path()).expect("the state is readable");
    assert_eq!(image(&found.machine), image(&model(60)));
}

#[tokio::test]
async fn corrupt_snapshot_is_tolerated_if_log_covers_it() {
    let dir = directory();
    write_snapshots(dir.path(), &[40, 80]).await;
    write_log(dir.path(), 90, Some(40)).await;
    flip(&snapshot_path(dir.path(), 80));
    let found = read(dir.path()).expect("the snapshot before it, and the log");
    assert_eq!(image(&found.machine), image(&model(90)));

    flip(&snapshot_path(dir.path(), 40));
    let why = read(dir.path()).err().expect("nothing has the entries up to 40");
    assert!(why.contains("starts at index 41") && why.contains("latest backup"), "{why}");
}

#[tokio::test]
async fn corrupt_snapshot_ahead_of_log_is_an_error() {
    for name in ["snapshot-1-80.osnap", "snapshot-1-80.osnap.bad"] {
        let dir = directory();
        write_snapshots(dir.path(), &[40, 80]).await;
        write_log(dir.path(), 70, None).await;
        flip(&snapshot_path(dir.path(), 80));
        let renamed = dir.path().join("snapshots").join(name);
        std::fs::rename(snapshot_path(dir.path(), 80), renamed).expect("the file is renamed");
        let why = read(dir.path()).err().expect("locks may be missing");
        assert!(why.contains("the log ends at index 70"), "{why}");
    }
}

#[tokio::test]
async fn corrupt_log_is_rejected_with_alternatives() {
    let dir = directory();
    write_log(dir.path(), 150, None).await;
    flip(&dir.path().join("log/log-0000000000000001.seg"));
    let why = read(dir.path()).err().expect("entries are missing");
    assert!(why.contains("the log is corrupt") && why.contains("another node"), "{why}");
    assert!(!why.contains("under a new ID"), "the advice needs peers: {why}");
    std::fs::remove_dir_all(dir.path().join("log")).expect("the directory is removed");
    let why = read(dir.path()).err().expect("there is no log");
    assert!(why.contains("the log is missing"), "{why}");
}

#[tokio::test]
async fn log_of_newer_feature_level_is_rejected() {
    let dir = directory();
    write_log(dir.path(), 0, None).await;
    let files = Arc::new(Disk::open(&dir.path().join("log")).expect("the directory opens"));
    let fatal = Arc::new(|why: &str| panic!("{why}"));
    let observe = Box::new(|_, _| {});
    let log = LogStore::open(files, LogOptions::default(), observe, fatal);
    let mut log = log.expect("the log opens");
    let core = Entry { level: LEVEL + 1, wall_ms: 0, commands: Vec::new() };
    let payload = EntryPayload::Normal(Proposal::new(core));
    log.append([LogEntry { log_id: id(1), payload }], IOFlushed::noop())
        .await
        .expect("the append succeeds");
    log.synced()().await.expect("the sync succeeds");
    drop(log);
    let why = read(dir.path()).err().expect("unknown rules are rejected");
    let level = format!("has feature level {}", LEVEL + 1);
    assert!(why.contains("or a later one") && why.contains(&level), "{why}");
}

#[tokio::test]
async fn directory_lock_excludes_reader_and_running_node() {
    let dir = directory();
    write_log(dir.path(), 5, None).await;
    let running = DirectoryLock::take(dir.path()).expect("the node starts");
    let why = read(dir.path()).err().expect("a running node is rejected");
    assert!(why.contains("still running; stop it"), "{why}");
    drop(running);
    let _reading = DirectoryLock::take_shared(dir.path()).expect("the node is stopped");
    read(dir.path()).expect("a second reader does no harm");
    assert!(DirectoryLock::take(dir.path()).is_err());
}

#[test]
fn restore_target_inside_source_is_rejected() {
    let dir = directory();
    let old = dir.path().join("old");
    std::fs::create_dir(&old).expect("the directory is created");
    std::os::unix::fs::symlink(&old, dir.path().join("link")).expect("the link is created");
    let source = Source::Node(&old);
    for target in ["old", "old/new", "old/new/deeper", "link", "link/new"] {
        let why = source.create_target(&dir.path().join(target));
        let why = why.expect_err(target).to_string();
        assert!(why.contains("Move it away"), "{target}: {why}");
    }
    assert_eq!(names(&old, ""), [""; 0]);
    source.create_target(&dir.path().join("older/new")).expect("the target is outside the source");
    assert!(dir.path().join("older/new").is_dir());
}
