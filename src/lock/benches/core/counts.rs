//! Instruction counts: runs each case once under callgrind and compares it with the baseline.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use crate::callgrind::{self, Instrumented};
use crate::cases::NAMES;

/// A ratio to the baseline above this value is a regression. With the same compiler and processor
/// type, counts vary by less than 1 %. A different compiler or processor changes them more.
const REGRESSION_RATIO: f64 = 1.05;

fn baseline_path() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("benches/core/baseline.txt")
}

/// Prints the instructions per operation and their ratio to the baseline. With `save`, also writes
/// a new baseline.
pub(crate) fn compare(save: bool) -> ExitCode {
    let counts = match count() {
        Ok(counts) => counts,
        Err(reason) => {
            eprintln!("{reason}");
            return ExitCode::from(2);
        }
    };
    let path = baseline_path();
    // Without a baseline file, every case is reported as new.
    let text = std::fs::read_to_string(&path).unwrap_or_default();
    let before = read(&text);
    let mut is_worse = false;
    println!("{:<44} {:>12} {:>12} {:>7}", "instructions for one", "now", "baseline", "ratio");
    for ((name, _), now) in NAMES.iter().zip(&counts) {
        let then = before.get(*name).copied();
        let ratio = then.map(|then| ratio(*now, then));
        let worse = ratio.is_some_and(|ratio| ratio > REGRESSION_RATIO);
        is_worse |= worse;
        let then = then.map_or_else(|| "-".to_owned(), |then| then.to_string());
        let ratio = ratio.map_or_else(|| "new".to_owned(), |ratio| format!("{ratio:.3}"));
        let mark = if worse { "  WORSE" } else { "" };
        println!("{name:<44} {now:>12} {then:>12} {ratio:>7}{mark}");
    }
    if save {
        if let Err(error) = std::fs::write(&path, written(&counts)) {
            eprintln!("{}: {error}", path.display());
            return ExitCode::from(2);
        }
        println!("written to {}", path.display());
        return ExitCode::SUCCESS;
    }
    ExitCode::from(u8::from(is_worse))
}

#[expect(clippy::cast_precision_loss, reason = "counts are far below 2^52")]
fn ratio(now: u64, then: u64) -> f64 {
    now as f64 / then.max(1) as f64
}

/// Parses the `name: count` lines of a baseline, and skips comments.
fn read(text: &str) -> BTreeMap<&str, u64> {
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines
        .filter_map(|line| line.rsplit_once(": "))
        .filter_map(|(n, c)| Some((n, c.parse().ok()?)))
        .collect()
}

fn written(counts: &[u64]) -> String {
    let mut text = "# Instructions for one operation, counted by callgrind; written by `just bench-core --save`.\n\
         # Another compiler or processor moves them a little: save, change, compare on one machine.\n"
        .to_owned();
    for ((name, _), count) in NAMES.iter().zip(counts) {
        let _infallible = writeln!(text, "{name}: {count}");
    }
    text
}

/// Returns the instructions per operation of each case, in the order of [`NAMES`].
fn count() -> Result<Vec<u64>, String> {
    let totals = callgrind::count(Instrumented::Always, &["--once"], NAMES.len())?;
    Ok(NAMES.iter().zip(totals).map(|((_, operations), total)| total / operations).collect())
}
