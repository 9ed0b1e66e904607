//! Environment variables that control the size of the crash tests.

use std::ops::Range;
use std::str::FromStr;

use crate::testing::selected_seeds;

/// Identifies one or two consecutive crashes of a script. Each is given as the number of preceding
/// calls and the index of its survival pattern.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CrashPoint {
    pub(super) script: String,
    pub(super) cuts: Vec<(usize, usize)>,
}

impl CrashPoint {
    pub(super) fn first(script: &str, cut: (usize, usize)) -> Self {
        Self { script: script.to_owned(), cuts: vec![cut] }
    }

    pub(super) fn then(&self, cut: (usize, usize)) -> Self {
        let mut next = self.clone();
        next.cuts.push(cut);
        next
    }

    /// Returns the shell command that reproduces this crash point.
    pub(super) fn command(&self) -> String {
        let cuts: Vec<String> =
            self.cuts.iter().map(|(at, what)| format!(":{at}:{what}")).collect();
        let (script, cuts) = (&self.script, cuts.concat());
        format!("OARLOCK_CRASH_POINT={script}{cuts} cargo test -p oarlock-storage crash")
    }

    /// Returns whether reproducing `self` passes through the crash point `other`.
    pub(super) fn begins_with(&self, other: &Self) -> bool {
        self.script == other.script && self.cuts.starts_with(&other.cuts)
    }
}

impl FromStr for CrashPoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = text.split(':');
        let script = parts.next().unwrap_or_default().to_owned();
        let numbers = parts.map(str::parse).collect::<Result<Vec<usize>, _>>();
        let numbers = numbers.map_err(|error| format!("OARLOCK_CRASH_POINT={text}: {error}"))?;
        Ok(Self {
            script,
            cuts: numbers.as_chunks::<2>().0.iter().map(|pair| (pair[0], pair[1])).collect(),
        })
    }
}

fn number(name: &str, otherwise: usize) -> usize {
    match std::env::var(name) {
        Ok(text) => text.parse().unwrap_or_else(|error| panic!("{name}={text}: {error}")),
        Err(_) => otherwise,
    }
}

/// Returns the single crash point to test, if `OARLOCK_CRASH_POINT` is set.
pub(super) fn only() -> Option<CrashPoint> {
    let text = std::env::var("OARLOCK_CRASH_POINT").ok()?;
    Some(text.parse().unwrap_or_else(|error| panic!("{error}")))
}

/// Returns the seeds of the random scripts.
fn seeds() -> Range<usize> {
    let seeds = selected_seeds().unwrap_or(1..3);
    let narrow = |seed: u64| usize::try_from(seed).expect("the seed fits");
    narrow(seeds.start)..narrow(seeds.end)
}

/// Returns the first seed, which also chooses the bits to flip.
pub(super) fn seed() -> usize {
    seeds().start
}

/// Calls `work` with the seed of each random script, in parallel on all CPUs.
pub(super) fn for_each_seed(work: impl Fn(usize) + Sync) {
    let Range { start, end } = seeds();
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for thread in 0..threads {
            let work = &work;
            scope.spawn(move || (start + thread..end).step_by(threads).for_each(work));
        }
    });
}

/// One in this many first crashes is combined with all possible second crashes.
pub(super) fn stride() -> usize {
    number("OARLOCK_CRASH_STRIDE", 48).max(1)
}

/// Returns whether this is the long version, which combines all first and second crashes.
pub(super) fn is_long() -> bool {
    stride() == 1
}

/// Number of random bits to flip, in addition to those of heads, checksums and headers.
pub(super) fn flips() -> usize {
    number("OARLOCK_FLIPS", 200)
}
