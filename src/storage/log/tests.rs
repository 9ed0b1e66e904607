//! Tests of the log's basic operations, and helpers for the submodules, which cover crashes,
//! corruption, full disks, the stored format and openraft's conformance suite.

mod conformance;
mod corruption;
mod crashes;
mod disk_full;
pub(crate) mod driver;
mod golden;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use oarlock_core::command::{Command, Entry as CoreEntry, Operation};
use oarlock_core::time::LeaseTime;
use openraft::entry::RaftEntry;
use openraft::storage::RaftLogStorage;
use openraft::vote::{RaftLeaderId, RaftLeaderIdExt, RaftVote};
use openraft::{RaftLogReader, RaftTypeConfig};

use super::*;
use crate::log::segment::segment_name;
use crate::testing::{MemoryFiles, Survival};
use crate::types::Proposal;

type LeaderId = <TypeConfig as RaftTypeConfig>::LeaderId;

/// Tiny segments make every test roll over, and a tiny cache makes most reads go to disk.
const SMALL: LogOptions = LogOptions { segment_bytes: 512, cache_bytes: 300 };

fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(LeaderId::new_committed(term, 1), index)
}

fn blank(term: u64, index: u64) -> LogEntry {
    LogEntry::new_blank(log_id(term, index))
}

fn vote(term: u64) -> Vote {
    Vote::from_leader_id(LeaderId::new(term, 1), true)
}

/// Runs a future to completion on a minimal runtime.
fn now<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(future)
}

fn try_open(files: &MemoryFiles, options: LogOptions) -> io::Result<LogStore> {
    LogStore::open(Arc::new(files.clone()), options, Box::new(|_, _| {}), Arc::new(|_| {}))
}

fn open(files: &MemoryFiles) -> LogStore {
    try_open(files, SMALL).unwrap()
}

/// Appends entries and waits until they are durable.
fn append(store: &LogStore, entries: Vec<LogEntry>) -> io::Result<()> {
    let (sender, receiver) = oneshot::channel();
    store.shared.submit_entries(entries, Completion::Caller(sender))?;
    now(receiver).unwrap()
}

fn append_range(store: &LogStore, term: u64, indexes: std::ops::RangeInclusive<u64>) {
    for index in indexes {
        append(store, vec![blank(term, index)]).unwrap();
    }
}

fn save_vote(store: &LogStore, term: u64) -> io::Result<()> {
    now(store.clone().save_vote(&vote(term)))
}

/// The disk and memory usage of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LogSizes {
    /// Number of segments in use, excluding the preallocated spare.
    segments: usize,
    /// Total size of those segments.
    bytes: u64,
    /// Approximate memory usage of the entry cache.
    cached_bytes: usize,
}

impl LogStore {
    fn sizes(&self) -> LogSizes {
        let state = self.shared.state();
        let (segments, bytes) = state.segments;
        LogSizes { segments, bytes, cached_bytes: state.entry_index.memory_bytes }
    }
}

fn ids(store: &LogStore) -> Vec<LogId> {
    store.entries(.., usize::MAX).unwrap().into_iter().map(|entry| entry.log_id).collect()
}

#[test]
fn log_state_survives_restart() {
    let files = MemoryFiles::new();
    let mut store = open(&files);
    save_vote(&store, 3).unwrap();
    append_range(&store, 3, 0..=40);
    now(store.save_committed(Some(log_id(3, 39)))).unwrap();
    drop(store);
    let mut store = open(&files);
    assert_eq!(now(store.read_vote()).unwrap(), Some(vote(3)));
    assert_eq!(now(store.read_committed()).unwrap(), Some(log_id(3, 39)));
    assert_eq!(ids(&store), (0..=40).map(|index| log_id(3, index)).collect::<Vec<_>>());
    assert!(store.has(log_id(3, 17)).unwrap());
    assert!(!store.has(log_id(2, 17)).unwrap());
}

#[test]
fn evicted_entries_are_read_from_segment() {
    let files = MemoryFiles::new();
    let mut store = open(&files);
    save_vote(&store, 1).unwrap();
    append_range(&store, 1, 0..=99);
    let sizes = store.sizes();
    assert!(sizes.cached_bytes <= SMALL.cache_bytes, "{sizes:?}");
    assert!(sizes.segments > 3, "{sizes:?}");
    assert_eq!(ids(&store).len(), 100);
    assert_eq!(now(store.try_get_log_entries(5..=6)).unwrap(), [blank(1, 5), blank(1, 6)]);
    let commands = vec![(LeaseTime(7), Command::from(Operation::Advance)); 3];
    let proposal = Proposal::new(CoreEntry { level: 1, wall_ms: 9, commands });
    let entry = LogEntry::new_normal(log_id(1, 100), proposal);
    append(&store, vec![entry.clone()]).unwrap();
    append_range(&store, 1, 101..=150);
    assert_eq!(now(store.try_get_log_entries(100..101)).unwrap(), [entry]);
}

