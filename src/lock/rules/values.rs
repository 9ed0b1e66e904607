//! Lock values: a small string that the holder writes and every client can read.
//!
//! The value outlives the grant, so that the next holder can find the previous holder's checkpoint.
//! It is stored with the fencing token of the grant that wrote it. The next holder may overwrite or
//! delete it, and an operator may delete it while the lock has no holder.

use alloc::boxed::Box;

use crate::machine::{ApplyContext, Machine};
use crate::state::quota_usage::QuotaItem;
use crate::state::row_key::RowKey;
use crate::types::event::EventKind;
use crate::types::ids::{LeaseId, LockName, Value};
use crate::types::limits::count;
use crate::types::outcome::{CommandResult, Outcome, Rejection, ValueInfo};

impl Machine {
    pub(crate) fn set_value(
        &mut self,
        name: &LockName,
        lease_id: LeaseId,
        value: Option<&Value>,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let lease = self.table.leases.get(&lease_id).ok_or_else(|| self.lease_gone(lease_id))?;
        let token = lease.token().ok_or(Rejection::LeaseWaiting)?;
        if lease.name != *name {
            return Err(Rejection::LeaseOfOtherLock);
        }
        let Some(value) = value else {
            self.clear_value(name, ctx);
            return Ok(Outcome::ValueSet(None));
        };
        let carried = self.table.locks.get(name).is_some_and(|lock| lock.extras().value.is_some());
        if !carried && self.value_count >= self.limits.values_max {
            return Err(Rejection::ValuesFull { limit: count(self.limits.values_max) });
        }
        let owner = lease.owner.clone();
        let kind = EventKind::ValueChanged { name: name.clone(), token: Some(token) };
        let revision = self.emit(kind, ctx);
        let info = Box::new(ValueInfo {
            value: value.clone(),
            token,
            owner,
            written_wall_ms: ctx.wall_ms,
            revision,
        });
        if let Some(lock) = self.table.locks.get_mut(name) {
            lock.update_extras(|extras| extras.value = Some(info.clone()));
        }
        if carried {
            self.dirty.changed(RowKey::Value(name.clone()));
        } else {
            self.value_count = self.value_count.saturating_add(1);
            self.dirty.created(RowKey::Value(name.clone()));
        }
        self.touch_lock(name, revision);
        Ok(Outcome::ValueSet(Some(info)))
    }

    /// Deletes the value on behalf of an operator. Rejected while the lock is held, because the
    /// holder may depend on the value.
    pub(crate) fn delete_value(
        &mut self,
        name: &LockName,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let slot_id = self.table.locks.find(name);
        let Some((slot_id, lock)) = slot_id.and_then(|it| Some((it, self.table.locks.at(it)?)))
        else {
            return Ok(Outcome::ValueDeleted { existed: false });
        };
        if !lock.holders.is_empty() {
            return Err(Rejection::LockHeld(Box::new(self.contention(name, lock))));
        }
        let existed = self.clear_value(name, ctx);
        self.remove_if_idle(slot_id, name);
        Ok(Outcome::ValueDeleted { existed })
    }

    fn clear_value(&mut self, name: &LockName, ctx: &mut ApplyContext) -> bool {
        let lock = self.table.locks.get_mut(name);
        let taken = lock.and_then(|lock| lock.update_extras(|extras| extras.value.take()));
        if taken.is_none() {
            return false;
        }
        self.value_count = self.value_count.saturating_sub(1);
        self.dirty.deleted(RowKey::Value(name.clone()));
        self.discharge(&QuotaItem::Value(name.clone()));
        let kind = EventKind::ValueChanged { name: name.clone(), token: None };
        let revision = self.emit(kind, ctx);
        self.touch_lock(name, revision);
        true
    }
}
