//! Fuzzes the snapshot reader. A file is either rejected, or yields exactly the rows that were
//! written.

use std::sync::Arc;

use oarlock_core::machine::Machine;
use oarlock_core::snapshot::{Row, RowKey};
use oarlock_storage::codec;
use oarlock_storage::disk::Files;
use oarlock_storage::snapshot::{Header, SnapshotFile, SnapshotWriter};
use oarlock_storage::testing::MemoryFiles;

const CLUSTER: u128 = 7;
const NAME: &str = "snapshot";

fn rows() -> Vec<(RowKey, Row)> {
    let mut machine = Machine::new();
    let entry = super::codec::seeds().swap_remove(0);
    machine.apply(&codec::decode(&entry).expect("the bytes decode")).expect("the level is known");
    machine.rows().collect()
}

pub(crate) fn run(data: &[u8]) {
    let files = MemoryFiles::with_file(NAME, data.to_vec());
    let opened = match SnapshotFile::open(&files, NAME, CLUSTER) {
        Ok(opened) => opened,
        Err(error) => return assert!(error.to_string().len() > 5, "{error}"),
    };
    let read: Vec<(RowKey, Row)> = opened
        .rows()
        .expect("the rows are readable")
        .map(|row| row.expect("the row decodes"))
        .collect();
    assert_eq!(read, rows(), "something else was read");
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let memory = MemoryFiles::new();
    let files: Arc<dyn Files> = Arc::new(memory.clone());
    let rows = rows();
    let header = Header::new(CLUSTER, openraft::SnapshotMeta::default(), rows.len() as u64);
    let writer = SnapshotWriter::create(&files, NAME.to_owned(), header).expect("a new file");
    let finished = writer.write_all(rows.into_iter()).expect("the write succeeds");
    let bytes = memory.image()[NAME].clone();
    drop(finished);
    vec![bytes]
}
