//! Reads `OARLOCK_SEEDS`, which selects the seeds of a randomized test.
//!
//! The tests of `oarlock-core` include this file by its path, so it uses only `std`.

use std::ops::Range;

/// Returns the seeds in `OARLOCK_SEEDS`, if it is set: one seed such as `7`, or a range such as
/// `1..100`, which excludes its end.
///
/// Panics if the value is malformed or selects no seed, because a test would pass without running.
pub fn selected_seeds() -> Option<Range<u64>> {
    let text = std::env::var("OARLOCK_SEEDS").ok()?;
    let number = |part: &str| -> u64 {
        let parsed = part.trim().parse();
        parsed.unwrap_or_else(|_| panic!("OARLOCK_SEEDS={text} is neither SEED nor FROM..UPTO"))
    };
    let (first, end) = match text.split_once("..") {
        Some((from, upto)) => (number(from), number(upto)),
        None => (number(&text), number(&text) + 1),
    };
    assert!(first < end, "OARLOCK_SEEDS={text} selects no seed");
    Some(first..end)
}
