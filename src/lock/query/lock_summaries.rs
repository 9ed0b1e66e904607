//! Summarizes each lock under a prefix in a few numbers, for the metrics of a team.

use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use core::mem::take;
use core::ops::ControlFlow;

use crate::machine::Machine;
use crate::query::last_runs::Run;
use crate::query::name_range::NameRange;
use crate::query::overview_order::{SortColumn, SortOrder};
use crate::query::ranking::OverviewParams;
use crate::query::selection::Selection;
use crate::state::lock_table::Lock;
use crate::state::overview_index::RingRuns;
use crate::types::feature_level::LEVEL_OF_FAILURE_REPORTS;
use crate::types::ids::LockName;
use crate::types::limits::count;

/// The cost of finding and summarizing a lock, relative to visiting it in name order.
const COST_PER_SUMMARY: usize = 8;

/// The state of one lock, and its last runs. Times are wall-clock milliseconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockSummary {
    /// The lock.
    pub name: LockName,
    /// The time of the oldest grant that is held; `None` if the lock has no holder.
    pub held_since_wall_ms: Option<u64>,
    /// The length of its queue.
    pub waiter_count: u64,
    /// A freeze blocks new grants.
    pub is_frozen: bool,
    /// The lock is kept after a failure.
    pub is_kept: bool,
    /// `None` if the history has no run.
    pub last_run: Option<Run>,
    /// The end of the last successful run; `None` if the history has none.
    pub success_wall_ms: Option<u64>,
}

/// The result of a [`SummarySearch`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LockSummaries {
    /// In name order.
    pub locks: Vec<LockSummary>,
    /// Whether further locks were omitted.
    pub is_truncated: bool,
}

/// The cursor of an incremental search among the locks that are in the lock table or in the history.
#[derive(Debug)]
pub struct SummarySearch {
    selection: Selection,
    locks: Vec<LockSummary>,
}

impl SummarySearch {
    /// Starts a search of the locks under `prefix`. Beyond `locks_max`, it omits those that have been
    /// unused for the longest time.
    pub fn new(prefix: String, locks_max: usize) -> Self {
        let params = OverviewParams {
            order: SortOrder { column: SortColumn::LastUse, is_descending: true },
            limit: locks_max,
            includes_runs: true,
            ..OverviewParams::default()
        };
        Self {
            selection: Selection::new(vec![NameRange::Prefix(prefix)], params),
            locks: Vec::new(),
        }
    }
}

impl Machine {
    /// Continues the search, up to an effort of about `at_most` locks. Returns the summaries once
    /// they are complete.
    pub fn search_summaries(
        &self,
        search: &mut SummarySearch,
        at_most: usize,
    ) -> ControlFlow<LockSummaries> {
        let SummarySearch { selection, locks } = search;
        let mut index = self.overview_index();
        if self.select(selection, &mut index, at_most).is_continue() {
            // The selection may have started again.
            locks.clear();
            return ControlFlow::Continue(());
        }

        // The result is in name order, and the page is taken from its end.
        if locks.is_empty() {
            selection.page.sort_unstable_by(|one, other| other.cmp(one));
        }
        let mut effort = 0_usize;
        while let Some(name) = selection.page.pop() {
            let lock = self.locks().get(&name).unwrap_or(Lock::free());
            let cost = COST_PER_SUMMARY.saturating_add(self.failed_holder_cost(&name, lock));
            locks.push(self.summarize(name, lock, &index.runs));
            effort = effort.saturating_add(cost);
            if effort >= at_most {
                return ControlFlow::Continue(());
            }
        }

        let is_truncated = selection.counts.match_count > count(selection.ranking.params.limit);
        ControlFlow::Break(LockSummaries { locks: take(locks), is_truncated })
    }

    fn summarize(&self, name: LockName, lock: &Lock, runs: &RingRuns) -> LockSummary {
        let oldest_holder = self.table().holders(lock).next();
        let oldest_grant = oldest_holder.and_then(|(_, lease_id)| self.present_grant(lease_id));
        let failed_holder = self.failed_holder(&name, lock);

        // At an older feature level, a failed run ends with a plain release too.
        let knows_failures = self.level() >= LEVEL_OF_FAILURE_REPORTS;
        let success_wall_ms = self.last_success_wall_ms(&name, runs);

        LockSummary {
            held_since_wall_ms: oldest_grant.map(|grant| grant.granted_wall_ms),
            waiter_count: count(lock.queue.len()),
            is_frozen: self.table().is_frozen(&name, None),
            is_kept: failed_holder.as_ref().is_some_and(Run::keeps_lock),
            last_run: failed_holder.or_else(|| self.last_ended(&name, runs).cloned().map(Run)),
            success_wall_ms: success_wall_ms.filter(|_| knows_failures),
            name,
        }
    }
}
