//! An append-only log that is persisted in chunks, used for tombstones and the grant history.
//!
//! Each chunk is one row. An append rewrites only the last chunk, and eviction deletes a whole
//! chunk.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use crate::state::dirty_rows::DirtyRows;
use crate::state::row_key::RowKey;
use crate::types::limits::{TOMBSTONES_PER_CHUNK, count};

/// No cluster lives long enough to reach this chunk number, so a higher one indicates a corrupt
/// row.
const NUMBER_MAX: u64 = u64::MAX >> 1;

/// Keeps every offset within 8 bits. Real chunks are smaller, so a larger one indicates a corrupt
/// row.
pub(crate) const ITEMS_MAX: usize = 1 << u8::BITS;
const _: () = assert!(TOMBSTONES_PER_CHUNK <= ITEMS_MAX);

/// The container for the items of one chunk of a [`ChunkedLog`].
pub(crate) trait Chunk {
    type Item;

    fn with_capacity(items: usize) -> Self;

    fn len(&self) -> usize;

    fn push(&mut self, item: Self::Item);
}

impl<T> Chunk for Vec<T> {
    type Item = T;

    fn with_capacity(items: usize) -> Self {
        Vec::with_capacity(items)
    }

    fn len(&self) -> usize {
        Vec::len(self)
    }

    fn push(&mut self, item: T) {
        Vec::push(self, item);
    }
}

/// A FIFO log whose items are grouped into consecutively numbered chunks. Numbering restarts at
/// zero when the log becomes empty, so that it can be derived from the rows.
#[derive(Debug, Clone)]
pub(crate) struct ChunkedLog<C> {
    /// The number of the oldest chunk.
    pub(crate) first: u64,
    pub(crate) chunks: VecDeque<C>,
    /// The number of items.
    pub(crate) len: usize,
}

impl<C> Default for ChunkedLog<C> {
    fn default() -> Self {
        Self { first: 0, chunks: VecDeque::new(), len: 0 }
    }
}

impl<C: Chunk> ChunkedLog<C> {
    pub(crate) fn chunk(&self, number: u64) -> Option<&C> {
        let offset = number.checked_sub(self.first)?;
        self.chunks.get(usize::try_from(offset).ok()?)
    }

    /// The chunks with their numbers, the oldest first.
    pub(crate) fn numbered(&self) -> impl Iterator<Item = (u64, &C)> {
        (self.first..).zip(&self.chunks)
    }

    /// Appends an item, starting a new chunk if the last one has `chunk_size` items. Returns the
    /// chunk number and the offset of the item.
    pub(crate) fn push(
        &mut self,
        item: C::Item,
        chunk_size: usize,
        row_key: impl Fn(u64) -> RowKey,
        dirty: &mut DirtyRows,
    ) -> (u64, u8) {
        let is_new_chunk = self.chunks.back().is_none_or(|chunk| chunk.len() >= chunk_size);
        if is_new_chunk {
            // A snapshot of an empty log has no row with a chunk number. Numbering restarts here
            // too, so that a replica that was loaded from one agrees.
            if self.chunks.is_empty() {
                self.first = 0;
            }
            self.chunks.push_back(C::with_capacity(chunk_size));
        }

        let number = self.first.saturating_add(count(self.chunks.len()).saturating_sub(1));
        let mut offset = 0;
        if let Some(chunk) = self.chunks.back_mut() {
            offset = u8::try_from(chunk.len()).unwrap_or(u8::MAX);
            chunk.push(item);
            self.len = self.len.saturating_add(1);
        }

        // Each chunk is one stored row, which the next flush has to write.
        if is_new_chunk {
            dirty.created(row_key(number));
        } else {
            dirty.changed(row_key(number));
        }
        (number, offset)
    }

    /// Evicts the oldest chunk and returns its items.
    pub(crate) fn pop(
        &mut self,
        row_key: impl Fn(u64) -> RowKey,
        dirty: &mut DirtyRows,
    ) -> Option<C> {
        let chunk = self.chunks.pop_front()?;
        dirty.deleted(row_key(self.first));
        self.first = self.first.saturating_add(1);
        self.len = self.len.saturating_sub(chunk.len());
        Some(chunk)
    }

    /// Rebuilds the log from its rows. The error is the number of the first chunk that is empty,
    /// too large or out of sequence.
    pub(crate) fn from_rows(rows: BTreeMap<u64, C>) -> Result<Self, u64> {
        let first = rows.keys().next().copied().unwrap_or_default();
        let mut log = Self { first, ..Self::default() };
        let mut expected = first;
        for (number, chunk) in rows {
            let has_valid_len = (1..=ITEMS_MAX).contains(&chunk.len());
            if number != expected || number > NUMBER_MAX || !has_valid_len {
                return Err(number);
            }

            expected = number.saturating_add(1);
            log.len = log.len.saturating_add(chunk.len());
            log.chunks.push_back(chunk);
        }
        Ok(log)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn from_rows_rejects_gaps_and_invalid_chunk_sizes() {
        let read = |rows: &[(u64, usize)]| {
            let rows = rows.iter().map(|(number, len)| (*number, alloc::vec![0; *len]));
            ChunkedLog::from_rows(rows.collect()).map(|log| log.len)
        };
        assert_eq!(read(&[]), Ok(0));
        assert_eq!(read(&[(4, 2), (5, 1)]), Ok(3));
        assert_eq!(read(&[(4, 2), (6, 1)]), Err(6));
        assert_eq!(read(&[(4, 2), (5, 0)]), Err(5));
        assert_eq!(read(&[(4, ITEMS_MAX)]), Ok(ITEMS_MAX));
        assert_eq!(read(&[(4, ITEMS_MAX + 1)]), Err(4));
        assert_eq!(read(&[(NUMBER_MAX, 1)]), Ok(1));
        assert_eq!(read(&[(NUMBER_MAX + 1, 1)]), Err(NUMBER_MAX + 1));
    }
}
