//! The responses to the inspection of one lock, and to a listing of locks.

use serde::{Deserialize, Serialize};

use super::{Freeze, Lock, Locks};

/// Response of `GET /v1/locks/{name}`: a lock with its freezes and build numbers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct InspectedLock {
    /// The lock.
    #[serde(flatten)]
    pub lock: Lock,
    /// The freezes that cover it, the widest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub freezes: Vec<Freeze>,
    /// The latest build that was recently granted the lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest_build: Option<u64>,
    /// A newer build that is waiting. Older builds are already rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting_build: Option<u64>,
    /// Whether the lock is unavailable because its last holder released it within its minimum hold
    /// time, which means that the work is done.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_shortest_hold: bool,
    /// The remaining lock-delay after a holder was lost or force-released. Zero if only a minimum
    /// hold time still blocks the lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock_delay_ms: Option<u64>,
    /// One ID for each entry of `waiters`, in the same order. Pass it as `?waiter=` to a force
    /// release to remove that waiter. Absent below feature level 7.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiter_ids: Vec<String>,
}

impl InspectedLock {
    /// A lock with the freezes that cover it and its latest build.
    pub fn new(lock: Lock, freezes: Vec<Freeze>, newest_build: Option<u64>) -> Self {
        Self {
            lock,
            freezes,
            newest_build,
            waiting_build: None,
            in_shortest_hold: false,
            lock_delay_ms: None,
            waiter_ids: Vec::new(),
        }
    }
}

/// Response of `GET /v1/locks`: a page of locks, and which part of them the caller may see.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ListedLocks {
    /// The locks.
    #[serde(flatten)]
    pub page: Locks,
    /// The visible name prefixes; empty if the caller may see all requested locks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub only: Vec<String>,
}

impl ListedLocks {
    /// Creates a listing from a page and the visible name prefixes.
    pub fn new(page: Locks, only: Vec<String>) -> Self {
        Self { page, only }
    }
}
