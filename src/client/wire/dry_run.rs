//! The result of a dry run, which evaluates an acquire without applying it.

use serde::{Deserialize, Serialize};

/// Whether an acquire would succeed now, and what blocks it.
///
/// Response of `POST /v1/locks/{name}?dry_run=true`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct DryRun {
    /// The name of the lock.
    pub lock: String,
    /// Whether the request would be granted immediately.
    pub would_get: bool,
    /// Everything that blocks the request.
    pub obstacles: Vec<Obstacle>,
}

impl DryRun {
    /// Creates the result for a lock from its obstacles.
    pub fn new(lock: String, obstacles: Vec<Obstacle>) -> Self {
        Self { lock, would_get: obstacles.is_empty(), obstacles }
    }
}

/// One condition that would block an acquire, such as a holder or a freeze, as listed in the result
/// of a dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Obstacle {
    /// `held`, `queue`, `lock-delay`, `frozen`, `superseded`, `forbidden` or `quota-exceeded`, or the type of the problem
    /// that the request would get.
    #[serde(rename = "type")]
    pub kind: String,
    /// Human-readable description.
    pub text: String,
}

impl Obstacle {
    /// One obstacle, with a sentence about it.
    pub fn new(kind: &str, text: String) -> Self {
        Self { kind: kind.to_owned(), text }
    }
}
