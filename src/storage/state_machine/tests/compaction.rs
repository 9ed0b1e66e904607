//! Tests that the state store and the flush queue depend on the live data, and not on how often it
//! was rewritten.

use futures_util::FutureExt;
use oarlock_core::command::{Mutation, NewTtl, Precondition, Put, Txn, TxnOp};
use oarlock_core::ids::Payload;
use oarlock_core::limits::PAYLOAD_BYTES_MAX;

use super::*;
use crate::state_machine::apply_to;
use crate::state_machine::flush_queue::{FlushTask, MachineState, StoreStatus};
use crate::state_machine::flusher::Flusher;
use crate::testing::{Random, manual_flusher};

const KIB: u64 = 1024;
const ALLOWED_BYTES: u64 = 256 * KIB;
/// With this allowance, a store is never compacted, like one of 0.6.0 between two snapshots.
pub(crate) const UNLIMITED_BYTES: u64 = 1 << 40;

/// Returns a command that stores `payload` under a lock.
fn put(index: u64, lock: u64, payload: Payload) -> Command {
    let lease_id = LeaseId(u128::from(index) << 64 | u128::from(lock));
    let owner = Owner::new("tester").expect("the owner is valid");
    let mutation = Mutation::Put(Put { lease_id, owner, payload, ttl: NewTtl::Never });
    let op = TxnOp { name: lock_name(lock), precondition: Precondition::Anything, mutation };
    Command::from(Operation::from(Txn::new(vec![op])))
}

/// Returns an entry that is ten seconds after its predecessor, and therefore a hash point.
fn entry_of(index: u64, commands: impl Iterator<Item = Command>) -> LogEntry {
    let commands = commands.map(|command| (LeaseTime(index * 10_000_000), command)).collect();
    let entry = Entry { level: LEVEL, wall_ms: index, commands };
    LogEntry { log_id: id(index), payload: EntryPayload::Normal(Proposal::new(entry)) }
}

/// Returns an entry that replaces one value with incompressible bytes.
pub(crate) fn rewrite(index: u64, bytes: usize) -> LogEntry {
    let mut random = Random::new(index);
    let value: Vec<u8> = (0..bytes).map(|_| random.number().to_le_bytes()[0]).collect();
    let payload = Payload::new(&value).expect("the payload is valid");
    entry_of(index, std::iter::once(put(index, 0, payload)))
}

/// A state machine on sled, whose flusher runs after each entry.
struct SteppedNode(Flusher);

impl SteppedNode {
    /// Opens a node whose log has all entries after `last_purged`.
    fn open(dir: &Path, obsolete_bytes_allowed: u64, last_purged: Option<u64>) -> Self {
        let options = Options {
            obsolete_bytes_allowed,
            batch_interval: Duration::ZERO,
            ..Options::new(dir.to_owned(), CLUSTER)
        };
        let last_purged = last_purged.map(id);
        let snapshots = recovery::open_snapshots(&options, last_purged).expect("they open");
        let log = LogFacts { has: &|_| Ok(true), last_purged };
        let backend = Box::new(backend(&dir.join("state")));
        let fatal = Arc::new(|why: &str| panic!("{why}"));
        Self(recovery::open_in(backend, &options, snapshots, &log, fatal).expect("the state loads"))
    }

    fn step(&mut self) -> bool {
        let task = self.0.shared.lock().next(true);
        task.map(|task| self.0.perform(task)).is_some()
    }

    fn flush(&mut self) {
        while self.0.shared.lock().has_work() {
            self.step();
        }
    }

    fn apply(&mut self, entry: &LogEntry) {
        self.0.shared.apply(entry).expect("the entry is applied");
        self.flush();
    }

    fn snapshot(&mut self) {
        let _reply = self.0.shared.request_snapshot();
        self.flush();
    }

    fn applied(&self) -> Option<u64> {
        self.0.shared.lock().position.last_log_id.map(|id| id.index)
    }

    fn image(&self) -> Vec<(RowKey, Row)> {
        image(&self.0.shared.lock().machine)
    }

    fn close(mut self) {
        self.0.perform(FlushTask::Stop);
    }
}

/// Returns the total size of the items in the node's store.
fn stored_bytes(dir: &Path) -> u64 {
    let db = open_unlocked(&sled::Config::new().path(store_dir(dir))).expect("sled opens");
    db.iter().values().map(|value| value.expect("no read error").len() as u64).sum()
}

/// Writes a snapshot at entry 1, and a store at entry 60 that is oversized for `ALLOWED_BYTES`.
/// Returns the rows at entry 60.
fn bloat(dir: &Path) -> Vec<(RowKey, Row)> {
    let mut node = SteppedNode::open(dir, UNLIMITED_BYTES, None);
    node.apply(&rewrite(1, 32 * 1024));
    node.snapshot();
    for index in 2..=60 {
        node.apply(&rewrite(index, 32 * 1024));
    }
    let rows = node.image();
    node.close();
    rows
}

#[test]
fn rewritten_value_compacts_store_beside_many_small_rows() {
    let dir = directory();
    let mut node = SteppedNode::open(dir.path(), ALLOWED_BYTES, None);
    let small = Payload::new(b"small").expect("the payload is valid");
    node.apply(&entry_of(1, (1..=1_000).map(|lock| put(1, lock, small.clone()))));
    // Raft requests no snapshot, and the obsolete rows are few.
    for index in 2..=100 {
        node.apply(&rewrite(index, 32 * 1024));
    }
    let rows = node.image();
    let live_bytes = node.0.shared.snapshots.current().expect("a snapshot was written").bytes();
    node.close();
    assert!(stored_bytes(dir.path()) < 2 * live_bytes + ALLOWED_BYTES);

    let mut node = SteppedNode::open(dir.path(), ALLOWED_BYTES, None);
    for index in node.applied().expect("a state is loaded") + 1..=100 {
        node.apply(&rewrite(index, 32 * 1024));
    }
    assert_eq!(node.image(), rows);
}

