//! Errors of the service. Each variant states whether the request may have been applied.
//!
//! A rejection by the state machine, such as a held lock, is not an error here. It is a regular
//! outcome, which `oarlock_core::outcome` defines.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::identity::accounts::Resource;

/// The reason why a request has no outcome.
///
/// Part of the peer protocol: variants may be appended but never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceError {
    /// Not applied: no leader was reachable before the deadline.
    NoLeader,
    /// Not applied: this node has reached a limit. Retry later or at another node.
    Overloaded(String),
    /// Not applied: this node is shutting down. Retry at another node.
    ShuttingDown,
    /// The request may have been applied. Retry with the same request id, or read the state.
    Unknown(String),
    /// Not applied: the node is not the leader. The gateway retries at the leader.
    NotLeader(Option<u64>),
    /// This node is shutting down, and the request may still be queued. A retry with the same
    /// request id at another node keeps the queue position.
    Leaving,
    /// Not applied: the request has no valid credential.
    Unauthenticated(String),
    /// Not applied: the caller lacks a permission.
    Forbidden(String),
    /// The credential expired or was revoked, and the request may still be queued.
    Revoked,
    /// Not applied: the identity has exhausted a quota.
    OverQuota { what: String, limit: u32 },
    /// Not applied: the request needs a feature level that the cluster has not reached.
    NotUpgraded,
    /// Not applied: this node does not know the credential, and cannot reach the leader to find out
    /// whether it is new. Never sent to a peer.
    Unverified,
    /// Not applied: this node cannot tell yet whether the JWT is valid, for the given reason. Never
    /// sent to a peer.
    JwtUndecided(String),
}

impl ServiceError {
    /// Creates an unknown-outcome error with the given cause.
    pub fn unknown(reason: &str) -> Self {
        Self::Unknown(reason.to_owned())
    }

    /// Whether the request was definitely not applied.
    pub fn is_not_applied(&self) -> bool {
        match self {
            Self::NoLeader
            | Self::Overloaded(_)
            | Self::ShuttingDown
            | Self::NotLeader(_)
            | Self::Unauthenticated(_)
            | Self::Forbidden(_)
            | Self::OverQuota { .. }
            | Self::NotUpgraded
            | Self::Unverified
            | Self::JwtUndecided(_) => true,
            Self::Unknown(_) | Self::Leaving | Self::Revoked => false,
        }
    }

    /// Returns the error to report if an earlier attempt of the same write may have been applied.
    /// That the last attempt was not applied then proves nothing.
    pub(crate) fn after_ambiguous_attempt(self) -> Self {
        if self.is_not_applied() { Self::Unknown(self.to_string()) } else { self }
    }

    /// For a rejection by the quota on the request rate, returns the time in which that quota
    /// provides the next request. Waiting does not lift any other quota.
    pub fn retry_after_ms(&self) -> Option<u64> {
        // The peer protocol fixes the fields of the variant, so only the unit names the resource.
        match self {
            Self::OverQuota { what, limit } if what == Resource::Requests.unit() => {
                Some(1_000_u64.div_ceil(u64::from(*limit).max(1)))
            }
            _ => None,
        }
    }

    /// Whether authentication or authorization failed.
    pub fn is_denial(&self) -> bool {
        matches!(self, Self::Unauthenticated(_) | Self::Forbidden(_))
    }
}

impl fmt::Display for ServiceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoLeader => f.write_str(
                "this node could not reach a leader with a quorum in time; retry, or check \
                 `oarlock status`",
            ),
            Self::Overloaded(what) => write!(f, "this node has reached a limit: {what}"),
            Self::ShuttingDown => f.write_str("this node is shutting down; try another node"),
            Self::Unknown(reason) => write!(f, "the outcome is unknown: {reason}"),
            Self::NotLeader(_) => f.write_str("this node is not the leader"),
            Self::Unauthenticated(reason)
            | Self::Forbidden(reason)
            | Self::JwtUndecided(reason) => f.write_str(reason),
            Self::Revoked => f.write_str(
                "the credential expired or was revoked while the request was waiting; the request \
                 leaves the queue within its grace_ms",
            ),
            Self::OverQuota { what, limit } => {
                write!(f, "this identity has reached its quota of {limit} {what}; retry later")
            }
            Self::NotUpgraded => f.write_str(
                "this request needs a higher feature level than the cluster has: a node is \
                 unreachable, runs an older release or sets `behaviour_level_max`; upgrade all \
                 nodes first (`oarlock status` and `oarlock doctor` list them)",
            ),
            Self::Unverified => f.write_str(
                "this node does not know the access token or certificate, and cannot reach a \
                 leader with a quorum to check whether it is new; check the credential, or try \
                 another node",
            ),
            Self::Leaving => f.write_str(
                "this node is shutting down while the request is waiting; to keep the queue \
                 position, retry on another node with the same request ID",
            ),
        }
    }
}

impl std::error::Error for ServiceError {}
