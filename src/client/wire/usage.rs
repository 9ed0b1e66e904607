//! The usage of shared resources by identity.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The usage and quotas of identities.
///
/// Response of `GET /v1/usage`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Usage {
    /// Ordered by name. A caller with `admin`, or with `inspect` on all names, sees all identities;
    /// any other caller sees its own. Empty without access control.
    pub identities: Vec<IdentityUsage>,
    /// The cluster-wide limits that all identities share, by resource.
    pub limits: BTreeMap<String, SharedLimit>,
    /// The members that did not report, so that their connections and rates are missing.
    pub unreachable: Vec<u64>,
}

/// The usage of all access tokens and certificates with one name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct IdentityUsage {
    /// The name of the identity. `(revoked)` sums up what identities without any credential have
    /// left behind.
    pub name: String,
    /// By resource: `requests_per_second`, `writes_per_second`, `cpu_ms_per_second`,
    /// `audit_lines_per_second`, `connections`, `streams`, `waiting`, `locks`, `sessions`, `values`,
    /// `payload_bytes`, `request_ids`, `freezes`, `scheduled_freezes` and `builds`.
    pub usage: BTreeMap<String, ResourceUsage>,
}

/// One identity's usage of one resource.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ResourceUsage {
    /// The amount in use. For a resource that each node has separately, the amount on the node where
    /// it is highest. Rates are averages over 10 seconds.
    pub used: u64,
    /// The identity's quota. If its credentials have different quotas, the highest one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<u64>,
    /// For a cluster-wide resource, the further amount that the identity's quota and share allow now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub available: Option<u64>,
    /// The rejections and evictions that a quota or share caused in the last minute, on all nodes.
    pub rejected: u64,
}

/// A cluster-wide limit, and how much of it all identities use together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct SharedLimit {
    /// The amount in use.
    pub used: u64,
    /// The limit.
    pub limit: u64,
}
