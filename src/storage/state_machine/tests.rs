//! Tests of applying entries, and helpers for the submodules, which check the state store, the
//! snapshots and recovery.

mod checkpoints;
pub(crate) mod compaction;
mod golden;
mod interleavings;
mod load;
mod repairs;
mod sled_hangs;
mod snapshots;
mod state_store;
mod stopped_node;
pub(crate) mod thread_schedules;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::stream;
use oarlock_core::command::{
    Acquire, Claim, Claims, Command, Entry, LEVEL, LeaseLifetime, Mode, Operation,
};
use oarlock_core::ids::{LeaseId, LockName, Metadata, Owner, RequestId};
use oarlock_core::machine::Machine;
use oarlock_core::snapshot::{Row, RowKey};
use oarlock_core::time::{Grace, LeaseTime, LockDelay, Ttl, Wait};
use openraft::storage::{RaftStateMachine, Snapshot};
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, RaftSnapshotBuilder};

use crate::codec;
use crate::disk::{Disk, Files};
use crate::options::Options;
use crate::snapshot::{SnapshotFile, Snapshots};
use crate::state_machine::flush_queue::ChangedRow;
use crate::state_machine::flusher::encoded;
use crate::state_machine::recovery::{self, LogFacts};
use crate::state_machine::{MachineHandle, StateMachine, hash_key};
use crate::state_store::StateStore;
use crate::state_store::kv::KvBackend;
use crate::state_store::sled_kv::{SledBackend, open_unlocked};
use crate::testing::MemoryFiles;
use crate::types::{CommittedLeaderId, LogEntry, LogId, Proposal, SnapshotMeta};

const CLUSTER: u128 = 11 << 77;

fn id(index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(1 + index / 100, 1), index)
}

/// Returns the log position of this entry, without members.
fn at(index: u64) -> SnapshotMeta {
    SnapshotMeta { last_log_id: Some(id(index)), ..SnapshotMeta::default() }
}

/// Returns a lock name. The row keys of locks 0 and 1 collide under the row hash.
fn lock_name(number: u64) -> LockName {
    let name = match number {
        0 => "job002aaaAbaaa".to_owned(),
        1 => "job000aaa1caaO".to_owned(),
        other => format!("lock/{other}"),
    };
    LockName::new(&name).expect("the name is valid")
}

/// Returns an entry that acquires a lock, renews and releases older leases, and advances time so
/// that some leases expire.
fn core_entry(index: u64) -> Entry {
    let at = LeaseTime(index * 40_000);
    let mode = if index.is_multiple_of(3) { Mode::Shared } else { Mode::Exclusive };
    let acquire = Acquire {
        claims: Claims::One(Claim {
            lease_id: LeaseId(u128::from(index) << 64 | 5),
            name: lock_name(index % 37),
            mode,
            lock_delay: LockDelay::new(0).expect("the delay is valid"),
        }),
        owner: Owner::new("tester").expect("the owner is valid"),
        lifetime: LeaseLifetime::Ttl(Ttl::new(2_000).expect("the TTL is valid")),
        wait: Wait::new(1_000).expect("the wait is valid"),
        grace: Grace::new(500).expect("the grace is valid"),
        request_id: index.is_multiple_of(2).then(|| RequestId(u128::from(index))),
        metadata: Metadata::default(),
        extras: None,
    };
    let old = |back: u64| LeaseId(u128::from(index.saturating_sub(back)) << 64 | 5);
    let commands = vec![
        (at, Command::from(acquire)),
        (at, Command::from(Operation::Renew { lease_id: old(7) })),
        (at, Command::from(Operation::Release { lease_id: old(11) })),
    ];
    Entry { level: LEVEL, wall_ms: index, commands }
}

fn log_entry(index: u64) -> LogEntry {
    LogEntry { log_id: id(index), payload: EntryPayload::Normal(Proposal::new(core_entry(index))) }
}

