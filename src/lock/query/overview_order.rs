//! The orders in which an [overview](super::overview) can list its locks.

use core::cmp::Reverse;

use crate::state::history::RunResult;
use crate::state::overview_index::LockFacts;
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
    /// Like `LastRun`, but a lock with a holder or a waiter has the highest value, and a lock without
    /// a run the lowest.
    LastUse,
}

/// The order of an overview.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SortOrder {
    /// What is compared.
    pub column: SortColumn,
    /// The highest value comes first.
    pub is_descending: bool,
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

/// The position of a lock in an overview, before ties are broken. Smaller positions come first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Position {
    Ascending(Rank),
    Descending(Reverse<Rank>),
    /// The lock has no value in the column, and comes last in both directions.
    Unranked,
}

/// A position, and the name that breaks ties.
pub(super) type SortKey = (Position, LockName);

impl SortOrder {
    /// Returns the position of a lock. `last_run` is `None` if the overview ignores runs.
    pub(super) fn position_of(
        self,
        name: &LockName,
        facts: &LockFacts,
        last_run: Option<RunResult>,
    ) -> Position {
        let rank = match self.column {
            SortColumn::Urgency => Some(urgency_of(facts, last_run)),
            SortColumn::Name => Some(Rank::Name(name.clone())),
            SortColumn::Age => {
                facts.class.is_held.then_some(Rank::HeldSince(Reverse(facts.held_since)))
            }
            SortColumn::QueueLength => Some(Rank::Number(facts.queue_length)),
            SortColumn::LastRun => last_run.map(|_| Rank::Number(facts.run_wall_ms)),
            SortColumn::LastUse if facts.class.has_clients() => Some(Rank::Number(u64::MAX)),
            SortColumn::LastUse => Some(Rank::Number(last_run.map_or(0, |_| facts.run_wall_ms))),
        };

        match rank {
            Some(rank) if self.is_descending => Position::Descending(Reverse(rank)),
            Some(rank) => Position::Ascending(rank),
            None => Position::Unranked,
        }
    }
}

fn urgency_of(facts: &LockFacts, last_run: Option<RunResult>) -> Rank {
    if facts.class.has_waiters {
        return Rank::WaitedForSince(facts.waited_for_since);
    }
    if facts.class.is_delayed {
        return Rank::Closed;
    }
    if facts.class.is_held {
        return Rank::Held;
    }
    match last_run {
        Some(RunResult::Expired) => Rank::ExpiredAt(Reverse(facts.run_wall_ms)),
        Some(result) if result.is_failure() => Rank::FailedAt(Reverse(facts.run_wall_ms)),
        Some(_) => Rank::FreeSince(Reverse(Some(facts.run_wall_ms))),
        None => Rank::FreeSince(Reverse(None)),
    }
}
