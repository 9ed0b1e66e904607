//! The value that a lock may carry: written by its holder, readable by every client.
//!
//! The value outlives the grant, so that the next holder finds the checkpoint of the previous one.
//! It carries the token under which it was written, so that readers know which grant wrote it. The
//! next holder overwrites or deletes it. An operator may delete it while the lock has no holder.

use alloc::boxed::Box;

use crate::event::EventKind;
use crate::ids::{LeaseId, LockName, Value};
use crate::limits::count;
use crate::machine::{ApplyStep, Machine};
use crate::outcome::{Outcome, Rejection, Ruling, ValueInfo};
use crate::row_key::RowKey;
use crate::usage::Counted;

impl Machine {
    pub(crate) fn set_value(
        &mut self,
        name: &LockName,
        lease_id: LeaseId,
        value: Option<&Value>,
        step: &mut ApplyStep,
    ) -> Ruling {
        let lease = self.table.leases.get(&lease_id).ok_or_else(|| self.gone(lease_id))?;
        let token = lease.token().ok_or(Rejection::LeaseWaiting)?;
        if lease.name != *name {
            return Err(Rejection::LeaseOfOtherLock);
        }
        let Some(value) = value else {
            self.clear_value(name, step);
            return Ok(Outcome::ValueSet(None));
        };
        let carried = self.table.locks.get(name).is_some_and(|lock| lock.rare().value.is_some());
        if !carried && self.value_count >= self.limits.values_max {
            return Err(Rejection::ValuesFull { limit: count(self.limits.values_max) });
        }
        let owner = lease.owner.clone();
        let kind = EventKind::ValueChanged { name: name.clone(), token: Some(token) };
        let revision = self.emit(kind, step);
        let info = Box::new(ValueInfo {
            value: value.clone(),
            token,
            owner,
            written_wall_ms: step.wall_ms,
            revision,
        });
        if let Some(lock) = self.table.locks.get_mut(name) {
            lock.change_rare(|rare| rare.value = Some(info.clone()));
        }
        if carried {
            self.changes.changed(RowKey::Value(name.clone()));
        } else {
            self.value_count = self.value_count.saturating_add(1);
            self.changes.created(RowKey::Value(name.clone()));
        }
        self.touch_lock(name, revision);
        Ok(Outcome::ValueSet(Some(info)))
    }

    /// Deletes the value for an operator. Rejected while the lock is held, because the holder
    /// relies on it.
    pub(crate) fn delete_value(&mut self, name: &LockName, step: &mut ApplyStep) -> Ruling {
        let place = self.table.locks.find(name);
        let Some((place, lock)) = place.and_then(|it| Some((it, self.table.locks.at(it)?))) else {
            return Ok(Outcome::ValueDeleted { existed: false });
        };
        if !lock.holders.is_empty() {
            return Err(Rejection::LockHeld(Box::new(self.contention(name, lock))));
        }
        let existed = self.clear_value(name, step);
        self.forget_if_idle(place, name);
        Ok(Outcome::ValueDeleted { existed })
    }

    fn clear_value(&mut self, name: &LockName, step: &mut ApplyStep) -> bool {
        let lock = self.table.locks.get_mut(name);
        let taken = lock.and_then(|lock| lock.change_rare(|rare| rare.value.take()));
        if taken.is_none() {
            return false;
        }
        self.value_count = self.value_count.saturating_sub(1);
        self.changes.deleted(RowKey::Value(name.clone()));
        self.discharge(&Counted::Value(name.clone()));
        let kind = EventKind::ValueChanged { name: name.clone(), token: None };
        let revision = self.emit(kind, step);
        self.touch_lock(name, revision);
        true
    }
}
