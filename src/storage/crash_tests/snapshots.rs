//! Crash and corruption tests of the snapshot directory.
//!
//! After a crash, the current snapshot must be the last acknowledged one or a later one, byte for
//! byte. Its predecessor must be retained, and no corrupt file may have a final name.

use std::io;
use std::sync::Arc;

use super::recorder::{Image, Progress, Recorder, Trace};
use super::script::id;
use super::settings;
use super::sweep::{CrashSubject, run};
use crate::disk::Files as _;
use crate::snapshot::{SnapshotFile, Snapshots};
use crate::testing::{Hooks, MemoryFiles, Random};
use crate::types::{LogId, SnapshotMeta, StoredMembership};

const CLUSTER: u128 = 5 << 80;

/// Number of chunks in which a snapshot is received. Each is an unsynced write, and the number of
/// disk images grows quadratically with it.
const PIECES: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SnapshotStep {
    Built,
    Received,
    /// Received up to the middle, then dropped.
    Aborted,
    /// Closed and opened again.
    Restart,
}

/// A sequence of snapshot operations at increasing log positions. Rows have up to `bytes` bytes.
struct Script {
    name: String,
    bytes: usize,
    steps: Vec<SnapshotStep>,
}

fn position(number: usize) -> LogId {
    id(1 + number as u64 / 3, 10 * number as u64)
}

fn text(error: impl std::fmt::Display) -> String {
    format!("{error}")
}

fn open(recorder: &Recorder, last_purged: Option<LogId>) -> Result<Snapshots, String> {
    Snapshots::open_in(Arc::new(recorder.clone()), CLUSTER, last_purged).map_err(text)
}

/// Writes the snapshot of that number.
fn build(snapshots: &Snapshots, number: usize, bytes: usize) -> Result<SnapshotFile, String> {
    let mut random = Random::new(number as u64);
    let row_count = 1 + random.below(4);
    let meta = SnapshotMeta {
        last_log_id: Some(position(number)),
        last_membership: StoredMembership::default(),
    };
    let mut writer = snapshots.begin(meta, row_count as u64).map_err(text)?;
    let mut sum = 0_u64;
    for row in 0..row_count {
        let key = [row.to_le_bytes(), number.to_le_bytes()].concat();
        let length = 1 + random.below(bytes);
        let value: Vec<u8> = (0..length).map(|_| random.number().to_le_bytes()[0]).collect();
        sum = sum.wrapping_add(crate::snapshot::checksum::row_hash(&key, &value));
        writer.push(&key, &value).map_err(text)?;
    }
    writer.finish(sum).map_err(text)
}

pub(super) fn content(file: &SnapshotFile) -> Result<Vec<u8>, String> {
    let mut bytes = vec![0; usize::try_from(file.bytes()).map_err(text)?];
    file.read_at(&mut bytes, 0).map_err(text)?;
    Ok(bytes)
}

/// Returns the expected bytes of a snapshot by building it on a separate disk.
fn original(number: usize, bytes: usize) -> Result<Vec<u8>, String> {
    content(&build(&open(&Recorder::default(), None)?, number, bytes)?)
}

pub(super) fn receive(snapshots: &Snapshots, bytes: &[u8], complete: bool) -> Result<(), String> {
    let mut incoming = snapshots.receive().map_err(text)?;
    let end = if complete { bytes.len() } else { bytes.len() / 2 };
    for piece in bytes[..end].chunks(bytes.len().div_ceil(PIECES)) {
        incoming.write(piece).map_err(text)?;
    }
    if complete { snapshots.put(&incoming.finish().map_err(text)?).map_err(text) } else { Ok(()) }
}

impl Script {
    fn usual() -> Self {
        use SnapshotStep::{Aborted, Built, Received, Restart};
        let steps = vec![
            Built, Built, Aborted, Received, Restart, Built, Aborted, Restart, Received, Received,
        ];
        Self { name: "snapshots".to_owned(), bytes: 3_000, steps }
    }

    /// A random script.
    fn random(seed: usize) -> Self {
        let mut random = Random::new(seed as u64);
        let bytes = [10, 300, 2_000, 9_000][random.below(4)];
        let count = 4 + random.below(8);
        let step_kind = |_| match random.below(6) {
            0..2 => SnapshotStep::Built,
            2..4 => SnapshotStep::Received,
            4 => SnapshotStep::Aborted,
            _ => SnapshotStep::Restart,
        };
        let steps = (0..count).map(step_kind).collect();
        Self { name: format!("snapshots-{seed}"), bytes, steps }
    }

