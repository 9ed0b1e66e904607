//! Reports of failed work, and the release of the locks that were kept after it.

use oarlock_core::command::Failure;
use serde::{Deserialize, Serialize};

use super::Problem;

/// A report that the work under some leases has failed. It releases or keeps the locks.
///
/// Body of `POST /v1/failures`. Requires feature level 8.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct FailureRequest {
    /// The leases of the work; 1 to 64.
    pub lease_ids: Vec<String>,
    /// How the work ended.
    pub result: WorkResult,
    /// Describes the failure to people, for example "the command failed with exit code 3".
    pub reason: String,
    /// Keeps the locks held until they are released. A kept lease has the same ID and fencing token
    /// as before, but no TTL and no maximum hold time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep: bool,
}

impl FailureRequest {
    /// Creates a report that releases the locks.
    pub fn new(lease_ids: Vec<String>, result: WorkResult, reason: impl Into<String>) -> Self {
        Self { lease_ids, result, reason: reason.into(), keep: false }
    }
}

/// How the work under a lock has ended, if it did not succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum WorkResult {
    /// The work ended by itself, so nothing of it is still running.
    Failed,
    /// The work was interrupted, and a part of it may still be running. The lock-delay applies.
    Stopped,
}

impl WorkResult {
    /// The name in JSON: `failed` or `stopped`.
    pub fn as_str(self) -> &'static str {
        Failure::from(self).as_str()
    }
}

impl From<WorkResult> for Failure {
    fn from(result: WorkResult) -> Self {
        match result {
            WorkResult::Failed => Self::Failed,
            WorkResult::Stopped => Self::Stopped,
        }
    }
}

/// Response of `POST /v1/failures`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct FailureResponse {
    /// One entry for each lease of the request, in the same order.
    pub leases: Vec<FailedLease>,
}

impl FailureResponse {
    /// Creates a response from its entries.
    pub fn new(leases: Vec<FailedLease>) -> Self {
        Self { leases }
    }
}

/// The effect of a failure report on one lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct FailedLease {
    /// The state of the lease after the report.
    pub status: FailedLeaseStatus,
    /// The name of the lock, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock: Option<String>,
    /// The fencing token of the grant, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<u64>,
    /// For `lost`: the error that a release of the lease would have returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<Problem>,
}

impl FailedLease {
    /// Creates an entry without a problem.
    pub fn new(status: FailedLeaseStatus, lock: Option<String>, token: Option<u64>) -> Self {
        Self { status, lock, token, problem: None }
    }

    /// Creates the entry of a lost lease, with the lock and the token of its problem.
    pub fn lost(problem: Problem) -> Self {
        let (lock, token) = (problem.lock.clone(), problem.token);
        Self { status: FailedLeaseStatus::Lost, lock, token, problem: Some(problem) }
    }
}

/// The state of a lease after a failure report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum FailedLeaseStatus {
    /// The lease is released.
    Released,
    /// The lease holds its lock until it is released.
    Kept,
    /// The report did not change the lease, usually because it had already ended. See `problem`.
    Lost,
}

/// Response of `DELETE /v1/kept/{name}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct KeptReleased {
    /// The kept leases that ended; empty if the caller's identity had none on this lock.
    pub released: Vec<KeptLock>,
}

impl KeptReleased {
    /// Creates a response from its entries.
    pub fn new(released: Vec<KeptLock>) -> Self {
        Self { released }
    }
}

/// A lock that was kept after a failure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct KeptLock {
    /// The name of the lock.
    pub lock: String,
    /// The fencing token of the grant.
    pub token: u64,
}

impl KeptLock {
    /// Creates an entry from a lock and the token of its grant.
    pub fn new(lock: String, token: u64) -> Self {
        Self { lock, token }
    }
}
