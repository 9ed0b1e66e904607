//! The members of a cluster, and how they change.

use serde::{Deserialize, Serialize};

use super::Member;

/// The nodes that belong to the cluster.
///
/// Response of `GET /v1/members`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Members {
    /// The leader, if known.
    pub leader_id: Option<u64>,
    /// All members.
    pub members: Vec<Member>,
    /// The members that the responding node currently cannot reach, if it knows them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent: Option<Vec<u64>>,
}

/// A request for a join token, which permits one new node to join the cluster.
///
/// Body of `POST /v1/members`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct InvitationRequest {
    /// Must exceed every ID ever assigned. Defaults to the next ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_id: Option<u64>,
    /// Validity of the join token. Defaults to 15 minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
}

/// A join token that an administrator creates to let one new node join the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Invitation {
    /// The ID that the new node gets.
    pub node_id: u64,
    /// A secret that admits one node. It is returned only once.
    pub join_token: String,
    /// Remaining validity of the join token.
    pub expires_in_ms: u64,
}

impl std::fmt::Debug for Invitation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Invitation").field("node_id", &self.node_id).finish_non_exhaustive()
    }
}

/// A request to replace a voter with another member.
///
/// Body of `POST /v1/members/{id}/replace`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ReplaceRequest {
    /// The member to promote to voter.
    pub with: u64,
}

/// The API response that confirms a change of the cluster membership, such as the promotion or
/// removal of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct MembersChanged {
    /// The affected member.
    pub node_id: u64,
    /// `voter` or `removed`.
    pub is_now: String,
}
