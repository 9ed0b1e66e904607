//! A new limit of permits, since level 6: a request that names another limit and may wait sets it for all.
//!
//! The request joins the queue, and the lock settles under the new limit. No holder ends, so a smaller limit lets no waiter in
//! until there is room. A waiter for more permits than the new limit has gets them once the lock has no holders.

use crate::command::{Claim, Mode};
use crate::ids::LockName;
use crate::machine::Machine;
use crate::row_key::RowKey;
use crate::slab::Place;

impl Machine {
    /// Makes the limit of a new claim that of its lock. Returns whether that changed it; the caller then settles the lock.
    pub(crate) fn set_limit(&mut self, lock: Place, claim: &Claim) -> bool {
        let Mode::Permits(permits) = claim.mode else { return false };
        let Some(lock) = self.table.locks.at_mut(lock) else { return false };
        if lock.other_limit(claim.mode).is_none() {
            return false;
        }
        lock.change_rare(|rare| rare.new_limit = Some(permits.limit()));
        self.changes.changed(RowKey::PermitLimit(claim.name.clone()));
        true
    }

    /// Forgets a changed limit once the lock has no claim with permits.
    pub(crate) fn forget_limit(&mut self, lock: Place, name: &LockName) {
        if let Some(lock) = self.table.locks.at_mut(lock)
            && lock.rare().new_limit.is_some()
            && lock.rare().pool.is_none()
        {
            lock.change_rare(|rare| rare.new_limit = None);
            self.changes.deleted(RowKey::PermitLimit(name.clone()));
        }
    }
}
