//! Summarizes each lock under a prefix in a few numbers, for the metrics of a team.

use alloc::string::String;
use alloc::vec::Vec;
use core::mem::take;
use core::ops::ControlFlow;

use crate::machine::Machine;
use crate::query::last_runs::{Run, RunsByLock};
use crate::state::lock_table::Lock;
use crate::types::feature_level::LEVEL_OF_FAILURE_REPORTS;
use crate::types::ids::LockName;
use crate::types::limits::count;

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

/// The cursor of an incremental scan of the locks that are in the lock table or in the history.
#[derive(Debug)]
pub struct SummarySearch {
    prefix: String,
    locks_max: usize,
    runs: RunsByLock,
    summaries: LockSummaries,
}

impl SummarySearch {
    /// Starts a scan of the first `locks_max` locks under `prefix`, whose runs are `runs`.
    pub fn new(prefix: String, runs: RunsByLock, locks_max: usize) -> Self {
        Self { prefix, locks_max, runs, summaries: LockSummaries::default() }
    }
}

impl Machine {
    /// Summarizes `at_most` more locks, or fewer if their holders have much metadata. Returns the
    /// summaries once they are complete.
    pub fn search_summaries(
        &self,
        search: &mut SummarySearch,
        at_most: usize,
    ) -> ControlFlow<LockSummaries> {
        let SummarySearch { prefix, locks_max, runs, summaries } = search;
        let after = summaries.locks.last().map(|previous| previous.name.clone());
        let mut effort = 0_usize;
        for (name, lock) in self.locks_under(prefix, after.as_ref(), Some(runs)) {
            if summaries.locks.len() >= *locks_max {
                summaries.is_truncated = true;
                break;
            }
            if effort >= at_most.max(1) {
                return ControlFlow::Continue(());
            }
            effort = effort.saturating_add(self.failed_holder_cost(name, lock).max(1));
            summaries.locks.push(self.summarize(name.clone(), lock, runs));
        }
        ControlFlow::Break(take(summaries))
    }

    fn summarize(&self, name: LockName, lock: &Lock, runs: &RunsByLock) -> LockSummary {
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
            last_run: failed_holder.or_else(|| self.last_ended_run(&name, runs)),
            success_wall_ms: success_wall_ms.filter(|_| knows_failures),
            name,
        }
    }
}
