//! An overview of many locks for users: how many are held, how many clients are waiting, and which
//! locks need attention first.
//!
//! The scan visits every lock under the requested prefixes. It is incremental, because no log entry
//! can be applied during a query, so each lock is counted as it was when it was visited.

use alloc::collections::{BTreeSet, BinaryHeap};
use alloc::string::String;
use alloc::vec::Vec;
use core::mem::take;
use core::ops::{Bound, ControlFlow};

use crate::machine::Machine;
use crate::query::{LockView, WaiterView};
use crate::rules::freezes::FIRST_NAME;
use crate::state::lease::Lease;
use crate::state::lock_table::Lock;
use crate::types::command::named::HOLDER_KEY;
use crate::types::ids::{LeaseId, LockName};
use crate::types::limits::{PAGE_BYTES_MAX, count};
use crate::types::outcome::HOLDERS_SHOWN_MAX;
use crate::types::time::LeaseTime;

/// The metadata keys that are searched. Other keys may have values that must not be revealed to
/// clients.
const SEARCHED_KEYS: [&str; 6] = [HOLDER_KEY, "reason", "job", "url", "pipeline", "build"];
/// The cost of searching or copying the strings of one client, relative to visiting a lock.
const COST_PER_TEXT: usize = 8;

/// The result of an [`OverviewSearch`]: counts, and one page of the most urgent locks.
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
    /// One page of the found locks: those with a queue, the longest wait first, then closed, held
    /// and free ones by name.
    pub locks: Vec<LockView>,
    /// The locks of the page that only a minimum hold time keeps unavailable. Empty at feature
    /// levels that do not store the cause.
    pub in_min_hold: BTreeSet<LockName>,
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
}

/// The sort key of a lock in an overview. Smaller values come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    WaitedForSince(LeaseTime),
    Closed,
    Held,
    Free,
}

/// The cursor of an incremental scan that builds an [`Overview`].
#[derive(Debug, Default)]
pub struct OverviewSearch {
    /// The prefixes still to scan, with the current one last.
    prefixes: Vec<String>,
    /// The last lock visited under the current prefix.
    after: Option<LockName>,
    /// In lower case.
    words: Vec<String>,
    state: Option<StateFilter>,
    skip: usize,
    limit: usize,
    /// The `skip + limit` most urgent locks so far.
    urgent: BinaryHeap<(Urgency, LockName)>,
    /// The names of the page that are not copied yet, the next one last.
    page: Vec<LockName>,
    page_bytes: usize,
    overview: Overview,
}

impl OverviewSearch {
    /// Starts an overview of the locks under `prefixes`, which must not overlap. The page has at
    /// most `limit` locks after the first `skip`. Each word of `find` must occur, ignoring case, in
    /// the lock's name or in the owner, holder name, reason, job or build of one of its holders or
    /// waiters. With `state`, only locks in that state are listed.
    pub fn new(
        prefixes: Vec<String>,
        find: &str,
        state: Option<StateFilter>,
        skip: usize,
        limit: usize,
    ) -> Self {
        let words = find.split_whitespace().map(str::to_lowercase).collect();
        Self { prefixes, words, state, skip, limit, ..Self::default() }
    }

    /// Counts a matching lock, and keeps it if it is among the most urgent ones so far.
    fn offer(&mut self, urgency: Urgency, name: &LockName) {
        self.overview.match_count = self.overview.match_count.saturating_add(1);

        // The top of a full heap is the least urgent lock, which a more urgent one displaces.
        if self.urgent.len() >= self.skip.saturating_add(self.limit) {
            // A full heap is empty only if the client has requested no locks.
            let Some((top_urgency, top_name)) = self.urgent.peek() else { return };
            if (top_urgency, top_name) < (&urgency, name) {
                return;
            }
            self.urgent.pop();
        }
        self.urgent.push((urgency, name.clone()));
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

        // All prefixes are scanned. The heap yields the page from its end, and retains the `skip`
        // locks that precede the page.
        while search.urgent.len() > search.skip {
            search.page.extend(search.urgent.pop().map(|(_, name)| name));
        }
        self.copy_page(search, at_most)
    }

    /// Counts a lock, and keeps its name if it may be on the page. Returns the effort.
    fn survey(&self, search: &mut OverviewSearch, name: &LockName, lock: &Lock) -> usize {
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

        // The page shows the longest waits first, then closed, held and free locks.
        let urgency = match oldest {
            Some((since, _)) => Urgency::WaitedForSince(since),
            None if lock.extras().closed_until.is_some() => Urgency::Closed,
            None if is_held => Urgency::Held,
            None => Urgency::Free,
        };
        let is_in_state = match search.state {
            None => true,
            Some(StateFilter::Held) => is_held,
            Some(StateFilter::Waiting) => !lock.queue.is_empty(),
            Some(StateFilter::Frozen) => self.table().is_frozen(name, None),
            Some(StateFilter::Delayed) => lock.extras().closed_until.is_some(),
        };
        if is_in_state && (search.words.is_empty() || self.has_words(name, lock, &search.words)) {
            search.offer(urgency, name);
        }

        // Searching the strings of a client costs more than counting it.
        let clients = lock.queue.len().saturating_add(lock.holders.len()).max(1);
        if search.words.is_empty() { clients } else { clients.saturating_mul(COST_PER_TEXT) }
    }

    fn waiting_since(&self, lease_id: LeaseId) -> Option<(LeaseTime, LeaseId)> {
        Some((self.leases().get(&lease_id)?.acquired_at, lease_id))
    }

    /// Whether each word occurs in the lock's name or in a searched string of one of its clients.
    fn has_words(&self, name: &LockName, lock: &Lock, words: &[String]) -> bool {
        let holders = self.table().holders(lock).map(|(_, lease_id)| lease_id);
        let clients = holders.chain(lock.queue.iter().map(|(_, lease_id)| lease_id));
        let leases = clients.filter_map(|lease_id| self.leases().get(&lease_id));
        let texts = leases.flat_map(|lease| searched_texts(self.visible_lease(lease)));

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

fn searched_texts(lease: &Lease) -> impl Iterator<Item = &str> {
    let metadata = lease.metadata.entries().filter(|(key, _)| SEARCHED_KEYS.contains(key));
    core::iter::once(lease.owner.as_str()).chain(metadata.map(|(_, text)| text))
}