/// Returns the expected state after the entries up to `last`.
fn model(last: u64) -> Machine {
    let mut machine = Machine::new();
    for index in 1..=last {
        machine.apply(&core_entry(index)).expect("the level is known");
    }
    machine
}

fn image(machine: &Machine) -> Vec<(RowKey, Row)> {
    machine.rows().collect()
}

struct Node {
    machine: StateMachine,
    handle: MachineHandle,
    failures: Arc<Mutex<Vec<String>>>,
}

/// Opens a node's store over a log that holds the entries in `first..=last`.
fn try_open(dir: &Path, first: u64, last: u64) -> io::Result<Node> {
    let failures = Arc::new(Mutex::new(Vec::new()));
    let received = Arc::clone(&failures);
    let fatal = Arc::new(move |why: &str| {
        received.lock().expect("no thread panicked").push(why.to_owned());
    });
    let options = Options {
        batch_interval: Duration::from_millis(1),
        ..Options::new(dir.to_owned(), CLUSTER)
    };
    let has = |wanted_id: LogId| {
        Ok((first..=last).contains(&wanted_id.index) && wanted_id == id(wanted_id.index))
    };
    let last_purged = (first > 1).then(|| id(first - 1));
    let snapshots = recovery::open_snapshots(&options, last_purged)?;
    let facts = LogFacts { has: &has, last_purged };
    let (machine, handle) = recovery::open(&options, snapshots, &facts, fatal)?;
    Ok(Node { machine, handle, failures })
}

fn open(dir: &Path, first: u64, last: u64) -> Node {
    try_open(dir, first, last).expect("the stores open")
}

impl Node {
    async fn apply(&mut self, indexes: impl Iterator<Item = u64> + Send) {
        let entries = indexes.map(|index| Ok((log_entry(index), None)));
        self.machine.apply(stream::iter(entries)).await.expect("the entries are applied");
    }

    async fn snapshot(&mut self) -> SnapshotFile {
        let mut builder = self.machine.get_snapshot_builder().await;
        builder.build_snapshot().await.expect("the snapshot is built").snapshot
    }

    fn applied(&self) -> Option<u64> {
        self.handle.with_position(|_, position| position.last_log_id.map(|id| id.index))
    }

    fn image(&self) -> Vec<(RowKey, Row)> {
        self.handle.with(image)
    }

    fn close(self) {
        self.handle.close(Duration::MAX);
    }
}

fn directory() -> tempfile::TempDir {
    tempfile::tempdir().expect("a temp directory is created")
}

fn backend(dir: &Path) -> SledBackend {
    SledBackend::open(dir, 1 << 20).expect("the database opens")
}

fn create_store(backend: &SledBackend) -> StateStore {
    let kv = backend.open("view").expect("the tree opens");
    StateStore::create("view".to_owned(), kv, CLUSTER).expect("the store is created")
}

fn write(store: &mut StateStore, rows: Vec<ChangedRow>, position: Option<&SnapshotMeta>) {
    store
        .write(rows.into_iter().map(|row| Ok(encoded(row))), position, |_| {})
        .expect("the rows are written");
}

/// Returns the directory of the current state store.
fn store_dir(dir: &Path) -> PathBuf {
    let mut stores = names(&dir.join("state"), "state-");
    assert_eq!(stores.len(), 1, "{stores:?}");
    dir.join("state").join(stores.remove(0))
}

fn names(dir: &Path, prefix: &str) -> Vec<String> {
    let entries = std::fs::read_dir(dir).expect("the directory is listed");
    let all =
        entries.map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned());
    let mut names: Vec<_> = all.filter(|name| name.starts_with(prefix)).collect();
    names.sort();
    names
}

fn snapshot_path(dir: &Path, index: u64) -> PathBuf {
    dir.join("snapshots").join(format!("snapshot-{}-{index}.osnap", 1 + index / 100))
}

