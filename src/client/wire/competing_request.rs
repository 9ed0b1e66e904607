//! The competing request that a renewal reports to the holder of a lock.

use serde::{Deserialize, Serialize};

use super::Waiter;

/// Additional fields of a renewal response while other clients wait for the lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Wanted {
    /// The number of waiters.
    pub waiting: u64,
    /// The first waiter.
    pub wanted_by: Waiter,
    /// The latest build of the holder's pipeline that waits, if any request has a build.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting_build: Option<u64>,
}

impl Wanted {
    /// The number of requests that wait, with the first of them and the latest build.
    pub fn new(waiting: u64, wanted_by: Waiter, waiting_build: Option<u64>) -> Self {
        Self { waiting, wanted_by, waiting_build }
    }

    /// Whether both name the same request and the same build.
    pub fn is_same(&self, other: &Self) -> bool {
        // The other fields, such as the waiting time, change while a request waits.
        self.wanted_by.owner == other.wanted_by.owner
            && self.wanted_by.metadata == other.wanted_by.metadata
            && self.waiting_build == other.waiting_build
    }
}
