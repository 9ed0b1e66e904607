//! Summarizes adjacent locks, so that a query can count them, and rule them out for its page, without
//! visiting them.

use alloc::vec::Vec;

use smol_str::SmolStr;

use crate::state::history::RunResult;
use crate::types::ids::{LeaseId, LockName};
use crate::types::time::LeaseTime;

/// The states of a lock by which an overview can filter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "a lock can be in several states at once")]
pub(crate) struct LockClass {
    /// False for a lock that only the history knows.
    pub(crate) is_in_table: bool,
    pub(crate) is_held: bool,
    pub(crate) has_waiters: bool,
    pub(crate) is_delayed: bool,
    pub(crate) is_frozen: bool,
    pub(crate) last_run: Option<RunResult>,
}

impl LockClass {
    pub(crate) fn has_clients(self) -> bool {
        self.is_held || self.has_waiters
    }
}

/// Everything by which an overview can filter or sort a lock, apart from its strings. A number is
/// zero if the class rules it out.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LockFacts {
    pub(crate) class: LockClass,
    pub(crate) held_since: LeaseTime,
    pub(crate) waited_for_since: LeaseTime,
    pub(crate) queue_length: u64,
    pub(crate) run_wall_ms: u64,
}

impl LockFacts {
    /// Selects each number from the facts of two locks of one class.
    fn select(self, other: Self, select: fn(u64, u64) -> u64) -> Self {
        Self {
            class: self.class,
            held_since: LeaseTime(select(self.held_since.0, other.held_since.0)),
            waited_for_since: LeaseTime(select(self.waited_for_since.0, other.waited_for_since.0)),
            queue_length: select(self.queue_length, other.queue_length),
            run_wall_ms: select(self.run_wall_ms, other.run_wall_ms),
        }
    }
}

/// The start time and the lease of the longest-waiting request.
pub(crate) type OldestWaiter = (LeaseTime, LeaseId);

/// The summary of all locks between two names.
#[derive(Debug, Default)]
pub(crate) struct BlockSummary {
    /// The exclusive upper bound of the names; `None` if the block ends with the range of a query.
    pub(crate) end: Option<SmolStr>,
    /// One group for each class that occurs, which are rarely more than three.
    pub(crate) groups: Vec<LockGroup>,
    pub(crate) waiter_count: u64,
    pub(crate) oldest_waiter: Option<OldestWaiter>,
    /// The locks whose queues are too long to read without a pause. The other fields omit them.
    pub(crate) crowded: Vec<LockName>,
}

/// The locks of one class in a block.
#[derive(Debug)]
pub(crate) struct LockGroup {
    pub(crate) count: u64,
    pub(crate) first_name: LockName,
    pub(crate) last_name: LockName,
    /// The lowest value of each number.
    pub(crate) lowest: LockFacts,
    pub(crate) highest: LockFacts,
    /// If the locks have no clients, each name with the time of its last run.
    ///
    /// Names are often random, so the 5,000 latest runs for the metrics are spread over all blocks,
    /// and the bounds rule out none of them.
    pub(crate) run_times: Vec<(LockName, u64)>,
}

impl LockGroup {
    pub(crate) fn class(&self) -> LockClass {
        self.lowest.class
    }
}

impl BlockSummary {
    /// Adds a lock whose name follows all earlier ones.
    pub(crate) fn add(&mut self, name: &LockName, facts: LockFacts, oldest: Option<OldestWaiter>) {
        self.waiter_count = self.waiter_count.saturating_add(facts.queue_length);
        if let Some((since, _)) = oldest
            && self.oldest_waiter.is_none_or(|(earliest, _)| since < earliest)
        {
            self.oldest_waiter = oldest;
        }

        if !self.groups.iter().any(|group| group.class() == facts.class) {
            self.groups.reserve_exact(1);
            self.groups.push(LockGroup {
                count: 0,
                first_name: name.clone(),
                last_name: name.clone(),
                lowest: facts,
                highest: facts,
                run_times: Vec::new(),
            });
        }
        let mut groups = self.groups.iter_mut();
        let Some(group) = groups.find(|group| group.class() == facts.class) else { return };
        group.count = group.count.saturating_add(1);
        group.last_name = name.clone();
        group.lowest = group.lowest.select(facts, u64::min);
        group.highest = group.highest.select(facts, u64::max);
        if !facts.class.has_clients() {
            group.run_times.push((name.clone(), facts.run_wall_ms));
        }
    }

    pub(crate) fn shrink_to_fit(&mut self) {
        for group in &mut self.groups {
            group.run_times.shrink_to_fit();
        }
    }
}
