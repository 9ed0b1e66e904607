//! Tests that a node replaces a damaged snapshot, and does not mistake a full disk for corruption.

use super::*;
use crate::state_store::kv::KvStore;
use crate::testing::manual_flusher::{self, ManualFlusher};

const COMPLETE_LOG: LogFacts<'static> = LogFacts { has: &|_| Ok(true), last_purged: None };

/// Opens a node with an empty state store. The test runs its flusher.
fn open_stepped(snapshots: &MemoryFiles) -> (Node, ManualFlusher) {
    let (snapshots, stores) = (Arc::new(snapshots.clone()), Arc::new(MemoryFiles::new()));
    let fatal = Arc::new(|why: &str| panic!("{why}"));
    let (machine, handle, flusher) =
        manual_flusher::open(snapshots, stores, CLUSTER, &COMPLETE_LOG, fatal)
            .expect("the stores open");
    (Node { machine, handle, failures: Arc::default() }, flusher)
}

fn flush(flusher: &mut ManualFlusher) {
    for _ in 0..1_000 {
        flusher.work();
    }
    assert!(!flusher.has_work(), "the flusher makes no progress");
}

async fn snapshot(node: &mut Node, flusher: &mut ManualFlusher) -> SnapshotFile {
    let mut builder = node.machine.get_snapshot_builder().await;
    flush(flusher);
    builder.build_snapshot().await.expect("the snapshot is built").snapshot
}

/// Returns a directory with a snapshot at entry 40.
async fn with_snapshot() -> MemoryFiles {
    let files = MemoryFiles::new();
    let (mut node, mut flusher) = open_stepped(&files);
    node.apply(1..=40).await;
    snapshot(&mut node, &mut flusher).await;
    files
}

#[tokio::test]
async fn unreadable_snapshot_is_rewritten_at_same_position() {
    let files = with_snapshot().await;
    let (mut node, mut flusher) = open_stepped(&files);
    let damaged = snapshot(&mut node, &mut flusher).await;
    files.damage("snapshot-1-40.osnap", |bytes| bytes.truncate(100));
    assert!(damaged.read_at(&mut [0; 200], 0).is_err());

    let replacement = snapshot(&mut node, &mut flusher).await;
    assert_eq!(image(&replacement.machine().expect("the rows are valid")), image(&model(40)));
    let names: Vec<_> = files.image().into_keys().collect();
    assert_eq!(names, ["snapshot-1-40.osnap", "snapshot-1-40.osnap.bad"]);
}

#[tokio::test]
async fn damaged_snapshots_neither_become_fallback_nor_accumulate() {
    let files = with_snapshot().await;
    let (mut node, mut flusher) = open_stepped(&files);
    for index in 41..=44 {
        node.apply(index..=index).await;
        let file = snapshot(&mut node, &mut flusher).await;
        files.damage(&format!("snapshot-1-{index}.osnap"), |bytes| bytes[100] ^= 1);
        assert!(file.check().is_err());
    }

    node.apply(45..=45).await;
    snapshot(&mut node, &mut flusher).await;
    assert_eq!(node.handle.snapshots().index_before().expect("the directory is listed"), Some(40));
    assert_eq!(files.image().into_keys().filter(|name| name.contains(".bad")).count(), 2);
}

#[tokio::test]
async fn state_store_is_built_from_memory_if_its_snapshot_is_corrupt() {
    let files = with_snapshot().await;
    let (mut node, mut flusher) = open_stepped(&files);
    files.damage("snapshot-1-40.osnap", |bytes| bytes[100] ^= 1);
    node.apply(41..=50).await;

    let file = snapshot(&mut node, &mut flusher).await;
    assert_eq!(image(&file.machine().expect("the rows are valid")), image(&model(50)));
}

#[tokio::test]
async fn idle_node_has_hash_after_rebuilding_its_state_store() {
    let (node, mut flusher) = open_stepped(&with_snapshot().await);
    flush(&mut flusher);
    let keys: Vec<_> = node.handle.sums().into_iter().map(|(key, _)| key).collect();
    assert_eq!(keys, [node.handle.applied_hash_key()]);
}

/// sled on a full disk, where it cannot open a store.
struct FullBackend(SledBackend);

impl KvBackend for FullBackend {
    fn files(&self) -> &dyn Files {
        self.0.files()
    }

    fn open(&self, _name: &str) -> io::Result<Box<dyn KvStore>> {
        Err(io::ErrorKind::StorageFull.into())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn bytes(&self, name: &str) -> io::Result<u64> {
        self.0.bytes(name)
    }
}

#[tokio::test]
async fn start_on_full_disk_quarantines_nothing() {
    let dir = directory();
    let mut node = open(dir.path(), 1, 40);
    node.apply(1..=40).await;
    node.snapshot().await;
    node.close();

    let options = Options::new(dir.path().to_owned(), CLUSTER);
    let snapshots = recovery::open_snapshots(&options, None).expect("the snapshot store opens");
    let full = Box::new(FullBackend(backend(&dir.path().join("state"))));
    let fatal = Arc::new(|why: &str| panic!("{why}"));
    let flusher = recovery::open_in(full, &options, snapshots, &COMPLETE_LOG, fatal)
        .expect("the stores open");
    assert_eq!(image(&flusher.shared.lock().machine), image(&model(40)));
    assert_eq!(names(&dir.path().join("state"), "state.bad"), [""; 0]);
}
