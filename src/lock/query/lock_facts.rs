//! Derives the entries of the [overview index](crate::state::overview_index) from the state.

use alloc::sync::Arc;

use crate::machine::Machine;
use crate::query::last_runs::KnownLock;
use crate::query::name_range::NameRange;
use crate::state::history::PastGrant;
use crate::state::lock_table::Lock;
use crate::state::overview_index::{
    BlockSummary, LockClass, LockFacts, OldestWaiter, OverviewIndex,
};
use crate::types::ids::LeaseId;
use crate::types::limits::count;
use crate::types::time::LeaseTime;

/// The usual number of locks in a block. Each query reads every summary in its range, and each change
/// makes the next query visit one block.
const BLOCK_LOCKS: usize = 64;
/// A shorter gap joins the following block, so that blocks do not become ever smaller.
const BLOCK_LOCKS_MIN: usize = 16;
/// A block is built without a pause, so it ends early if its locks have many waiters or much metadata.
const BLOCK_EFFORT_MAX: usize = 2_048;
/// A lock with a longer queue is *crowded*, and is visited by each query.
const SUMMARIZED_WAITERS_MAX: usize = 256;
/// The cost of deriving the facts of an ordinary lock, relative to reading a waiter.
const COST_PER_LOCK: usize = 2;

impl Machine {
    /// Summarizes the next locks of `range` from `start` on, and stores the block in the index.
    /// Returns it with the effort.
    pub(super) fn build_block(
        &self,
        index: &mut OverviewIndex,
        range: &NameRange,
        start: &str,
        includes_runs: bool,
    ) -> (Arc<BlockSummary>, usize) {
        let (mut block, effort) = self.summarize_block(index, range, start, includes_runs);
        block.shrink_to_fit();
        let block = Arc::new(block);
        index.blocks_mut(includes_runs).insert(start.into(), &block);
        (block, effort)
    }

    fn summarize_block(
        &self,
        index: &OverviewIndex,
        range: &NameRange,
        start: &str,
        includes_runs: bool,
    ) -> (BlockSummary, usize) {
        let runs = includes_runs.then_some(&index.runs);
        let starts = index.blocks(includes_runs).iter_from(start).map(|(other, _)| other);
        let mut later_starts = starts.filter(|other| other.as_str() != start).peekable();
        let mut block = BlockSummary::default();
        let mut effort = 1_usize;
        let mut len_max = BLOCK_LOCKS;

        for (len, known) in self.known_locks(range, start, runs).enumerate() {
            let name = known.name.as_str();
            if let Some(next_start) = later_starts.next_if(|other| other.as_str() <= name) {
                if len >= BLOCK_LOCKS_MIN {
                    block.end = Some(next_start.clone());
                    break;
                }
                // Take over the whole next block. A short remainder would displace the one after it.
                while later_starts.next_if(|other| other.as_str() <= name).is_some() {}
                len_max = 2 * BLOCK_LOCKS;
            }
            if len >= len_max || effort >= BLOCK_EFFORT_MAX {
                block.end = Some(name.into());
                break;
            }

            if known.lock().queue.len() > SUMMARIZED_WAITERS_MAX {
                block.crowded.push(known.name.clone());
                continue;
            }
            let oldest = self.oldest_waiter(known.lock());
            block.add(known.name, self.facts_of(&known, oldest), oldest);
            effort = effort.saturating_add(self.facts_cost(&known));
            effort = effort.saturating_add(known.lock().queue.len());
        }
        (block, effort)
    }

    /// Returns the facts of a lock, whose longest waiter the caller has found.
    pub(super) fn facts_of(
        &self,
        known: &KnownLock<'_>,
        oldest: Option<OldestWaiter>,
    ) -> LockFacts {
        let lock = known.lock();
        let failed_holder = self.failed_holder(known.name, lock);
        let last_run = failed_holder.as_ref().map(|run| &run.0).or(known.last_ended);
        LockFacts {
            class: LockClass {
                is_in_table: known.in_table.is_some(),
                is_held: !lock.holders.is_empty(),
                has_waiters: !lock.queue.is_empty(),
                is_delayed: lock.extras().closed_until.is_some(),
                // `None` stands for a request without options, which bypasses no freeze.
                is_frozen: self.table().is_frozen(known.name, None),
                last_run: last_run.map(PastGrant::result),
            },
            held_since: self.held_since(lock).unwrap_or_default(),
            waited_for_since: oldest.map_or_default(|(since, _)| since),
            queue_length: count(lock.queue.len()),
            run_wall_ms: last_run.map_or(0, PastGrant::run_wall_ms),
        }
    }

    /// Returns the effort of [`Self::facts_of`], which scans metadata for a failure report.
    pub(super) fn facts_cost(&self, known: &KnownLock<'_>) -> usize {
        let ended_cost = known.last_ended.map_or(0, |grant| grant.metadata.scan_cost());
        let holder_cost = self.failed_holder_cost(known.name, known.lock());
        COST_PER_LOCK.saturating_add(ended_cost).saturating_add(holder_cost)
    }

    /// Returns the longest waiter of a lock that is not crowded. Priorities order a queue, so that
    /// need not be its first waiter.
    pub(super) fn oldest_waiter(&self, lock: &Lock) -> Option<OldestWaiter> {
        let waiters = lock.queue.iter().take(SUMMARIZED_WAITERS_MAX);
        waiters.filter_map(|(_, lease_id)| self.waiting_since(lease_id)).min()
    }

    pub(super) fn waiting_since(&self, lease_id: LeaseId) -> Option<OldestWaiter> {
        let lease = self.leases().get(&lease_id).filter(|lease| lease.held().is_none())?;
        Some((lease.acquired_at, lease_id))
    }

    fn held_since(&self, lock: &Lock) -> Option<LeaseTime> {
        let (_, slot_id) = lock.holders.iter().next()?;
        Some(self.leases().at(slot_id)?.held()?.granted_at)
    }
}
