//! Runs openraft's storage conformance suite against the real log and state machine together.

use std::sync::Arc;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};

use crate::disk::Disk;
use crate::log::{LogOptions, LogStore};
use crate::options::Options;
use crate::state_machine::StateMachine;
use crate::state_machine::recovery::{self, LogFacts};
use crate::types::TypeConfig;

struct Builder;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, tempfile::TempDir> for Builder {
    async fn build(
        &self,
    ) -> Result<(tempfile::TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().expect("a temp directory is created");
        let files = Arc::new(Disk::open(&dir.path().join("log")).expect("the directory opens"));
        let options = LogOptions { segment_bytes: 1 << 16, ..LogOptions::default() };
        let fatal = Arc::new(|why: &str| panic!("{why}"));
        let log =
            LogStore::open(files, options, Box::new(|_, _| {}), fatal).expect("the log opens");
        let options = Options::new(dir.path().to_owned(), 1);
        let last_purged = log.bounds().1;
        let snapshots = recovery::open_snapshots(&options, last_purged).expect("the store opens");
        let facts = LogFacts { has: &|id| log.has(id), last_purged };
        let fatal = Arc::new(|why: &str| panic!("{why}"));
        let (machine, _handle) =
            recovery::open(&options, snapshots, &facts, fatal).expect("the stores open");
        Ok((dir, log, machine))
    }
}

#[test]
fn storage_passes_openraft_suite() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("the runtime starts");
    runtime.block_on(Suite::test_all(Builder)).expect("the storage conforms");
}
