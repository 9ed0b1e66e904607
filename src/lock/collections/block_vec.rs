//! A vector made of blocks that never move. A `Vec` of ten million items copies all of them when it
//! grows, and every client would have to wait for that one command.

use alloc::vec::Vec;

/// A growable vector stored in blocks of 2^`BITS` items. Blocks are never moved or freed.
#[derive(Debug, Clone, Default)]
pub(crate) struct BlockVec<T, const BITS: u32 = 12> {
    blocks: Vec<Vec<T>>,
    len: usize,
}

impl<T, const BITS: u32> BlockVec<T, BITS> {
    /// Items in one block.
    const BLOCK: usize = 1 << BITS;

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub(crate) fn get(&self, index: usize) -> Option<&T> {
        self.blocks.get(index >> BITS)?.get(index & (Self::BLOCK - 1))
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, index: usize) -> Option<&mut T> {
        self.blocks.get_mut(index >> BITS)?.get_mut(index & (Self::BLOCK - 1))
    }

    /// Replaces the item with this index, if there is one.
    #[inline]
    pub(crate) fn set(&mut self, index: usize, item: T) {
        if let Some(slot) = self.get_mut(index) {
            *slot = item;
        }
    }

    #[inline]
    pub(crate) fn push(&mut self, item: T) {
        match self.blocks.get_mut(self.len >> BITS) {
            Some(block) => block.push(item),
            None => self.begin_block(item),
        }
        self.len = self.len.saturating_add(1);
    }

    #[cold]
    fn begin_block(&mut self, item: T) {
        // The first block grows on demand, so that a small state needs little memory.
        let capacity = if self.blocks.is_empty() { 0 } else { Self::BLOCK };
        let mut block = Vec::with_capacity(capacity);
        block.push(item);
        self.blocks.push(block);
    }

    #[inline]
    pub(crate) fn pop(&mut self) -> Option<T> {
        let last = self.len.checked_sub(1)?;
        let item = self.blocks.get_mut(last >> BITS)?.pop()?;
        self.len = last;
        Some(item)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.blocks.iter().flatten()
    }

    /// Removes an item and moves the last item to its index.
    pub(crate) fn swap_remove(&mut self, index: usize) -> Option<T> {
        let last = self.pop()?;
        match self.get_mut(index) {
            Some(slot) => Some(core::mem::replace(slot, last)),
            // The item to remove was itself the last one.
            None => Some(last),
        }
    }
}

impl<T: Clone, const BITS: u32> BlockVec<T, BITS> {
    /// Appends copies of `item` until `index` is valid.
    #[inline]
    pub(crate) fn extend_to(&mut self, index: usize, item: &T) {
        while self.len <= index {
            self.push(item.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: usize = <BlockVec<usize>>::BLOCK;

    #[test]
    fn block_vec_matches_vec_across_blocks() {
        let (mut list, mut plain) = (<BlockVec<usize>>::default(), Vec::new());
        for number in 0..3 * BLOCK {
            list.push(number);
            plain.push(number);
        }
        for index in [0, BLOCK - 1, BLOCK, 2 * BLOCK - 3, 3 * BLOCK - 5] {
            assert_eq!(list.swap_remove(index), Some(plain.swap_remove(index)));
        }
        while plain.len() > BLOCK - 2 {
            assert_eq!(list.pop(), plain.pop());
        }
        list.extend_to(BLOCK + 1, &7);
        plain.resize(BLOCK + 2, 7);
        assert!((0..=plain.len()).all(|index| list.get(index) == plain.get(index)));
        assert_eq!(list.len(), plain.len());
    }
}
