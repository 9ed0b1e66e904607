//! The commands for work that has failed. Both need feature level 8, and are stored as they are.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::types::ids::{AccountId, LeaseId, LockName, Reason, RequestId};

/// The metadata key under which a lease and the history show its [`Failure`]. No rule reads it.
pub const RESULT_KEY: &str = "oarlock.result";

/// The metadata key that tells other clients that a lock is kept. No rule reads it.
pub const KEPT_KEY: &str = "oarlock.kept";

/// Reports that the work under some held leases has failed, and releases or keeps them. This is
/// idempotent without a request id, like a release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportFailure {
    /// The leases of the work, at most as many as one acquire can have.
    pub lease_ids: Vec<LeaseId>,
    /// How the work ended.
    pub failure: Failure,
    /// Describes the failure to people, for example "the command failed with exit code 3".
    pub reason: Reason,
    /// Keeps the locks held until a client releases them.
    pub keeps_locks: bool,
}

/// How failed work has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Failure {
    /// The work ended by itself, so nothing of it is still running.
    Failed,
    /// The work was interrupted, and a part of it may still be running. The lock-delay applies.
    Stopped,
}

impl Failure {
    /// Returns the value for [`RESULT_KEY`].
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Failed => "failed",
            Self::Stopped => "stopped",
        }
    }
}

/// A request to release the kept leases that an identity has on one lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseKept {
    /// The lock.
    pub name: LockName,
    /// The account to which the leases are charged; `None` for leases without one. Set by the node,
    /// never by the client.
    pub identity: Option<AccountId>,
    /// The idempotency key: a retry must not release the lock of a later failure (P7).
    pub request_id: RequestId,
}