#[test]
fn entry_cache_is_bounded_by_decoded_size() {
    let files = MemoryFiles::new();
    let store = try_open(&files, LogOptions { segment_bytes: 1 << 20, cache_bytes: 1 << 20 });
    let store = store.unwrap();
    save_vote(&store, 1).unwrap();
    let commands = vec![(LeaseTime(7), Command::from(Operation::Advance)); 1000];
    let least = size_of_val(commands.as_slice());
    let proposal = Proposal::new(CoreEntry { level: 1, wall_ms: 9, commands });
    append(&store, vec![LogEntry::new_normal(log_id(1, 0), proposal.clone())]).unwrap();
    let each = store.sizes().cached_bytes;
    assert!((least..2 * least).contains(&each), "{each} bytes for {least}");
    for index in 1..=20 {
        append(&store, vec![LogEntry::new_normal(log_id(1, index), proposal.clone())]).unwrap();
    }
    let sizes = store.sizes();
    assert!(sizes.cached_bytes <= 1 << 20 && sizes.cached_bytes > (1 << 20) - each, "{sizes:?}");
    assert_eq!(ids(&store).len(), 21);
    drop(store);
    let options = LogOptions { segment_bytes: 1 << 20, cache_bytes: 1 << 20 };
    let store = try_open(&files, options).unwrap();
    assert_eq!((store.sizes(), ids(&store).len()), (sizes, 21), "also after a restart");
}

#[test]
fn read_in_progress_survives_segment_purge() {
    let files = MemoryFiles::new();
    let mut store = open(&files);
    save_vote(&store, 1).unwrap();
    append_range(&store, 1, 0..=99);
    let found = store.shared.state().entry_index.find(0, 1, 1).pop().expect("entry 0 exists");
    assert!(matches!(found, StoredEntry::Disk(_)), "the entry is no longer in memory");
    now(store.purge(log_id(1, 90))).unwrap();
    save_vote(&store, 2).unwrap();
    append_range(&store, 2, 100..=100);
    assert!(!files.image().contains_key(&segment_name(1)));
    assert_eq!(found.read().unwrap(), blank(1, 0));
}

#[test]
fn log_reopens_after_purge_deletes_segments() {
    let files = MemoryFiles::new();
    let mut store = open(&files);
    save_vote(&store, 1).unwrap();
    append_range(&store, 1, 0..=99);
    let before = store.sizes().segments;
    now(store.purge(log_id(1, 80))).unwrap();
    append_range(&store, 1, 100..=101);
    drop(store);
    let store = open(&files);
    let after = store.sizes().segments;
    assert!(after + 3 <= before && files.image().len() == after, "{after} of {before} segments");
    assert_eq!(store.bounds(), (Some(log_id(1, 101)), Some(log_id(1, 80))));
    assert_eq!(ids(&store), (81..=101).map(|index| log_id(1, index)).collect::<Vec<_>>());
    drop(store);
    // Purge beyond the last entry, as after installing the leader's snapshot. The log is then empty
    // and continues after the purged index.
    let mut store = open(&files);
    now(store.purge(log_id(2, 500))).unwrap();
    append_range(&store, 2, 501..=502);
    drop(store);
    let store = open(&files);
    assert_eq!(ids(&store), [log_id(2, 501), log_id(2, 502)]);
}

#[test]
fn truncated_entries_stay_removed_after_restart() {
    let files = MemoryFiles::new();
    let mut store = open(&files);
    save_vote(&store, 1).unwrap();
    append_range(&store, 1, 0..=30);
    now(store.truncate_after(Some(log_id(1, 9)))).unwrap();
    append_range(&store, 2, 10..=12);
    let expected: Vec<LogId> =
        (0..=9).map(|index| log_id(1, index)).chain((10..=12).map(|i| log_id(2, i))).collect();
    assert_eq!(ids(&store), expected);
    drop(store);
    assert_eq!(ids(&open(&files)), expected);
}

#[test]
fn oversized_entry_gets_larger_segment() {
    let files = MemoryFiles::new();
    let store = open(&files);
    save_vote(&store, 1).unwrap();
    append_range(&store, 1, 0..=20);
    let members = (1..=200).map(|id| (id, crate::types::Member::default())).collect();
    let nodes: std::collections::BTreeMap<u64, _> = members;
    let large = openraft::Membership::new_with_defaults(
        vec![nodes.keys().copied().collect()],
        nodes.keys().copied(),
    );
    append(&store, vec![LogEntry::new_membership(log_id(1, 21), large)]).unwrap();
    append_range(&store, 1, 22..=60);
    drop(store);
    let largest = files.image().into_values().map(|bytes| bytes.len()).max().unwrap();
    assert!(largest as u64 > 2 * SMALL.segment_bytes, "{largest}");
    assert_eq!(ids(&open(&files)).len(), 61);
}

