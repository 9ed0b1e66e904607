//! Competing requests as reported to a holder, and dry-run results.

use serde::{Deserialize, Serialize};

use super::Waiter;

/// Additional fields of a renewal response while other clients wait for the lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Wanted {
    /// The number of waiters.
    pub waiting: u64,
    /// The first waiter.
    pub wanted_by: Waiter,
    /// The latest build that waits, if any request has a build.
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
        let who = |it: &Self| (it.wanted_by.owner.clone(), it.wanted_by.metadata.clone());
        who(self) == who(other) && self.waiting_build == other.waiting_build
    }
}

/// Whether an acquire would succeed now, and what blocks it.
///
/// Response of `POST /v1/locks/{name}?dry_run=true`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct DryRun {
    /// The name of the lock.
    pub lock: String,
    /// Whether the request would be granted immediately.
    pub would_get: bool,
    /// Everything that blocks the request.
    pub obstacles: Vec<Obstacle>,
}

/// One condition that would block an acquire, such as a holder or a freeze, as listed in the result
/// of a dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Obstacle {
    /// `held`, `queue`, `lock-delay`, `frozen`, `superseded`, `forbidden` or `quota-exceeded`, or the type of the problem
    /// that the request would get.
    #[serde(rename = "type")]
    pub kind: String,
    /// Human-readable description.
    pub text: String,
}

impl DryRun {
    /// Creates the result for a lock from its obstacles.
    pub fn new(lock: String, obstacles: Vec<Obstacle>) -> Self {
        Self { lock, would_get: obstacles.is_empty(), obstacles }
    }
}

impl Obstacle {
    /// One obstacle, with a sentence about it.
    pub fn new(kind: &str, text: String) -> Self {
        Self { kind: kind.to_owned(), text }
    }
}
