//! An overview of many locks for users: how many are held, how many clients are waiting, and which
//! locks need attention first.
//!
//! The scan visits every lock under the requested prefixes. It is incremental, because no log entry
//! can be applied during a query, so each lock is counted as it was when it was visited.

use alloc::collections::{BTreeMap, BTreeSet, BinaryHeap};
use alloc::string::String;
use alloc::vec::Vec;
use core::mem::take;
use core::ops::{Bound, ControlFlow};

use crate::machine::Machine;
use crate::query::last_runs::{Run, RunsByLock};
use crate::query::overview_order::{SortKey, SortOrder, SortedLock};
use crate::query::{LockView, WaiterView};
use crate::rules::freezes::FIRST_NAME;
use crate::state::lock_table::Lock;
use crate::types::command::named::HOLDER_KEY;
use crate::types::ids::{LeaseId, LockName, Metadata, Owner};
use crate::types::limits::{PAGE_BYTES_MAX, count};
use crate::types::outcome::HOLDERS_SHOWN_MAX;
use crate::types::time::LeaseTime;

/// The metadata keys that are searched. Other keys may have values that must not be revealed to
/// clients.
const SEARCHED_KEYS: [&str; 6] = [HOLDER_KEY, "reason", "job", "url", "pipeline", "build"];
/// The cost of searching or copying the strings of one client, relative to visiting a lock.
const COST_PER_TEXT: usize = 8;

/// The result of an [`OverviewSearch`]: counts, and one page of locks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Overview {
    /// Locks that are held.
    pub held_count: u64,
    /// Locks with a queue.
    pub queue_count: u64,
    /// Waiters in all queues.
    pub waiter_count: u64,
    /// The longest-waiting request: its start time, its lock and its details.
    pub longest_waiter: Option<(LeaseTime, LockName, WaiterView)>,
    /// Locks that match the search words and the state filter. The counts above are not filtered.
    pub match_count: u64,
    /// One page of the found locks, in the requested order.
    pub locks: Vec<LockView>,
    /// The locks of the page that only a minimum hold time keeps unavailable. Empty at feature
    /// levels that do not store the cause.
    pub in_min_hold: BTreeSet<LockName>,
    /// The last runs of the locks of the page, if the search includes runs.
    pub last_runs: BTreeMap<LockName, Run>,
}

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

/// The cursor of an incremental scan that builds an [`Overview`].
#[derive(Debug, Default)]
pub struct OverviewSearch {
    params: OverviewParams,
    /// The words of `params.find`, in lower case.
    words: Vec<String>,
    /// The prefixes still to scan, with the current one last.
    prefixes: Vec<String>,
    /// The last lock visited under the current prefix.
    after: Option<LockName>,
    runs: RunsByLock,
    /// The locks of `runs` that have not been visited.
    unvisited: BTreeSet<LockName>,
    /// The first `skip + limit` locks so far.
    first_locks: BinaryHeap<SortKey>,
    /// The names of the page that are not copied yet, the next one last.
    page: Vec<LockName>,
    page_bytes: usize,
    overview: Overview,
}

impl OverviewSearch {
    /// Starts an overview of the locks under `prefixes`, which must not overlap. `runs` has the runs
    /// of these locks if `params` includes runs, and is empty otherwise.
    pub fn new(prefixes: Vec<String>, params: OverviewParams, runs: RunsByLock) -> Self {
        let words = params.find.split_whitespace().map(str::to_lowercase).collect();
        let unvisited = runs.keys().cloned().collect();
        Self { params, words, prefixes, runs, unvisited, ..Self::default() }
    }

    /// Counts a matching lock, and keeps it if it is among the first ones so far.
    fn offer(&mut self, key: SortKey) {
        self.overview.match_count = self.overview.match_count.saturating_add(1);

        // The top of a full heap is its last lock, which an earlier one displaces.
        if self.first_locks.len() >= self.params.skip.saturating_add(self.params.limit) {
            // A full heap is empty only if the client has requested no locks.
            if self.first_locks.peek().is_none_or(|last| *last < key) {
                return;
            }
            self.first_locks.pop();
        }
        self.first_locks.push(key);
    }
}

