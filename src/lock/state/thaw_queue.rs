//! What is left to do after freezes of prefixes have ended, in order. `freezes` does it.

use alloc::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::types::ids::LockName;
use crate::types::time::LeaseTime;

/// The locks below a prefix that a freeze left, and which of them were looked at. Persisted as a
/// row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingThaw {
    pub(crate) since: LeaseTime,
    /// The last lock that was looked at.
    pub(crate) after: Option<LockName>,
}

/// What has to be looked at, by prefix. A client may end thousands of freezes at once.
#[derive(Debug, Clone, Default)]
pub(crate) struct ThawQueue {
    pub(crate) kept: BTreeMap<LockName, PendingThaw>,
    /// The prefixes of `kept`, the one that has waited for longest first.
    order: BTreeSet<(LeaseTime, LockName)>,
}

impl ThawQueue {
    pub(crate) fn new(kept: BTreeMap<LockName, PendingThaw>) -> Self {
        let order = kept.iter().map(|(covered, thaw)| (thaw.since, covered.clone())).collect();
        Self { kept, order }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.kept.is_empty()
    }

    /// Since when the first of them waits.
    pub(crate) fn since(&self) -> Option<LeaseTime> {
        self.order.first().map(|(since, _)| *since)
    }

    pub(crate) fn first(&self) -> Option<(LockName, PendingThaw)> {
        let (_, covered) = self.order.first()?;
        Some((covered.clone(), self.kept.get(covered)?.clone()))
    }

    /// Returns whether the prefix is new.
    pub(crate) fn insert(&mut self, covered: LockName, thaw: PendingThaw) -> bool {
        let is_new = !self.remove(&covered);
        self.order.insert((thaw.since, covered.clone()));
        self.kept.insert(covered, thaw);
        is_new
    }

    pub(crate) fn remove(&mut self, covered: &LockName) -> bool {
        let Some(thaw) = self.kept.remove(covered) else { return false };
        self.order.remove(&(thaw.since, covered.clone()))
    }
}
