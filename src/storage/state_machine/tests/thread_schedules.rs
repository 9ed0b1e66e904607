//! Runs the flusher's thread concurrently with applies and snapshot requests under `shuttle`, which
//! explores many thread schedules.

use std::cell::Cell;

use futures_util::FutureExt;

use super::interleavings::{ManualNode, assert_consistent, index_of};
use super::*;
use crate::testing::MemoryFiles;

thread_local! {
    static IS_SCHEDULED: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether this code runs under shuttle, which multiplexes all of its threads on one OS
/// thread.
pub(crate) fn is_scheduled() -> bool {
    IS_SCHEDULED.get()
}

const ENTRIES: u64 = 5;

/// Applies entries and requests a snapshot after every second one, while the flusher runs.
fn apply_and_snapshot() {
    let ManualNode { mut machine, handle, flusher, snapshots, stores, .. } =
        ManualNode::open(MemoryFiles::new(), MemoryFiles::new());
    let writer = shuttle::thread::spawn(|| flusher.run());
    let mut wanted = Vec::new();
    for index in 1..=ENTRIES {
        let entries = stream::iter([Ok((interleavings::busy_entry(index), None))]);
        machine
            .apply(entries)
            .now_or_never()
            .expect("the future is ready")
            .expect("the entry is applied");
        if index % 2 == 0 {
            let builder =
                machine.get_snapshot_builder().now_or_never().expect("the future is ready");
            wanted.push((index, builder));
        }
    }
    for (since, mut builder) in wanted {
        let built =
            shuttle::future::block_on(builder.build_snapshot()).expect("the snapshot is built");
        assert!(index_of(&built.snapshot) >= since);
        assert_consistent(&built.snapshot);
    }
    handle.stop();
    writer.join().expect("the thread succeeds");
    // Opening verifies the recovered state.
    drop(ManualNode::open(snapshots, stores));
}

#[test]
fn snapshots_are_consistent_under_random_thread_schedules() {
    IS_SCHEDULED.set(true);
    shuttle::check_random(apply_and_snapshot, 500);
    shuttle::check_pct(apply_and_snapshot, 500, 3);
}
