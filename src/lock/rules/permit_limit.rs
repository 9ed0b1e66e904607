//! Changing the permit limit of a lock (since level 6).
//!
//! A request that specifies a different limit and is willing to wait sets that limit for the whole
//! lock. It joins the queue, and waiters are then granted under the new limit. Holders are never
//! revoked, so after a decrease no waiter is granted until enough permits are released. A waiter
//! that needs more permits than the new limit is granted once the lock has no holders.

use crate::collections::slab::SlotId;
use crate::machine::Machine;
use crate::state::row_key::RowKey;
use crate::types::command::{Claim, Mode};
use crate::types::ids::LockName;

impl Machine {
    /// Adopts the permit limit of a new claim. Returns whether the limit changed, in which case the
    /// caller must call `grant_waiters`.
    pub(crate) fn set_limit(&mut self, lock: SlotId, claim: &Claim) -> bool {
        let Mode::Permits(permits) = claim.mode else { return false };
        let Some(lock) = self.table.locks.at_mut(lock) else { return false };
        if lock.other_limit(claim.mode).is_none() {
            return false;
        }
        lock.update_extras(|extras| extras.new_limit = Some(permits.limit()));
        self.dirty.changed(RowKey::PermitLimit(claim.name.clone()));
        true
    }

    /// Removes a changed limit once the lock has no more claims with permits.
    pub(crate) fn clear_permit_limit(&mut self, lock: SlotId, name: &LockName) {
        if let Some(lock) = self.table.locks.at_mut(lock)
            && lock.extras().new_limit.is_some()
            && lock.extras().pool.is_none()
        {
            lock.update_extras(|extras| extras.new_limit = None);
            self.dirty.deleted(RowKey::PermitLimit(name.clone()));
        }
    }
}
