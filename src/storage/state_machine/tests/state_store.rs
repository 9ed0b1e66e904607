//! Tests the state store: checkpoints, compaction, corruption detection and rebuilding.

use super::*;
use crate::state_machine::flush_queue::FlushTask;

fn load(backend: &SledBackend, name: &str) -> Option<(StateStore, Machine)> {
    let kv = backend.open(name).expect("the tree opens");
    StateStore::load(name.to_owned(), kv, CLUSTER).expect("the state loads")
}

#[test]
fn state_store_matches_state_at_every_checkpoint() {
    let dir = directory();
    let backend = backend(dir.path());
    let mut store = create_store(&backend);
    let mut machine = Machine::new();
    for index in 1..=40 {
        machine.apply(&core_entry(index)).expect("the level is known");
        write(&mut store, machine.take_changes(), Some(&at(index)));
        if index % 4 == 0 {
            drop(store);
            let (loaded, found) = load(&backend, "view").expect("a finished view");
            assert_eq!(loaded.position.last_log_id, Some(id(index)));
            assert_eq!(image(&found), image(&machine));
            assert_eq!(loaded.row_count(), image(&machine).len() as u64);
            store = loaded;
        }
    }
}

#[test]
fn large_flush_is_atomic() {
    let dir = directory();
    let backend = backend(dir.path());
    let mut machine = Machine::new();
    for index in 1..=2_000 {
        let mut entry = core_entry(index);
        entry.commands.iter_mut().for_each(|(at, command)| {
            *at = LeaseTime(1);
            if let Operation::Acquire(acquire) = &mut command.operation
                && let Claims::One(claim) = &mut acquire.claims
            {
                claim.name = LockName::new(&format!("lock/{index}")).expect("the name is valid");
            }
        });
        entry.commands.truncate(1);
        machine.apply(&entry).expect("the level is known");
    }
    let rows = machine.take_changes();
    assert!(rows.len() > 4_000, "several parts");
    let mut store = create_store(&backend);
    let mut pauses = 0;
    let all = rows.iter().cloned().map(|row| Ok(encoded(row)));
    store.write(all, Some(&at(2_000)), |_| pauses += 1).expect("the rows are written");
    assert!(pauses > 1, "one after each part but the last: {pauses}");
    drop(store);
    let (mut store, found) = load(&backend, "view").expect("a finished view");
    assert_eq!(store.position, at(2_000));
    assert_eq!(image(&found), image(&machine));
    // Write rows of a later position without a checkpoint, as an interrupted flush does.
    let removed = rows.iter().map(|(key, _)| (key.clone(), None));
    write(&mut store, removed.collect(), None);
    drop(store);
    let (store, found) = load(&backend, "view").expect("a finished view");
    assert_eq!(store.position, at(2_000));
    assert_eq!(image(&found), image(&machine));
}

#[test]
fn marking_all_rows_dirty_fills_empty_store() {
    let dir = directory();
    let backend = backend(dir.path());
    let mut machine = model(300);
    let whole = machine.take_changes().len();
    assert_eq!(machine.take_changes(), []);
    machine.mark_all();
    let rows = machine.take_changes();
    assert!(rows.len() >= image(&machine).len() && rows.len() <= whole);
    let mut store = create_store(&backend);
    write(&mut store, rows, Some(&at(300)));
    drop(store);
    assert_eq!(image(&load(&backend, "view").expect("a finished view").1), image(&machine));
}

#[tokio::test]
async fn interrupted_flush_keeps_previous_checkpoint() {
    let dir = directory();
    let mut node = open(dir.path(), 1, 130);
    node.apply(1..=120).await;
    node.close();
    let backend = backend(&dir.path().join("state"));
    let name = store_dir(dir.path())
        .file_name()
        .expect("the path has a name")
        .to_string_lossy()
        .into_owned();
    for _ in 0..2 {
        let (mut store, mut machine) = load(&backend, &name).expect("a finished view");
        machine.apply(&core_entry(121)).expect("the level is known");
        write(&mut store, machine.take_changes(), None);
        drop(store);
        let node = open(dir.path(), 1, 130);
        assert!(!node.handle.was_rebuilt());
        assert_eq!((node.applied(), node.image()), (Some(120), image(&model(120))));
        node.close();
    }
    let mut node = open(dir.path(), 1, 130);
    node.apply(121..=130).await;
    node.close();
    let node = open(dir.path(), 1, 130);
    assert_eq!((node.applied(), node.image()), (Some(130), image(&model(130))));
}

