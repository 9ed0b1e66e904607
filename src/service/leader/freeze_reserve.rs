//! Keeps ordinary clients out of the freeze capacity that [`limits`] reserves for operators and
//! schedules.

use oarlock_core::command::{Command, Operation};
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::query::utilization::LimitUsage;

use super::LeaderService;
use crate::access::required_permissions::scope_of;
use crate::auth::route_actions;
use crate::replicator::Replicator;
use crate::usage::limits;

impl<R: Replicator> LeaderService<R> {
    /// Returns a rejection if the command would create a freeze beyond the caller's limit.
    pub(super) fn check_freeze_reserve(
        &self,
        id: Option<&str>,
        command: &Command,
    ) -> Option<Outcome> {
        let LimitUsage { limit, is_full, .. } = self.limit_of_new_freeze(id, command)?;
        is_full.then_some(Outcome::Rejected(Rejection::FreezesFull { limit }))
    }

    /// If the command would create a freeze, returns the cluster-wide limit for its caller.
    pub(super) fn limit_of_new_freeze(
        &self,
        id: Option<&str>,
        command: &Command,
    ) -> Option<LimitUsage> {
        let Operation::Acquire(acquire) = &command.operation else { return None };
        if !acquire.is_freeze() {
            return None;
        }
        let mut claims = acquire.claims().iter();
        let freeze = claims.find(|claim| claim.name.frozen().is_some())?;
        // Neither a retry nor a named holder's edit of its own freeze creates a new one.
        let is_retry = self.replicator.with_machine(|machine| machine.knows(acquire));
        let holder =
            self.replicator.with_machine(|machine| machine.named_holder(&acquire.holder()?.id));
        let mut held = holder.iter().flat_map(|holder| &holder.leases);
        if is_retry || held.any(|lease| lease.grant.name == freeze.name) {
            return None;
        }
        let force =
            self.access.check_permission_by_id(id, route_actions::FORCE, scope_of(&freeze.name));
        Some(limits::freezes(self.replicator.as_ref(), force.is_ok()))
    }
}