#[tokio::test]
async fn state_survives_restart() {
    let dir = directory();
    let mut node = open(dir.path(), 1, 300);
    for begin in (0..300).step_by(20) {
        node.apply(begin + 1..=begin + 20).await;
        assert_eq!(node.handle.applied().borrow().map(|id| id.index), Some(begin + 20));
    }
    assert_eq!(node.image(), image(&model(300)));
    node.close();
    let node = open(dir.path(), 1, 300);
    assert!(!node.handle.was_rebuilt());
    assert_eq!((node.applied(), node.image()), (Some(300), image(&model(300))));
}

#[tokio::test]
async fn blank_and_membership_entries_advance_position() {
    let dir = directory();
    let mut node = open(dir.path(), 1, 2);
    let members = openraft::Membership::new_with_defaults(vec![[1, 2].into()], []);
    let entries = [
        LogEntry { log_id: id(1), payload: EntryPayload::Membership(members) },
        LogEntry { log_id: id(2), payload: EntryPayload::Blank },
    ];
    let entries = entries.into_iter().map(|entry| Ok((entry, None)));
    node.machine.apply(stream::iter(entries)).await.expect("the entries are applied");
    node.close();
    let mut node = open(dir.path(), 1, 2);
    let (applied, membership) =
        node.machine.applied_state().await.expect("the applied state is readable");
    assert_eq!((applied, *membership.log_id()), (Some(id(2)), Some(id(1))));
}

#[tokio::test]
async fn unknown_feature_level_is_fatal() {
    let dir = directory();
    let mut node = open(dir.path(), 1, 20);
    node.apply(1..=10).await;
    let core = Entry { level: LEVEL + 1, ..core_entry(11) };
    let entry = LogEntry { log_id: id(11), payload: EntryPayload::Normal(Proposal::new(core)) };
    let applied = node.machine.apply(stream::iter([Ok((entry, None))])).await;
    assert!(applied.is_err());
    let failures = node.failures.lock().expect("no thread panicked").clone();
    assert!(failures[0].contains("upgrade this node"), "{failures:?}");
    assert_eq!((node.applied(), node.image()), (Some(10), image(&model(10))));
    node.close();
    let node = open(dir.path(), 1, 20);
    assert!(node.applied() <= Some(10), "nothing of the entry reached the disk");
}

#[tokio::test]
async fn applying_entry_twice_is_fatal() {
    let dir = directory();
    let mut node = open(dir.path(), 1, 20);
    node.apply(1..=10).await;
    let again = node.machine.apply(stream::iter([Ok((log_entry(10), None))])).await;
    assert!(again.is_err());
    assert_eq!(node.failures.lock().expect("no thread panicked").len(), 1);
}

#[tokio::test]
async fn event_sink_receives_events_in_order() {
    let dir = directory();
    let mut node = open(dir.path(), 1, 50);
    let revisions = Arc::new(Mutex::new(Vec::new()));
    let received = Arc::clone(&revisions);
    node.handle.on_events(Box::new(move |events, outcomes| {
        assert_eq!(outcomes.len(), 3);
        received.lock().expect("not poisoned").extend(events.iter().map(|event| event.revision));
    }));
    node.apply(1..=50).await;
    let revisions = revisions.lock().expect("no thread panicked");
    assert!(revisions.len() > 50 && revisions.is_sorted());
}

/// If hashes of different row versions were compared, a rolling upgrade would look like divergence,
/// and the leader would stop granting locks.
#[test]
fn hash_keys_of_different_row_versions_are_disjoint() {
    let at = |version| [0, 300, u64::MAX >> 8].map(|index| hash_key(version, index));
    assert_eq!(at(1), [0, 300, u64::MAX >> 8], "released builds send the index");
    let all: std::collections::BTreeSet<u64> = (1..=u8::MAX).flat_map(at).collect();
    assert_eq!(all.len(), 3 * usize::from(u8::MAX));
}
