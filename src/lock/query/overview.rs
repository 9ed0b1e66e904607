//! An overview of many locks for users: how many are held, how many clients are waiting, and which
//! locks need attention first.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::mem::take;
use core::ops::ControlFlow;

use crate::machine::Machine;
use crate::query::LockView;
use crate::query::last_runs::Run;
use crate::query::lock_visit::COST_PER_TEXT;
use crate::query::name_range::NameRange;
pub use crate::query::ranking::{OverviewParams, StateFilter};
pub use crate::query::selection::LockCounts;
use crate::query::selection::Selection;
use crate::state::lock_table::Lock;
use crate::state::overview_index::RingRuns;
use crate::types::ids::LockName;
use crate::types::limits::PAGE_BYTES_MAX;
use crate::types::outcome::HOLDERS_SHOWN_MAX;

/// The result of an [`OverviewSearch`]: counts, and one page of locks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Overview {
    /// The counts of all locks in the ranges of the search.
    pub counts: LockCounts,
    /// One page of the found locks, in the requested order.
    pub locks: Vec<LockView>,
    /// The locks of the page that only a minimum hold time keeps unavailable. Empty at feature
    /// levels that do not store the cause.
    pub in_min_hold: BTreeSet<LockName>,
    /// The last runs of the locks of the page, if the search includes runs.
    pub last_runs: BTreeMap<LockName, Run>,
}

/// The cursor of an incremental search that builds an [`Overview`].
#[derive(Debug)]
pub struct OverviewSearch {
    selection: Selection,
    page_bytes: usize,
    overview: Overview,
}

impl OverviewSearch {
    /// Starts an overview of the locks in `ranges`, which must not overlap.
    pub fn new(ranges: Vec<NameRange>, params: OverviewParams) -> Self {
        let selection = Selection::new(ranges, params);
        Self { selection, page_bytes: 0, overview: Overview::default() }
    }
}

impl Machine {
    /// Continues an overview, up to an effort of about `at_most` locks. Each holder and waiter adds to
    /// the effort, and more so in a text search. Returns the overview once it is complete.
    pub fn search_overview(
        &self,
        search: &mut OverviewSearch,
        at_most: usize,
    ) -> ControlFlow<Overview> {
        let mut index = self.overview_index();
        if self.select(&mut search.selection, &mut index, at_most).is_continue() {
            // The selection may have started again.
            search.page_bytes = 0;
            search.overview = Overview::default();
            return ControlFlow::Continue(());
        }
        self.copy_page(search, &index.runs, at_most)
    }

    /// Copies the locks of the page, up to an effort of about `at_most`. Returns the overview once
    /// all are copied, or the page has reached its size limit.
    fn copy_page(
        &self,
        search: &mut OverviewSearch,
        runs: &RingRuns,
        at_most: usize,
    ) -> ControlFlow<Overview> {
        let mut effort = 0_usize;
        while search.page_bytes < PAGE_BYTES_MAX
            && let Some(name) = search.selection.page.pop()
        {
            // The lock may have been removed since an earlier call selected it.
            let lock = self.locks().get(&name);
            let view = self.lock_view(&name, lock, HOLDERS_SHOWN_MAX, HOLDERS_SHOWN_MAX);
            let clients = view.holders.len().saturating_add(view.waiters.len()).max(1);
            effort = effort.saturating_add(clients.saturating_mul(COST_PER_TEXT));
            search.page_bytes = search.page_bytes.saturating_add(view.text_bytes());
            search.overview.locks.push(view);
            let lock = lock.unwrap_or(Lock::free());

            // The last run is a holder whose job has failed, or else the grant that ended last.
            // Detecting such a holder requires a scan of its metadata.
            effort = effort.saturating_add(self.failed_holder_cost(&name, lock));
            if search.selection.ranking.params.includes_runs
                && let Some(run) = self.last_run(&name, lock, runs)
            {
                search.overview.last_runs.insert(name.clone(), run);
            }

            // List the lock if only a minimum hold time keeps it closed. Older feature levels do
            // not store lock-delays, so they cannot rule out that one also applies.
            if self.rules().stores_lock_delays() && self.is_in_min_hold(&name, self.now()) {
                search.overview.in_min_hold.insert(name);
            }
            if effort >= at_most {
                return ControlFlow::Continue(());
            }
        }

        search.overview.counts = take(&mut search.selection.counts);
        ControlFlow::Break(take(&mut search.overview))
    }
}
