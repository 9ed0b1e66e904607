//! Errors of the service. They say whether the call took effect and what the caller can do. A
//! rejection by the lock rules is no error but an answer; the core defines it in `outcome`.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Why a call has no answer. Nodes send it to each other without names: append variants, never
/// reorder them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceError {
    /// Not done: no leader was reachable within the deadline.
    NoLeader,
    /// Not done: this node has reached a limit. Try again later or at another node.
    Overloaded(String),
    /// Not done: this node is shutting down. Try another node.
    ShuttingDown,
    /// Perhaps done. Repeat it with the same request id, or read the state.
    Unknown(String),
    /// Not done: a node received a call for the leader and does not lead. The service asks the
    /// leader.
    NotLeader(Option<u64>),
    /// The request may still wait in a queue, but this node is shutting down. Repeated with the
    /// same request id at another node, it keeps its position.
    Leaving,
    /// Not done: the request has no valid credential.
    Unauthenticated(String),
    /// Not done: the caller lacks a right.
    Forbidden(String),
    /// The request may still wait in a queue, but its credential is no longer valid.
    Revoked,
    /// Not done: the identity has used its quota.
    OverQuota { what: String, limit: u32 },
    /// Not done: a member runs a build that does not know this request.
    NotUpgraded,
}

impl ServiceError {
    /// The outcome is unknown for this reason.
    pub fn unknown(why: &str) -> Self {
        Self::Unknown(why.to_owned())
    }

    /// Whether the call certainly had no effect.
    pub fn is_not_done(&self) -> bool {
        match self {
            Self::NoLeader
            | Self::Overloaded(_)
            | Self::ShuttingDown
            | Self::NotLeader(_)
            | Self::Unauthenticated(_)
            | Self::Forbidden(_)
            | Self::OverQuota { .. }
            | Self::NotUpgraded => true,
            Self::Unknown(_) | Self::Leaving | Self::Revoked => false,
        }
    }

    /// Whether the caller was rejected for its credential or rights.
    pub fn is_denial(&self) -> bool {
        matches!(self, Self::Unauthenticated(_) | Self::Forbidden(_))
    }
}

impl fmt::Display for ServiceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoLeader => f.write_str("this node reached no leader with a majority in time; try again"),
            Self::Overloaded(what) => write!(f, "this node has reached a limit: {what}"),
            Self::ShuttingDown => f.write_str("this node is shutting down; ask another node"),
            Self::Unknown(why) => write!(f, "the outcome is unknown: {why}"),
            Self::NotLeader(_) => f.write_str("this node is not the leader"),
            Self::Unauthenticated(why) | Self::Forbidden(why) => f.write_str(why),
            Self::Revoked => f.write_str(
                "the credential expired or was revoked while the request waited; the request leaves the \
                 queue within its grace_ms",
            ),
            Self::OverQuota { what, limit } => {
                write!(f, "this identity has used its quota of {limit} {what}; try again later")
            }
            Self::NotUpgraded => f.write_str(
                "this request uses a newer feature than the cluster may: a node is away, runs an older release or has the \
                 setting `behaviour_level_max`; upgrade all nodes first (`oarlock status` and `oarlock doctor` name them)",
            ),
            Self::Leaving => f.write_str(
                "this node is shutting down while the request waits; repeat the request with the same \
                 request id at another node, and it keeps its place in the queue",
            ),
        }
    }
}

impl std::error::Error for ServiceError {}