impl Machine {
    /// Visits about `at_most` more locks, or fewer if strings are searched. Returns the overview
    /// once it is complete.
    pub fn search_overview(
        &self,
        search: &mut OverviewSearch,
        at_most: usize,
    ) -> ControlFlow<Overview> {
        let mut effort = 0_usize;
        while let Some(prefix) = search.prefixes.last().cloned() {
            let after = search.after.take();
            let start = match &after {
                Some(name) => Bound::Excluded(name.as_str()),
                // Freezes are stored as locks with reserved names below `FIRST_NAME`. Skip them.
                None => Bound::Included(prefix.as_str().max(FIRST_NAME)),
            };

            let locks = self.locks().range((start, Bound::Unbounded));
            for (name, lock) in locks.take_while(|(name, _)| name.as_str().starts_with(&prefix)) {
                effort = effort.saturating_add(self.survey(search, name, lock));
                if effort >= at_most {
                    search.after = Some(name.clone());
                    return ControlFlow::Continue(());
                }
            }
            search.prefixes.pop();
        }

        // The lock table does not have the free locks that store nothing.
        while let Some(name) = search.unvisited.pop_first() {
            let lock = self.locks().get(&name).unwrap_or(Lock::free());
            effort = effort.saturating_add(self.survey(search, &name, lock));
            if effort >= at_most {
                return ControlFlow::Continue(());
            }
        }

        // All locks are visited. The heap yields the page from its end, and retains the `skip` locks
        // that precede the page.
        while search.first_locks.len() > search.params.skip {
            search.page.extend(search.first_locks.pop().map(SortKey::into_name));
        }
        self.copy_page(search, at_most)
    }

    /// Counts a lock, and keeps its name if it may be on the page. Returns the effort.
    fn survey(&self, search: &mut OverviewSearch, name: &LockName, lock: &Lock) -> usize {
        search.unvisited.remove(name);
        let is_held = !lock.holders.is_empty();
        let overview = &mut search.overview;
        overview.held_count = overview.held_count.saturating_add(u64::from(is_held));
        overview.queue_count =
            overview.queue_count.saturating_add(u64::from(!lock.queue.is_empty()));
        overview.waiter_count = overview.waiter_count.saturating_add(count(lock.queue.len()));

        // Priorities order a queue, so its first waiter need not be its oldest.
        let oldest =
            lock.queue.iter().filter_map(|(_, lease_id)| self.waiting_since(lease_id)).min();
        if let Some((since, lease_id)) = oldest
            && overview.longest_waiter.as_ref().is_none_or(|(longest, ..)| since < *longest)
            && let Some(lease) = self.leases().get(&lease_id)
            && let Some(waiter) = self.waiter(lease_id, self.position_of(lease))
        {
            overview.longest_waiter = Some((since, name.clone(), waiter));
        }

        let last_run = self.last_run(search, name, lock);
        let is_in_state = match search.params.state {
            None => true,
            Some(StateFilter::Held) => is_held,
            Some(StateFilter::Waiting) => !lock.queue.is_empty(),
            Some(StateFilter::Frozen) => self.table().is_frozen(name, None),
            Some(StateFilter::Delayed) => lock.extras().closed_until.is_some(),
            Some(StateFilter::Failed) => {
                last_run.as_ref().is_some_and(|run| run.result().is_failure())
            }
        };
        let sorted = SortedLock {
            name,
            lock,
            waited_for_since: oldest.map(|(since, _)| since),
            held_since: self.held_since(lock),
            last_run: last_run.as_ref(),
        };
        if is_in_state && (search.words.is_empty() || self.has_words(&sorted, &search.words)) {
            search.offer(search.params.order.key_of(&sorted));
        }

        // Searching the strings of a client costs more than counting it.
        let clients = lock.queue.len().saturating_add(lock.holders.len()).max(1);
        if search.words.is_empty() { clients } else { clients.saturating_mul(COST_PER_TEXT) }
    }