#[test]
fn append_with_gap_is_rejected_atomically() {
    let files = MemoryFiles::new();
    let store = open(&files);
    save_vote(&store, 1).unwrap();
    append_range(&store, 1, 0..=3);
    let error = append(&store, vec![blank(1, 4), blank(1, 6)]).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    append_range(&store, 1, 4..=5);
    drop(store);
    assert_eq!(ids(&open(&files)).len(), 6);
}

#[test]
fn batch_append_needs_one_fsync() {
    let files = MemoryFiles::new();
    let syncs = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&syncs);
    let observe = Box::new(move |_, _| {
        counter.fetch_add(1, Ordering::SeqCst);
    });
    let store =
        LogStore::open(Arc::new(files), LogOptions::default(), observe, Arc::new(|_| {})).unwrap();
    save_vote(&store, 1).unwrap();
    let before = syncs.load(Ordering::SeqCst);
    append(&store, (0..500).map(|index| blank(1, index)).collect()).unwrap();
    assert_eq!(syncs.load(Ordering::SeqCst), before + 1);
}

/// Returns whether the last record of the first segment is a witness, which shows that the writer
/// is idle.
fn ends_in_witness(files: &MemoryFiles) -> bool {
    let image = files.image();
    let segment = image.values().next().expect("a segment exists");
    let (mut offset, mut is_witness) = (0, false);
    while let Ok(record) = record::read(segment, 1, offset) {
        offset += record.bytes;
        is_witness = matches!(record.content, record::RecordContent::Witness);
    }
    is_witness
}

#[test]
fn first_write_error_is_fatal() {
    for nth in 1..=2 {
        let files = MemoryFiles::new();
        let ended = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&ended);
        let fatal: Fatal = Arc::new(move |_| {
            counter.fetch_add(1, Ordering::SeqCst);
        });
        let options = LogOptions::default();
        let store =
            LogStore::open(Arc::new(files.clone()), options, Box::new(|_, _| {}), fatal).unwrap();
        save_vote(&store, 1).unwrap();
        append_range(&store, 1, 0..=3);
        // Wait until the writer is idle, so that the write (1) and its sync (2) are the next calls.
        while files.crash(Survival::Synced).image().len() < 2 || !ends_in_witness(&files) {
            std::thread::yield_now();
        }
        files.fail_only(nth);
        assert!(append(&store, vec![blank(1, 4)]).is_err(), "call {nth}");
        assert!(append(&store, vec![blank(1, 5)]).is_err(), "call {nth}: no second try");
        assert!(save_vote(&store, 2).is_err());
        drop(store);
        assert_eq!(ended.load(Ordering::SeqCst), 1);
        assert_eq!(ids(&open(&files.crash(Survival::Synced))).len(), 4);
    }
}

#[test]
fn directory_lock_is_exclusive() {
    use crate::disk::DirectoryLock;
    let directory = tempfile::tempdir().unwrap();
    let lock = DirectoryLock::take(directory.path()).unwrap();
    let error = DirectoryLock::take(directory.path()).err().unwrap();
    assert!(error.to_string().contains("another oarlock process"), "{error}");
    drop(lock);
    DirectoryLock::take(directory.path()).unwrap();
}

#[tokio::test]
async fn truncate_completes_only_after_fsync() {
    use futures_util::FutureExt;
    let files = MemoryFiles::new();
    let fatal: Fatal = Arc::new(|why: &str| panic!("{why}"));
    let (store, mut disk) =
        manual_writer::open(Arc::new(files.clone()), LogOptions::default(), fatal)
            .expect("the log opens");
    let mut log = store.clone();
    store
        .shared
        .submit(LogRecord::vote(vote(1)), Completion::Unawaited)
        .expect("the write is queued");
    let entries = (0..=5).map(|index| blank(1, index)).collect();
    store.shared.submit_entries(entries, Completion::Unawaited).expect("the write is queued");
    assert!(disk.begin());
    disk.finish();
    let last = blank(1, 3).log_id;
    let mut cut = std::pin::pin!(log.truncate_after(Some(last)));
    assert!(cut.as_mut().now_or_never().is_none(), "nothing is on the disk yet");
    assert!(disk.begin(), "the cut waits for the disk");
    disk.finish();
    cut.await.expect("the log is truncated");
    assert_eq!(ids(&open(&files.crash(Survival::Synced))).len(), 4);
}
