//! The index from which overviews, the metrics of locks and `DBSIZE` are served.
//!
//! An overview counts all locks under a prefix, and lists the first few in some order. Those locks
//! are spread over the lock table, the ring of the history and its archive. Visiting 100,000 of them
//! costs a hundred times as much as the page. An ordered index that each command updates would cost
//! every grant several searches by name on every node, even if nobody ever requests an overview.
//!
//! Queries therefore build this index, only for the names that they cover, and commands only record
//! which names they have changed:
//!
//! ```text
//!  command --> changed names --(next query)--> removes the block of each name
//!  ring -----> last runs by name --+
//!  lock table ---------------------+--(query that finds a gap)--> blocks of adjacent names
//!  archive ------------------------+
//! ```
//!
//! A query adds up the [`BlockSummary`] of each block, and visits locks only where a block is missing
//! or may contribute to the page. The first query of a prefix thus reads all its locks. A later one
//! reads a block of about 64 for each changed name, so the index saves little once the changes
//! between two queries outnumber the blocks. If changes pile up because the queries have stopped,
//! the index is discarded, and costs nothing until the next query.
//!
//! A query without runs, such as `DBSIZE`, has separate blocks that cover only the lock table. The
//! history may know far more locks than the table, for example every deleted Redis key.
//!
//! The index is local to a node. It is in no row, and no rule reads it.

mod block_summary;
mod changed_names;
mod ring_runs;

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use core::cell::{RefCell, RefMut};
use core::ops::{Bound, Range};

use smol_str::SmolStr;

pub(crate) use self::block_summary::{BlockSummary, LockClass, LockFacts, LockGroup, OldestWaiter};
use self::changed_names::ChangedNames;
pub(crate) use self::ring_runs::{RingPosition, RingRuns};
use crate::state::history::EndedGrants;
use crate::types::ids::LockName;

/// The [`OverviewIndex`] of a state machine, which exists only while queries use it.
#[derive(Debug, Clone, Default)]
pub(crate) struct LazyOverviewIndex(RefCell<Option<Box<OverviewIndex>>>);

impl LazyOverviewIndex {
    /// Returns the index for one call of a query, and creates an empty one if there is none.
    pub(crate) fn open(&self) -> RefMut<'_, OverviewIndex> {
        RefMut::map(self.0.borrow_mut(), |index| &mut **index.get_or_insert_default())
    }

    /// Records that the [`LockFacts`] of a lock may have changed. The reserved name of a freeze stands
    /// for all locks that it may cover.
    #[inline]
    pub(crate) fn record_change(&mut self, name: &LockName) {
        if let Some(index) = self.0.get_mut()
            && !index.changed.push(name)
        {
            self.discard();
        }
    }

    pub(crate) fn discard(&mut self) {
        *self.0.get_mut() = None;
    }
}

/// The last runs in the ring by lock name, and the summaries of blocks of adjacent names.
///
/// Each block agrees with its sources, unless one of its names is in `changed`.
#[derive(Debug, Clone, Default)]
pub(crate) struct OverviewIndex {
    /// Lets a paused query detect that the index has been replaced, for example by a snapshot.
    pub(crate) identity: Arc<()>,
    pub(crate) runs: RingRuns,
    /// Summarizes only the lock table.
    table_blocks: Blocks,
    /// Summarizes the lock table, the archive and `runs`.
    run_blocks: Blocks,
    changed: ChangedNames,
}

impl OverviewIndex {
    /// Returns the blocks for queries with or without runs.
    pub(crate) fn blocks(&self, includes_runs: bool) -> &Blocks {
        if includes_runs { &self.run_blocks } else { &self.table_blocks }
    }

    pub(crate) fn blocks_mut(&mut self, includes_runs: bool) -> &mut Blocks {
        if includes_runs { &mut self.run_blocks } else { &mut self.table_blocks }
    }

    pub(crate) fn pending_change_count(&self) -> usize {
        self.changed.len()
    }

    /// Removes what the oldest `at_most` changes have outdated.
    pub(crate) fn apply_changes(&mut self, history: &EndedGrants, at_most: usize) {
        for _ in 0..at_most {
            let Some(name) = self.changed.pop() else { return };
            // A freeze has no runs, so this does nothing for its name.
            self.runs.remove_if_evicted(&name, history);
            for blocks in [&mut self.table_blocks, &mut self.run_blocks] {
                match name.frozen() {
                    Some("/") => blocks.remove_under(""),
                    Some(covered) => blocks.remove_under(covered),
                    None => blocks.remove_at(name.as_str()),
                }
            }
        }
    }

    /// Adds the runs under `prefix` from the start of `unread`, up to an effort of about `at_most`.
    /// Returns the effort.
    pub(crate) fn read_ring(
        &mut self,
        history: &EndedGrants,
        prefix: &str,
        unread: &mut Range<RingPosition>,
        at_most: usize,
    ) -> usize {
        let on_change = |name: &LockName| self.run_blocks.remove_at(name.as_str());
        self.runs.read(history, prefix, unread, at_most, on_change)
    }
}

/// Blocks by the lower bound of their names. They do not overlap, and there may be gaps.
#[derive(Debug, Clone, Default)]
pub(crate) struct Blocks(BTreeMap<SmolStr, Arc<BlockSummary>>);

impl Blocks {
    /// Iterates in order over the blocks that start at or after `first`.
    pub(crate) fn iter_from(
        &self,
        first: &str,
    ) -> impl Iterator<Item = (&SmolStr, &Arc<BlockSummary>)> + use<'_> {
        self.0.range::<str, _>((Bound::Included(first), Bound::Unbounded))
    }

    /// Inserts a block in place of those that it overlaps. A block without an end is not stored.
    pub(crate) fn insert(&mut self, start: SmolStr, block: &Arc<BlockSummary>) {
        let Some(end) = &block.end else { return };
        self.remove_while(&start, |next_start| next_start < end.as_str());
        self.0.insert(start, Arc::clone(block));
    }

    /// Removes the block that includes a name.
    fn remove_at(&mut self, name: &str) {
        let mut earlier = self.0.range::<str, _>((Bound::Unbounded, Bound::Included(name)));
        if let Some((start, block)) = earlier.next_back()
            && block.end.as_ref().is_some_and(|end| name < end.as_str())
        {
            let start = start.clone();
            self.0.remove(&start);
        }
    }

    fn remove_under(&mut self, prefix: &str) {
        self.remove_while(prefix, |start| start.starts_with(prefix));
    }

    /// Removes the block that includes `first`, and the following ones while their starts match.
    fn remove_while(&mut self, first: &str, is_match: impl Fn(&str) -> bool) {
        self.remove_at(first);
        loop {
            let next_start = self.iter_from(first).next().map(|(start, _)| start.clone());
            let Some(start) = next_start.filter(|start| is_match(start)) else { return };
            self.0.remove(&start);
        }
    }
}
