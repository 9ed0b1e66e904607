//! Takes snapshots continuously while entries are applied, with real threads, sled and disk.
//!
//! `OARLOCK_SNAPSHOTS` sets the number of snapshots, and `OARLOCK_SNAPSHOT_RESTARTS` the number of
//! restarts.

use std::sync::mpsc;

use super::interleavings::{busy_entry, index_of};
use super::*;

/// Time between two entries.
const PACE: Duration = Duration::from_millis(1);

fn number(name: &str, usual: u64) -> u64 {
    std::env::var(name).ok().and_then(|value| value.parse().ok()).unwrap_or(usual)
}

/// Applies entries to a second machine, and compares each snapshot with it.
fn verify_snapshots(files: &mpsc::Receiver<SnapshotFile>) {
    let (mut machine, mut applied) = (Machine::new(), 0);
    for file in files {
        while applied < index_of(&file) {
            applied += 1;
            let EntryPayload::Normal(proposal) = busy_entry(applied).payload else { continue };
            machine.apply(proposal.entry()).expect("the level is known");
        }
        let found = image(&file.machine().expect("the rows are valid"));
        assert!(found == image(&machine), "not the state at entry {applied}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_snapshot_under_load_is_consistent() {
    let restarts = number("OARLOCK_SNAPSHOT_RESTARTS", 3);
    let wanted = number("OARLOCK_SNAPSHOTS", 150) / restarts;
    for _ in 0..restarts {
        let dir = directory();
        let (sender, files) = mpsc::sync_channel(64);
        let checker = std::thread::spawn(move || verify_snapshots(&files));
        let mut node = open(dir.path(), 1, u64::MAX);
        // Disable throttling, as a backup does.
        let backup_guard = node.handle.await_snapshot();
        let mut index = 0;
        for _ in 0..wanted {
            let mut builder = node.machine.get_snapshot_builder().await;
            let mut building = tokio::spawn(async move { builder.build_snapshot().await });
            let built = loop {
                index += 1;
                let entries = stream::iter([Ok((busy_entry(index), None))]);
                node.machine.apply(entries).await.expect("the entry is applied");
                if let Ok(built) = tokio::time::timeout(PACE, &mut building).await {
                    break built;
                }
            };
            let file = built.expect("the task succeeds").expect("the snapshot is built").snapshot;
            sender.send(file).expect("the receiver waits");
        }
        drop((sender, backup_guard));
        checker.join().expect("every snapshot is right");
        // A shutdown does not wait for a scheduled compaction or for the rows behind it, because
        // the log has them. This test has no log to replay.
        while node.handle.shared.lock().has_work() {
            tokio::time::sleep(PACE).await;
        }
        let before = node.image();
        node.close();
        let again = open(dir.path(), 1, u64::MAX);
        assert_eq!(again.applied(), Some(index));
        assert!(again.image() == before, "the restart found another state");
    }
}
