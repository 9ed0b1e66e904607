//! Freezes: while one covers a lock, no new client gets it. Holders go on, and waiters keep their places.
//!
//! A freeze is a shared lease on a name that no client can choose, so it has owner, token, expiry, history and account
//! like every other lease. [`crate::cover`] finds out whether a lock is covered.

use alloc::vec::Vec;
use core::ops::Bound;

use crate::command::AcquireMany;
use crate::ids::{LeaseId, LockName, Subject, covers};
use crate::level::{LEVEL_OF_COUNTED_THAWS, LEVEL_OF_KEPT_FREEZES};
use crate::limits::{FREEZES_MAX_BELOW_LEVEL_6, count};
use crate::locks::Lock;
use crate::machine::{ApplyStep, Machine};
use crate::outcome::{Contention, Freeze, HOLDERS_SHOWN_MAX, Rejection};
use crate::row_key::RowKey;
use crate::slab::Place;
use crate::table::Table;
use crate::terms::{Passes, Terms};
use crate::thaws::Thaw;

/// No name of a lock is before it, and all names of freezes are.
pub(crate) const FIRST_NAME: &str = " ";

impl Table {
    /// Whether a freeze keeps a request with these terms away from the lock.
    pub(crate) fn is_frozen(&self, name: &LockName, terms: Option<&Terms>) -> bool {
        if self.locks.freezes == 0 || name.frozen().is_some() {
            return false;
        }
        let passed = match terms.and_then(|terms| terms.passes.as_deref()) {
            Some(Passes::All(_)) => return false,
            Some(Passes::Under(by)) => usize::from(self.is_covered_by(*by, name)),
            None => 0,
        };
        self.cover.count(name) > passed
    }

    /// Whether a lease is a freeze that covers the lock.
    pub(crate) fn is_covered_by(&self, freeze: LeaseId, name: &LockName) -> bool {
        let freeze = self.leases.get(&freeze).filter(|lease| lease.token().is_some());
        freeze.is_some_and(|freeze| {
            freeze.name.frozen().is_some_and(|covered| covers(covered, name.as_str()))
                && !freeze.except().iter().any(|except| except.covers(name))
        })
    }
}

impl Machine {
    /// Freezes in the order of what they cover, from that of `prefix` on.
    pub fn freezes(&self, prefix: &str) -> Vec<Freeze> {
        let names = (Bound::Unbounded, Bound::Excluded(FIRST_NAME));
        let kept = self
            .table
            .locks
            .range(names)
            .filter(|(name, _)| name.frozen().is_some_and(|it| it.starts_with(prefix)));
        kept.flat_map(|(_, lock)| self.table.holders(lock))
            .filter_map(|(_, lease_id)| self.freeze(lease_id))
            .collect()
    }

    /// Whether a request repeats an earlier one that is remembered.
    pub fn knows(&self, request: &AcquireMany) -> bool {
        let mut claims = request.claims.iter();
        self.memory.by_request(request.request_id).is_some()
            || claims.any(|claim| self.is_known(Subject::Lease(claim.lease_id)))
    }

    /// How many freezes are in force.
    pub fn freeze_count(&self) -> u64 {
        count(self.table.cover.len)
    }

    /// The freezes that cover a lock, the widest first, at most [`HOLDERS_SHOWN_MAX`].
    pub fn freezes_over(&self, name: &LockName) -> Vec<Freeze> {
        if name.frozen().is_some() {
            return Vec::new();
        }
        let freezes = self.table.cover.over(name).filter_map(|(_, lease_id)| self.freeze(lease_id));
        freezes.take(HOLDERS_SHOWN_MAX).collect()
    }

    fn freeze(&self, lease_id: LeaseId) -> Option<Freeze> {
        let lease = self.table.leases.get(&lease_id)?;
        Some(Freeze {
            covers: LockName::new(lease.name.frozen()?).ok()?,
            holder: self.holder(lease_id)?,
            except: lease.except().to_vec(),
        })
    }

