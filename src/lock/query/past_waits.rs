//! Searches the waits that ended without a grant. It visits only the requested locks that have some.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::ops::ControlFlow;

use crate::machine::Machine;
use crate::query::name_range::NameRange;
use crate::types::ids::LockName;
use crate::types::past_wait::PastWait;

/// The cost of copying a wait, relative to checking it.
const COST_PER_COPY: usize = 8;

/// The result of a [`WaitSearch`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PastWaits {
    /// The latest end first.
    pub waits: Vec<PastWait>,
    /// Whether waits were omitted because of the size limit.
    pub has_more: bool,
}

/// The cursor of an incremental search for the ended waits of some locks.
#[derive(Debug)]
pub struct WaitSearch {
    /// The ranges that are left, of which the last is scanned first.
    ranges: Vec<NameRange>,
    /// The lock at which the scan of that range continues.
    next: Option<LockName>,
    since_wall_ms: u64,
    bytes_max: usize,
    /// The waits so far, by their retention, their lock and their position in its row.
    found: BTreeMap<(u64, LockName, usize), PastWait>,
    found_bytes: usize,
    has_more: bool,
}

impl WaitSearch {
    /// Starts a search for the waits that ended at `since_wall_ms` or later, in ranges that do not
    /// overlap. Beyond about `bytes_max`, it omits those that the history would evict first.
    pub fn new(ranges: Vec<NameRange>, since_wall_ms: u64, bytes_max: usize) -> Self {
        Self {
            ranges,
            next: None,
            since_wall_ms,
            bytes_max,
            found: BTreeMap::new(),
            found_bytes: 0,
            has_more: false,
        }
    }

    /// Adds the matching waits of one lock, and returns the effort.
    fn add(&mut self, waits: &[PastWait]) -> usize {
        let mut effort = waits.len();
        for (index, wait) in waits.iter().enumerate() {
            if wait.ended_wall_ms >= self.since_wall_ms {
                self.found_bytes = self.found_bytes.saturating_add(wait.bytes());
                self.found.insert((wait.retention(), wait.name.clone(), index), wait.clone());
                effort = effort.saturating_add(COST_PER_COPY);
            }
        }

        while self.found_bytes > self.bytes_max
            && let Some((_, omitted)) = self.found.pop_first()
        {
            self.found_bytes = self.found_bytes.saturating_sub(omitted.bytes());
            self.has_more = true;
        }
        effort
    }

    fn finish(&mut self) -> PastWaits {
        let mut found: Vec<_> = core::mem::take(&mut self.found).into_iter().collect();
        found.sort_by_cached_key(|((_, name, index), wait)| {
            (Reverse(wait.ended_at), name.clone(), Reverse(*index))
        });
        let waits = found.into_iter().map(|(_, wait)| wait).collect();
        PastWaits { waits, has_more: self.has_more }
    }
}

impl Machine {
    /// Scans about `at_most` more waits. Returns the result once the search is complete.
    pub fn search_waits(&self, search: &mut WaitSearch, at_most: usize) -> ControlFlow<PastWaits> {
        let mut effort = 0_usize;
        while let Some(range) = search.ranges.last().cloned() {
            let next = search.next.take();
            let first = next.as_ref().map_or(range.start(), LockName::as_str);
            let locks = self.ended_waits().iter_from(first);
            for (name, waits) in locks.take_while(|(name, _)| range.contains(name.as_str())) {
                if effort >= at_most.max(1) {
                    search.next = Some(name.clone());
                    return ControlFlow::Continue(());
                }
                effort = effort.saturating_add(search.add(waits));
            }
            search.ranges.pop();
        }
        ControlFlow::Break(search.finish())
    }
}