    fn named(name: &str) -> Option<Self> {
        match name {
            "snapshots" => Some(Self::usual()),
            other => Some(Self::random(other.strip_prefix("snapshots-")?.parse().ok()?)),
        }
    }

    /// Returns the numbers of the snapshots that the first `steps` steps complete.
    fn completed(&self, steps: usize) -> Vec<usize> {
        let complete = |step_kind: &SnapshotStep| {
            matches!(step_kind, SnapshotStep::Built | SnapshotStep::Received)
        };
        let numbered = self.steps.iter().zip(1..).take(steps);
        numbered.filter(|(step_kind, _)| complete(step_kind)).map(|(_, number)| number).collect()
    }

    fn step(
        &self,
        snapshots: &Snapshots,
        number: usize,
        step_kind: SnapshotStep,
    ) -> Result<(), String> {
        match step_kind {
            SnapshotStep::Built => {
                snapshots.put(&build(snapshots, number, self.bytes)?).map_err(text)
            }
            SnapshotStep::Received | SnapshotStep::Aborted => receive(
                snapshots,
                &original(number, self.bytes)?,
                step_kind == SnapshotStep::Received,
            ),
            SnapshotStep::Restart => Ok(()),
        }
    }

    /// Checks that every file is an intact copy of a `possible` snapshot, that the latest is
    /// current, and that the acknowledged snapshots in `kept` were not lost.
    fn verify(
        &self,
        recorder: &Recorder,
        current: Option<&SnapshotFile>,
        kept: &[usize],
        possible: &[usize],
    ) -> Result<(), String> {
        let mut found = Vec::new();
        for name in recorder.list().map_err(text)? {
            let file = SnapshotFile::open(recorder, &name, CLUSTER);
            let file = file.map_err(|error| format!("{name}: {error}"))?;
            let is_it = |number: &&usize| Some(position(**number)) == file.meta().last_log_id;
            let Some(number) = possible.iter().find(is_it) else {
                return Err(format!("{name} was never made"));
            };
            if content(&file)? != original(*number, self.bytes)? {
                return Err(format!("{name} is not what was written"));
            }
            found.push(*number);
        }
        found.sort_unstable();
        let newest = found.last().map(|number| position(*number));
        if current.and_then(|file| file.meta().last_log_id) != newest {
            return Err(format!("{newest:?} is there and does not count"));
        }
        // The last acknowledged snapshot or a later one must exist, as well as a fallback.
        if found.last() < kept.last() || found.len() < kept.len().min(2) {
            return Err(format!("found {found:?}, acknowledged {kept:?}"));
        }
        Ok(())
    }
}

/// Returns the number of a snapshot that is made after a recovery.
fn later(script: &Script) -> usize {
    script.steps.len() + 1
}

impl CrashSubject for Script {
    /// The snapshots that were found.
    type Second = Vec<usize>;

    fn name(&self) -> &str {
        &self.name
    }

    fn record(&self) -> Trace {
        let recorder = Recorder::default();
        let mut snapshots = open(&recorder, None).expect("an empty directory opens");
        recorder.acknowledged(0);
        for (step_kind, number) in self.steps.iter().zip(1..) {
            recorder.submitted(number);
            self.step(&snapshots, number, *step_kind).expect("no disk fails");
            recorder.acknowledged(number);
            if *step_kind == SnapshotStep::Restart {
                snapshots = open(&recorder, None).expect("the stores reopen");
            }
        }
        recorder.trace()
    }

    fn recover(&self, progress: Progress, disk: &Recorder) -> Result<Vec<usize>, String> {
        let kept = self.completed(progress.acknowledged.unwrap_or(0));
        let possible = self.completed(progress.submitted);
        // The log may have been purged up to the last acknowledged snapshot.
        let snapshots = open(disk, kept.last().map(|number| position(*number)))?;
        self.verify(disk, snapshots.current().as_ref(), &kept, &possible)?;
        let names = disk.list().map_err(text)?;
        let is_there = |number: &usize| {
            let LogId { leader_id, index } = position(*number);
            names.contains(&format!("snapshot-{}-{index}.osnap", leader_id.term))
        };
        let found = possible.into_iter().filter(is_there).collect();
        disk.acknowledged(0);
        disk.submitted(1);
        self.step(&snapshots, later(self), SnapshotStep::Received)?;
        disk.acknowledged(1);
        Ok(found)
    }

