//! Changing the permit limit of a lock (since level 6).
//!
//! A request that specifies a different limit and is willing to wait sets that limit for the whole
//! lock. It joins the queue, and waiters are then granted under the new limit. Holders are never
//! revoked, so after a decrease no waiter is granted until enough permits are released. A waiter
//! that needs more permits than the new limit is granted once the lock has no holders.

use crate::collections::slab::SlotId;
use crate::machine::Machine;
use crate::must_exist::MustExist;
use crate::types::command::{Claim, Mode};
use crate::types::ids::LockName;

impl Machine {
    /// Adopts the permit limit of a new claim. Returns whether the limit changed, in which case the
    /// caller must call `grant_waiters`.
    pub(crate) fn adopt_permit_limit(&mut self, lock_slot: SlotId, claim: &Claim) -> bool {
        let Mode::Permits(permits) = claim.mode else { return false };
        let Some(lock) = self.locks().at(lock_slot).must_exist() else { return false };
        if lock.other_limit(claim.mode).is_none() {
            return false;
        }

        self.store_permit_limit(lock_slot, &claim.name, permits.limit());
        true
    }

    /// Removes a changed limit once the lock has no more claims with permits.
    pub(crate) fn drop_unused_permit_limit(&mut self, lock_slot: SlotId, name: &LockName) {
        // An earlier step of the command may have removed the lock as idle.
        let Some(lock) = self.locks().at(lock_slot) else { return };
        if lock.extras().new_limit.is_some() && lock.extras().pool.is_none() {
            self.clear_permit_limit(lock_slot, name);
        }
    }
}
