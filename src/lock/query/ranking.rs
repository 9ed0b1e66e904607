//! Filters locks, and keeps the first ones in the order of an overview.

use alloc::collections::BinaryHeap;
use alloc::string::String;
use alloc::vec::Vec;

use crate::query::overview_order::{Position, SortColumn, SortKey, SortOrder};
use crate::state::history::RunResult;
use crate::state::overview_index::{LockClass, LockFacts, LockGroup};
use crate::types::ids::LockName;

/// Restricts an overview to the locks in one state. A lock can be in several states at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StateFilter {
    /// The lock has a holder.
    Held,
    /// The lock has a waiter.
    Waiting,
    /// A freeze covers the lock.
    Frozen,
    /// The lock is in a lock-delay or a minimum hold time.
    Delayed,
    /// The last run of the lock has failed. Only a search that includes runs finds such locks.
    Failed,
    /// The lock has a holder or a waiter, or is delayed. Redis clients see such a lock as a key.
    InUse,
}

/// Selects the locks of an overview's page.
#[derive(Debug, Clone, Default)]
pub struct OverviewParams {
    /// Each word must occur, ignoring case, in the lock's name or in the owner, holder name, reason,
    /// job or build of one of its holders or waiters. For a free lock, the last run is searched.
    pub find: String,
    /// Lists only the locks in this state.
    pub state: Option<StateFilter>,
    /// The order of the locks.
    pub order: SortOrder,
    /// The number of locks before the page.
    pub skip: usize,
    /// The maximum number of locks on the page.
    pub limit: usize,
    /// Reports the last run of each lock, and also lists the free locks that only the history knows.
    pub includes_runs: bool,
}

impl OverviewParams {
    /// Whether the locks of a class are listed, if they have the search words.
    pub(super) fn matches(&self, class: LockClass) -> bool {
        match self.state {
            _ if !class.is_in_table && !self.includes_runs => false,
            None => true,
            Some(StateFilter::Held) => class.is_held,
            Some(StateFilter::Waiting) => class.has_waiters,
            Some(StateFilter::Frozen) => class.is_frozen,
            Some(StateFilter::Delayed) => class.is_delayed,
            Some(StateFilter::Failed) => {
                self.includes_runs && class.last_run.is_some_and(RunResult::is_failure)
            }
            Some(StateFilter::InUse) => class.has_clients() || class.is_delayed,
        }
    }

    /// Whether the last run can affect the listing of a lock that has a holder or a waiter.
    pub(super) fn depends_on_runs_of_used_locks(&self) -> bool {
        self.includes_runs
            && (self.state == Some(StateFilter::Failed) || self.order.column == SortColumn::LastRun)
    }

    fn position_of(&self, name: &LockName, facts: &LockFacts) -> Position {
        let last_run = facts.class.last_run.filter(|_| self.includes_runs);
        self.order.position_of(name, facts, last_run)
    }
}

/// The first `skip + limit` of the locks that have been offered.
#[derive(Debug)]
pub(super) struct Ranking {
    pub(super) params: OverviewParams,
    /// The top is the last of these locks, which an earlier one displaces if the heap is full.
    first_locks: BinaryHeap<SortKey>,
}

impl Ranking {
    pub(super) fn new(params: OverviewParams) -> Self {
        Self { params, first_locks: BinaryHeap::new() }
    }

    fn is_full(&self) -> bool {
        self.first_locks.len() >= self.params.skip.saturating_add(self.params.limit)
    }

    /// Whether a lock with this key would be kept.
    pub(super) fn accepts(&self, key: &SortKey) -> bool {
        // A full heap is empty only if the client has requested no locks.
        !self.is_full() || self.first_locks.peek().is_some_and(|last| key < last)
    }

    pub(super) fn offer(&mut self, name: &LockName, facts: &LockFacts) {
        let position = self.params.position_of(name, facts);
        if !self.is_full() {
            self.first_locks.push((position, name.clone()));
        } else if let Some(mut last) = self.first_locks.peek_mut()
            && (&position, name) < (&last.0, &last.1)
        {
            *last = (position, name.clone());
        }
    }

    /// Returns a key that no lock of a group precedes, or `None` if its locks are not listed.
    pub(super) fn bound_of(&self, group: &LockGroup) -> Option<SortKey> {
        if !self.params.matches(group.class()) || self.params.limit == 0 {
            return None;
        }

        // Within a class, each order is monotonic in one number or in the name.
        let of_lowest = self.params.position_of(&group.first_name, &group.lowest);
        let of_highest = self.params.position_of(&group.last_name, &group.highest);
        Some((of_lowest.min(of_highest), group.first_name.clone()))
    }

    /// Removes the locks that follow the skipped ones, and returns their names with the first one last.
    pub(super) fn take_page(&mut self) -> Vec<LockName> {
        let page_len = self.first_locks.len().saturating_sub(self.params.skip);
        let last_first = core::iter::from_fn(|| self.first_locks.pop());
        last_first.take(page_len).map(|(_, name)| name).collect()
    }
}
