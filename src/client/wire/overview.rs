//! An overview of many locks, with those that need attention first.

use serde::{Deserialize, Serialize};

use super::{Lock, PastGrant, Staleness, Waiter};

/// Response of `GET /v1/overview`. The numbers count all locks with the prefix, regardless of
/// `find`, `skip` and `limit`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Overview {
    /// Locks that are held.
    pub held: u64,
    /// Locks with a queue.
    pub queues: u64,
    /// Waiters in all queues.
    pub waiting: u64,
    /// The request that has waited longest.
    pub longest: Option<LongestWait>,
    /// Number of locks on all pages: those that match `find`, or all.
    pub found: u64,
    /// By default, locks with a queue, longest wait first; then unavailable, held and free locks,
    /// each sorted by name. With `runs`, the free locks are sorted by their last runs: failed ones
    /// first, and then the latest.
    pub locks: Vec<OverviewLock>,
    /// The visible name prefixes; empty if the caller may see all requested locks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub only: Vec<String>,
    /// Estimated age of the node's state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staleness_ms: Option<Staleness>,
}

/// The request that has waited longest among the locks of an overview, and the lock that it waits
/// for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct LongestWait {
    /// The name of the lock.
    pub lock: String,
    /// The request.
    #[serde(flatten)]
    pub waiter: Waiter,
}

impl LongestWait {
    /// A request that waits for this lock.
    pub fn new(lock: String, waiter: Waiter) -> Self {
        Self { lock, waiter }
    }
}

/// One lock in the overview that `oarlock list` shows: its holders and waiters, and any delay until
/// it is available again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct OverviewLock {
    /// The lock, with its first ten holders and waiters.
    #[serde(flatten)]
    pub lock: Lock,
    /// Time until the lock is available again, if it is temporarily unavailable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reopens_in_ms: Option<u64>,
    /// The last run, if the request asked for runs and the history has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_run: Option<LastRun>,
}

impl OverviewLock {
    /// Creates an entry from a lock and the time until it is available again.
    pub fn new(lock: Lock, reopens_in_ms: Option<u64>) -> Self {
        Self { lock, reopens_in_ms, last_run: None }
    }
}

/// The last grant of a lock whose work is over. It has ended, or is still held after a failure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct LastRun {
    /// `released`, `failed`, `stopped`, `expired`, `forced` or `handed-over`. A release says only
    /// that the client has reported no failure.
    pub result: String,
    /// Whether the result means that the work has failed or was cut off.
    pub is_failure: bool,
    /// Wall-clock time of its end, or of its start if it is still held; RFC 3339.
    pub time: String,
    /// The grant.
    pub grant: PastGrant,
}

impl LastRun {
    /// Creates a run from all of its fields.
    pub fn new(result: &str, is_failure: bool, time: String, grant: PastGrant) -> Self {
        Self { result: result.to_owned(), is_failure, time, grant }
    }
}
