//! Whose turn it is at a lock: that of the first waiter which no freeze keeps out.
//!
//! A freeze that covers one lock of a request keeps the request out of all its queues. So requests stand in one order
//! wherever they meet, and no two of them wait for each other. Those that are kept out keep their places, and others pass
//! over them. The turns of requests for one of several locks are decided for each lock alone. A request for a number of
//! them is kept out of all its queues once freezes leave it too few.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::ids::{LeaseId, LockName, covers};
use crate::level::LEVEL_OF_TURNS;
use crate::limits::{CLAIMS_PASSED_AT_ONCE_MAX, PASSED_OVER_MAX, count};
use crate::locks::Lock;
use crate::machine::{ApplyStep, Machine};
use crate::slab::Place;
use crate::terms::Terms;

/// Who is next at a lock, whether or not the lock has room.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Turn {
    /// A new client: freezes keep out all that wait, if any do.
    New,
    Waiter(LeaseId),
    /// More waiters are kept out than one step passes over. Those behind them wait, and so do new clients.
    Unknown,
}

impl Machine {
    /// Who is next at a lock. `sure` is a waiter that no freeze keeps out, as the caller knows.
    pub(crate) fn turn(&self, lock: &Lock, sure: Option<LeaseId>) -> Turn {
        let Some(front) = lock.queue.front() else { return Turn::New };
        if self.table.locks.freezes == 0 {
            return Turn::Waiter(front);
        }
        let Some(first) = self.table.leases.get(&front) else { return Turn::New };
        if self.level < LEVEL_OF_TURNS {
            let is_frozen = self.table.is_frozen(&first.name, first.terms());
            return if is_frozen { Turn::New } else { Turn::Waiter(front) };
        }
        // Thousands may wait for the end of a freeze, so only those are looked at that pass one.
        if self.table.is_frozen(&first.name, None) {
            let passing = lock.rare().passing.iter().filter_map(|ticket| lock.queue.get(*ticket));
            return self.first_let_in(passing, sure);
        }
        self.first_let_in(lock.queue.iter().map(|(_, lease_id)| lease_id), sure)
    }

    /// The first of these waiters that no freeze keeps out.
    fn first_let_in(&self, waiters: impl Iterator<Item = LeaseId>, sure: Option<LeaseId>) -> Turn {
        let mut left = PASSED_OVER_MAX;
        for lease_id in waiters {
            if sure == Some(lease_id) {
                return Turn::Waiter(lease_id);
            }
            let Some(looks) = self.kept_out_after(lease_id) else {
                return Turn::Waiter(lease_id);
            };
            if looks > left {
                return Turn::Unknown;
            }
            left = left.saturating_sub(looks);
        }
        Turn::New
    }

    /// Whether a freeze keeps a waiter from its lock, or from another one that it needs as well.
    pub(crate) fn is_kept_out(&self, lease_id: LeaseId) -> bool {
        self.kept_out_after(lease_id).is_some()
    }

    /// How many locks of the waiter's request one has to look at to find one from which a freeze keeps it; `None` if there is
    /// no such lock.
    fn kept_out_after(&self, lease_id: LeaseId) -> Option<usize> {
        let lease = self.table.leases.get(&lease_id)?;
        if lease.terms().is_some_and(Terms::overrides) {
            return None;
        }
        let is_frozen = |id: &LeaseId| {
            let lease = self.table.leases.get(id);
            lease.is_some_and(|it| {
                self.table.is_frozen(&it.name, it.terms()) && self.anchor_of(it).is_none()
            })
        };
        if let Some(all) = self.table.all_of(lease_id) {
            return all.iter().position(is_frozen).map(|before| before.saturating_add(1));
        }
        if is_frozen(&lease_id) {
            return Some(1);
        }
        let needed = self.table.needed_by(lease_id);
        let all = if needed > 1 { self.table.group(lease_id)? } else { return None };
        (all.iter().filter(|id| !is_frozen(id)).count() < needed).then_some(all.len())
    }

