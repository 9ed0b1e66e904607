//! The cluster-wide limit of each replicated resource, as it applies to one caller.
//!
//! Part of the capacity for freezes is reserved. A scheduled freeze must always be able to start,
//! and an operator, who has the `force` permission, must always be able to freeze:
//!
//! ```text
//!  0                          without `force`   with `force`        state machine's limit
//!  |-------------------------------|-----------------|--------------------------|
//!                                     for operators     one for each schedule
//! ```

use oarlock_core::limits::FREEZES_MAX;
use oarlock_core::machine::Machine;
use oarlock_core::query::account_usage::AccountUsage;
use oarlock_core::query::utilization::{LimitUsage, Utilization};

use crate::identity::accounts::Resource;
use crate::replicator::Replicator;

/// Maximum number of scheduled freezes in a cluster.
const SCHEDULES_MAX: usize = 500;
/// The number of active freezes that are reserved for callers with the `force` permission.
const FREEZES_RESERVED: usize = 100;
/// The number of scheduled freezes that are reserved for them.
const SCHEDULES_RESERVED: usize = 20;

/// Returns the number of active freezes, and the number up to which a caller may create more.
pub(crate) fn freezes(replicator: &dyn Replicator, has_force: bool) -> LimitUsage {
    // One freeze is reserved for each schedule, so that it can always start.
    let operator_limit = FREEZES_MAX - SCHEDULES_MAX;
    let limit = if has_force { operator_limit } else { operator_limit - FREEZES_RESERVED };

    let freeze_count = replicator.with_machine(Machine::freeze_count);
    LimitUsage::of(usize::try_from(freeze_count).unwrap_or(operator_limit), limit)
}

/// Returns the limit of scheduled freezes for a caller, given that `used` exist.
pub(crate) fn schedules(used: usize, has_force: bool) -> LimitUsage {
    let limit = if has_force { SCHEDULES_MAX } else { SCHEDULES_MAX - SCHEDULES_RESERVED };
    LimitUsage::of(used, limit)
}

/// Returns the limit of a resource that the state machine limits for all callers alike.
pub(crate) fn of_state(resource: Resource, state: &Utilization) -> Option<LimitUsage> {
    match resource {
        Resource::Locks => Some(state.leases),
        Resource::Sessions => Some(state.sessions),
        Resource::Values => Some(state.values),
        Resource::PayloadBytes => Some(state.payload_bytes),
        Resource::RequestIds => Some(state.request_ids),
        Resource::Builds => Some(state.builds),
        _ => None,
    }
}

/// Returns the amount of a resource that the state machine counts for each account.
pub(crate) fn amount_in(resource: Resource, usage: &AccountUsage) -> Option<u64> {
    match resource {
        Resource::Locks => Some(usage.locks),
        Resource::Sessions => Some(usage.sessions),
        Resource::Values => Some(usage.values),
        Resource::PayloadBytes => Some(usage.payload_bytes),
        Resource::Freezes => Some(usage.freezes),
        Resource::Builds => Some(usage.builds),
        _ => None,
    }
}
