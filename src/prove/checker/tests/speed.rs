//! Checks that a long history gets a verdict, and prints the time taken. The target is one second
//! for 2,000 operations on one lock, but it is not asserted, so that a slow host cannot fail the
//! test.

use super::generated::valid_history;
use super::*;

#[test]
fn checker_accepts_2000_operations_on_one_lock() {
    let records = valid_history(7, 1, 2_000);
    assert!(records.operations.len() >= 2_000, "{}", records.operations.len());
    let started = std::time::Instant::now();
    let verdict = check(&records);
    let took = started.elapsed();
    assert_eq!(verdict.as_result(), Ok(()));
    eprintln!("2,000 calls on one lock were judged in {took:.1?}");
}