    /// The tickets that go before all others, because a freeze covers the lock and their waiters may pass one.
    fn ahead<'a>(&self, lock: &'a Lock) -> &'a BTreeSet<u64> {
        static NONE: BTreeSet<u64> = BTreeSet::new();
        let passing = &lock.rare().passing;
        if passing.is_empty() || self.table.locks.freezes == 0 || self.level < LEVEL_OF_TURNS {
            return &NONE;
        }
        let first = lock.queue.front().and_then(|first| self.table.leases.get(&first));
        let is_frozen = first.is_some_and(|first| self.table.is_frozen(&first.name, None));
        if is_frozen { passing } else { &NONE }
    }

    /// The waiters of a lock in the order in which they are served as things are.
    pub(crate) fn line<'a>(&'a self, lock: &'a Lock) -> impl Iterator<Item = LeaseId> + 'a {
        let ahead = self.ahead(lock);
        let first = ahead.iter().filter_map(|ticket| lock.queue.get(*ticket));
        let others = lock.queue.iter().filter(|(ticket, _)| !ahead.contains(ticket));
        first.chain(others.map(|(_, lease_id)| lease_id))
    }

    /// The position in that order; 1 for the first waiter.
    pub(crate) fn position(&self, lock: &Lock, ticket: u64) -> u64 {
        let ahead = self.ahead(lock);
        if ahead.contains(&ticket) {
            return count(ahead.range(..ticket).count()).saturating_add(1);
        }
        lock.queue.position(ticket).saturating_add(count(ahead.range(ticket..).count()))
    }

    /// The next waiter of this lock, if the lock is open and its holders leave room. `sure` is as in [`Self::turn`].
    pub(crate) fn next_in_line(&self, lock: Place, sure: Option<LeaseId>) -> Option<LeaseId> {
        let lock = self.table.locks.at(lock)?;
        if lock.rare().closed_until.is_some() || lock.holders.len() >= self.limits.holders_max {
            return None;
        }
        let Turn::Waiter(lease_id) = self.turn(lock, sure) else { return None };
        let mode = self.table.leases.get(&lease_id)?.mode;
        lock.has_room_for(mode).then_some(lease_id)
    }

    /// Whether all these waiters are next at their locks, or their holder has these. No freeze keeps them out.
    pub(crate) fn are_next(&self, together: &[LeaseId]) -> bool {
        together.iter().all(|id| {
            self.table.leases.get(id).is_some_and(|lease| {
                self.may_join(lease) || self.next_in_line(lease.lock, Some(*id)) == Some(*id)
            })
        })
    }

    /// The next waiter, if it can be granted. If it needs several locks, it must be next at all of them.
    pub(crate) fn grantable(&self, lock: Place) -> Option<LeaseId> {
        let lease_id = self.next_in_line(lock, None)?;
        self.has_enough(lease_id).then_some(lease_id)
    }

    /// Whether the request of a waiter that is next at its lock is next at all others that it needs.
    pub(crate) fn has_enough(&self, lease_id: LeaseId) -> bool {
        if let Some(all) = self.table.all_of(lease_id) {
            return self.are_next(all);
        }
        let needed = self.table.needed_by(lease_id);
        needed == 1
            || self.table.group(lease_id).is_some_and(|all| self.ready_of(all).len() == needed)
    }

    /// Settles the locks of requests for several locks that a new freeze keeps out: others may pass over them now. A waiter
    /// for one lock stands before no client that the freeze lets in.
    pub(crate) fn let_others_pass(&mut self, covered: &str, step: &mut ApplyStep) {
        let mut left = CLAIMS_PASSED_AT_ONCE_MAX;
        let mut locks: BTreeMap<LockName, Place> = BTreeMap::new();
        for first in &self.table.joint {
            let all = self.table.group(*first).map_or(&[][..], Vec::as_slice);
            if all.len() > left {
                // An `Advance` looks at all locks that are waited for.
                self.thaw("/");
                return;
            }
            left = left.saturating_sub(all.len());
            let leases = || all.iter().filter_map(|id| self.table.leases.get(id));
            if leases().any(|lease| covers(covered, lease.name.as_str())) {
                locks.extend(leases().map(|lease| (lease.name.clone(), lease.lock)));
            }
        }
        for (name, lock) in locks {
            self.settle_at(lock, &name, step);
        }
    }
}
