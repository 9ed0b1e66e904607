//! Who waits for a lock, as its holder learns it, and what keeps a request out.

use serde::{Deserialize, Serialize};

use super::Waiter;

/// Further fields of the answer to a renewal while others wait for the lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Wanted {
    /// How many requests wait.
    pub waiting: u64,
    /// The first of them.
    pub wanted_by: Waiter,
    /// The newest build that waits, if any request has a build.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting_build: Option<u64>,
}

impl Wanted {
    /// The number of requests that wait, with the first of them and the newest build.
    pub fn new(waiting: u64, wanted_by: Waiter, waiting_build: Option<u64>) -> Self {
        Self { waiting, wanted_by, waiting_build }
    }

    /// Whether both name the same request and the same build.
    pub fn is_same(&self, other: &Self) -> bool {
        let who = |it: &Self| (it.wanted_by.owner.clone(), it.wanted_by.metadata.clone());
        who(self) == who(other) && self.waiting_build == other.waiting_build
    }
}

/// Answer of `POST /v1/locks/{name}?dry_run=true`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct DryRun {
    /// The name of the lock.
    pub lock: String,
    /// Whether the request would get the lock at once.
    pub would_get: bool,
    /// All that keeps it out.
    pub obstacles: Vec<Obstacle>,
}

/// One thing that keeps a request from its lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Obstacle {
    /// `held`, `queue`, `lock-delay`, `frozen`, `superseded`, `forbidden` or `quota-exceeded`, or the type of the problem
    /// that the request would get.
    #[serde(rename = "type")]
    pub kind: String,
    /// A sentence for people.
    pub text: String,
}

impl DryRun {
    /// What a request for this lock meets.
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
