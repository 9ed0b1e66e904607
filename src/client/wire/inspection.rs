//! The responses to the inspection of one lock, and to a listing of locks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Freeze, Lock, Locks, Staleness};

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
    /// The build that was granted the lock most recently, of any pipeline.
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
#[serde(from = "Listing", into = "Listing")]
#[non_exhaustive]
pub struct ListedLocks {
    /// The locks.
    pub page: Locks,
    /// The visible name prefixes; empty if the caller may see all requested locks.
    pub only: Vec<String>,
    /// The remaining lock-delay of each lock, by name. Zero if the lock is open, or if only a
    /// minimum hold time blocks it. A lock is missing if the node does not report its lock-delay,
    /// as older nodes do not. In JSON, this is `lock_delay_ms` of each lock.
    pub lock_delays_ms: BTreeMap<String, u64>,
}

impl ListedLocks {
    /// Creates a listing from a page and the visible name prefixes.
    pub fn new(page: Locks, only: Vec<String>) -> Self {
        Self { page, only, lock_delays_ms: BTreeMap::new() }
    }
}

// The JSON form of `ListedLocks`. It is a separate type because `Lock` cannot gain a field.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
struct Listing {
    /// The locks, sorted by name.
    locks: Vec<ListedLock>,
    /// Pass as `?cursor=` for the next page; `None` on the last.
    cursor: Option<String>,
    /// Estimated age of a stale response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    staleness_ms: Option<Staleness>,
    /// The visible name prefixes; empty if the caller may see all requested locks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    only: Vec<String>,
}

/// One lock in a listing.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
struct ListedLock {
    /// The lock.
    #[serde(flatten)]
    lock: Lock,
    /// The remaining lock-delay. Zero if the lock is open, or if only a minimum hold time blocks
    /// it. Older nodes omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lock_delay_ms: Option<u64>,
}

impl From<ListedLocks> for Listing {
    fn from(listed: ListedLocks) -> Self {
        let Locks { locks, cursor, staleness_ms } = listed.page;
        let with_delay = |lock: Lock| {
            let lock_delay_ms = listed.lock_delays_ms.get(&lock.lock).copied();
            ListedLock { lock, lock_delay_ms }
        };
        let locks = locks.into_iter().map(with_delay).collect();
        Self { locks, cursor, staleness_ms, only: listed.only }
    }
}

impl From<Listing> for ListedLocks {
    fn from(listing: Listing) -> Self {
        let mut locks = Vec::new();
        let mut lock_delays_ms = BTreeMap::new();
        for ListedLock { lock, lock_delay_ms } in listing.locks {
            if let Some(lock_delay_ms) = lock_delay_ms {
                lock_delays_ms.insert(lock.lock.clone(), lock_delay_ms);
            }
            locks.push(lock);
        }

        let page = Locks { locks, cursor: listing.cursor, staleness_ms: listing.staleness_ms };
        Self { page, only: listing.only, lock_delays_ms }
    }
}