    fn waiting_since(&self, lease_id: LeaseId) -> Option<(LeaseTime, LeaseId)> {
        Some((self.leases().get(&lease_id)?.acquired_at, lease_id))
    }

    fn held_since(&self, lock: &Lock) -> Option<LeaseTime> {
        let (_, oldest_holder) = self.table().holders(lock).next()?;
        Some(self.leases().get(&oldest_holder)?.held()?.granted_at)
    }

    fn last_run(&self, search: &OverviewSearch, name: &LockName, lock: &Lock) -> Option<Run> {
        if !search.params.includes_runs {
            return None;
        }
        self.failed_holder(name, lock).or_else(|| Some(search.runs.get(name)?.last.clone()))
    }

    /// Whether each word occurs in the lock's name or in a searched string of one of its clients.
    fn has_words(&self, sorted: &SortedLock<'_>, words: &[String]) -> bool {
        let SortedLock { name, lock, last_run, .. } = sorted;
        let holders = self.table().holders(lock).map(|(_, lease_id)| lease_id);
        let clients = holders.chain(lock.queue.iter().map(|(_, lease_id)| lease_id));
        let leases = clients.filter_map(|lease_id| self.leases().get(&lease_id));
        let leases = leases.map(|lease| self.visible_lease(lease));

        // A list shows the previous holder of a lock that has none.
        let previous = last_run.filter(|_| lock.holders.is_empty());
        let texts = leases
            .map(|lease| (&lease.owner, &lease.metadata))
            .chain(previous.map(|Run(grant)| (&grant.owner, &grant.metadata)))
            .flat_map(|(owner, metadata)| searched_texts(owner, metadata));

        let mut missing: Vec<&str> = words.iter().map(String::as_str).collect();
        for text in core::iter::once(name.as_str()).chain(texts) {
            let text = text.to_lowercase();
            missing.retain(|word| !text.contains(word));
            if missing.is_empty() {
                return true;
            }
        }
        false
    }

    /// Copies the locks of the page, up to an effort of about `at_most`. Returns the overview once
    /// all are copied, or the page has reached its size limit.
    fn copy_page(&self, search: &mut OverviewSearch, at_most: usize) -> ControlFlow<Overview> {
        let mut effort = 0_usize;
        while search.page_bytes < PAGE_BYTES_MAX
            && let Some(name) = search.page.pop()
        {
            // The lock may have been removed since an earlier call selected it.
            let lock = self.locks().get(&name);
            let view = self.lock_view(&name, lock, HOLDERS_SHOWN_MAX, HOLDERS_SHOWN_MAX);
            let clients = view.holders.len().saturating_add(view.waiters.len()).max(1);
            effort = effort.saturating_add(clients.saturating_mul(COST_PER_TEXT));
            search.page_bytes = search.page_bytes.saturating_add(view.text_bytes());
            search.overview.locks.push(view);
            if let Some(run) = self.last_run(search, &name, lock.unwrap_or(Lock::free())) {
                search.overview.last_runs.insert(name.clone(), run);
            }
            // Older feature levels do not store whether a lock-delay also keeps the lock closed.
            if self.rules().stores_lock_delays() && self.is_in_min_hold(&name, self.now()) {
                search.overview.in_min_hold.insert(name);
            }
            if effort >= at_most {
                return ControlFlow::Continue(());
            }
        }
        ControlFlow::Break(take(&mut search.overview))
    }
}

fn searched_texts<'a>(owner: &'a Owner, metadata: &'a Metadata) -> impl Iterator<Item = &'a str> {
    let entries = metadata.entries().filter(|(key, _)| SEARCHED_KEYS.contains(key));
    core::iter::once(owner.as_str()).chain(entries.map(|(_, text)| text))
}
