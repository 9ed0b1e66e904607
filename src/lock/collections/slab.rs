//! A slab: stores items of one type, each under the number that it got when it was inserted.
//!
//! Items lie in blocks that never move, so a million of them need neither an allocation each nor a
//! pause to copy all of them. A free place is reused before the slab grows; blocks are never freed.
//! The numbers depend on the history of the process, not on the replicated state, so none may reach
//! an outcome, an event or a row.

use crate::list::BlockList;

/// The number of an item.
pub(crate) type Place = u32;

/// Stands for no place. The limits of the core keep the number of items far below it.
pub(crate) const NOWHERE: Place = Place::MAX;

/// Items by their places. The place that was freed last is reused first.
#[derive(Debug, Clone)]
pub(crate) struct Slab<T> {
    /// In small blocks, so that a small machine needs little memory.
    things: BlockList<Option<T>, 8>,
    left: BlockList<Place>,
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self { things: BlockList::default(), left: BlockList::default() }
    }
}

/// The place as an index of a list.
pub(crate) fn index(place: Place) -> usize {
    usize::try_from(place).unwrap_or(usize::MAX)
}

impl<T> Slab<T> {
    pub(crate) fn len(&self) -> usize {
        self.things.len().saturating_sub(self.left.len())
    }

    /// The place behind all that were ever taken.
    pub(crate) fn end(&self) -> Place {
        Place::try_from(self.things.len()).unwrap_or(NOWHERE)
    }

    #[inline]
    pub(crate) fn get(&self, place: Place) -> Option<&T> {
        self.things.get(index(place))?.as_ref()
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, place: Place) -> Option<&mut T> {
        self.things.get_mut(index(place))?.as_mut()
    }

    pub(crate) fn insert(&mut self, thing: T) -> Place {
        if let Some(place) = self.left.pop() {
            self.things.set(index(place), Some(thing));
            return place;
        }
        let place = self.end();
        self.things.push(Some(thing));
        place
    }

    pub(crate) fn remove(&mut self, place: Place) -> Option<T> {
        let thing = self.things.get_mut(index(place))?.take()?;
        self.left.push(place);
        Some(thing)
    }

    /// Items in the order of their places, which has no meaning.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.things.iter().filter_map(Option::as_ref)
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    #[test]
    fn the_place_that_was_left_last_is_taken_first_and_the_others_stay() {
        let mut slab = Slab::default();
        let places: Vec<Place> = (0..1_000).map(|number| slab.insert(number)).collect();
        for left in [3, 700, 255, 256] {
            assert_eq!(slab.remove(places[left]), Some(left));
            assert_eq!(slab.remove(places[left]), None, "it is gone");
        }
        assert_eq!(slab.len(), 996);
        for taken in [256, 255, 700, 3, 1_000] {
            assert_eq!(slab.get(places.get(taken).copied().unwrap_or(1_000)), None);
            let place = slab.insert(taken);
            assert_eq!(place, places.get(taken).copied().unwrap_or(1_000));
        }
        assert!(slab.iter().copied().eq(0..=1_000));
    }
}
