//! Runs many seeds in parallel, each in one thread. Sums their statistics, and reports each failure
//! with the command that reproduces it.

use std::fmt::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::fault_coverage::Tally;
use crate::faults;
use crate::run::{Length, Report, run};
use crate::trace::lock;

/// Up to this many seeds, each prints a line. With more, every `PROGRESS_EVERY` runs print one.
const LINES_MAX: u64 = 20;
const PROGRESS_EVERY: u64 = 250;

/// With at least this many long runs, every fault kind must be triggered, and every
/// expected event must occur. A smaller range only prints its coverage, because
/// it can miss an event by chance. This many seeds miss an event that one seed in 200 reaches less
/// than once in a million ranges.
const COVERAGE_MIN_SEEDS: u64 = 3_000;
const LONG_BUSY_MS: u64 = 20_000;

/// How many failures are described. For the rest only the seeds are printed.
const FAILURES_SHOWN: usize = 10;

/// The sums over several runs.
#[derive(Default)]
struct Sum {
    runs: u64,
    simulated_ms: u64,
    answers: u64,
    grants: u64,
    expiries: u64,
    snapshots: u64,
    crashes: u64,
    leaders: u64,
    slowest_recovery_ms: u64,
    slowest_healing_ms: u64,
    tally: Tally,
    failures: Vec<(u64, String)>,
}

impl Sum {
    fn add(&mut self, report: &Report) {
        self.simulated_ms += report.simulated_ms;
        self.answers += report.counts.answers;
        self.grants += report.counts.grants;
        self.expiries += report.counts.expiries;
        self.snapshots += report.snapshots;
        self.crashes += report.crashes;
        self.leaders += report.leaders;
        self.slowest_recovery_ms = self.slowest_recovery_ms.max(report.slowest_recovery_ms);
        self.slowest_healing_ms = self.slowest_healing_ms.max(report.slowest_healing_ms);
        self.tally.add(&report.tally);
        if let Some(violation) = &report.violation {
            self.failures.push((report.seed, violation.clone()));
        }
    }

    fn text(&self) -> String {
        format!(
            "{} seeds, {} failed: {} simulated seconds, {} answers, {} grants, {} expiries, {} \
             snapshots, {} crashes, {} leaders, the slowest of them after {} ms; the slowest \
             recovery after the last fault took {} ms",
            self.runs,
            self.failures.len(),
            self.simulated_ms / 1_000,
            self.answers,
            self.grants,
            self.expiries,
            self.snapshots,
            self.crashes,
            self.leaders,
            self.slowest_recovery_ms,
            self.slowest_healing_ms
        )
    }
}

/// Which seeds to run, how long, and in how many threads.
pub(crate) struct Seeds {
    pub(crate) list: Vec<u64>,
    pub(crate) length: Length,
    pub(crate) threads: usize,
}

fn repeat(seed: u64, length: Length) -> String {
    format!(
        "OARLOCK_SEEDS={seed} OARLOCK_SIM_SECONDS={}..{} cargo test --test sim seeds -- --nocapture",
        length.busy_ms / 1_000,
        length.busy_ms_max / 1_000
    )
}

/// Runs one seed, and converts a panic in the test or the product to a failure.
fn attempt(seed: u64, length: Length) -> Result<Report, String> {
    catch_unwind(AssertUnwindSafe(|| run(seed, length))).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        format!("panicked: {}", text.unwrap_or("without a word"))
    })
}

/// Runs all seeds and prints a summary. Panics if a seed failed or coverage is insufficient.
pub(crate) fn run_all(seeds: &Seeds) {
    let (next, sum) = (AtomicU64::new(0), Mutex::new(Sum::default()));
    std::thread::scope(|scope| {
        for _ in 0..seeds.threads {
            scope.spawn(|| work(seeds, &next, &sum));
        }
    });
    let sum = lock(&sum);
    eprintln!("{}\n{}", sum.text(), sum.tally.table());
    let violations = check(seeds, &sum);
    assert!(violations.is_empty(), "{violations}");
}

fn work(seeds: &Seeds, next: &AtomicU64, sum: &Mutex<Sum>) {
    loop {
        let at = next.fetch_add(1, Ordering::Relaxed) as usize;
        let Some(seed) = seeds.list.get(at).copied() else { return };
        let outcome = attempt(seed, seeds.length);
        let mut sum = lock(sum);
        sum.runs += 1;
        match &outcome {
            Ok(report) => {
                sum.add(report);
                if seeds.list.len() as u64 <= LINES_MAX {
                    eprintln!("{report}");
                }
                if report.violation.is_some() && seeds.list.len() == 1 {
                    report.lines.iter().for_each(|line| eprintln!("{line}"));
                }
            }
            Err(why) => sum.failures.push((seed, why.clone())),
        }
        if sum.failures.last().is_some_and(|(failed, _)| *failed == seed) {
            eprintln!("seed {seed} failed; repeat it: {}", repeat(seed, seeds.length));
        }
        if sum.runs.is_multiple_of(PROGRESS_EVERY) {
            eprintln!("{}", sum.text());
        }
    }
}

fn check(seeds: &Seeds, sum: &Sum) -> String {
    let mut text = String::new();
    for (seed, why) in sum.failures.iter().take(FAILURES_SHOWN) {
        let repeat = repeat(*seed, seeds.length);
        let _infallible = writeln!(text, "seed {seed}: {why}\nrepeat it: {repeat}");
    }
    let others: Vec<u64> =
        sum.failures.iter().skip(FAILURES_SHOWN).map(|(seed, _)| *seed).collect();
    if !others.is_empty() {
        let _infallible = writeln!(text, "and the seeds {others:?}");
    }
    if sum.runs < COVERAGE_MIN_SEEDS || seeds.length.busy_ms < LONG_BUSY_MS {
        return text;
    }

    let missed = sum.tally.never(faults::kinds());
    if !missed.is_empty() {
        let _infallible = writeln!(text, "must be reached and was not: {missed:#?}");
    }
    text
}