#[tokio::test]
async fn deleted_state_store_is_rebuilt_from_snapshot() {
    let dir = directory();
    let mut node = open(dir.path(), 1, 120);
    node.apply(1..=90).await;
    node.snapshot().await;
    node.apply(91..=120).await;
    node.close();
    std::fs::remove_dir_all(store_dir(dir.path())).expect("the directory is removed");
    let mut node = open(dir.path(), 50, 120);
    assert!(node.handle.was_rebuilt());
    assert_eq!((node.applied(), node.image()), (Some(90), image(&model(90))));
    node.apply(91..=120).await;
    assert_eq!(node.image(), image(&model(120)));
}

#[tokio::test]
async fn unreadable_state_store_is_quarantined() {
    let dir = directory();
    let mut node = open(dir.path(), 1, 60);
    node.apply(1..=60).await;
    node.snapshot().await;
    node.close();
    for round in 1..=5 {
        let store = store_dir(dir.path());
        for name in names(&store, "") {
            if store.join(&name).is_file() {
                std::fs::write(store.join(name), vec![0x5a; 100_000 * round])
                    .expect("the file is written");
            }
        }
        let node = open(dir.path(), 1, 60);
        assert!(node.handle.was_rebuilt());
        assert_eq!(node.image(), image(&model(60)));
        node.close();
    }
    let kept = names(&dir.path().join("state"), "state.bad-");
    assert_eq!(kept, ["state.bad-3", "state.bad-4", "state.bad-5"], "three are kept");
}

#[tokio::test]
async fn corrupt_row_is_detected() {
    let dir = directory();
    let mut node = open(dir.path(), 1, 60);
    node.apply(1..=60).await;
    node.snapshot().await;
    node.close();
    let db = open_unlocked(&sled::Config::new().path(store_dir(dir.path()))).expect("sled opens");
    let (key, value) = db.scan_prefix(b"b").next().expect("a block exists").expect("no read error");
    let mut value = value.to_vec();
    *value.last_mut().expect("the block is not empty") ^= 1;
    db.insert(key, value).expect("the insert succeeds");
    db.flush().expect("the flush succeeds");
    drop(db);
    let node = open(dir.path(), 1, 60);
    assert!(node.handle.was_rebuilt());
    assert_eq!(node.image(), image(&model(60)));
    assert_eq!(names(&dir.path().join("state"), "state.bad-").len(), 1);
}

#[tokio::test]
async fn store_ahead_of_log_is_not_quarantined() {
    let dir = directory();
    let mut node = open(dir.path(), 1, 60);
    node.apply(1..=60).await;
    node.close();
    // A crash has lost the last five entries, which were applied but not synced.
    let mut node = open(dir.path(), 1, 55);
    assert_eq!(node.applied(), None);
    node.apply(1..=55).await;
    node.snapshot().await;
    node.close();
    assert_eq!(names(&dir.path().join("state"), "state"), ["state-2"]);
    assert_eq!(open(dir.path(), 1, 55).image(), image(&model(55)));
}

#[tokio::test]
async fn store_ahead_of_log_or_from_other_cluster_is_rejected() {
    let dir = directory();
    let mut node = open(dir.path(), 1, 60);
    node.apply(1..=50).await;
    node.snapshot().await;
    node.apply(51..=60).await;
    node.close();
    let node = open(dir.path(), 1, 55);
    assert!(node.handle.was_rebuilt());
    assert_eq!((node.applied(), node.image()), (Some(50), image(&model(50))));
    node.close();
    let options = Options::new(dir.path().to_owned(), CLUSTER + 1);
    let facts = LogFacts { has: &|_| Ok(true), last_purged: None };
    let snapshots = recovery::open_snapshots(&options, None).expect("the snapshot store opens");
    let (_machine, handle) =
        recovery::open(&options, snapshots, &facts, Arc::new(|_| {})).expect("the stores open");
    assert!(handle.was_rebuilt());
    assert!(handle.snapshots().current().is_none(), "the snapshot is another cluster's too");
    assert_eq!(handle.with(image), image(&Machine::new()));
}

