//! Counts the locks in some ranges, and selects the names of one page of them.
//!
//! The counts come from the blocks of the [overview index](crate::state::overview_index). Each block
//! also has a bound on the best position that any of its locks can have. The blocks are opened in
//! that order, until none can displace a lock of the page. Only a search for words has to visit every
//! lock.
//!
//! A selection is incremental, because no log entry can be applied during a query. Each lock is
//! therefore counted as it was at some time during the selection.

use alloc::collections::{BTreeSet, BinaryHeap};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::mem::take;
use core::ops::{Bound, ControlFlow, Range};

use smol_str::SmolStr;

use crate::machine::Machine;
use crate::query::WaiterView;
use crate::query::last_runs::KnownLock;
use crate::query::lock_visit::LockVisit;
use crate::query::name_range::NameRange;
use crate::query::overview_order::SortKey;
use crate::query::ranking::{OverviewParams, Ranking};
use crate::state::overview_index::{
    BlockSummary, LockClass, LockFacts, OldestWaiter, OverviewIndex, RingPosition, RingRuns,
};
use crate::types::ids::LockName;
use crate::types::time::LeaseTime;

/// Ranking this many of the names in a summary costs as much as visiting a lock.
const NAMES_PER_VISIT: usize = 8;

/// The counts of an overview. Only `match_count` depends on the search words and the state filter.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LockCounts {
    /// Locks that are held.
    pub held_count: u64,
    /// Locks with a queue.
    pub queue_count: u64,
    /// Waiters in all queues.
    pub waiter_count: u64,
    /// The longest-waiting request: its start time, its lock and its details.
    pub longest_waiter: Option<(LeaseTime, LockName, WaiterView)>,
    /// Locks that match the search words and the state filter.
    pub match_count: u64,
}

impl LockCounts {
    fn add(&mut self, class: LockClass, count: u64, is_match: bool) {
        for (total, applies) in [
            (&mut self.held_count, class.is_held),
            (&mut self.queue_count, class.has_waiters),
            (&mut self.match_count, is_match),
        ] {
            if applies {
                *total = total.saturating_add(count);
            }
        }
    }
}

/// The cursor of a selection, and its result.
#[derive(Debug)]
pub(super) struct Selection {
    ranges: Vec<NameRange>,
    /// The search words, in lower case.
    words: Vec<String>,
    /// The index with which the selection has started; `None` before the first call.
    index_identity: Option<Arc<()>>,
    /// The number of changes from before that call which the index has yet to apply.
    changes_left: usize,
    /// The remaining work, with the next task last.
    tasks: Vec<Task>,
    /// The range that is being counted.
    range: NameRange,
    effort_left: usize,
    /// The blocks that have a matching lock, and their indexes in the order of their bounds.
    blocks: Vec<Arc<BlockSummary>>,
    unopened: BinaryHeap<Reverse<(SortKey, usize)>>,
    pub(super) ranking: Ranking,
    pub(super) counts: LockCounts,
    /// The names of the page, with the first one last.
    pub(super) page: Vec<LockName>,
}

/// A step of a [`Selection`]. A task that runs out of effort queues its remainder.
#[derive(Debug)]
enum Task {
    StartRange(NameRange),
    /// Adds the runs of the current range in this part of the ring to the index.
    ReadRing(Range<RingPosition>),
    /// Counts the blocks of the current range from this name on.
    CountBlocks(SmolStr),
    /// Counts and ranks the locks of a range one by one, from this name on.
    VisitLocks(NameRange, SmolStr, Option<LockVisit>),
    OpenBlocks,
}

impl Selection {
    /// Starts a selection among the locks in `ranges`, which must not overlap.
    pub(super) fn new(ranges: Vec<NameRange>, params: OverviewParams) -> Self {
        let range_tasks = ranges.iter().cloned().map(Task::StartRange);
        Self {
            tasks: core::iter::once(Task::OpenBlocks).chain(range_tasks).collect(),
            ranges,
            words: params.find.split_whitespace().map(str::to_lowercase).collect(),
            index_identity: None,
            changes_left: 0,
            range: NameRange::Prefix(String::new()),
            effort_left: 0,
            blocks: Vec::new(),
            unopened: BinaryHeap::new(),
            ranking: Ranking::new(params),
            counts: LockCounts::default(),
            page: Vec::new(),
        }
    }

    fn spend(&mut self, effort: usize) {
        self.effort_left = self.effort_left.saturating_sub(effort);
    }

    fn start_range(&mut self, range: NameRange) {
        let first = range.first_name().into();
        self.tasks.push(if self.words.is_empty() {
            Task::CountBlocks(first)
        } else {
            Task::VisitLocks(range.clone(), first, None)
        });
        self.range = range;
    }
}

