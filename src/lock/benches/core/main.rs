//! Benchmarks of the lock state machine and of the encoding of its entries and rows.
//!
//! `cargo bench -p oarlock-core` prints times, which are only a rough guide. Regressions are
//! detected by instruction counts under callgrind, relative to the committed `baseline.txt`. The
//! counts are exactly reproducible with one binary, and within 1 % after a rebuild.
//!
//! | argument after `--` | effect |
//! |---|---|
//! | `--counts` | compares the instruction counts with the baseline |
//! | `--save` | writes a new baseline |
//! | `--scale` | prints the cost of a million sessions |
//! | `--held` | prints the memory of a held lock |
//! | `--request-ids [N] [--random]` | prints the cost of N finished requests per second |
//! | `--steps [N]` | checks the longest single command or query with N leases (default: ten million) |

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "its figures are for who runs it")]

#[path = "../../../storage/codec.rs"]
#[expect(
    dead_code,
    unreachable_pub,
    unused_imports,
    reason = "the store's module as it is; its frames and tests have no use here"
)]
mod codec;

mod callgrind;
mod cases;
mod counts;
mod longest_command;
mod request_ids;
mod scale;
mod workload;

use std::process::ExitCode;

use callgrind::measured;
use cases::Case;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let has = |word: &str| arguments.iter().any(|argument| argument == word);
    if has("--once") {
        cases::all(|case| measured(case.work));
        return ExitCode::SUCCESS;
    }
    if has("--counts") || has("--save") {
        return counts::compare(has("--save"));
    }
    if has("--scale") {
        scale::report();
        return ExitCode::SUCCESS;
    }
    let number = arguments.iter().find_map(|argument| argument.parse().ok());
    if has("--steps") {
        return longest_command::report(number);
    }
    if has("--count-steps") {
        let mut numbers = arguments.iter().filter_map(|argument| argument.parse().ok());
        let leases = numbers.next().expect("the first number is that of the leases");
        longest_command::run(leases, numbers.collect());
        return ExitCode::SUCCESS;
    }
    if has("--request-ids") {
        request_ids::report(number.unwrap_or(100_000), has("--random"));
        return ExitCode::SUCCESS;
    }
    if has("--held") {
        scale::report_held();
        return ExitCode::SUCCESS;
    }
    if !has("--bench") {
        // Under `cargo test` there is nothing to check, so skip the measurements.
        return ExitCode::SUCCESS;
    }
    println!("times on this machine; `-- --counts` is what repeats");
    cases::all(timed);
    ExitCode::SUCCESS
}

#[expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the core reads no clock, and who times it has to"
)]
fn timed(Case { name, operations, work }: Case<'_>) {
    let began = std::time::Instant::now();
    measured(work);
    let nanos = began.elapsed().as_nanos() / u128::from(operations);
    println!("{name:<44} {nanos:>8} ns");
}
