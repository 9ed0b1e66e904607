//! Deterministic simulation of whole clusters.
//!
//! Each node runs the production code from its first start on, on the simulated host of `host.rs`. The
//! network, disks and clocks are simulated, and each run executes in one thread. A seed determines
//! the entire run, down to every message, so any failure can be reproduced.
//!
//! A run injects faults while clients work, then heals all faults and checks that the cluster
//! recovers. The oracle receives every applied entry and every client response, and passes them to
//! invariants that are independent of the code under test.
//!
//! ```text
//!  run ─ cluster ─ node: the real code ────── net, disk
//!      ├ clients ──────────┘ └─ applied entries ─┐
//!      │   └ responses ──────────────────────────┴─> oracle ─> invariants
//!      ├ users ── net ── the listeners of the nodes
//!      └ faults
//! ```
//!
//! A run has either `clients`, which call the service and use every lock feature, or `users`, which
//! connect over the network and have a further oracle, which also receives the log. Most seeds turn
//! on only one or two kinds of client and of fault; see `swarm.rs`. In some seeds, the users inject
//! the faults themselves; see `users/directed`.
//!
//! A failure prints the command that reproduces it. A range of 3,000 seeds must also trigger every
//! kind of fault and reach every expected event; see `fault_coverage.rs`.
//!
//! `bootstrap.rs` has its own seeds, for clusters that form, grow, change addresses and lose disks,
//! and so does `copied_disks.rs`, for cloned nodes and disk rollback. The other test modules run
//! fixed scenarios. `docs/internals/testing.md` lists what differs from production.

#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_possible_wrap,
    reason = "counts are small"
)]

#[cfg(not(tokio_unstable))]
compile_error!(
    "RUSTFLAGS hides .cargo/config.toml: add `--cfg tokio_unstable` to it, under which tokio lets \
     its chance be seeded"
);

mod bootstrap;
mod clients;
mod clock;
mod cluster;
mod copied_disks;
mod disk;
mod elections;
mod fault_coverage;
mod faults;
mod feature_levels;
mod fixture;
mod host;
mod invariants;
#[expect(dead_code, reason = "only the random runs of the state machine check for stuck waiters")]
#[path = "../../src/lock/tests/log_oracle/mod.rs"]
mod log_oracle;
mod net;
mod node;
mod oracle;
mod panics;
mod partial_faults;
mod quorum_loss;
mod random;
mod reads;
mod run;
mod seeds;
mod slow_commits;
mod snapshot_repair;
mod stalls;
mod state_comparison;
mod swarm;
mod trace;
mod transfers;
mod users;
mod workload;

use std::ops::Range;

use oarlock_storage::testing::selected_seeds;
use run::{Length, run};
use seeds::{Seeds, run_all};

/// The seeds of the two tiers, and the simulated seconds of faults in each run.
const FIRST_TIER_SEEDS: Range<u64> = 2..3;
const SECOND_TIER_SEEDS: Range<u64> = 3..14;
const SHORT_SECONDS: u64 = 5;

/// Simulated seconds of faults for seeds given in the environment.
const LONG_SECONDS: u64 = 20;

fn number(text: &str) -> u64 {
    text.trim().parse().expect("the text is a number")
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn length(seconds: u64) -> Length {
    length_between(seconds, 2 * seconds)
}

fn length_between(seconds: u64, below: u64) -> Length {
    let keeps_lines = variable("OARLOCK_TRACE").is_some();
    Length { busy_ms: seconds * 1_000, busy_ms_max: below * 1_000, keeps_lines }
}

/// Reads `20` as 20 to 40 seconds, and `20..25` as that range.
fn length_from(text: &str) -> Length {
    match text.split_once("..") {
        Some((from, below)) => length_between(number(from), number(below)),
        None => length(number(text)),
    }
}

fn threads() -> usize {
    let all = || std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    variable("OARLOCK_SIM_THREADS").map_or_else(all, |text| number(&text) as usize)
}

#[test]
#[ignore = "slow: simulates three runs"]
fn same_seed_produces_same_trace() {
    let short = length(SHORT_SECONDS);
    // Run both concurrently, to expose any state that threads share.
    let (first, again) = std::thread::scope(|scope| {
        let again = scope.spawn(|| run(42, short));
        (run(42, short), again.join().expect("the thread succeeds"))
    });
    if let Some(at) = (0..first.lines.len()).find(|at| first.lines.get(*at) != again.lines.get(*at))
    {
        let around = at.saturating_sub(5)..(at + 3).min(first.lines.len());
        eprintln!("{:#?}\n{:#?}", &first.lines[around.clone()], again.lines.get(around));
    }
    assert_eq!((first.trace_count, first.trace_hash), (again.trace_count, again.trace_hash));
    assert_ne!(first.trace_hash, run(43, short).trace_hash, "another seed is another run");
}

/// Runs one seed with `OARLOCK_SEEDS=7`, a range with `OARLOCK_SEEDS=1000..2000`, or the default
/// seeds. `OARLOCK_SIM_SECONDS` sets the duration of the fault phase. `OARLOCK_TRACE` prints the
/// whole trace if a single seed fails.
#[test]
fn seeds() {
    let (list, seconds) = match selected_seeds() {
        Some(seeds) => (seeds.collect(), LONG_SECONDS),
        None => (FIRST_TIER_SEEDS.collect(), SHORT_SECONDS),
    };
    let asked = variable("OARLOCK_SIM_SECONDS");
    let length = asked.map_or_else(|| length(seconds), |text| length_from(&text));
    run_all(&Seeds { list, length, threads: threads() });
}

#[test]
#[ignore = "slow: simulates eleven runs"]
fn short_runs_of_the_second_tier_preserve_guarantees() {
    let list = SECOND_TIER_SEEDS.collect();
    run_all(&Seeds { list, length: length(SHORT_SECONDS), threads: threads() });
}