impl Machine {
    /// Continues a selection, up to an effort of about `at_most`. Breaks once it is complete.
    ///
    /// The last runs of the page are in the index, so the caller must repeat this call before each
    /// use of the page. If the index has been replaced, the selection continues from its start.
    pub(super) fn select(
        &self,
        selection: &mut Selection,
        index: &mut OverviewIndex,
        at_most: usize,
    ) -> ControlFlow<()> {
        match &selection.index_identity {
            Some(identity) if Arc::ptr_eq(identity, &index.identity) => {}
            Some(_) => {
                let params = selection.ranking.params.clone();
                *selection = Selection::new(take(&mut selection.ranges), params);
                return ControlFlow::Continue(());
            }
            None => {
                selection.index_identity = Some(Arc::clone(&index.identity));
                selection.changes_left = index.pending_change_count();
            }
        }

        // The result must include every write that precedes the request. Later changes are applied
        // too, so that they do not pile up during a long selection.
        selection.effort_left = at_most.max(1);
        index.apply_changes(self.history(), selection.effort_left);
        selection.changes_left = selection.changes_left.saturating_sub(selection.effort_left);
        if selection.changes_left > 0 {
            return ControlFlow::Continue(());
        }

        while selection.effort_left > 0
            && let Some(task) = selection.tasks.pop()
        {
            self.run_task(selection, index, task);
        }
        if selection.tasks.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    fn run_task(&self, selection: &mut Selection, index: &mut OverviewIndex, task: Task) {
        let includes_runs = selection.ranking.params.includes_runs;
        match task {
            Task::StartRange(range) => {
                selection.start_range(range);
                if includes_runs {
                    let unread = index.runs.unread(self.history(), selection.range.start());
                    selection.tasks.push(Task::ReadRing(unread));
                }
            }
            Task::ReadRing(mut unread) => {
                let prefix = selection.range.start();
                let effort =
                    index.read_ring(self.history(), prefix, &mut unread, selection.effort_left);
                selection.spend(effort);
                if !unread.is_empty() {
                    selection.tasks.push(Task::ReadRing(unread));
                }
            }
            Task::CountBlocks(first) => self.count_blocks(selection, index, &first),
            Task::VisitLocks(range, first, paused) => {
                let runs = includes_runs.then_some(&index.runs);
                self.visit_locks(selection, runs, &range, &first, paused);
            }
            Task::OpenBlocks => self.open_blocks(selection, &index.runs),
        }
    }

    /// Counts the adjacent blocks from `first` on, or builds the first one if the index has none.
    fn count_blocks(&self, selection: &mut Selection, index: &mut OverviewIndex, first: &SmolStr) {
        let includes_runs = selection.ranking.params.includes_runs;
        let mut next_start = first;
        for (start, block) in index.blocks(includes_runs).iter_from(first) {
            let Some(end) = &block.end else { break };
            if start != next_start || !selection.range.contains(end) || selection.effort_left == 0 {
                break;
            }
            self.count_block(selection, block);
            selection.spend(1);
            next_start = end;
        }
        if next_start != first {
            selection.tasks.push(Task::CountBlocks(next_start.clone()));
            return;
        }

        let (block, effort) = self.build_block(index, &selection.range, first, includes_runs);
        self.count_block(selection, &block);
        selection.spend(effort);
        selection.tasks.extend(block.end.clone().map(Task::CountBlocks));
    }

    fn count_block(&self, selection: &mut Selection, block: &Arc<BlockSummary>) {
        let Selection { counts, ranking, .. } = selection;
        for group in &block.groups {
            counts.add(group.class(), group.count, ranking.params.matches(group.class()));
        }
        counts.waiter_count = counts.waiter_count.saturating_add(block.waiter_count);
        self.count_oldest_waiter(selection, block.oldest_waiter);

        let bounds = block.groups.iter().filter_map(|group| selection.ranking.bound_of(group));
        if let Some(bound) = bounds.min() {
            selection.unopened.push(Reverse((bound, selection.blocks.len())));
            selection.blocks.push(Arc::clone(block));
        }
        for name in &block.crowded {
            let range = NameRange::Lock(name.clone());
            selection.tasks.push(Task::VisitLocks(range, name.as_str().into(), None));
        }
    }

    fn count_oldest_waiter(&self, selection: &mut Selection, oldest: Option<OldestWaiter>) {
        let Some((since, lease_id)) = oldest else { return };
        let Some(lease) = self.leases().get(&lease_id) else { return };

        // Of equally old waiters, that of the first name wins, but not against an earlier range.
        let is_longest = selection.counts.longest_waiter.as_ref().is_none_or(|(other, name, _)| {
            since < *other
                || (since == *other
                    && lease.name < *name
                    && selection.range.contains(name.as_str()))
        });
        if is_longest && let Some(waiter) = self.waiter(lease_id, self.position_of(lease)) {
            selection.counts.longest_waiter = Some((since, lease.name.clone(), waiter));
        }
    }

    fn visit_locks(
        &self,
        selection: &mut Selection,
        runs: Option<&RingRuns>,
        range: &NameRange,
        first: &str,
        mut paused: Option<LockVisit>,
    ) {
        for known in self.known_locks(range, first, runs) {
            // The lock of the paused visit may have been removed since the previous call.
            let resumed = paused.take().filter(|_| known.name.as_str() == first);
            let mut visit = resumed.unwrap_or_else(|| LockVisit::new(known.name, &selection.words));

            let effort_left = selection.effort_left;
            if effort_left == 0
                || self
                    .read_clients(&mut visit, known.lock(), &selection.words, effort_left)
                    .is_continue()
            {
                visit.effort = 0;
                selection.effort_left = 0;
                let name = known.name.as_str().into();
                selection.tasks.push(Task::VisitLocks(range.clone(), name, Some(visit)));
                return;
            }
            self.count_lock(selection, &mut visit, &known);
            selection.spend(visit.effort.saturating_add(self.facts_cost(&known)));
        }
    }

    /// Counts and ranks a lock whose clients have been read.
    fn count_lock(&self, selection: &mut Selection, visit: &mut LockVisit, known: &KnownLock<'_>) {
        // The oldest waiter may have left while the visit was paused. The first one is then the best
        // guess, and the oldest of its priority.
        let read_oldest = visit.oldest_waiter.map(|(_, lease_id)| lease_id);
        let candidates = read_oldest.into_iter().chain(known.lock().queue.front());
        let oldest = candidates.filter_map(|lease_id| self.waiting_since(lease_id)).min();
        self.count_oldest_waiter(selection, oldest);
        let facts = self.facts_of(known, oldest);

        // A list shows the previous holder of a lock that has none.
        if let Some(grant) = known.last_ended
            && !facts.class.is_held
            && !visit.has_found_all_words()
        {
            visit.search_client(&selection.words, &grant.owner, &grant.metadata);
        }

        let is_match = visit.has_found_all_words() && selection.ranking.params.matches(facts.class);
        let counts = &mut selection.counts;
        counts.add(facts.class, 1, is_match);
        counts.waiter_count = counts.waiter_count.saturating_add(facts.queue_length);
        if is_match {
            selection.ranking.offer(known.name, &facts);
        }
    }

    /// Ranks the locks of the most promising blocks. Takes the page once no block can change it.
    fn open_blocks(&self, selection: &mut Selection, runs: &RingRuns) {
        while let Some(Reverse((bound, index))) = selection.unopened.pop()
            && selection.ranking.accepts(&bound)
            && let Some(block) = selection.blocks.get(index)
        {
            let effort = self.rank_block(&mut selection.ranking, block, runs);
            selection.spend(effort);
            if selection.effort_left == 0 {
                selection.tasks.push(Task::OpenBlocks);
                return;
            }
        }

        // A lock that has changed since its block was counted may have been ranked twice.
        let mut seen = BTreeSet::new();
        selection.page = selection.ranking.take_page();
        selection.page.retain(|name| seen.insert(name.clone()));
    }

    /// Ranks those locks of a block that may belong on the page, and returns the effort.
    fn rank_block(&self, ranking: &mut Ranking, block: &BlockSummary, runs: &RingRuns) -> usize {
        let mut effort = 1_usize;
        let mut with_clients: Option<(&LockName, &LockName)> = None;
        for group in &block.groups {
            if !ranking.bound_of(group).is_some_and(|bound| ranking.accepts(&bound)) {
                continue;
            }
            if group.class().has_clients() {
                let (first, last) = with_clients.unwrap_or((&group.first_name, &group.last_name));
                with_clients = Some((first.min(&group.first_name), last.max(&group.last_name)));
            }
            for (name, run_wall_ms) in &group.run_times {
                ranking.offer(name, &LockFacts { run_wall_ms: *run_wall_ms, ..group.lowest });
            }
            effort = effort.saturating_add(group.run_times.len() / NAMES_PER_VISIT);
        }

        let Some((first, last)) = with_clients else { return effort };
        let names = (Bound::Included(first.as_str()), Bound::Included(last.as_str()));
        for (name, lock) in self.locks().range(names) {
            if (lock.holders.is_empty() && lock.queue.is_empty()) || block.crowded.contains(name) {
                continue;
            }
            let mut known = KnownLock { name, in_table: Some(lock), last_ended: None };
            if ranking.params.depends_on_runs_of_used_locks() {
                known.last_ended = self.last_ended(name, runs);
            }

            let facts = self.facts_of(&known, self.oldest_waiter(lock));
            if ranking.params.matches(facts.class) {
                ranking.offer(name, &facts);
            }
            effort =
                effort.saturating_add(self.facts_cost(&known)).saturating_add(lock.queue.len());
        }
        effort
    }
}
