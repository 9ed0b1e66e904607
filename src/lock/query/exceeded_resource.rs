//! Tells which quota has rejected a command.
//!
//! [`Rejection::OverQuota`](crate::outcome::Rejection::OverQuota) carries only the limit, and its
//! bytes are frozen. The limit does not identify the quota, because two quotas can be equal.

use crate::machine::Machine;
use crate::types::command::{Account, Operation};

/// A resource whose quota the state machine enforces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuotaResource {
    /// Open sessions and named holders.
    Sessions,
    /// Leases, held or waiting, and closed locks.
    Locks,
    /// Values, and the ticks of scheduled jobs.
    Values,
}

impl Machine {
    /// Returns the resource of the quota `limit` that an operation exceeds, or has just exceeded.
    pub fn exceeded_resource(
        &self,
        operation: &Operation,
        account: &Account,
        limit: u64,
    ) -> QuotaResource {
        // Only an acquire can exceed more than one quota.
        let acquire = match operation {
            Operation::Acquire(acquire) => acquire,
            // A hand-over adds no lease, but may create a named holder, which counts as a session.
            Operation::OpenSession(_) | Operation::HandOver(_) => return QuotaResource::Sessions,
            Operation::SetValue { .. } => return QuotaResource::Values,
            _ => return QuotaResource::Locks,
        };

        // The quotas are checked in the order sessions, locks, values, and may have equal limits.
        // The quota of values derives from that of locks, so `leases_max: None` disables both.
        let sessions_only = Account { leases_max: None, ..*account };
        if self.exceeded_quota(operation, &sessions_only) == Some(limit) {
            return QuotaResource::Sessions;
        }
        if account.leases_max.map(u64::from) == Some(limit) {
            return QuotaResource::Locks;
        }

        // A scheduled job stores a record of its run, which counts as a value. Any other request
        // must have exceeded the quota of sessions, whose usage has dropped between the rejection
        // and this call.
        if acquire.job_start().is_some() { QuotaResource::Values } else { QuotaResource::Sessions }
    }
}
