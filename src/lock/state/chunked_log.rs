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

/// Keeps every offset within 16 bits. Real chunks are far smaller, so a larger one indicates a
/// corrupt row.
const ITEMS_MAX: usize = 1 << 15;
const _: () = assert!(TOMBSTONES_PER_CHUNK <= ITEMS_MAX);

/// A FIFO log whose items are grouped into consecutively numbered chunks. Numbering restarts at
/// zero when the log becomes empty, so that it can be derived from the rows.
#[derive(Debug, Clone)]
pub(crate) struct ChunkedLog<T> {
    /// The number of the oldest chunk.
    pub(crate) first: u64,
    pub(crate) kept: VecDeque<Vec<T>>,
    /// The number of items.
    pub(crate) len: usize,
}

impl<T> Default for ChunkedLog<T> {
    fn default() -> Self {
        Self { first: 0, kept: VecDeque::new(), len: 0 }
    }
}

impl<T> ChunkedLog<T> {
    pub(crate) fn chunk(&self, number: u64) -> Option<&Vec<T>> {
        let offset = number.checked_sub(self.first)?;
        self.kept.get(usize::try_from(offset).ok()?)
    }

    /// The chunks with their numbers, the oldest first.
    pub(crate) fn numbered(&self) -> impl Iterator<Item = (u64, &Vec<T>)> {
        (self.first..).zip(&self.kept)
    }

    /// Appends an item, starting a new chunk if the last one has `size` items. Returns the chunk
    /// number and the offset of the item.
    pub(crate) fn push(
        &mut self,
        item: T,
        size: usize,
        row_key: impl Fn(u64) -> RowKey,
        dirty: &mut DirtyRows,
    ) -> (u64, u16) {
        let fresh = self.kept.back().is_none_or(|chunk| chunk.len() >= size);
        if fresh {
            if self.kept.is_empty() {
                self.first = 0;
            }
            self.kept.push_back(Vec::with_capacity(size));
        }
        let number = self.first.saturating_add(count(self.kept.len()).saturating_sub(1));
        let mut offset = 0;
        if let Some(chunk) = self.kept.back_mut() {
            offset = u16::try_from(chunk.len()).unwrap_or(u16::MAX);
            chunk.push(item);
            self.len = self.len.saturating_add(1);
        }
        if fresh {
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
    ) -> Option<Vec<T>> {
        let chunk = self.kept.pop_front()?;
        dirty.deleted(row_key(self.first));
        self.first = self.first.saturating_add(1);
        self.len = self.len.saturating_sub(chunk.len());
        Some(chunk)
    }

    /// Rebuilds the log from its rows. The error is the number of the first chunk that is empty,
    /// too large or out of sequence.
    pub(crate) fn from_rows(rows: BTreeMap<u64, Vec<T>>) -> Result<Self, u64> {
        let first = rows.keys().next().copied().unwrap_or_default();
        let mut log = Self { first, ..Self::default() };
        let mut expected = first;
        for (number, chunk) in rows {
            if number != expected || number > NUMBER_MAX || !(1..=ITEMS_MAX).contains(&chunk.len())
            {
                return Err(number);
            }
            expected = number.saturating_add(1);
            log.len = log.len.saturating_add(chunk.len());
            log.kept.push_back(chunk);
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
