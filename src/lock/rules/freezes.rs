//! Freezes: block new grants on a lock or on all locks under a prefix. Current holders are not
//! affected, and waiters keep their positions.
//!
//! A freeze is implemented as a shared lease on a reserved name (see [`LockName::of_freeze`]), so
//! it has an owner, a token, an expiry, a history and an account like any other lease.
//! [`crate::state::freeze_index`] finds the freezes that cover a lock.
//!
//! Lifting a prefix freeze can unblock any number of locks. That work, a *thaw*, is queued and done
//! incrementally by `Advance` commands.

use alloc::vec::Vec;
use core::ops::Bound;

use crate::collections::slab::SlotId;
use crate::machine::{ApplyContext, Machine};
use crate::state::lock_table::Lock;
use crate::state::row_key::RowKey;
use crate::state::tables::Tables;
use crate::state::thaw_queue::PendingThaw;
use crate::types::acquire_options::{AcquireOptions, FreezeBypass};
use crate::types::command::Acquire;
use crate::types::feature_level::{
    LEVEL_OF_ACCOUNTS, LEVEL_OF_COUNTED_THAWS, LEVEL_OF_RESERVED_FREEZES,
};
use crate::types::ids::{LeaseId, LockName, Subject, covers};
use crate::types::limits::{FREEZES_MAX_AT_LEVEL_6, FREEZES_MAX_BELOW_LEVEL_6, count};
use crate::types::outcome::{Contention, Freeze, HOLDERS_SHOWN_MAX, Rejection};

/// The lower bound of all lock names. The reserved names of freezes sort before it.
pub(crate) const FIRST_NAME: &str = " ";

impl Tables {
    /// Whether a freeze blocks a request with these options from the lock.
    pub(crate) fn is_frozen(&self, name: &LockName, options: Option<&AcquireOptions>) -> bool {
        if self.locks.freezes == 0 || name.frozen().is_some() {
            return false;
        }
        let bypassed = match options.and_then(|options| options.bypass.as_deref()) {
            Some(FreezeBypass::All(_)) => return false,
            Some(FreezeBypass::Under(by)) => usize::from(self.is_covered_by(*by, name)),
            None => 0,
        };
        self.freeze_index.count(name) > bypassed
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
    /// Returns the freezes whose covered name starts with `prefix`, in name order.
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

    /// Whether the request is a duplicate, by request id or lease id.
    pub fn knows(&self, request: &Acquire) -> bool {
        let mut claims = request.claims().iter();
        self.by_request(request.request_id).is_some()
            || claims.any(|claim| self.is_known(Subject::Lease(claim.lease_id)))
    }

    /// Returns the number of active freezes.
    pub fn freeze_count(&self) -> u64 {
        count(self.table.freeze_index.len)
    }

    /// The freezes that cover a lock, the widest first, at most [`HOLDERS_SHOWN_MAX`].
    pub fn freezes_over(&self, name: &LockName) -> Vec<Freeze> {
        if name.frozen().is_some() {
            return Vec::new();
        }
        let freezes =
            self.table.freeze_index.over(name).filter_map(|(_, lease_id)| self.freeze(lease_id));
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

    /// Describes what blocks a lock: its holders or, if it has none, the owners of its freezes.
    pub(crate) fn obstacles(&self, name: &LockName, lock: Option<&Lock>) -> Contention {
        let mut found = self.contention(name, lock.unwrap_or(Lock::free()));
        if found.holders.is_empty() {
            found.holders = self.freezes_over(name).into_iter().map(|it| it.holder).collect();
            found.holder_count = count(found.holders.len());
        }
        found
    }

    /// Rejects a freeze beyond the limit of the cluster.
    pub(crate) fn check_freeze_capacity(&self) -> Result<(), Rejection> {
        let limit = self.limits.freezes_max.min(match self.level {
            LEVEL_OF_ACCOUNTS.. => usize::MAX,
            LEVEL_OF_RESERVED_FREEZES => FREEZES_MAX_AT_LEVEL_6,
            _ => FREEZES_MAX_BELOW_LEVEL_6,
        });
        if self.table.freeze_index.len >= limit {
            return Err(Rejection::FreezesFull { limit: count(limit) });
        }
        Ok(())
    }

    /// Unblocks the locks of a freeze that has ended. If it covered a single lock, returns that
    /// lock for the caller to grant. A prefix is queued for the next `Advance`.
    pub(crate) fn thaw(&mut self, covered: &str) -> Option<(SlotId, LockName)> {
        let covered = LockName::new(covered).ok()?;
        if !covered.as_str().ends_with('/') {
            return self.table.locks.find(&covered).map(|lock| (lock, covered));
        }
        let key = RowKey::Thaw(covered.clone());
        if self.thaws.insert(covered, PendingThaw { since: self.clock, after: None }) {
            self.dirty.created(key);
        } else {
            self.dirty.changed(key);
        }
        None
    }

    /// Continues the queued thaws: grants the waiters of the affected locks in name order, within
    /// the budget of one `Advance`.
    pub(crate) fn continue_thaws(&mut self, ctx: &mut ApplyContext) {
        let mut left = self.limits.thawed_per_advance_max.max(1);
        while left > 0 && !ctx.grant_budget.is_exhausted {
            let Some((covered, thaw)) = self.thaws.first() else { return };
            let locks = self.covered_after(&covered, thaw.after.as_ref(), left);
            let is_last = locks.len() < left;
            let mut after = thaw.after.clone();
            let mut is_complete = true;
            let before = left;
            for (lock, name) in locks {
                // Stop here, because deferring a lock costs as much as granting it.
                if ctx.grant_budget.is_exhausted {
                    is_complete = false;
                    break;
                }
                left = left.saturating_sub(1);
                if self.table.is_awaited(lock) {
                    self.grant_waiters_at(lock, &name, ctx);
                }
                after = Some(name);
            }
            if left == before && ctx.level >= LEVEL_OF_COUNTED_THAWS {
                left = left.saturating_sub(1);
            }
            let key = RowKey::Thaw(covered.clone());
            if is_complete && is_last {
                self.thaws.remove(&covered);
                self.dirty.deleted(key);
            } else {
                self.thaws.insert(covered, PendingThaw { after, ..thaw });
                self.dirty.changed(key);
            }
        }
    }

    /// Returns up to `at_most` locks under a prefix, in name order, starting after `after`.
    fn covered_after(
        &self,
        covered: &LockName,
        after: Option<&LockName>,
        at_most: usize,
    ) -> Vec<(SlotId, LockName)> {
        let first = if covered.as_str() == "/" { FIRST_NAME } else { covered.as_str() };
        let start = after.map_or(Bound::Included(first), |after| Bound::Excluded(after.as_str()));
        let locks = self.table.locks.range((start, Bound::Unbounded));
        let names =
            locks.map(|(name, _)| name).take_while(|name| covered.covers(name)).take(at_most);
        names.filter_map(|name| Some((self.table.locks.find(name)?, name.clone()))).collect()
    }

    /// Whether a queued thaw has yet to reach this lock.
    pub(crate) fn is_thawing(&self, name: &LockName) -> bool {
        self.thaws
            .kept
            .iter()
            .any(|(covered, thaw)| covered.covers(name) && thaw.after.as_ref() < Some(name))
    }
}
