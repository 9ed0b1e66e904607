//! Crash tests of a node's log and snapshots combined, which must never contradict each other.
//!
//! In the script, a follower builds a snapshot and purges its log. It then receives a snapshot from
//! a later leader that replaces uncommitted entries, and continues from there. After each crash:
//!
//! - The log is valid by itself.
//! - The current snapshot is the last acknowledged one or the next.
//! - No entry is missing between the snapshot and the log.
//! - If both contain the same index, they agree on its log id.

use std::sync::Arc;

use super::oracle::{Oracle, State};
use super::recorder::{Image, Progress, Recorder, Trace};
use super::script::{entry, id, vote};
use super::settings;
use super::snapshots::{content, receive};
use super::sweep::{CrashSubject, run};
use crate::log::LogOptions;
use crate::log::tests::driver::{Contents, DrivenLog, Preparation, Step};
use crate::snapshot::{SnapshotFile, Snapshots};
use crate::types::{LogId, SnapshotMeta, StoredMembership};

const CLUSTER: u128 = 6 << 80;

const NAME: &str = "together";

/// A storage operation of a node. Each starts after the previous one was acknowledged.
enum NodeOp {
    Log(Step),
    /// Truncates the log, as Raft does before it installs a snapshot.
    Truncate(LogId),
    BuildSnapshot(LogId),
    ReceiveSnapshot(LogId),
    Restart,
}

struct CombinedScript {
    ops: Vec<NodeOp>,
    oracle: Oracle,
}

/// The two stores of a node.
struct Stores {
    log: DrivenLog,
    snapshots: Snapshots,
}

fn text(error: impl std::fmt::Display) -> String {
    format!("{error}")
}

fn append(term: u64, range: std::ops::Range<u64>) -> NodeOp {
    NodeOp::Log(Step::Append(range.map(|index| entry(term, index, 3)).collect()))
}

fn purge(upto: LogId) -> NodeOp {
    NodeOp::Log(Step::Purge(upto))
}

impl Stores {
    /// Opens the stores as a node does: first the log, then the snapshots that match it.
    fn open(recorder: &Recorder) -> Result<Self, String> {
        let folder = |name| Arc::new(recorder.folder(name));
        let options = LogOptions { segment_bytes: 512, cache_bytes: 300 };
        let log = DrivenLog::open(folder("log"), options, Preparation::Early).map_err(text)?;
        let purged = log.contents().map_err(text)?.purged;
        let snapshots = Snapshots::open_in(folder("snapshots"), CLUSTER, purged).map_err(text)?;
        Ok(Self { log, snapshots })
    }

    fn take(&mut self, op: &NodeOp) -> Result<(), String> {
        match op {
            NodeOp::Log(step) => {
                let mut is_acked = false;
                self.log.submit(1, step).map_err(text)?;
                self.log.write_group(false, |_| is_acked = true).map_err(text)?;
                if is_acked {
                    Ok(())
                } else {
                    Err("it is written and no caller is told".to_owned())
                }
            }
            NodeOp::Truncate(last) => self.log.truncate_as_raft(Some(*last)).map_err(text),
            NodeOp::BuildSnapshot(at) => {
                let built = build(&self.snapshots, *at)?;
                self.snapshots.put(&built).map_err(text)
            }
            NodeOp::ReceiveSnapshot(at) => {
                let disk = Recorder::default();
                let elsewhere = Snapshots::open_in(Arc::new(disk), CLUSTER, None).map_err(text)?;
                receive(&self.snapshots, &content(&build(&elsewhere, *at)?)?, true)
            }
            NodeOp::Restart => Ok(()),
        }
    }

    /// Returns the contents of both. Fails if an entry is missing or contradictory between them.
    fn contents(&self) -> Result<(Contents, Option<LogId>), String> {
        let log = self.log.contents().map_err(text)?;
        let snapshot = self.snapshots.current().and_then(|file| file.meta().last_log_id);
        if log.purged > snapshot {
            return Err(format!(
                "the log begins after {:?}, the snapshot stands at {snapshot:?}",
                log.purged
            ));
        }
        let same =
            |entry: &LogId| snapshot.is_none_or(|last| last.index != entry.index || last == *entry);
        match log.entries.iter().map(|entry| entry.log_id).find(|entry| !same(entry)) {
            Some(other) => Err(format!("the log has {other} where the snapshot has {snapshot:?}")),
            None => Ok((log, snapshot)),
        }
    }
}

fn build(snapshots: &Snapshots, at: LogId) -> Result<SnapshotFile, String> {
    let (last_log_id, last_membership) = (Some(at), StoredMembership::default());
    let meta = SnapshotMeta { last_log_id, last_membership };
    let (key, row) = (at.index.to_le_bytes(), [7; 600]);
    let mut writer = snapshots.begin(meta, 1).map_err(text)?;
    writer.push(&key, &row).map_err(text)?;
    writer.finish(crate::snapshot::checksum::row_hash(&key, &row)).map_err(text)
}