    fn recover_again(
        &self,
        before: Progress,
        second: &Vec<usize>,
        progress: Option<Progress>,
        image: Image,
    ) -> Result<(), String> {
        let recorder = Recorder::new(image);
        let (kept, possible) = if let Some(progress) = progress {
            let with = |is_there: bool| {
                let later = is_there.then(|| later(self));
                second.iter().copied().chain(later).collect::<Vec<_>>()
            };
            (with(progress.acknowledged == Some(1)), with(progress.submitted == 1))
        } else {
            let kept = self.completed(before.acknowledged.unwrap_or(0));
            (kept, self.completed(before.submitted))
        };
        let snapshots = open(&recorder, kept.last().map(|number| position(*number)))?;
        self.verify(&recorder, snapshots.current().as_ref(), &kept, &possible)
    }
}

#[test]
fn power_loss_preserves_two_latest_snapshots() {
    if let Some(only) = settings::only() {
        return Script::named(&only.script).iter().for_each(run);
    }
    run(&Script::usual());
    if settings::is_long() {
        settings::for_each_seed(|seed| run(&Script::random(seed)));
    }
}

#[test]
fn snapshot_scripts_are_deterministic() {
    for script in [Script::usual(), Script::random(3)] {
        let again = Script::named(&script.name).expect("a script has its name");
        assert!(script.record() == again.record(), "{} is not the same twice", script.name);
    }
}

#[test]
fn snapshot_bit_flip_falls_back_to_previous() {
    let script = Script::usual();
    let recorder = Recorder::default();
    let snapshots = open(&recorder, None).expect("the stores open");
    for number in [1, 2] {
        script.step(&snapshots, number, SnapshotStep::Built).expect("no disk fails");
    }
    let intact = recorder.image();
    let (newest, bytes) = intact.last_key_value().expect("a file exists");
    let mut random = Random::new(settings::seed() as u64);
    let (edge, end) = (200, bytes.len() * 8);
    let sample = (0..settings::flips()).map(|_| random.below(end));
    for bit in (0..edge * 8).chain(end - edge * 8..end).chain(sample.collect::<Vec<_>>()) {
        let mut image = intact.clone();
        if let Some(bytes) = image.get_mut(newest) {
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
        let recorder = Recorder::new(image);
        let snapshots = open(&recorder, None).expect("the one before is good");
        let current = snapshots.current().expect("the one before counts");
        assert_eq!(current.meta().last_log_id, Some(position(1)), "bit {bit} of {newest}");
        assert_eq!(
            Ok(content(&current).expect("the snapshot is readable")),
            original(1, script.bytes)
        );
        assert!(
            recorder.image().contains_key(&format!("{newest}.bad")),
            "the damaged snapshot is set aside"
        );
    }
}

/// A directory whose files cannot be opened.
struct Unreadable;

impl Hooks for Unreadable {
    fn opened(&self) -> io::Result<()> {
        Err(io::Error::other("the disk does not read"))
    }
}

#[test]
fn unreadable_or_newer_snapshot_is_not_quarantined() {
    let script = Script::usual();
    let recorder = Recorder::default();
    let snapshots = open(&recorder, None).expect("the stores open");
    script.step(&snapshots, 1, SnapshotStep::Built).expect("no disk fails");
    let intact = recorder.image();
    let (name, bytes) = intact.first_key_value().expect("a file exists");
    let files = MemoryFiles::with_file(name, bytes.clone()).with_hooks(Arc::new(Unreadable));
    let error = Snapshots::open_in(Arc::new(files.clone()), CLUSTER, None)
        .err()
        .expect("the directory is rejected");
    assert!(error.to_string().contains("the disk does not read"), "{error}");
    assert_eq!(files.image(), intact);

    let mut image = intact.clone();
    let bytes = image.values_mut().next().expect("a file exists");
    let end = 6 + usize::from(bytes[2]);
    bytes[0] = 2;
    let checksum = crc32c::crc32c_append(0x4f53_4e41, &bytes[..end]);
    bytes[end..end + 4].copy_from_slice(&checksum.to_le_bytes());
    let recorder = Recorder::new(image.clone());
    let error = open(&recorder, None).err().expect("the directory is rejected");
    assert!(error.contains("upgrade this node"), "{error}");
    assert_eq!(recorder.image(), image, "the newer build finds it again");
}
