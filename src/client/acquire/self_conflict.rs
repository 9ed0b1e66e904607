//! Detects that an acquire conflicts with a guard of the same process.
//!
//! Locks are not reentrant, so nested code that takes the same lock waits for itself. The cluster
//! reports only that the lock is held; this registry lets the error say that the caller holds it.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::error::ClientError;
use crate::wire::{Lease, Problem};

/// A grant. The owner distinguishes equal fencing tokens of different clusters.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Grant {
    token: u64,
    lock: String,
    owner: String,
}

impl Grant {
    fn of(lease: &Lease) -> Self {
        Self { token: lease.token, lock: lease.lock.clone(), owner: lease.owner.clone() }
    }
}

/// The number of guards of each grant. Guards of a named holder share one grant.
static GUARD_COUNTS: Mutex<BTreeMap<Grant, usize>> = Mutex::new(BTreeMap::new());

fn guard_counts() -> MutexGuard<'static, BTreeMap<Grant, usize>> {
    GUARD_COUNTS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Registers leases as held by this process until it is dropped.
pub(crate) struct HeldGuard(Vec<Grant>);

impl HeldGuard {
    pub(crate) fn new(leases: &[Lease]) -> Self {
        let grants: Vec<Grant> = leases.iter().map(Grant::of).collect();

        let mut counts = guard_counts();
        for grant in &grants {
            *counts.entry(grant.clone()).or_default() += 1;
        }
        Self(grants)
    }
}

impl Drop for HeldGuard {
    fn drop(&mut self) {
        let mut counts = guard_counts();
        for grant in self.0.drain(..) {
            // The grant stays registered while other guards share it.
            if let Some(count) = counts.remove(&grant)
                && count > 1
            {
                counts.insert(grant, count - 1);
            }
        }
    }
}

/// Extends the message of a rejected acquire if this process is among the lock's holders.
pub(crate) fn explain_self_conflict(mut error: ClientError) -> ClientError {
    if let ClientError::Refused(problem) = &mut error
        && matches!(problem.kind.as_str(), "lock-held" | "wait-timeout")
        && is_held_by_this_process(problem)
    {
        problem.is_held_by_caller = true;
        problem
            .detail
            .push_str("; this process holds the lock itself, and locks are not reentrant");
    }
    error
}

/// Whether a guard of this process has one of the grants that a rejection lists.
fn is_held_by_this_process(problem: &Problem) -> bool {
    let Some(lock) = &problem.lock else { return false };

    // A rejection may list the holders in either field.
    let explained_holders = problem.why.iter().flat_map(|why| &why.holders);
    for holder in problem.holders.iter().flatten().chain(explained_holders) {
        let grant = Grant { token: holder.token, lock: lock.clone(), owner: holder.owner.clone() };
        if guard_counts().contains_key(&grant) {
            return true;
        }
    }
    false
}
