//! Freezes: block new grants on a lock or on all locks under a prefix. Current holders are not
//! affected, and waiters keep their positions.
//!
//! A freeze is implemented as a shared lease on a reserved name (see [`LockName::of_freeze`]), so
//! it has an owner, a token, an expiry, a history and an account like any other lease.
//! [`crate::state::freeze_index`] finds the freezes that cover a lock.
//!
//! Lifting a prefix freeze can unblock any number of locks. That work, a *thaw*, is queued and done
//! incrementally by `Advance` commands.
//!
//! A thaw scans the locks under its prefix in name order. Maintaining a set of frozen locks with
//! waiters instead would slow down each of their releases.

use alloc::format;
use alloc::vec::Vec;
use core::ops::Bound;

use crate::collections::slab::SlotId;
use crate::machine::{ApplyContext, Machine};
use crate::must_exist::MustExist;
use crate::state::lock_table::Lock;
use crate::state::tables::Tables;
use crate::state::thaw_queue::PendingThaw;
use crate::types::acquire_options::{AcquireOptions, FreezeBypass};
use crate::types::command::Acquire;
use crate::types::ids::{LeaseId, LockName, Subject, covers};
use crate::types::limits::count;
use crate::types::outcome::{Contention, Freeze, HOLDERS_SHOWN_MAX, Rejection};

/// The lower bound of all lock names. The reserved names of freezes sort before it.
pub(crate) const FIRST_NAME: &str = " ";

impl Tables {
    /// Whether a freeze blocks a request with these options from the lock.
    pub(crate) fn is_frozen(&self, name: &LockName, options: Option<&AcquireOptions>) -> bool {
        // No freeze blocks the creation of another freeze.
        if self.locks.freezes == 0 || name.frozen().is_some() {
            return false;
        }

        let bypassed_count = match options.and_then(|options| options.bypass.as_deref()) {
            Some(FreezeBypass::All(_)) => return false,
            Some(FreezeBypass::Under(freeze_id)) => {
                usize::from(self.is_covered_by(*freeze_id, name))
            }
            None => 0,
        };
        self.freeze_index.count(name) > bypassed_count
    }

    /// Whether a lease is a freeze that covers the lock.
    pub(crate) fn is_covered_by(&self, freeze_id: LeaseId, name: &LockName) -> bool {
        // The id comes from a client, so it may be that of any lease, or of none.
        let Some(freeze) = self.leases.get(&freeze_id) else { return false };
        let Some(covered) = freeze.name.frozen() else { return false };

        let below = freeze.covers_below();
        freeze.held().is_some()
            && covers(covered, name.as_str(), below)
            && !freeze.except().iter().any(|exception| exception.covers(name, below))
    }
}

impl Machine {
    /// Returns the freezes whose covered name starts with `prefix`, in name order.
    pub fn freezes(&self, prefix: &str) -> Vec<Freeze> {
        let reserved_names = (Bound::Unbounded, Bound::Excluded(FIRST_NAME));
        let mut freezes = Vec::new();
        for (name, lock) in self.locks().range(reserved_names) {
            if name.frozen().is_some_and(|covered| covered.starts_with(prefix)) {
                let holders = self.table().holders(lock);
                freezes.extend(holders.filter_map(|(_, lease_id)| self.freeze(lease_id)));
            }
        }
        freezes
    }

    /// Whether the request is a duplicate, by request id or lease id.
    pub fn knows(&self, request: &Acquire) -> bool {
        let mut claims = request.claims().iter();
        self.by_request(request.request_id).is_some()
            || claims.any(|claim| self.is_known(Subject::Lease(claim.lease_id)))
    }

    /// Returns the number of active freezes.
    pub fn freeze_count(&self) -> u64 {
        count(self.table().freeze_index.len)
    }

    /// The freezes that cover a lock, the widest first, at most [`HOLDERS_SHOWN_MAX`].
    pub fn freezes_over(&self, name: &LockName) -> Vec<Freeze> {
        if name.frozen().is_some() {
            return Vec::new();
        }
        let freezes =
            self.table().freeze_index.over(name).filter_map(|(_, lease_id)| self.freeze(lease_id));
        freezes.take(HOLDERS_SHOWN_MAX).collect()
    }

    /// Describes an active freeze. Returns `None` if it covers no valid lock name, and thus
    /// nothing.
    fn freeze(&self, lease_id: LeaseId) -> Option<Freeze> {
        let lease = self.live_lease(lease_id)?;
        let covered = lease.name.frozen().must_exist()?;
        Some(Freeze {
            covers: LockName::new(covered).ok()?,
            holder: self.holder(lease_id).must_exist()?,
            except: lease.except().to_vec(),
        })
    }

