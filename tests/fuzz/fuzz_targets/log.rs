//! Fuzzes log recovery. A segment is either rejected, or yields a prefix of the entries that were
//! written. A log that opens must also accept new entries.

use std::sync::{Arc, OnceLock};

use oarlock_storage::log::{LogOptions, LogStore};
use oarlock_storage::testing::MemoryFiles;
use oarlock_storage::types::{LogEntry, LogId, Vote};
use openraft::RaftLogReader as _;
use openraft::entry::RaftEntry as _;
use openraft::impls::leader_id_adv::LeaderId;
use openraft::storage::{RaftLogStorage as _, RaftLogStorageExt as _};
use openraft::vote::{RaftLeaderId as _, RaftVote as _};

const SEGMENT: &str = "log-0000000000000001.seg";
const SEGMENT_BYTES: u64 = 2048;
const WRITTEN: u64 = 12;

fn open(files: &MemoryFiles) -> std::io::Result<LogStore> {
    let options = LogOptions { segment_bytes: SEGMENT_BYTES, ..LogOptions::default() };
    let fatal = Arc::new(|why: &str| panic!("the log gave up: {why}"));
    LogStore::open(Arc::new(files.clone()), options, Box::new(|_, _| {}), fatal)
}

fn entry(term: u64, index: u64) -> LogEntry {
    let leader = LeaderId::new(term, 1).to_committed();
    LogEntry::new_blank(LogId::new(leader, index))
}

fn run_blocking<T>(future: impl Future<Output = T>) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.build().expect("the runtime starts").block_on(future)
}

/// Saves a vote. The log accepts entries of a term only after the vote for that term.
fn vote(store: &mut LogStore, term: u64) {
    let vote = Vote::from_leader_id(LeaderId::new(term, 1), true);
    run_blocking(store.save_vote(&vote)).expect("the vote is saved");
}

fn entries(store: &mut LogStore) -> Vec<LogEntry> {
    run_blocking(store.try_get_log_entries(..)).expect("what is there can be read")
}

pub(crate) fn run(data: &[u8]) {
    let mut segment = data.to_vec();
    segment.resize(usize::try_from(SEGMENT_BYTES).unwrap_or(0), 0);
    let files = MemoryFiles::with_file(SEGMENT, segment.clone());
    let mut store = match open(&files) {
        Ok(store) => store,
        Err(error) => {
            assert!(error.to_string().len() > 20, "{error}");
            assert_eq!(files.image()[SEGMENT], segment, "a refused log was changed");
            return;
        }
    };
    let found = entries(&mut store);
    for (entry, index) in found.iter().zip(0..) {
        assert_eq!(*entry, self::entry(1, index), "something else was read");
    }
    let next = found.len() as u64;
    vote(&mut store, 2);
    run_blocking(store.blocking_append([entry(2, next)])).expect("the log accepts an append");
    drop(store);
    let again = entries(&mut open(&files).expect("the log reopens"));
    assert_eq!(again.len() as u64, next + 1);
}

/// Returns a valid segment with a few entries.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    static SEED: OnceLock<Vec<u8>> = OnceLock::new();
    let written = || {
        let files = MemoryFiles::new();
        let mut store = open(&files).expect("a new log");
        vote(&mut store, 1);
        for index in 0..WRITTEN {
            run_blocking(store.blocking_append([entry(1, index)])).expect("the entry is written");
        }
        drop(store);
        let mut bytes = files.image()[SEGMENT].clone();
        bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
        bytes
    };
    vec![SEED.get_or_init(written).clone()]
}
