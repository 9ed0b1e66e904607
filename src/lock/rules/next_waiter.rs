//! Selects the next eligible waiter of a lock.
//!
//! Waiters that a freeze blocks are skipped, but keep their queue positions.
//!
//! If a freeze covers one lock of a multi-lock request, the request is skipped in all its queues.
//! Any two requests thus have the same order in every queue that they share, and cannot wait for
//! each other. A request for any one of multiple locks is evaluated per lock. A request for some
//! number of them is skipped in all its queues once too few of its locks are unfrozen.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::collections::slab::SlotId;
use crate::machine::{ApplyContext, Machine};
use crate::state::lock_table::Lock;
use crate::types::acquire_options::AcquireOptions;
use crate::types::feature_level::LEVEL_OF_SKIPPED_WAITERS;
use crate::types::ids::{LeaseId, LockName, covers};
use crate::types::limits::{CLAIMS_PASSED_AT_ONCE_MAX, PASSED_OVER_MAX, count};

/// The client that is next in line for a lock, whether or not the lock is available.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NextWaiter {
    /// A new request would be next: the queue is empty, or freezes block all waiters.
    New,
    Waiter(LeaseId),
    /// The scan reached its limit of skipped waiters. The remaining waiters and new requests all
    /// have to wait.
    Unknown,
}

impl Machine {
    /// Returns who is next in line. `known_unblocked` is a waiter that the caller has already
    /// checked against freezes.
    pub(crate) fn next_waiter(&self, lock: &Lock, known_unblocked: Option<LeaseId>) -> NextWaiter {
        let Some(front) = lock.queue.front() else { return NextWaiter::New };
        if self.table.locks.freezes == 0 {
            return NextWaiter::Waiter(front);
        }
        let Some(first) = self.table.leases.get(&front) else { return NextWaiter::New };
        if self.level < LEVEL_OF_SKIPPED_WAITERS {
            let is_frozen = self.table.is_frozen(&first.name, first.options());
            return if is_frozen { NextWaiter::New } else { NextWaiter::Waiter(front) };
        }
        // Thousands of waiters may be queued on a frozen lock, so scan only those that can bypass a
        // freeze.
        if self.table.is_frozen(&first.name, None) {
            let bypassing =
                lock.extras().bypassing.iter().filter_map(|ticket| lock.queue.get(*ticket));
            return self.first_unblocked(bypassing, known_unblocked);
        }
        self.first_unblocked(lock.queue.iter().map(|(_, lease_id)| lease_id), known_unblocked)
    }

    /// Returns the first of these waiters that no freeze blocks.
    fn first_unblocked(
        &self,
        waiters: impl Iterator<Item = LeaseId>,
        known_unblocked: Option<LeaseId>,
    ) -> NextWaiter {
        let mut left = PASSED_OVER_MAX;
        for lease_id in waiters {
            if known_unblocked == Some(lease_id) {
                return NextWaiter::Waiter(lease_id);
            }
            let Some(checks) = self.checks_until_blocked(lease_id) else {
                return NextWaiter::Waiter(lease_id);
            };
            if checks > left {
                return NextWaiter::Unknown;
            }
            left = left.saturating_sub(checks);
        }
        NextWaiter::New
    }

    /// Whether a freeze blocks a waiter from its lock, or from another lock that it needs.
    pub(crate) fn is_blocked(&self, lease_id: LeaseId) -> bool {
        self.checks_until_blocked(lease_id).is_some()
    }

