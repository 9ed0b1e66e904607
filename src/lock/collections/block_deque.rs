//! A FIFO queue made of blocks that never move. See [`super::block_vec`] for the reason.

use alloc::collections::VecDeque;

/// Items in one block.
const BLOCK: usize = 4_096;

/// A FIFO queue with indexed access that grows without copying. All blocks except the first and the
/// last are full.
#[derive(Debug, Clone)]
pub(crate) struct BlockDeque<T> {
    blocks: VecDeque<VecDeque<T>>,
    len: usize,
}

impl<T> Default for BlockDeque<T> {
    fn default() -> Self {
        Self { blocks: VecDeque::new(), len: 0 }
    }
}

impl<T> BlockDeque<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.blocks.iter().flatten()
    }

    /// Splits an index into a block number and an offset.
    fn split(&self, index: usize) -> (usize, usize) {
        // The first block may be short, so the blocks of equal size start after it.
        let first_block_len = self.blocks.front().map_or(0, VecDeque::len);
        match index.checked_sub(first_block_len) {
            None => (0, index),
            Some(rest) => ((rest / BLOCK).saturating_add(1), rest % BLOCK),
        }
    }

    pub(crate) fn get(&self, index: usize) -> Option<&T> {
        let (block, offset) = self.split(index);
        self.blocks.get(block)?.get(offset)
    }

    fn get_mut(&mut self, index: usize) -> Option<&mut T> {
        let (block, offset) = self.split(index);
        self.blocks.get_mut(block)?.get_mut(offset)
    }

    pub(crate) fn push_back(&mut self, item: T) {
        if self.blocks.back().is_none_or(|block| block.len() >= BLOCK) {
            self.blocks.push_back(VecDeque::new());
        }
        if let Some(block) = self.blocks.back_mut() {
            block.push_back(item);
            self.len = self.len.saturating_add(1);
        }
    }

    pub(crate) fn pop_front(&mut self) -> Option<T> {
        let item = self.blocks.front_mut()?.pop_front()?;
        self.len = self.len.saturating_sub(1);

        // The only block stays, so that the next push can reuse its allocation.
        if self.blocks.len() > 1 && self.blocks.front().is_some_and(VecDeque::is_empty) {
            self.blocks.pop_front();
        }
        Some(item)
    }

    fn pop_back(&mut self) -> Option<T> {
        let item = self.blocks.back_mut()?.pop_back()?;
        self.len = self.len.saturating_sub(1);

        // The only block stays, so that the next push can reuse its allocation.
        if self.blocks.len() > 1 && self.blocks.back().is_some_and(VecDeque::is_empty) {
            self.blocks.pop_back();
        }
        Some(item)
    }

    /// Removes an item and moves the last item to its index.
    pub(crate) fn swap_remove_back(&mut self, index: usize) -> Option<T> {
        if index >= self.len {
            return None;
        }

        let last = self.pop_back()?;
        match self.get_mut(index) {
            Some(slot) => Some(core::mem::replace(slot, last)),
            // The item to remove was itself the last one.
            None => Some(last),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_deque_matches_vec_deque_across_blocks() {
        let (mut deque, mut plain) = (BlockDeque::default(), VecDeque::new());
        let agree = |deque: &BlockDeque<usize>, plain: &VecDeque<usize>| {
            assert_eq!(deque.len(), plain.len());
            assert!(deque.iter().eq(plain));
            assert!((0..=plain.len()).all(|index| deque.get(index) == plain.get(index)));
        };
        for round in 0..4 {
            for number in 0..BLOCK + 700 {
                deque.push_back(number);
                plain.push_back(number);
            }
            for index in [plain.len(), plain.len() - 1, plain.len() / 2, 5] {
                assert_eq!(deque.swap_remove_back(index), plain.swap_remove_back(index));
            }
            agree(&deque, &plain);
            for _ in 0..BLOCK - 100 * round {
                assert_eq!(deque.pop_front(), plain.pop_front());
            }
            agree(&deque, &plain);
        }
        while let Some(last) = plain.len().checked_sub(1) {
            assert_eq!(deque.swap_remove_back(last), plain.swap_remove_back(last));
        }
        assert!(deque.is_empty() && deque.pop_front().is_none());
    }
}
