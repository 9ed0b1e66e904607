//! Flips single bits in a log. Recovery must either return exactly the acknowledged data, or fail
//! with an explanation and modify no file.
//!
//! The one tolerated exception is a flip in a last group that has no witness, as after a power
//! loss. Such corruption is indistinguishable from a torn write.

use std::io::Write;

use super::disk_model::{DiskState, Survival};
use super::log::Log;
use super::oracle::State;
use super::recorder::{Image, Progress, Recorder};
use super::script::{Script, record};
use super::settings;
use crate::log::tests::driver::Contents;
use crate::testing::Random;

/// Bytes of a record before its body: version, kind, length, and `durable_upto`.
const HEAD_BYTES: usize = 14;
const CHECKSUM_BYTES: usize = 4;

/// The position of a record, parsed independently of the log's own code.
struct RecordSpan {
    offset: usize,
    end: usize,
    durable_upto: usize,
}

fn records(segment: &[u8]) -> Vec<RecordSpan> {
    let mut records = Vec::new();
    let mut offset = 0;
    while segment.get(offset) == Some(&1) {
        let number = |from: usize, bytes: usize| {
            let digits = segment[offset + from..offset + from + bytes].iter().rev();
            digits.fold(0, |sum, byte| sum << 8 | usize::from(*byte))
        };
        let end = offset + 6 + number(2, 4) + CHECKSUM_BYTES;
        records.push(RecordSpan { offset, end, durable_upto: number(6, 8) });
        offset = end;
    }
    records
}

/// Returns the last written segment and its highest `durable_upto`. Corruption beyond that offset
/// looks like a torn tail.
fn unvouched(image: &Image) -> (String, usize) {
    let used = image.iter().rev().find(|(_, bytes)| !records(bytes).is_empty());
    let (name, bytes) = used.expect("a segment exists");
    let upto = records(bytes).iter().map(|record| record.durable_upto).max();
    (name.clone(), upto.unwrap_or(0))
}

/// Returns the bits to flip: all bits of record heads, checksums and segment headers, and a random
/// sample of the rest.
fn bits(image: &Image) -> Vec<(String, usize)> {
    let mut bits = Vec::new();
    let mut random = Random::new(settings::seed() as u64);
    for (name, bytes) in image {
        for RecordSpan { offset, end, .. } in records(bytes) {
            let is_header = offset == 0;
            let head = offset..if is_header { end } else { offset + HEAD_BYTES };
            let checksum = end - CHECKSUM_BYTES..end;
            let at = head.chain(checksum).flat_map(|byte| byte * 8..byte * 8 + 8);
            bits.extend(at.map(|bit| (name.clone(), bit)));
        }
        let share = settings::flips().div_ceil(image.len());
        bits.extend((0..share).map(|_| (name.clone(), random.below(bytes.len() * 8))));
    }
    bits
}

#[derive(Debug, Default, PartialEq, Eq)]
struct FlipCounts {
    exact: usize,
    rejected: usize,
    tolerated: usize,
}

struct BitFlipTest {
    log: Log,
    image: Image,
    intact: Contents,
    /// The script's progress without the last group.
    vouched: Progress,
}

impl BitFlipTest {
    /// Runs a script. The resulting log is either closed cleanly, or crashed just before its last
    /// witness was written.
    fn of(script: Script, closed: bool) -> Self {
        let trace = record(&script);
        let end = trace.calls.len();
        let Progress { acknowledged, submitted } = trace.progress_after(end);
        let is_acked = |at: &usize| trace.progress_after(*at).acknowledged == acknowledged;
        let acked = (0..=end).find(is_acked).unwrap_or(end);
        let image = DiskState::after(&trace, if closed { end } else { acked }).image(Survival::All);
        let earlier = (0..acked).filter_map(|at| trace.progress_after(at).acknowledged).max();
        let vouched = Progress { acknowledged: earlier, submitted };
        let log = Log::new(script);
        let intact = log.read(&Recorder::new(image.clone())).expect("the log is intact");
        Self { log, image, intact, vouched }
    }

    fn verify(&self, name: &str, bit: usize, counts: &mut FlipCounts) -> Result<(), String> {
        let mut image = self.image.clone();
        if let Some(bytes) = image.get_mut(name) {
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
        let recorder = Recorder::new(image);
        let found = match self.log.read(&recorder) {
            Ok(found) => found,
            Err(why) => {
                counts.rejected += 1;
                let has_message = why.contains("the log is corrupt")
                    && why.contains("rebuild this node from its peers");
                let untouched = recorder.trace().calls.is_empty();
                return if has_message && untouched { Ok(()) } else { Err(why) };
            }
        };
        if State::of(&found) == State::of(&self.intact) && found.last == self.intact.last {
            counts.exact += 1;
        } else {
            let (last, from) = unvouched(&self.image);
            if name != last || bit / 8 < from {
                return Err(format!("a silent difference: {found:?}"));
            }
            self.log.oracle.verify(self.vouched, &found)?;
            counts.tolerated += 1;
        }
        if !bit.is_multiple_of(8) {
            return Ok(());
        }
        // The first recovery repaired the apparent torn tail. A second recovery must return the
        // same contents and accept new writes.
        let is_unchanged = |again: &Contents| {
            if again == &found {
                Ok(())
            } else {
                Err(format!("the second start differs: {again:?}"))
            }
        };
        self.log.recover_and_continue(&Recorder::new(recorder.image()), is_unchanged).map(|_| ())
    }

    fn run(&self) -> FlipCounts {
        let mut counts = FlipCounts::default();
        for (name, bit) in bits(&self.image) {
            self.verify(&name, bit, &mut counts).unwrap_or_else(|why| {
                let (script, seed, flips) =
                    (&self.log.script.name, settings::seed(), settings::flips());
                panic!(
                    "{script}, bit {bit} of {name}: {why}\n  OARLOCK_SEEDS={seed} \
                     OARLOCK_FLIPS={flips} cargo test -p oarlock-storage crash_tests::bit_flips"
                )
            });
        }
        counts
    }
}

/// Runs the test on the script's log, both after a clean close and after a crash.
fn flip(script: &Script) {
    for closed in [true, false] {
        let counts = BitFlipTest::of(script.clone(), closed).run();
        let _no_terminal =
            writeln!(std::io::stderr(), "{}, closed {closed}: {counts:?}", script.name);
        assert!(counts.exact > 0 && counts.rejected > 0, "{counts:?}");
        assert!(!closed || counts.tolerated == 0, "{counts:?}");
    }
}

#[test]
fn log_bit_flip_is_harmless_or_rejected() {
    [Script::singly(), Script::in_groups(), Script::large()].iter().for_each(flip);
    if settings::is_long() {
        settings::for_each_seed(|seed| flip(&Script::random(seed)));
    }
}
