//! Random ids and seeds from the operating system.

use std::cell::RefCell;

/// Number of random values that one system call fetches. Every acquire needs one.
const BATCH_SIZE: usize = 64;

thread_local! {
    /// Random values that were fetched and not used yet.
    static RANDOM: RefCell<Vec<u128>> = const { RefCell::new(Vec::new()) };
}

/// Returns 128 random bits. Panics if the system has no randomness, because ids would not be
/// unique.
pub fn random_u128() -> u128 {
    RANDOM.with_borrow_mut(|unused| {
        loop {
            if let Some(number) = unused.pop() {
                return number;
            }

            let mut bytes = [0; 16 * BATCH_SIZE];
            let result = getrandom::fill(&mut bytes);
            assert!(result.is_ok(), "the system's random number generator failed: {result:?}");
            unused.extend(bytes.as_chunks().0.iter().copied().map(u128::from_le_bytes));
        }
    })
}