impl CombinedScript {
    fn new() -> Self {
        use NodeOp::{BuildSnapshot, Log, ReceiveSnapshot, Restart, Truncate};
        let ops = vec![
            append(1, 0..1),
            Log(Step::Vote(vote(1))),
            append(1, 1..6),
            BuildSnapshot(id(1, 3)),
            purge(id(1, 1)),
            append(1, 6..12),
            // From entry 6 on another leader has other entries, and a newer snapshot.
            Log(Step::Vote(vote(2))),
            Truncate(id(1, 5)),
            ReceiveSnapshot(id(2, 9)),
            purge(id(2, 9)),
            append(2, 10..14),
            Restart,
            BuildSnapshot(id(2, 12)),
            purge(id(2, 9)),
            append(2, 14..18),
            // A snapshot far ahead of the log.
            ReceiveSnapshot(id(3, 60)),
            purge(id(3, 60)),
            append(3, 61..63),
            Restart,
            append(3, 63..64),
        ];
        let steps: Vec<Step> = ops.iter().filter_map(log_step).collect();
        Self { ops, oracle: Oracle::new(State::default(), None, &steps) }
    }

    /// Returns the latest snapshot of the first `count` operations.
    fn snapshot(&self, count: usize) -> Option<LogId> {
        let made = self.ops[..count].iter().filter_map(|op| match op {
            NodeOp::BuildSnapshot(at) | NodeOp::ReceiveSnapshot(at) => Some(*at),
            NodeOp::Log(_) | NodeOp::Truncate(_) | NodeOp::Restart => None,
        });
        made.max()
    }

    /// Returns how many of the first `count` operations are for the log.
    fn log_steps(&self, count: usize) -> usize {
        self.ops[..count].iter().filter_map(log_step).count()
    }

    fn verify(&self, progress: Progress, stores: &Stores) -> Result<(), String> {
        let (log, snapshot) = stores.contents()?;
        let acknowledged = progress.acknowledged.unwrap_or(0);
        let possible = [self.snapshot(acknowledged), self.snapshot(progress.submitted)];
        if !possible.contains(&snapshot) {
            return Err(format!("the snapshot stands at {snapshot:?}, it may at {possible:?}"));
        }
        let of_log = Progress {
            acknowledged: Some(self.log_steps(acknowledged)),
            submitted: self.log_steps(progress.submitted),
        };
        self.oracle.verify(of_log, &log)
    }
}

fn log_step(op: &NodeOp) -> Option<Step> {
    match op {
        NodeOp::Log(step) => Some(step.clone()),
        NodeOp::Truncate(last) => Some(Step::TruncateAfter(Some(*last))),
        NodeOp::BuildSnapshot(_) | NodeOp::ReceiveSnapshot(_) | NodeOp::Restart => None,
    }
}

impl CrashSubject for CombinedScript {
    type Second = ();

    fn name(&self) -> &str {
        NAME
    }

    fn record(&self) -> Trace {
        let recorder = Recorder::default();
        let mut stores = Stores::open(&recorder).expect("empty directories open");
        recorder.acknowledged(0);
        for (op, number) in self.ops.iter().zip(1..) {
            recorder.submitted(number);
            stores.take(op).expect("no disk fails");
            recorder.acknowledged(number);
            if matches!(op, NodeOp::Restart) {
                stores.log.close().expect("no disk fails");
                stores = Stores::open(&recorder).expect("the stores open");
            }
        }
        recorder.trace()
    }

    /// Recovers without further writes, which the tests of each store cover. The second crash
    /// therefore interrupts the recovery.
    fn recover(&self, progress: Progress, disk: &Recorder) -> Result<(), String> {
        let stores = Stores::open(disk)?;
        self.verify(progress, &stores)?;
        disk.acknowledged(0);
        stores.log.close().map_err(text)
    }

    fn recover_again(
        &self,
        before: Progress,
        (): &(),
        _progress: Option<Progress>,
        image: Image,
    ) -> Result<(), String> {
        self.verify(before, &Stores::open(&Recorder::new(image))?)
    }
}

#[test]
fn power_loss_keeps_log_and_snapshots_consistent() {
    if settings::only().is_none_or(|only| only.script == NAME) {
        run(&CombinedScript::new());
    }
}

#[test]
fn checker_detects_conflict_or_gap_between_log_and_snapshot() {
    let made = |all: &[NodeOp]| {
        let recorder = Recorder::default();
        let mut stores = Stores::open(&recorder).expect("empty directories open");
        for op in all {
            stores.take(op).expect("no disk fails");
        }
        stores.contents().map(drop)
    };
    let begins = || vec![append(1, 0..1), NodeOp::Log(Step::Vote(vote(1))), append(1, 1..12)];
    let with = |more: Vec<NodeOp>| made(&begins().into_iter().chain(more).collect::<Vec<_>>());
    assert_eq!(with(vec![NodeOp::BuildSnapshot(id(1, 9))]), Ok(()));
    // Install a snapshot without first truncating the conflicting entries.
    let why = with(vec![NodeOp::ReceiveSnapshot(id(2, 9))]).expect_err("two entries 9");
    assert!(why.contains("where the snapshot has"), "{why}");
    let why = with(vec![NodeOp::BuildSnapshot(id(1, 3)), purge(id(1, 5))])
        .expect_err("4 and 5 are missing");
    assert!(why.contains("begins after"), "{why}");
}
