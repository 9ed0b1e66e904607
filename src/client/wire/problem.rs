//! Error responses.

use serde::{Deserialize, Serialize};

use super::{Freeze, Holder, Tick, Why};

/// The `outcome` of an API error response: whether the failed request may have been applied.
/// Clients use it to decide whether a retry is safe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Fate {
    /// The request was not applied, and may be retried.
    NotDone,
    /// The request may have been applied. Retry with the same request ID, or read the state.
    Unknown,
}

/// Every error: `application/problem+json` (RFC 9457). `type` is a stable code such as `lock-held`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Problem {
    /// A stable code such as `lock-held`, in JSON `type`.
    #[serde(rename = "type")]
    pub kind: String,
    /// A short human-readable summary.
    pub title: String,
    /// The HTTP status.
    pub status: u16,
    /// A human-readable, actionable explanation.
    pub detail: String,
    /// Whether the request was applied.
    pub outcome: Fate,
    /// The affected lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock: Option<String>,
    /// The holders; truncated if there are many.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holders: Option<Vec<Holder>>,
    /// The number of holders.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder_count: Option<u64>,
    /// The number of waiters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue_length: Option<u64>,
    /// The cause of the end of a lease or session: `released`, `expired`, `forced`, `session-closed`,
    /// `session-expired`, `wait-timeout`, `abandoned` or `handed-over`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub how: Option<String>,
    /// The affected fencing token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<u64>,
    /// The limit that was exceeded, or the permit limit that other clients specified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
    /// For `lock-held` and `wait-timeout`: the reason why the lock is unavailable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<Box<Why>>,
    /// For `revision-gone`: the oldest revision that can be requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest_revision: Option<u64>,
    /// For a deadlock: the wait-for cycle, which starts and ends with the caller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cycle: Option<Vec<CycleStep>>,
    /// For `frozen` and `wait-timeout`: the freezes that cover the lock, the widest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub freezes: Vec<Freeze>,
    /// For `lock-held` and `wait-timeout`: the requested locks that are kept after a failure, or
    /// that have a freeze which the request does not bypass.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub frozen_or_kept: Vec<String>,
    /// For `superseded`: the build that was granted the lock or waits for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newer_build: Option<u64>,
    /// For `lock-held`: the last holder released the lock within its minimum hold time, so the work
    /// is already done.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_shortest_hold: bool,
    /// For `tick-done` and `tick-failed`: the run of this tick. For `lock-held`: the run of the
    /// previous tick, if it still holds the lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tick: Option<Box<Tick>>,
    /// For `lock-held` for a take-over: how long the request would have to wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub take_over_in_ms: Option<u64>,
    /// For `lease-gone` and `waiter-removed`: the reason for the force release, if the operator
    /// gave one and the node still has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// For `unauthenticated` and `jwt-undecided`: `jwt-expired` if a new JWT may be accepted,
    /// `jwt-key-pending` if the cluster has yet to fetch the key of the JWT, and otherwise `other`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auth_error: Option<String>,
    /// For `bad-request` and `not-upgraded`: the feature level of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feature_level: Option<u16>,
    /// For a rejection because of the request rate: the time after which a retry may succeed.
    /// Absent for all other limits, because waiting does not lift them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_after_ms: Option<u64>,
    /// For `not-ready`: the node waits to bootstrap, join or restore a cluster, and serves no
    /// request until then.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub starting: bool,
    /// For `forbidden` at `POST /v1/tokens/init`: the node's data directory, whose file
    /// `init-secret` has the secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_dir: Option<String>,
    /// Whether the client has found that the caller itself holds the lock. No node sends this.
    #[doc(hidden)]
    #[serde(skip)]
    pub is_held_by_caller: bool,
}

impl Problem {
    /// The `auth_error` for a JWT that has expired, or whose key is retired.
    pub const JWT_EXPIRED: &str = "jwt-expired";
    /// The `auth_error` for a JWT whose key the cluster has yet to fetch.
    pub const JWT_KEY_PENDING: &str = "jwt-key-pending";

    /// Creates an error for a request that was not applied.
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
            freezes: Vec::new(),
            frozen_or_kept: Vec::new(),
            newer_build: None,
            in_shortest_hold: false,
            tick: None,
            take_over_in_ms: None,
            reason: None,
            auth_error: None,
            feature_level: None,
            retry_after_ms: None,
            starting: false,
            data_dir: None,
            is_held_by_caller: false,
        }
    }

    /// The operator's reason, if a force release has ended the lease.
    pub(crate) fn force_reason(&self) -> Option<&str> {
        self.reason.as_deref().filter(|_| self.how.as_deref() == Some("forced"))
    }
}

/// One edge of the wait-for cycle that the API reports when it rejects an acquire as a deadlock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct CycleStep {
    /// The owner of the waiting session.
    pub owner: String,
    /// The lock that it waits for.
    pub waits_for: String,
    /// The owner that holds that lock, or is ahead in its queue.
    pub held_by: String,
}
