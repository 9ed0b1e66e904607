//! Lock values, which the holder writes and which outlive its grant.

use oarlock_core::event::EventKind;
use oarlock_core::ids::{LeaseId, LockName, Value};
use oarlock_core::outcome::{Outcome, Rejection, ValueInfo};

use super::{Charged, CommandResult, ReferenceModel};

impl ReferenceModel {
    pub(crate) fn value(&self, name: &LockName) -> Option<&ValueInfo> {
        Some(&self.lock(name).value.as_ref()?.item)
    }

    pub(super) fn value_count(&self) -> usize {
        self.locks.values().filter(|lock| lock.value.is_some()).count()
    }

    pub(super) fn set_value(
        &mut self,
        name: &LockName,
        lease_id: LeaseId,
        value: Option<&Value>,
    ) -> CommandResult {
        let lease = self.held_lease(lease_id)?.clone();
        if lease.name != *name {
            return Err(Rejection::LeaseOfOtherLock);
        }
        let Some(value) = value else {
            self.clear_value(name);
            return Ok(Outcome::ValueSet(None));
        };
        if self.value(name).is_none() && self.value_count() >= self.limits.values_max {
            return Err(Rejection::ValuesFull { limit: self.limits.values_max as u64 });
        }

        let token = lease.held().token;
        self.emit_for_lock(
            name,
            EventKind::ValueChanged { name: name.clone(), token: Some(token) },
        );
        let info = ValueInfo {
            value: value.clone(),
            token,
            owner: lease.owner,
            written_wall_ms: self.wall_ms,
            revision: self.revision,
        };

        // The account that wrote the first value keeps paying for it.
        let stored = &mut self.lock_mut(name).value;
        let account = stored.as_ref().and_then(|earlier| earlier.account);
        *stored = Some(Charged { item: info.clone(), account });
        Ok(Outcome::ValueSet(Some(Box::new(info))))
    }

    pub(super) fn delete_value(&mut self, name: &LockName) -> CommandResult {
        if !self.grants_of(name).is_empty() {
            return Err(Rejection::LockHeld(Box::new(self.contention(name))));
        }
        let existed = self.value(name).is_some();
        self.clear_value(name);
        self.remove_if_idle(name);
        Ok(Outcome::ValueDeleted { existed })
    }

    fn clear_value(&mut self, name: &LockName) {
        if self.value(name).is_some() {
            self.lock_mut(name).value = None;
            self.emit_for_lock(name, EventKind::ValueChanged { name: name.clone(), token: None });
        }
    }
}
