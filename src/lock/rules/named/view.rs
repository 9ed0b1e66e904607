//! Builds the view of a named holder that its own clients receive.

use alloc::vec::Vec;

use crate::machine::Machine;
use crate::state::lease::LeaseState;
use crate::state::named_holder_table::LeaseStatus;
use crate::types::command::named::{HolderId, HolderRole};
use crate::types::ids::{LeaseId, LockName};
use crate::types::outcome::named::{HolderLease, HolderView, HolderWait};
use crate::types::time::{HolderTtl, LeaseTime};

impl Machine {
    /// The kept lease with which a holder waits for a lock.
    pub fn kept_waiter(&self, id: &HolderId, name: &LockName) -> Option<LeaseId> {
        let role = |lease_id: &LeaseId| self.table.leases.get(lease_id)?.role();
        let mut waiters = self.table.named.get(id)?.at(name, LeaseStatus::Waits);
        waiters.find(|lease_id| role(lease_id).is_some_and(HolderRole::is_kept))
    }

    /// Returns when the wait of a lease times out; `None` unless it is waiting.
    pub fn waits_until(&self, lease_id: LeaseId) -> Option<LeaseTime> {
        let LeaseState::Waiting(waiting) = &self.table.leases.get(&lease_id)?.state else {
            return None;
        };
        Some(waiting.wait_until)
    }

    /// The holder with this identity and name, if it exists.
    pub fn named_holder(&self, id: &HolderId) -> Option<HolderView> {
        let holder = self.table.named.get(id)?;
        let mut view = HolderView {
            name: id.name.clone(),
            ttl_ms: holder.row.ttl.map(HolderTtl::ms),
            deadline: holder.lives_until(self.clock),
            leases: Vec::new(),
            waiting: Vec::new(),
        };
        for lease_id in holder.all() {
            let Some(lease) = self.table.leases.get(&lease_id) else { continue };
            if let Some((grant, role)) = self.grant(lease_id).zip(lease.role()) {
                view.leases.push(HolderLease { grant: *grant, role });
            } else {
                let position = self.position_of(lease);
                view.waiting.push(HolderWait { name: lease.name.clone(), position });
            }
        }
        Some(view)
    }
}
