//! Detects that an acquire conflicts with a guard of the same process.
//!
//! Locks are not reentrant, so nested code that takes the same lock waits for itself. The cluster
//! reports only that the lock is held; this registry lets the error say that the caller holds it.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::error::{ClientError, HELD_BY_CALLER};
use crate::wire::{Holder, Lease};

/// A grant. The owner distinguishes equal fencing tokens of different clusters.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Grant {
    token: u64,
    lock: String,
    owner: String,
}

/// The number of guards of each grant. Guards of a named holder share one grant.
static GRANTS: Mutex<BTreeMap<Grant, usize>> = Mutex::new(BTreeMap::new());

fn grants() -> MutexGuard<'static, BTreeMap<Grant, usize>> {
    GRANTS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Registers leases as held by this process until it is dropped.
pub(crate) struct HeldGuard(Vec<Grant>);

impl HeldGuard {
    pub(crate) fn new(leases: &[Lease]) -> Self {
        let grant =
            |it: &Lease| Grant { token: it.token, lock: it.lock.clone(), owner: it.owner.clone() };
        let own: Vec<Grant> = leases.iter().map(grant).collect();
        let mut all = grants();
        for grant in &own {
            *all.entry(grant.clone()).or_default() += 1;
        }
        Self(own)
    }
}

impl Drop for HeldGuard {
    fn drop(&mut self) {
        let mut all = grants();
        for grant in self.0.drain(..) {
            if let Some(count @ 2..) = all.remove(&grant) {
                all.insert(grant, count - 1);
            }
        }
    }
}

/// Extends the message of a rejected acquire if this process is among the lock's holders.
pub(crate) fn explain_self_conflict(mut error: ClientError) -> ClientError {
    if let ClientError::Refused(problem) = &mut error
        && ["lock-held", "wait-timeout"].contains(&problem.kind.as_str())
        && let Some(lock) = &problem.lock
    {
        let is_own = |it: &Holder| {
            let grant = Grant { token: it.token, lock: lock.clone(), owner: it.owner.clone() };
            grants().contains_key(&grant)
        };
        let explained = problem.why.iter().flat_map(|why| &why.holders);
        if problem.holders.iter().flatten().chain(explained).any(is_own) {
            problem.detail.push_str(HELD_BY_CALLER);
        }
    }
    error
}
