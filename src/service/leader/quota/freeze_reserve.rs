//! Keeps ordinary clients out of the freeze capacity that [`limits`] reserves for operators and
//! schedules.

use oarlock_core::command::{Command, Operation};
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::query::utilization::LimitUsage;

use crate::access::required_permissions::scope_of;
use crate::access::usage::limits;
use crate::identity::auth::route_actions;
use crate::leader::LeaderService;

impl LeaderService {
    /// Returns a rejection if the command would create a freeze beyond the caller's limit.
    pub(crate) fn check_freeze_reserve(
        &self,
        credential_id: Option<&str>,
        command: &Command,
    ) -> Option<Outcome> {
        match self.limit_of_new_freeze(credential_id, command) {
            Some(LimitUsage { limit, is_full: true, .. }) => {
                Some(Outcome::Rejected(Rejection::FreezesFull { limit }))
            }
            Some(_) | None => None,
        }
    }

    /// If the command would create a freeze, returns the cluster-wide limit for its caller.
    pub(crate) fn limit_of_new_freeze(
        &self,
        credential_id: Option<&str>,
        command: &Command,
    ) -> Option<LimitUsage> {
        // A freeze is stored as a lock with a special name, so only an acquire can create one.
        let Operation::Acquire(acquire) = &command.operation else { return None };
        if !acquire.is_freeze() {
            return None;
        }
        let freeze = acquire.claims().iter().find(|claim| claim.name.frozen().is_some())?;

        // Neither a retry nor a named holder's edit of its own freeze creates a new one.
        if self.replicator.with_machine(|machine| machine.knows(acquire)) {
            return None;
        }
        if let Some(holder) = acquire.holder()
            && let Some(view) =
                self.replicator.with_machine(|machine| machine.named_holder(&holder.id))
            && view.leases.iter().any(|lease| lease.grant.name == freeze.name)
        {
            return None;
        }

        // Operators must always be able to freeze, so the `force` permission has a higher limit.
        let scope = scope_of(&freeze.name);
        let has_force =
            self.access.check_permission_by_id(credential_id, route_actions::FORCE, scope).is_ok();
        Some(limits::freezes(self.replicator.as_ref(), has_force))
    }
}
