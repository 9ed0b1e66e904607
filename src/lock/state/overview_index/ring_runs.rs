//! Finds the last run of a lock in the ring of the history, which is ordered by time.

use alloc::collections::BTreeMap;
use core::ops::{Bound, Range};

use smol_str::SmolStr;

use crate::state::chunked_log::ITEMS_MAX;
use crate::state::history::{EndedGrants, PastGrant};
use crate::types::ids::LockName;
use crate::types::limits::count;

/// The cost of adding a run, relative to skipping a grant.
const COST_PER_RUN: usize = 4;
/// Clients choose the prefixes. Beyond this number, the next query of each one reads the ring again.
const PREFIXES_MAX: usize = 1_024;

/// The position of a grant in the ring, packed into one number. The default precedes all grants.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RingPosition(u64);

impl RingPosition {
    fn new(chunk_number: u64, offset: usize) -> Self {
        let chunk_start = chunk_number.saturating_add(1).saturating_mul(count(ITEMS_MAX));
        Self(chunk_start.saturating_add(count(offset)))
    }

    /// Returns the chunk number and the offset, or `None` for the default.
    fn split(self) -> Option<(u64, usize)> {
        let chunk_number = self.0.checked_div(count(ITEMS_MAX))?.checked_sub(1)?;
        let offset = self.0.checked_rem(count(ITEMS_MAX))?;
        Some((chunk_number, usize::try_from(offset).ok()?))
    }

    /// Returns the grant, unless it has been evicted.
    fn grant_in(self, history: &EndedGrants) -> Option<&PastGrant> {
        let (chunk_number, offset) = self.split()?;
        history.ring.chunk(chunk_number)?.get(offset)
    }

    /// Returns the position after the latest grant.
    fn end_of(history: &EndedGrants) -> Self {
        let latest_chunk = history.back_from(None).next();
        latest_chunk.map_or_default(|(number, _, chunk)| Self::new(number, chunk.len()))
    }
}

/// The positions of the last run and the last successful run of each lock, among the grants of the
/// ring that queries have read.
#[derive(Debug, Clone, Default)]
pub(crate) struct RingRuns {
    by_name: BTreeMap<LockName, LastRuns>,
    /// For each prefix, the position before which all its grants have been read.
    read_until: BTreeMap<SmolStr, RingPosition>,
}

#[derive(Debug, Clone, Copy, Default)]
struct LastRuns {
    last: RingPosition,
    success: RingPosition,
}

impl RingRuns {
    pub(crate) fn last<'a>(
        &self,
        name: &LockName,
        history: &'a EndedGrants,
    ) -> Option<&'a PastGrant> {
        self.by_name.get(name)?.last.grant_in(history)
    }

    pub(crate) fn last_success<'a>(
        &self,
        name: &LockName,
        history: &'a EndedGrants,
    ) -> Option<&'a PastGrant> {
        self.by_name.get(name)?.success.grant_in(history)
    }

    /// Iterates in order over the locks whose names are not below `first`, each with its last run.
    pub(crate) fn iter_from<'a>(
        &'a self,
        first: &str,
        history: &'a EndedGrants,
    ) -> impl Iterator<Item = (&'a LockName, &'a PastGrant)> + use<'a> {
        let locks = self.by_name.range::<str, _>((Bound::Included(first), Bound::Unbounded));
        locks.filter_map(|(name, runs)| Some((name, runs.last.grant_in(history)?)))
    }

    /// Returns the part of the ring that may have runs under `prefix` that have not been read.
    pub(crate) fn unread(&self, history: &EndedGrants, prefix: &str) -> Range<RingPosition> {
        let covering = self.read_until.iter().filter(|(read, _)| prefix.starts_with(read.as_str()));
        let start = covering.map(|(_, position)| *position).max();
        start.unwrap_or_default()..RingPosition::end_of(history)
    }

    /// Adds the runs under `prefix` from the start of `unread`, up to an effort of about `at_most`,
    /// and returns the effort. Calls `on_change` for each lock that gets another last run.
    pub(super) fn read(
        &mut self,
        history: &EndedGrants,
        prefix: &str,
        unread: &mut Range<RingPosition>,
        at_most: usize,
        mut on_change: impl FnMut(&LockName),
    ) -> usize {
        let mut effort = 0_usize;
        while unread.start < unread.end && effort < at_most {
            let start = unread.start.max(RingPosition::new(history.ring.first, 0));
            let (number, first_offset) = start.split().unwrap_or_default();
            let Some((filter, chunk)) = history.chunk(number) else {
                unread.start = unread.end;
                break;
            };
            // The latest chunk may still grow.
            let next_chunk_start = RingPosition::new(number.saturating_add(1), 0);
            unread.start = next_chunk_start.min(RingPosition::end_of(history));
            effort = effort.saturating_add(1);
            if !filter.may_have_prefix(prefix) {
                continue;
            }

            // The latest grant comes first, so that the others of a busy lock change nothing.
            for (offset, grant) in chunk.iter().enumerate().skip(first_offset).rev() {
                effort = effort.saturating_add(1);
                // A freeze is stored like a lock, but has no runs.
                if grant.name.as_str().starts_with(prefix) && grant.name.frozen().is_none() {
                    let cost = COST_PER_RUN.saturating_add(grant.metadata.scan_cost());
                    effort = effort.saturating_add(cost);
                    if self.add(grant, RingPosition::new(number, offset)) {
                        on_change(&grant.name);
                    }
                }
            }
        }

        if self.read_until.len() >= PREFIXES_MAX {
            self.read_until.clear();
        }
        let read_until = self.read_until.entry(prefix.into()).or_default();
        *read_until = unread.start.max(*read_until);
        effort
    }

    /// Adds a run, and returns whether it has become the last one of its lock. Runs may be added in
    /// any order, and repeatedly.
    fn add(&mut self, grant: &PastGrant, position: RingPosition) -> bool {
        let runs = self.by_name.entry(grant.name.clone()).or_default();
        if position > runs.success && grant.is_success() {
            runs.success = position;
        }
        let is_last = position > runs.last;
        runs.last = runs.last.max(position);
        is_last
    }

    pub(super) fn remove_if_evicted(&mut self, name: &LockName, history: &EndedGrants) {
        if self.by_name.get(name).is_some_and(|runs| runs.last.grant_in(history).is_none()) {
            self.by_name.remove(name);
        }
    }
}
