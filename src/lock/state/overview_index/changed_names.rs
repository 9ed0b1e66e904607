//! The names that commands have changed since the last query.

use alloc::collections::VecDeque;
use alloc::vec;
use alloc::vec::Vec;

use crate::state::history::hash;
use crate::types::ids::LockName;

/// The number of bits of a name's hash that select its entry in [`ChangedNames::latest_numbers`].
const HASH_BITS: u32 = 12;

/// A FIFO queue of at most 65,536 lock names, in which a busy lock usually appears only once.
#[derive(Debug, Clone)]
pub(super) struct ChangedNames {
    names: VecDeque<LockName>,
    /// The sequence number of the first name. The others are numbered consecutively, and wrap.
    first_number: u16,
    /// The number of the latest name with each hash. A collision costs only a duplicate in the queue,
    /// so clients cannot slow it down by their choice of names.
    latest_numbers: Vec<u16>,
}

impl Default for ChangedNames {
    fn default() -> Self {
        Self { names: VecDeque::new(), first_number: 0, latest_numbers: vec![0; 1 << HASH_BITS] }
    }
}

impl ChangedNames {
    pub(super) fn len(&self) -> usize {
        self.names.len()
    }

    /// Makes sure that a name is in the queue. Returns `false` if the queue is full.
    pub(super) fn push(&mut self, name: &LockName) -> bool {
        let high_bits = hash(name.as_str(), |_prefix| {}) >> (u64::BITS - HASH_BITS);
        let index = usize::try_from(high_bits).unwrap_or_default();
        let Some(latest_number) = self.latest_numbers.get_mut(index) else { return false };
        let offset = latest_number.wrapping_sub(self.first_number);
        if self.names.get(usize::from(offset)) == Some(name) {
            return true;
        }

        let Ok(len) = u16::try_from(self.names.len()) else { return false };
        *latest_number = self.first_number.wrapping_add(len);
        self.names.push_back(name.clone());
        true
    }

    pub(super) fn pop(&mut self) -> Option<LockName> {
        let name = self.names.pop_front()?;
        self.first_number = self.first_number.wrapping_add(1);
        Some(name)
    }
}

#[cfg(test)]
mod tests {
    use alloc::format;

    use super::*;

    fn name(number: u32) -> LockName {
        LockName::new(&format!("job/{number}")).expect("the name is valid")
    }

    #[test]
    fn changed_name_is_queued_once_until_it_is_popped() {
        let mut changed = ChangedNames::default();
        // The sequence numbers wrap during the test.
        for number in 0..70_000 {
            let name = name(number % 3);
            assert!(changed.push(&name) && changed.push(&name));
            assert_eq!((changed.pop(), changed.pop()), (Some(name), None));
        }
    }

    #[test]
    fn full_queue_of_changed_names_rejects_new_name() {
        let mut changed = ChangedNames::default();
        assert!((0..65_536).all(|number| changed.push(&name(number))));
        assert!(!changed.push(&name(65_536)));
    }
}