    /// If a freeze blocks the waiter, returns how many locks of its request had to be checked to
    /// find that out. Returns `None` if it is not blocked.
    fn checks_until_blocked(&self, lease_id: LeaseId) -> Option<usize> {
        let lease = self.table.leases.get(&lease_id)?;
        if lease.options().is_some_and(AcquireOptions::overrides) {
            return None;
        }
        let is_frozen = |id: &LeaseId| {
            let lease = self.table.leases.get(id);
            lease.is_some_and(|it| {
                self.table.is_frozen(&it.name, it.options()) && self.anchor_of(it).is_none()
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

    /// Returns the tickets that are served first because the lock is frozen and their waiters can
    /// bypass a freeze.
    fn ahead<'a>(&self, lock: &'a Lock) -> &'a BTreeSet<u64> {
        static NONE: BTreeSet<u64> = BTreeSet::new();
        let bypassing = &lock.extras().bypassing;
        if bypassing.is_empty() || self.level < LEVEL_OF_SKIPPED_WAITERS {
            return &NONE;
        }
        let first = lock.queue.front().and_then(|first| self.table.leases.get(&first));
        let is_frozen = first.is_some_and(|first| self.table.is_frozen(&first.name, None));
        if is_frozen { bypassing } else { &NONE }
    }

    /// Returns the waiters of a lock in the order in which they would currently be served.
    pub(crate) fn line<'a>(&'a self, lock: &'a Lock) -> impl Iterator<Item = LeaseId> + 'a {
        let ahead = self.ahead(lock);
        let first = ahead.iter().filter_map(|ticket| lock.queue.get(*ticket));
        let others = lock.queue.iter().filter(|(ticket, _)| !ahead.contains(ticket));
        first.chain(others.map(|(_, lease_id)| lease_id))
    }

    /// Returns the 1-based position of a ticket in the order of [`Self::line`].
    pub(crate) fn position(&self, lock: &Lock, ticket: u64) -> u64 {
        let ahead = self.ahead(lock);
        if ahead.contains(&ticket) {
            return count(ahead.range(..ticket).count()).saturating_add(1);
        }
        lock.queue.position(ticket).saturating_add(count(ahead.range(ticket..).count()))
    }

    /// Returns the next eligible waiter, if the lock is open and the waiter is compatible with its
    /// holders. See [`Self::next_waiter`] for `known_unblocked`.
    pub(crate) fn next_in_line(
        &self,
        lock: SlotId,
        known_unblocked: Option<LeaseId>,
    ) -> Option<LeaseId> {
        let lock = self.table.locks.at(lock)?;
        if lock.extras().closed_until.is_some() || lock.holders.len() >= self.limits.holders_max {
            return None;
        }
        let NextWaiter::Waiter(lease_id) = self.next_waiter(lock, known_unblocked) else {
            return None;
        };
        let mode = self.table.leases.get(&lease_id)?.mode;
        lock.is_compatible(mode).then_some(lease_id)
    }

    /// Whether each of these waiters is next at its lock or can join its named holder's grant. The
    /// caller has checked that no freeze blocks them.
    pub(crate) fn are_next(&self, membership: &[LeaseId]) -> bool {
        membership.iter().all(|id| {
            self.table.leases.get(id).is_some_and(|lease| {
                self.may_join(lease) || self.next_in_line(lease.lock, Some(*id)) == Some(*id)
            })
        })
    }

    /// Returns the next waiter if it can be granted. A multi-lock request must be next at all locks
    /// that it needs.
    pub(crate) fn grantable(&self, lock: SlotId) -> Option<LeaseId> {
        let lease_id = self.next_in_line(lock, None)?;
        self.has_enough(lease_id).then_some(lease_id)
    }

    /// Given a waiter that is next at its own lock, returns whether its request is next at enough
    /// other locks.
    pub(crate) fn has_enough(&self, lease_id: LeaseId) -> bool {
        if let Some(all) = self.table.all_of(lease_id) {
            return self.are_next(all);
        }
        let needed = self.table.needed_by(lease_id);
        needed == 1
            || self.table.group(lease_id).is_some_and(|all| self.ready_of(all).len() == needed)
    }

    /// Re-evaluates the queues of the multi-lock requests that a new freeze blocks, because the
    /// waiters behind them may now skip them. Single-lock waiters need no such pass: they are not
    /// ahead of any waiter that the freeze lets through.
    pub(crate) fn skip_blocked_requests(&mut self, covered: &str, ctx: &mut ApplyContext) {
        let mut left = CLAIMS_PASSED_AT_ONCE_MAX;
        let mut locks: BTreeMap<LockName, SlotId> = BTreeMap::new();
        for first in &self.table.joint {
            let all = self.table.group(*first).map_or(&[][..], Vec::as_slice);
            if all.len() > left {
                // Too much work for one command. Let `Advance` rescan all locks with waiters.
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
            self.grant_waiters_at(lock, &name, ctx);
        }
    }
}