#[tokio::test]
async fn raft_adopts_snapshot_of_compaction_if_disk_has_no_space_for_another() {
    let (snapshots, stores) = (MemoryFiles::new(), MemoryFiles::new());
    let log = LogFacts { has: &|_| Ok(true), last_purged: None };
    let fatal = Arc::new(|why: &str| panic!("{why}"));
    let (mut machine, handle, mut flusher) =
        manual_flusher::open(Arc::new(snapshots.clone()), Arc::new(stores), CLUSTER, &log, fatal)
            .expect("the stores open");
    for index in 1..=5 {
        machine.shared.apply(&rewrite(index, 32 * 1024)).expect("the entry is applied");
        while flusher.has_work() {
            flusher.work();
        }
    }
    assert!(handle.has_unreported_snapshot());

    snapshots.set_full(true);
    let mut builder = machine.try_create_snapshot_builder(false).await.expect("a builder");
    let snapshot = builder.build_snapshot().now_or_never().expect("the flusher is not needed");
    assert_eq!(snapshot.expect("a snapshot").meta, at(4));
    assert!(!handle.has_unreported_snapshot());

    // The withdrawn request writes no second snapshot.
    snapshots.set_full(false);
    while flusher.has_work() {
        flusher.work();
    }
    assert_eq!(snapshots.image().len(), 1);
}

#[test]
fn growing_state_is_not_compacted() {
    let dir = directory();
    let mut node = SteppedNode::open(dir.path(), ALLOWED_BYTES, None);
    let payload = Payload::new(&vec![7; 32 * 1024]).expect("the payload is valid");
    for index in 1..=40 {
        node.apply(&entry_of(index, std::iter::once(put(index, index, payload.clone()))));
    }
    node.snapshot();
    assert!(store_dir(dir.path()).ends_with("state-1"));
}

#[test]
fn snapshot_compacts_store_whose_files_are_oversized() {
    let dir = directory();
    let mut node = SteppedNode::open(dir.path(), ALLOWED_BYTES, None);
    node.apply(&rewrite(1, 100));
    let leaked_file = store_dir(dir.path()).join("blobs/1");
    std::fs::write(&leaked_file, vec![0; 2 << 20]).expect("the file is written");

    node.snapshot();
    assert!(!leaked_file.exists());
}

#[test]
fn oversized_store_is_removed_at_startup_without_being_opened() {
    let dir = directory();
    let rows = bloat(dir.path());
    // Opening the store would quarantine it.
    std::fs::write(store_dir(dir.path()).join("conf"), [0x5a; 100]).expect("the file is written");

    let mut node = SteppedNode::open(dir.path(), ALLOWED_BYTES, Some(1));
    assert_eq!(names(&dir.path().join("state"), ""), [""; 0], "the space is free before any write");
    assert_eq!(node.applied(), Some(1));
    for index in 2..=60 {
        node.apply(&rewrite(index, 32 * 1024));
    }
    assert_eq!(node.image(), rows);
}

#[test]
fn oversized_store_is_loaded_if_its_snapshot_is_corrupt() {
    let dir = directory();
    let rows = bloat(dir.path());
    std::fs::write(snapshot_path(dir.path(), 1), b"corrupt").expect("the file is written");

    let mut node = SteppedNode::open(dir.path(), ALLOWED_BYTES, Some(1));
    assert_eq!(node.image(), rows);
    node.apply(&rewrite(61, 32 * 1024));
    node.close();
    assert!(stored_bytes(dir.path()) < ALLOWED_BYTES);
}

#[test]
fn only_copy_of_state_stays_until_new_store_has_checkpoint() {
    let dir = directory();
    let rows = bloat(dir.path());
    std::fs::remove_file(snapshot_path(dir.path(), 1)).expect("the file is removed");

    // A write fails, and the node crashes after it has created an empty store.
    let mut node = SteppedNode::open(dir.path(), ALLOWED_BYTES, Some(1));
    node.0.shared.lock().discard_store(Vec::new());
    assert!(node.step());
    assert_eq!(names(&dir.path().join("state"), "state-"), ["state-1", "state-2"]);
    drop(node);

    assert_eq!(SteppedNode::open(dir.path(), ALLOWED_BYTES, Some(1)).image(), rows);
}

#[test]
fn oversized_quarantined_store_is_removed_at_startup() {
    let dir = directory();
    bloat(dir.path());
    let state = dir.path().join("state");
    std::fs::rename(store_dir(dir.path()), state.join("state.bad-1")).expect("it is renamed");
    std::fs::create_dir(state.join("state.bad-2")).expect("the directory is created");

    SteppedNode::open(dir.path(), ALLOWED_BYTES, Some(1));
    assert_eq!(names(&state, "state.bad-"), ["state.bad-2"]);
}

#[test]
fn stuck_flusher_retains_bounded_bytes_of_replaced_payloads() {
    let mut state = MachineState::new(Machine::new(), at(0), StoreStatus::Ready, 2_048);
    let payload = Payload::new(&vec![7; PAYLOAD_BYTES_MAX]).expect("the payload is valid");
    // Each entry replaces 4 MiB.
    for index in 1..=30 {
        let entry = entry_of(index, (0..64).map(|lock| put(index, lock, payload.clone())));
        apply_to(&mut state, &entry).expect("the entry is applied");
        state.on_applied();
    }
    assert_eq!(std::iter::from_fn(|| state.next(false)).count(), 8);
}
