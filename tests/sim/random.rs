//! The only source of randomness in a simulation. One seed always gives the same numbers.

use oarlock_storage::testing;

/// A stream of random numbers.
#[derive(Debug, Clone)]
pub(crate) struct Random(testing::Random);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        let mut random = Self(testing::Random::new(seed ^ 0x6f61_726c_6f63_6b00));
        random.next();
        random
    }

    /// A separate stream, so that one user of random numbers does not shift another's.
    pub(crate) fn fork(&mut self) -> Self {
        Self::new(self.next())
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0.number()
    }

    pub(crate) fn next_u128(&mut self) -> u128 {
        (u128::from(self.next()) << 64) | u128::from(self.next())
    }

    /// A number in `from..upto`.
    pub(crate) fn within(&mut self, from: u64, upto: u64) -> u64 {
        from + self.next() % (upto - from).max(1)
    }

    /// Returns true with a probability of `rate` per mille.
    pub(crate) fn per_mille(&mut self, rate: u64) -> bool {
        self.next() % 1_000 < rate
    }

    pub(crate) fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.next() as usize % from.len()]
    }

    /// A random selection in the given order, with at least one element.
    pub(crate) fn some_of<T: Copy>(&mut self, from: &[T]) -> Vec<T> {
        let some: Vec<T> = from.iter().copied().filter(|_| self.per_mille(500)).collect();
        if some.is_empty() { vec![*self.pick(from)] } else { some }
    }
}
