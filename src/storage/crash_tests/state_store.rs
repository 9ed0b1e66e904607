//! Crash tests of the state store's compaction, and of its rebuild at startup.
//!
//! In each script, a node rewrites one value, and its real flusher runs after each entry. The log is
//! not under test: it has all entries after the last purged one. After each crash:
//!
//! - The node starts with exactly the state at some entry from which that log continues.
//! - It reaches the final state, has a single store then, and has reported no corruption.

use std::sync::Arc;

use futures_util::{FutureExt, stream};
use oarlock_core::machine::Machine;
use openraft::EntryPayload;
use openraft::storage::RaftStateMachine;

use super::recorder::{Image, Progress, Recorder, Trace};
use super::sweep::{CrashSubject, run};
use crate::disk::Files as _;
use crate::options::Options;
use crate::snapshot::Snapshots;
use crate::state_machine::recovery::LogFacts;
use crate::state_machine::tests::compaction::{UNLIMITED_BYTES, rewrite};
use crate::state_machine::{MachineHandle, StateMachine};
use crate::testing::manual_flusher::{self, ManualFlusher};
use crate::types::index_of;

const CLUSTER: u128 = 7 << 80;
const VALUE_BYTES: usize = 700;
/// Leads to a compaction after every third rewrite.
const ALLOWED_BYTES: u64 = 1_200;
/// The position of a bloated store. Its snapshot is at entry 1.
const BLOATED_INDEX: u64 = 12;

struct Script {
    name: &'static str,
    /// The disk on which the node starts.
    image: Image,
    last_purged: Option<u64>,
    last_index: u64,
}

struct Node {
    machine: StateMachine,
    handle: MachineHandle,
    flusher: ManualFlusher,
}

fn text(error: impl std::fmt::Display) -> String {
    format!("{error}")
}

impl Node {
    fn open(disk: &Recorder, allowed_bytes: u64, last_purged: Option<u64>) -> Result<Self, String> {
        let last_purged = last_purged.map(|index| rewrite(index, 0).log_id);
        let folder = |name| Arc::new(disk.folder(name));
        let snapshots = Snapshots::open_in(folder("snapshots"), CLUSTER, last_purged);
        let options =
            Options { obsolete_bytes_allowed: allowed_bytes, ..manual_flusher::options(CLUSTER) };
        let (machine, handle, flusher) = manual_flusher::open_with_options(
            Arc::new(snapshots.map_err(text)?),
            folder("state"),
            &options,
            &LogFacts { has: &|id| Ok(Some(id) > last_purged), last_purged },
            Arc::new(|why| panic!("{why}")),
        )
        .map_err(text)?;
        Ok(Self { machine, handle, flusher })
    }

    fn applied(&self) -> u64 {
        self.handle.with_position(|_, position| index_of(position.last_log_id))
    }

    fn flush(&mut self) {
        while self.flusher.has_work() {
            self.flusher.work();
        }
    }

    fn apply_up_to(&mut self, last_index: u64) {
        for index in self.applied() + 1..=last_index {
            let entries = stream::iter([Ok((rewrite(index, VALUE_BYTES), None))]);
            let applied = self.machine.apply(entries).now_or_never();
            applied.expect("apply does not wait").expect("the entry is applied");
            self.flush();
        }
        self.flush();
    }

    /// Fails unless the node has the rows that its entries yield without any storage.
    fn verify(&self) -> Result<(), String> {
        let mut model = Machine::new();
        for index in 1..=self.applied() {
            if let EntryPayload::Normal(proposal) = rewrite(index, VALUE_BYTES).payload {
                model.apply(proposal.entry()).map_err(text)?;
            }
        }
        if self.handle.with(|machine| machine.rows().eq(model.rows())) {
            return Ok(());
        }
        Err(format!("these are not the rows at entry {}", self.applied()))
    }
}

/// Returns a disk with a snapshot, and a store that was never compacted.
fn bloated_disk() -> Image {
    let disk = Recorder::default();
    let mut node = Node::open(&disk, UNLIMITED_BYTES, None).expect("an empty disk opens");
    node.apply_up_to(1);
    let _builder = node.machine.get_snapshot_builder().now_or_never();
    node.flush();
    node.apply_up_to(BLOATED_INDEX);
    disk.image()
}

impl Script {
    /// Starts a node, and verifies the state with which it starts.
    fn start(&self, disk: &Recorder) -> Result<Node, String> {
        let node = Node::open(disk, ALLOWED_BYTES, self.last_purged)?;
        if self.last_purged.is_some_and(|purged| node.applied() < purged) {
            return Err(format!("the log does not continue from entry {}", node.applied()));
        }
        node.verify()?;
        Ok(node)
    }
}

impl CrashSubject for Script {
    type Second = ();

    fn name(&self) -> &str {
        self.name
    }

    fn record(&self) -> Trace {
        let disk = Recorder::new(self.image.clone());
        self.start(&disk).expect("the node starts").apply_up_to(self.last_index);
        let names = disk.folder("state").list().expect("no disk fails");
        assert!(!names.contains(&"state-1".to_owned()), "the script must replace the first store");
        disk.trace()
    }

    fn recover(&self, _progress: Progress, disk: &Recorder) -> Result<(), String> {
        let mut node = self.start(disk)?;
        disk.acknowledged(0);
        node.apply_up_to(self.last_index);
        node.verify()?;

        let mut names = disk.folder("state").list().map_err(text)?;
        names.retain(|name| name.starts_with("state"));
        match &names[..] {
            [name] if name.starts_with("state-") => Ok(()),
            _ => Err(format!("the stores are {names:?}")),
        }
    }

    fn recover_again(
        &self,
        _before: Progress,
        (): &(),
        _progress: Option<Progress>,
        image: Image,
    ) -> Result<(), String> {
        self.start(&Recorder::new(image)).map(drop)
    }
}

#[test]
fn power_loss_during_compaction_keeps_state() {
    run(&Script { name: "compaction", image: Image::new(), last_purged: None, last_index: 5 });
}

#[test]
fn power_loss_during_rebuild_of_oversized_store_keeps_state() {
    let image = bloated_disk();
    let script = Script { name: "rebuild", image, last_purged: Some(1), last_index: 2 };
    let node = script.start(&Recorder::new(script.image.clone())).expect("the node starts");
    assert_eq!(node.applied(), 1, "the node must start from its snapshot");
    run(&script);
}

#[test]
fn power_loss_during_compaction_of_only_copy_keeps_state() {
    let mut image = bloated_disk();
    image.retain(|name, _| !name.contains("snapshot"));
    let last_purged = Some(BLOATED_INDEX);
    run(&Script { name: "only-copy", image, last_purged, last_index: BLOATED_INDEX + 2 });
}
