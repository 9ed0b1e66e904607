//! Errors: what went wrong, and whether the call happened.

use serde::{Deserialize, Serialize};

use super::{Freeze, Holder, Tick, Why};

/// Whether a refused call happened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Fate {
    /// Certainly not: it may be repeated.
    NotDone,
    /// Perhaps: repeat it with the same request id, or look.
    Unknown,
}

/// Every error: `application/problem+json` (RFC 9457). `type` is a stable code such as `lock-held`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Problem {
    /// A stable code such as `lock-held`, in JSON `type`.
    #[serde(rename = "type")]
    pub kind: String,
    /// A short text for people.
    pub title: String,
    /// The HTTP status.
    pub status: u16,
    /// A sentence that a person can act on.
    pub detail: String,
    /// Whether the call happened.
    pub outcome: Fate,
    /// The lock that it is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock: Option<String>,
    /// Who holds the lock; the first of them if there are many.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holders: Option<Vec<Holder>>,
    /// How many hold the lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder_count: Option<u64>,
    /// How many requests wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue_length: Option<u64>,
    /// How a lease or session ended: `released`, `expired`, `forced`, `session-closed`,
    /// `session-expired`, `wait-timeout`, `abandoned` or `handed-over`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub how: Option<String>,
    /// The fencing token that it is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<u64>,
    /// The limit that was exceeded, or the number of permits that others named.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
    /// Of `lock-held` and `wait-timeout`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<Box<Why>>,
    /// Of `revision-gone`: the oldest revision that may be asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest_revision: Option<u64>,
    /// Of a deadlock: who waits for whom, beginning and ending with the one who asks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cycle: Option<Vec<CycleStep>>,
}

impl Problem {
    /// A call that did not happen.
    pub fn new(kind: &str, title: &str, status: u16, detail: String) -> Self {
        Self {
            kind: kind.to_owned(),
            title: title.to_owned(),
            status,
            detail,
            outcome: Fate::NotDone,
            lock: None,
            holders: None,
            holder_count: None,
            queue_length: None,
            how: None,
            token: None,
            limit: None,
            why: None,
            oldest_revision: None,
            cycle: None,
        }
    }
}

/// Further fields of an error, in the same JSON object as its [`Problem`]. New fields go here, because programs
/// construct and match a `Problem` with all its fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ProblemExtensions {
    /// Of `frozen` and `wait-timeout`: the freezes that cover the lock, the widest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub freezes: Vec<Freeze>,
    /// Of `superseded`: the build that was granted the lock or waits for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newer_build: Option<u64>,
    /// Of `lock-held`: the lock is closed because its last holder released it within its shortest hold. The work is done.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_shortest_hold: bool,
    /// Of `tick-done` and `tick-failed`: the run of this tick. Of `lock-held`: the run of the
    /// previous tick, if it still holds the lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tick: Option<Box<Tick>>,
    /// Of `lock-held` for a take-over: how long the request would have to wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub take_over_in_ms: Option<u64>,
}

/// One session of a circle of waits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CycleStep {
    /// Who waits.
    pub owner: String,
    /// For which lock.
    pub waits_for: String,
    /// Who holds it, or waits for it first.
    pub held_by: String,
}
