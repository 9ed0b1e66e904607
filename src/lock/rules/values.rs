//! Lock values: a small string that the holder writes and every client can read.
//!
//! The value outlives the grant, so that the next holder can find the previous holder's checkpoint.
//! It is stored with the fencing token of the grant that wrote it. The next holder may overwrite or
//! delete it, and an operator may delete it while the lock has no holder.

use alloc::boxed::Box;

use crate::collections::slab::SlotId;
use crate::machine::{ApplyContext, Machine};
use crate::must_exist::MustExist;
use crate::types::event::EventKind;
use crate::types::ids::{LeaseId, LockName, Value};
use crate::types::limits::count;
use crate::types::outcome::{CommandResult, Outcome, Rejection, ValueInfo};

impl Machine {
    /// Writes or deletes the value of a lock on behalf of its holder.
    pub(crate) fn set_value(
        &mut self,
        name: &LockName,
        lease_id: LeaseId,
        value: Option<&Value>,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let lease = self.find_lease(lease_id)?;
        let token = lease.token().ok_or(Rejection::LeaseWaiting)?;
        if lease.name != *name {
            return Err(Rejection::LeaseOfOtherLock);
        }
        let lock_slot = lease.lock;

        // `None` deletes the value, and succeeds even if the lock has none.
        let Some(value) = value else {
            self.clear_value(lock_slot, name, ctx);
            return Ok(Outcome::ValueSet(None));
        };

        // Replacing a value needs no capacity.
        let limit = self.limits().values_max;
        if self.value_count() >= limit && self.value(name).is_none() {
            return Err(Rejection::ValuesFull { limit: count(limit) });
        }

        // The value stores the revision of its event, so the event comes first.
        let owner = lease.owner.clone();
        let event = EventKind::ValueChanged { name: name.clone(), token: Some(token) };
        let revision = self.emit_for_lock(lock_slot, name, event, ctx);
        let info = Box::new(ValueInfo {
            value: value.clone(),
            token,
            owner,
            written_wall_ms: ctx.wall_ms,
            revision,
        });
        self.store_value(lock_slot, name, info.clone());
        Ok(Outcome::ValueSet(Some(info)))
    }

    /// Deletes the value on behalf of an operator. Rejected while the lock is held, because the
    /// holder may depend on the value.
    pub(crate) fn delete_value(
        &mut self,
        name: &LockName,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let Some(lock_slot) = self.locks().find(name) else {
            return Ok(Outcome::ValueDeleted { existed: false });
        };
        if let Some(lock) = self.locks().at(lock_slot).must_exist()
            && !lock.holders.is_empty()
        {
            return Err(Rejection::LockHeld(Box::new(self.contention(name, lock))));
        }

        let existed = self.clear_value(lock_slot, name, ctx);
        self.remove_if_idle(lock_slot, name);
        Ok(Outcome::ValueDeleted { existed })
    }

    /// Removes the value of a lock and notifies its watchers. Returns whether there was a value.
    fn clear_value(&mut self, lock_slot: SlotId, name: &LockName, ctx: &mut ApplyContext) -> bool {
        let existed = self.remove_value(lock_slot, name);
        if existed {
            let event = EventKind::ValueChanged { name: name.clone(), token: None };
            self.emit_for_lock(lock_slot, name, event, ctx);
        }
        existed
    }
}