    /// Describes what blocks a lock: its holders or, if it has none, the owners of its freezes.
    /// `shown_max` limits the list of holders, and does not affect their count.
    pub(crate) fn obstacles(
        &self,
        name: &LockName,
        lock: Option<&Lock>,
        shown_max: usize,
    ) -> Contention {
        let mut contention = self.contention_showing(name, lock.unwrap_or(Lock::free()), shown_max);
        if contention.holders.is_empty() && name.frozen().is_none() {
            let freeze_index = &self.table().freeze_index;
            let freezes = freeze_index.over(name).take(shown_max);
            contention.holders =
                freezes.filter_map(|(_, lease_id)| self.holder(lease_id)).collect();
            contention.holder_count = count(freeze_index.count(name).min(HOLDERS_SHOWN_MAX));
        }
        contention
    }

    /// Rejects a freeze beyond the limit of the cluster.
    pub(crate) fn check_freeze_capacity(&self) -> Result<(), Rejection> {
        let limit = self.rules().freezes_max(self.limits());
        if self.table().freeze_index.len >= limit {
            return Err(Rejection::FreezesFull { limit: count(limit) });
        }
        Ok(())
    }

    /// Unblocks the locks of a freeze that has ended. If it covered a lock name, returns that lock
    /// for the caller to grant. A prefix is queued for the next `Advance`.
    pub(crate) fn thaw(&mut self, covered: &str) -> Option<(SlotId, LockName)> {
        // A freeze of an invalid name has blocked nothing.
        let covered = LockName::new(covered).ok()?;

        if covered.as_str().ends_with('/') {
            // A thaw that is in progress starts over, because it has passed locks that were frozen.
            self.store_thaw(covered, PendingThaw { since: self.now(), after: None });
            return None;
        }

        // The freeze that has ended may have covered the locks below the name.
        let prefix = format!("{covered}/");
        let from_prefix = (Bound::Included(prefix.as_str()), Bound::Unbounded);
        let next_name = self.locks().range(from_prefix).next().map(|(name, _)| name.as_str());
        if self.rules().freezes_subtrees() && next_name.is_some_and(|it| it.starts_with(&prefix)) {
            self.thaw(&prefix);
        }

        // A lock that is not in the table has no waiters.
        let lock_slot = self.locks().find(&covered)?;
        Some((lock_slot, covered))
    }

    /// Lets `Advance` commands rescan the queues of all locks.
    pub(crate) fn thaw_all(&mut self) {
        self.thaw("/");
    }

    /// Continues the queued thaws: grants the waiters of the affected locks in name order, within
    /// the budget of one `Advance`.
    ///
    /// A thaw is the pending work after a freeze of a prefix has ended.
    pub(crate) fn continue_thaws(&mut self, ctx: &mut ApplyContext) {
        let mut locks_left = self.limits().thawed_per_advance_max.max(1);
        while locks_left > 0
            && !ctx.grant_budget.is_exhausted()
            && let Some((prefix, mut thaw)) = self.thaws().first()
        {
            let batch = self.covered_after(&prefix, thaw.after.as_ref(), locks_left);
            // More locks may follow a full batch.
            let mut is_complete = batch.len() < locks_left;

            // Clients can lift any number of freezes that cover no lock, and each one takes time.
            // Older feature levels do not count that.
            if batch.is_empty() && ctx.rules.counts_empty_thaws() {
                locks_left = locks_left.saturating_sub(1);
            }

            for (lock_slot, name) in batch {
                // Stop here, because deferring a lock costs as much as granting it.
                if ctx.grant_budget.is_exhausted() {
                    is_complete = false;
                    break;
                }
                locks_left = locks_left.saturating_sub(1);
                if self.table().is_awaited(lock_slot) {
                    self.grant_waiters_at(lock_slot, &name, ctx);
                }
                thaw.after = Some(name);
            }

            if is_complete {
                self.remove_thaw(prefix);
            } else {
                self.store_thaw(prefix, thaw);
            }
        }
    }

    /// Returns up to `at_most` locks under a prefix, in name order, starting after `after`.
    fn covered_after(
        &self,
        prefix: &LockName,
        after: Option<&LockName>,
        at_most: usize,
    ) -> Vec<(SlotId, LockName)> {
        let start = match after {
            Some(after) => Bound::Excluded(after.as_str()),
            // The prefix `/` covers all locks, including those whose names do not start with it.
            None if prefix.as_str() == "/" => Bound::Included(FIRST_NAME),
            None => Bound::Included(prefix.as_str()),
        };

        let names = self.locks().range((start, Bound::Unbounded)).map(|(name, _)| name);
        let batch = names.take_while(|name| prefix.covers(name, false)).take(at_most);
        batch
            .filter_map(|name| Some((self.locks().find(name).must_exist()?, name.clone())))
            .collect()
    }

    /// Whether a queued thaw has yet to reach this lock.
    pub(crate) fn is_thawing(&self, name: &LockName) -> bool {
        let mut thaws = self.thaws().by_prefix.iter();
        thaws.any(|(prefix, thaw)| prefix.covers(name, false) && thaw.after.as_ref() < Some(name))
    }
}