#[tokio::test]
async fn crash_before_switch_keeps_previous_store() {
    let dir = directory();
    let mut node = open(dir.path(), 1, 30);
    node.apply(1..=30).await;
    node.close();
    // A crash during an install leaves a store that CURRENT does not reference.
    std::fs::create_dir(dir.path().join("state/state-7")).expect("the directory is created");
    std::fs::write(dir.path().join("state/state-7/db"), b"half").expect("the file is written");
    let node = open(dir.path(), 1, 30);
    assert!(!node.handle.was_rebuilt());
    assert_eq!(node.image(), image(&model(30)));
    assert!(store_dir(dir.path()).ends_with("state-1"));
}

#[tokio::test]
async fn incomplete_first_store_is_not_quarantined() {
    let dir = directory();
    let unfinished = dir.path().join("state/state-1");
    std::fs::create_dir_all(&unfinished).expect("the directory is created");
    std::fs::write(unfinished.join("db"), b"half").expect("the file is written");
    let mut node = open(dir.path(), 1, 30);
    node.apply(1..=30).await;
    assert_eq!(node.image(), image(&model(30)));
    node.close();
    assert_eq!(names(&dir.path().join("state"), "state.bad-"), [] as [String; 0]);
}

/// Returns a manually flushed in-memory node that has applied and flushed nine entries.
fn manual_node() -> interleavings::ManualNode {
    let mut node = interleavings::ManualNode::open(MemoryFiles::new(), MemoryFiles::new());
    for _ in 0..9 {
        node.apply();
    }
    while node.flusher.has_work() {
        node.flusher.work();
    }
    node
}

#[tokio::test]
async fn store_corruption_does_not_reach_snapshot() {
    let mut node = manual_node();
    node.flusher.store().expect("the store is open").corrupt();
    let mut builder = node.machine.get_snapshot_builder().await;
    while node.flusher.has_work() {
        node.flusher.work();
    }
    interleavings::assert_consistent(
        &builder.build_snapshot().await.expect("the snapshot is built").snapshot,
    );
    let stores = node.stores.list().expect("the directory is listed");
    assert!(stores.contains(&"state.bad-1".to_owned()), "the damaged view is kept: {stores:?}");
}

#[test]
fn state_store_is_rebuilt_after_full_disk() {
    let mut node = manual_node();
    node.stores.set_full(true);
    node.apply();
    for _ in 0..20 {
        node.flusher.work();
    }
    let stores = node.stores.list().expect("the directory is listed");
    assert!(stores.len() <= 2, "the current view and its pointer: {stores:?}");
    node.stores.set_full(false);
    node.apply();
    while node.flusher.has_work() {
        node.flusher.work();
    }
    // Opening verifies the recovered state.
    let again = interleavings::ManualNode::open(node.snapshots.clone(), node.stores.clone());
    assert_eq!(again.handle.with_position(|_, at| at.last_log_id), Some(id(11)));
}

#[test]
fn persistent_store_creation_failure_is_fatal() {
    let dir = directory();
    let failures = Arc::new(Mutex::new(Vec::new()));
    let received = Arc::clone(&failures);
    let fatal = Arc::new(move |why: &str| {
        received.lock().expect("no thread panicked").push(why.to_owned());
    });
    let options = Options::new(dir.path().to_owned(), CLUSTER);
    let snapshots = recovery::open_snapshots(&options, None).expect("the snapshot store opens");
    let facts = LogFacts { has: &|_| Ok(true), last_purged: None };
    let backend = Box::new(backend(&dir.path().join("state")));
    let mut flusher =
        recovery::open_in(backend, &options, snapshots, &facts, fatal).expect("the stores open");
    std::fs::remove_dir_all(dir.path().join("state")).expect("the directory is removed");
    std::fs::write(dir.path().join("state"), b"a file where the directory was")
        .expect("the file is written");
    for _ in 0..5 {
        let work = flusher.shared.lock().next(true).expect("a view is missing");
        assert!(flusher.perform(work).is_some());
    }
    assert_eq!(failures.lock().expect("no thread panicked").len(), 1);
    assert!(matches!(flusher.shared.lock().next(true), Some(FlushTask::Stop)));
}

#[test]
fn row_encoding_round_trips() {
    let rows = image(&model(100));
    for (key, row) in rows {
        let bytes = codec::encode(&key);
        assert_eq!(codec::decode::<RowKey>(&bytes), Ok(key));
        assert_eq!(codec::decode::<Row>(&codec::encode(&row)), Ok(row));
    }
}
