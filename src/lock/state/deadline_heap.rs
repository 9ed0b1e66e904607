//! A heap of deadlines that also finds the entry of each place.
//!
//! Most deadlines are later than the ones before them, and are removed long before they come. A
//! heap does both at little cost. The caller's `earlier` orders items that are due at the same
//! moment, so the heap's internal order never shows.

use crate::list::BlockList;
use crate::slab::{NOWHERE, Place, index};
use crate::time::LeaseTime;

/// Children of each entry. A flat heap touches fewer places in memory.
const BRANCHES: usize = 4;

/// Deadlines with their places; the earliest is the first.
#[derive(Debug, Clone, Default)]
pub(crate) struct Heap {
    entries: BlockList<(LeaseTime, Place)>,
    /// For each place the index of its entry, or `NOWHERE`.
    numbers: BlockList<Place>,
}

impl Heap {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn first(&self) -> Option<(LeaseTime, Place)> {
        self.entries.get(0).copied()
    }

    fn number(&self, place: Place) -> Option<usize> {
        let number = self.numbers.get(index(place)).copied().filter(|it| *it != NOWHERE)?;
        Some(index(number))
    }

    pub(crate) fn get(&self, place: Place) -> Option<LeaseTime> {
        self.entries.get(self.number(place)?).map(|(deadline, _)| *deadline)
    }

    /// Sets, changes or removes the deadline of the item at this place. `earlier` says which of
    /// two places comes first if both are due at the same moment.
    pub(crate) fn set(
        &mut self,
        place: Place,
        deadline: Option<LeaseTime>,
        earlier: impl Fn(Place, Place) -> bool,
    ) {
        let number = match (self.number(place), deadline) {
            (None, None) => return,
            (None, Some(deadline)) => {
                self.numbers.reach(index(place), &NOWHERE);
                self.entries.push((deadline, place));
                self.entries.len().saturating_sub(1)
            }
            (Some(number), Some(deadline)) => {
                match self.entries.get_mut(number) {
                    Some(entry) if entry.0 != deadline => entry.0 = deadline,
                    Some(_) | None => return,
                }
                number
            }
            (Some(number), None) => {
                self.numbers.set(index(place), NOWHERE);
                self.entries.swap_remove(number);
                number
            }
        };
        if self.rise(number, &earlier) == number {
            self.sink(number, &earlier);
        }
    }

    fn put(&mut self, number: usize, entry: (LeaseTime, Place)) {
        self.entries.set(number, entry);
        self.numbers.set(index(entry.1), Place::try_from(number).unwrap_or(NOWHERE));
    }

    /// Moves an entry up past all later ones. Returns its new index.
    fn rise(&mut self, mut number: usize, earlier: &impl Fn(Place, Place) -> bool) -> usize {
        let Some(entry) = self.entries.get(number).copied() else { return number };
        while let Some(above) = number.checked_sub(1).map(|it| it / BRANCHES) {
            let Some(parent) = self.entries.get(above).copied() else { break };
            if !is_before(entry, parent, earlier) {
                break;
            }
            self.put(number, parent);
            number = above;
        }
        self.put(number, entry);
        number
    }

    /// Moves an entry down past all earlier ones.
    fn sink(&mut self, mut number: usize, earlier: &impl Fn(Place, Place) -> bool) {
        let Some(entry) = self.entries.get(number).copied() else { return };
        let mut moved = false;
        loop {
            let first = number.saturating_mul(BRANCHES).saturating_add(1);
            let mut best: Option<(usize, (LeaseTime, Place))> = None;
            for number in first..first.saturating_add(BRANCHES) {
                let Some(child) = self.entries.get(number).copied() else { break };
                if best.is_none_or(|(_, best)| is_before(child, best, earlier)) {
                    best = Some((number, child));
                }
            }
            let Some((child, below)) = best.filter(|(_, it)| is_before(*it, entry, earlier)) else {
                break;
            };
            self.put(number, below);
            number = child;
            moved = true;
        }
        if moved {
            self.put(number, entry);
        }
    }
}

fn is_before(
    one: (LeaseTime, Place),
    other: (LeaseTime, Place),
    earlier: &impl Fn(Place, Place) -> bool,
) -> bool {
    one.0 < other.0 || (one.0 == other.0 && earlier(one.1, other.1))
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// Orders places differently from their numbers.
    fn rank(place: Place) -> Place {
        place.wrapping_mul(37) % 64
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn its_first_is_the_first_of_an_ordered_set(
            steps in prop::collection::vec((0..64_u32, prop::option::of(0..20_u64)), 0..400),
        ) {
            let mut heap = Heap::default();
            let mut ordered = BTreeSet::new();
            let earlier = |one, other| rank(one) < rank(other);
            for (place, deadline) in steps {
                let deadline = deadline.map(LeaseTime);
                if let Some(before) = heap.get(place) {
                    prop_assert!(ordered.remove(&(before, rank(place), place)));
                }
                heap.set(place, deadline, earlier);
                ordered.extend(deadline.map(|deadline| (deadline, rank(place), place)));
                prop_assert_eq!(heap.get(place), deadline);
                prop_assert_eq!(heap.len(), ordered.len());
                let first = ordered.first().map(|(deadline, _, place)| (*deadline, *place));
                prop_assert_eq!(heap.first(), first);
            }
            while let Some((deadline, place)) = heap.first() {
                prop_assert_eq!(ordered.pop_first(), Some((deadline, rank(place), place)));
                heap.set(place, None, earlier);
            }
            prop_assert!(ordered.is_empty());
        }
    }
}
