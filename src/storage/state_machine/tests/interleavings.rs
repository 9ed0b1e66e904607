//! Runs every interleaving of four operations: apply, request a snapshot, flush, and install a
//! snapshot. Every snapshot, and the state after a restart, must equal the reference state at its
//! log position.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, OnceLock};

use futures_util::FutureExt;

use super::*;
use crate::state_machine::SnapshotBuilder;
use crate::testing::manual_flusher::{self, ManualFlusher};
use crate::testing::{MemoryFiles, Random, Survival};

/// Length of each interleaving, chosen so that the exhaustive test takes about a second.
const STEPS: u32 = 5;
/// Upper bound of the number of entries that these tests apply.
const ENTRIES: u64 = 130;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Apply,
    Snapshot,
    Write,
    Install,
    Restart,
    PowerCut,
}

const USUAL: [Step; 4] = [Step::Apply, Step::Snapshot, Step::Write, Step::Install];

/// Returns an entry for `index`. Odd entries change more rows than fit in a batch, and even entries
/// change none, so a checkpoint is queued while earlier batches are still waiting.
pub(super) fn busy_entry(index: u64) -> LogEntry {
    if index.is_multiple_of(2) {
        return LogEntry { log_id: id(index), payload: EntryPayload::Blank };
    }
    let entries = (0..3).map(|part| core_entry(3 * index + part));
    let commands = entries.flat_map(|entry| entry.commands).collect();
    let core = Entry { level: LEVEL, wall_ms: index, commands };
    LogEntry { log_id: id(index), payload: EntryPayload::Normal(Proposal::new(core)) }
}

/// Returns the expected rows after entry `index`.
pub(super) fn rows_at(index: u64) -> &'static [(RowKey, Row)] {
    static ROWS: OnceLock<Vec<Vec<(RowKey, Row)>>> = OnceLock::new();
    let rows = ROWS.get_or_init(|| {
        let mut machine = Machine::new();
        let after = |index| {
            if let EntryPayload::Normal(proposal) = busy_entry(index).payload
                && index > 0
            {
                machine.apply(proposal.entry()).expect("the level is known");
            }
            image(&machine)
        };
        (0..=ENTRIES).map(after).collect()
    });
    &rows[usize::try_from(index).expect("the number fits")]
}

pub(super) fn index_of(file: &SnapshotFile) -> u64 {
    file.meta().last_log_id.map_or(0, |id| id.index)
}

/// Asserts that the snapshot equals the reference state at its log position.
pub(super) fn assert_consistent(file: &SnapshotFile) {
    let rows: io::Result<BTreeMap<_, _>> = file.rows().expect("the rows are readable").collect();
    let index = index_of(file);
    let is_it = rows.expect("the rows are readable").into_iter().eq(rows_at(index).iter().cloned());
    assert!(is_it, "not the rows at entry {index}");
}

/// A node with in-memory disks whose flusher is stepped by the test. Opening it verifies the
/// recovered state.
pub(super) struct ManualNode {
    pub(super) snapshots: MemoryFiles,
    pub(super) stores: MemoryFiles,
    pub(super) machine: StateMachine,
    pub(super) handle: MachineHandle,
    pub(super) flusher: ManualFlusher,
    applied: u64,
    /// Requested snapshots, each with the applied index at the time of the request.
    wanted: Vec<(u64, SnapshotBuilder)>,
}

impl ManualNode {
    pub(super) fn open(snapshots: MemoryFiles, stores: MemoryFiles) -> Self {
        let facts = LogFacts { has: &|_| Ok(true), last_purged: None };
        let fatal = Arc::new(|why: &str| panic!("{why}"));
        let (machine, handle, flusher) = manual_flusher::open(
            Arc::new(snapshots.clone()),
            Arc::new(stores.clone()),
            CLUSTER,
            &facts,
            fatal,
        )
        .expect("the stores open");
        let applied = handle.with_position(|_, at| at.last_log_id.map_or(0, |id| id.index));
        let found = handle.with(image);
        assert!(found == rows_at(applied), "not the rows at entry {applied}");
        Self { snapshots, stores, machine, handle, flusher, applied, wanted: Vec::new() }
    }

    pub(super) fn apply(&mut self) {
        self.applied += 1;
        let entries = stream::iter([Ok((busy_entry(self.applied), None))]);
        self.machine
            .apply(entries)
            .now_or_never()
            .expect("the future is ready")
            .expect("the entry is applied");
    }

    fn install(&mut self) {
        let index = self.applied + 3;
        let rows = rows_at(index);
        let snapshots = self.handle.snapshots();
        let file = snapshots.begin(at(index), rows.len() as u64).expect("a new file");
        let file = file.write_all(rows.iter().map(|(key, row)| (key, row))).expect("no I/O error");
        let position = at(index);
        let installed = self.machine.install_snapshot(&position, file);
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        runtime.block_on(installed).expect("the snapshot is installed");
        self.applied = index;
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Apply => self.apply(),
            Step::Snapshot => {
                let builder = self.machine.get_snapshot_builder().now_or_never();
                self.wanted.push((self.applied, builder.expect("the builder is ready")));
            }
            Step::Write => self.flusher.work(),
            Step::Install => self.install(),
            Step::Restart => *self = Self::open(self.snapshots.clone(), self.stores.clone()),
            Step::PowerCut => {
                let survival = Survival::Sectors(self.applied);
                *self = Self::open(self.snapshots.crash(survival), self.stores.crash(survival));
            }
        }
    }

    /// Runs the flusher until it is idle, and verifies all snapshots and the state store.
    fn finish(mut self) {
        let mut steps = 0;
        while self.flusher.has_work() {
            self.flusher.work();
            steps += 1;
            assert!(steps < 1_000, "the writer never ends");
        }
        for (since, mut builder) in self.wanted.drain(..) {
            let built = builder.build_snapshot().now_or_never().expect("the future is ready");
            let file = built.expect("the snapshot is built").snapshot;
            assert!(index_of(&file) >= since, "{} for {since}", index_of(&file));
            assert_consistent(&file);
        }
        if let Some(file) = self.handle.snapshots().current() {
            assert_consistent(&file);
        }
        let again = Self::open(self.snapshots.clone(), self.stores.clone());
        assert_eq!(again.applied, self.applied, "the view has all that was applied");
    }
}

fn run(steps: &[Step]) {
    let failed = std::panic::catch_unwind(|| {
        let mut node = ManualNode::open(MemoryFiles::new(), MemoryFiles::new());
        for step in steps {
            node.step(*step);
        }
        node.finish();
    });
    assert!(failed.is_ok(), "in this order: {steps:?}");
}

#[test]
fn snapshots_are_consistent_in_every_interleaving() {
    for number in 0..USUAL.len().pow(STEPS) {
        let digit = |place| USUAL[number / USUAL.len().pow(place) % USUAL.len()];
        run(&(0..STEPS).map(digit).collect::<Vec<_>>());
    }
}

#[test]
fn snapshots_are_consistent_across_random_restarts_and_power_loss() {
    for seed in 1..=100 {
        let mut random = Random::new(seed);
        let step = |_| match random.below(20) {
            0..8 => Step::Apply,
            8..16 => Step::Write,
            16 | 17 => Step::Snapshot,
            18 => Step::Install,
            _ if random.below(2) == 0 => Step::Restart,
            _ => Step::PowerCut,
        };
        run(&(0..40).map(step).collect::<Vec<_>>());
    }
}