    /// The clients that keep others from a lock: its holders, or the owners of its freezes.
    pub(crate) fn obstacles(&self, name: &LockName, lock: Option<&Lock>) -> Contention {
        let mut found = self.contention(name, lock.unwrap_or(Lock::free()));
        if found.holders.is_empty() {
            found.holders = self.freezes_over(name).into_iter().map(|it| it.holder).collect();
            found.holder_count = count(found.holders.len());
        }
        found
    }

    /// Rejects a freeze beyond the limit of the cluster.
    pub(crate) fn freezes_have_room(&self) -> Result<(), Rejection> {
        let is_kept = self.level >= LEVEL_OF_KEPT_FREEZES;
        let limit_below = if is_kept { usize::MAX } else { FREEZES_MAX_BELOW_LEVEL_6 };
        let limit = self.limits.freezes_max.min(limit_below);
        if self.table.cover.len >= limit {
            return Err(Rejection::FreezesFull { limit: count(limit) });
        }
        Ok(())
    }

    /// Opens what a freeze covered that has ended. Returns the lock if it was only one; the caller settles it. Locks
    /// below a prefix are left to the next `Advance`.
    pub(crate) fn thaw(&mut self, covered: &str) -> Option<(Place, LockName)> {
        let covered = LockName::new(covered).ok()?;
        if !covered.as_str().ends_with('/') {
            return self.table.locks.find(&covered).map(|lock| (lock, covered));
        }
        let key = RowKey::Thaw(covered.clone());
        if self.thaws.insert(covered, Thaw { since: self.clock, after: None }) {
            self.changes.created(key);
        } else {
            self.changes.changed(key);
        }
        None
    }

    /// Lets in waiters of locks that a freeze has left, in the order of their names.
    pub(crate) fn go_on_thawing(&mut self, step: &mut ApplyStep) {
        let mut left = self.limits.thawed_per_advance_max.max(1);
        while left > 0 && !step.room.is_used_up {
            let Some((covered, thaw)) = self.thaws.first() else { return };
            let locks = self.covered_after(&covered, thaw.after.as_ref(), left);
            let is_last = locks.len() < left;
            let mut after = thaw.after.clone();
            let mut is_whole = true;
            let before = left;
            for (lock, name) in locks {
                // A lock that is put off would cost as much as one that is settled.
                if step.room.is_used_up {
                    is_whole = false;
                    break;
                }
                left = left.saturating_sub(1);
                if self.table.is_awaited(lock) {
                    self.settle_at(lock, &name, step);
                }
                after = Some(name);
            }
            if left == before && step.level >= LEVEL_OF_COUNTED_THAWS {
                left = left.saturating_sub(1);
            }
            let key = RowKey::Thaw(covered.clone());
            if is_whole && is_last {
                self.thaws.remove(&covered);
                self.changes.deleted(key);
            } else {
                self.thaws.insert(covered, Thaw { after, ..thaw });
                self.changes.changed(key);
            }
        }
    }

    /// Up to `at_most` locks that a prefix covers, in the order of their names.
    fn covered_after(
        &self,
        covered: &LockName,
        after: Option<&LockName>,
        at_most: usize,
    ) -> Vec<(Place, LockName)> {
        let first = if covered.as_str() == "/" { FIRST_NAME } else { covered.as_str() };
        let start = after.map_or(Bound::Included(first), |after| Bound::Excluded(after.as_str()));
        let locks = self.table.locks.range((start, Bound::Unbounded));
        let names =
            locks.map(|(name, _)| name).take_while(|name| covered.covers(name)).take(at_most);
        names.filter_map(|name| Some((self.table.locks.find(name)?, name.clone()))).collect()
    }

    /// Whether an `Advance` has yet to look at this lock, because a freeze of it has ended.
    pub(crate) fn is_thawing(&self, name: &LockName) -> bool {
        self.thaws
            .kept
            .iter()
            .any(|(covered, thaw)| covered.covers(name) && thaw.after.as_ref() < Some(name))
    }
}
