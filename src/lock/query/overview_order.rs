//! The orders in which an [overview](super::overview) can list its locks.

use core::cmp::Reverse;

use crate::query::last_runs::{Run, RunResult};
use crate::state::lock_table::Lock;
use crate::types::ids::LockName;
use crate::types::time::LeaseTime;

/// The property by which locks are sorted. Locks with equal values are sorted by name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SortColumn {
    /// Locks with a queue, the longest wait first, then closed, held and free ones. Among the free
    /// locks, those whose last run has failed come first, and then the most recently used.
    #[default]
    Urgency,
    /// The name.
    Name,
    /// The time for which the oldest holder has had the lock.
    Age,
    /// The number of waiters.
    QueueLength,
    /// The time of the last run.
    LastRun,
}

/// The order of an overview.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SortOrder {
    /// What is compared.
    pub column: SortColumn,
    /// The highest value comes first.
    pub is_descending: bool,
}

/// What the orders need to know about a lock.
pub(super) struct SortedLock<'a> {
    pub(super) name: &'a LockName,
    pub(super) lock: &'a Lock,
    pub(super) waited_for_since: Option<LeaseTime>,
    pub(super) held_since: Option<LeaseTime>,
    pub(super) last_run: Option<&'a Run>,
}

/// The value of a lock in a column. Smaller values come first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    WaitedForSince(LeaseTime),
    Closed,
    Held,
    FailedAt(Reverse<u64>),
    /// Many Redis keys end like this, and must not bury a failed job.
    ExpiredAt(Reverse<u64>),
    FreeSince(Reverse<Option<u64>>),
    HeldSince(Reverse<LeaseTime>),
    Number(u64),
    Name(LockName),
}

/// The position of a lock in an overview. Smaller keys come first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SortKey {
    Ascending(Rank, LockName),
    Descending(Reverse<Rank>, LockName),
    /// The lock has no value in the column, and comes last in both directions.
    Unranked(LockName),
}

impl SortOrder {
    pub(super) fn key_of(self, sorted: &SortedLock<'_>) -> SortKey {
        let rank = match self.column {
            SortColumn::Urgency => Some(urgency_of(sorted)),
            SortColumn::Name => Some(Rank::Name(sorted.name.clone())),
            SortColumn::Age => sorted.held_since.map(|since| Rank::HeldSince(Reverse(since))),
            SortColumn::QueueLength => {
                u64::try_from(sorted.lock.queue.len()).ok().map(Rank::Number)
            }
            SortColumn::LastRun => sorted.last_run.map(|run| Rank::Number(run.wall_ms())),
        };

        let name = sorted.name.clone();
        match rank {
            Some(rank) if self.is_descending => SortKey::Descending(Reverse(rank), name),
            Some(rank) => SortKey::Ascending(rank, name),
            None => SortKey::Unranked(name),
        }
    }
}

impl SortKey {
    pub(super) fn into_name(self) -> LockName {
        match self {
            Self::Ascending(_, name) | Self::Descending(_, name) | Self::Unranked(name) => name,
        }
    }
}

fn urgency_of(sorted: &SortedLock<'_>) -> Rank {
    if let Some(since) = sorted.waited_for_since {
        return Rank::WaitedForSince(since);
    }
    if sorted.lock.extras().closed_until.is_some() {
        return Rank::Closed;
    }
    if !sorted.lock.holders.is_empty() {
        return Rank::Held;
    }
    match sorted.last_run {
        Some(run) if run.result() == RunResult::Expired => Rank::ExpiredAt(Reverse(run.wall_ms())),
        Some(run) if run.result().is_failure() => Rank::FailedAt(Reverse(run.wall_ms())),
        run => Rank::FreeSince(Reverse(run.map(Run::wall_ms))),
    }
}
