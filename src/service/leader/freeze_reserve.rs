//! Reserves part of the cluster's freeze capacity, so that ordinary clients cannot exhaust it.
//! Operators must always be able to freeze, and scheduled freezes must always be able to start.

use oarlock_core::command::Command;
use oarlock_core::limits::FREEZES_MAX;
use oarlock_core::machine::Machine;
use oarlock_core::outcome::{Outcome, Rejection};

use super::LeaderService;
use super::freeze_scheduler::PLANS_MAX;
use crate::access::required_permissions::scope_of;
use crate::auth::route_actions;
use crate::replicator::Replicator;

/// The cluster-wide freeze limit for a caller with the `force` permission.
const WITH_FORCE_MAX: usize = FREEZES_MAX - PLANS_MAX;
/// The cluster-wide freeze limit for any other caller.
const WITHOUT_FORCE_MAX: usize = 1_000;

impl<R: Replicator> LeaderService<R> {
    /// Returns a rejection if the command would create a freeze beyond the caller's limit.
    pub(super) fn check_freeze_reserve(
        &self,
        id: Option<&str>,
        command: &Command,
    ) -> Option<Outcome> {
        let (asked, holder) = match command {
            Command::AcquireWithOptions(asked) => (&**asked, None),
            Command::AcquireExtended(with) => (&with.asked, with.holder.as_ref()),
            _ => return None,
        };
        let mut claims = asked.request.claims.iter();
        let freeze = claims.find(|claim| claim.name.frozen().is_some())?;
        let force =
            self.access.check_permission_by_id(id, route_actions::FORCE, scope_of(&freeze.name));
        let limit = if force.is_ok() { WITH_FORCE_MAX } else { WITHOUT_FORCE_MAX };
        let count = self.replicator.with_machine(Machine::freeze_count);
        let limit = u64::try_from(limit).unwrap_or(u64::MAX);
        // A retry of an accepted request creates no new freeze.
        if self.replicator.with_machine(|machine| machine.knows(&asked.request)) {
            return None;
        }
        let is_edit = || {
            let view = self.replicator.with_machine(|machine| machine.named_holder(&holder?.id));
            view.is_some_and(|view| view.leases.iter().any(|it| it.grant.name == freeze.name))
        };
        (count >= limit && !is_edit())
            .then_some(Outcome::Rejected(Rejection::FreezesFull { limit }))
    }
}
