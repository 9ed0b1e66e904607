//! The caller's own credential, as the cluster sees it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::issuers::Workload;
use super::usage::ResourceUsage;

/// The caller's identity and permissions.
///
/// Response of `GET /v1/whoami`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct WhoAmI {
    /// The name of the caller's credential; `None` without access control.
    pub name: Option<String>,
    /// The caller's permissions, such as `acquire:ci/`. Empty without access control.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rights: Vec<String>,
    /// The usage and quotas of the caller's identity, as in `GET /v1/usage`, but with the connections
    /// and rates of only the responding node. Empty without access control.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub usage: BTreeMap<String, ResourceUsage>,
    /// Present if the caller has authenticated with a JWT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<Workload>,
}
