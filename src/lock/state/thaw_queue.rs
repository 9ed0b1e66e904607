//! The queue of prefixes whose freeze has ended and whose waiters still have to be granted.
//! `rules::freezes` processes it.

use alloc::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::types::ids::LockName;
use crate::types::time::LeaseTime;

/// The progress of granting waiters under a prefix after its freeze has ended. Persisted as a row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingThaw {
    pub(crate) since: LeaseTime,
    /// The last lock processed.
    pub(crate) after: Option<LockName>,
}

/// The pending thaws, by prefix and by age. A client may lift thousands of freezes at once.
#[derive(Debug, Clone, Default)]
pub(crate) struct ThawQueue {
    pub(crate) by_prefix: BTreeMap<LockName, PendingThaw>,
    /// The prefixes of `by_prefix`, oldest first.
    order: BTreeSet<(LeaseTime, LockName)>,
}

impl ThawQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_prefix.is_empty()
    }

    /// Returns the time at which the oldest thaw was queued.
    pub(crate) fn since(&self) -> Option<LeaseTime> {
        self.order.first().map(|(since, _)| *since)
    }

    pub(crate) fn first(&self) -> Option<(LockName, PendingThaw)> {
        let (_, covered) = self.order.first()?;
        Some((covered.clone(), self.by_prefix.get(covered)?.clone()))
    }

    /// Inserts or replaces a thaw. Returns whether the prefix is new.
    pub(crate) fn insert(&mut self, covered: LockName, thaw: PendingThaw) -> bool {
        let is_new = !self.remove(&covered);
        self.order.insert((thaw.since, covered.clone()));
        self.by_prefix.insert(covered, thaw);
        is_new
    }

    pub(crate) fn remove(&mut self, covered: &LockName) -> bool {
        let Some(thaw) = self.by_prefix.remove(covered) else { return false };
        self.order.remove(&(thaw.since, covered.clone()))
    }
}
