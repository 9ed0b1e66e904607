//! The permissions and quotas of identities, which apply to all of their credentials.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};

use super::issuers::JwtConditions;

/// The permissions and quotas of one identity.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct IdentitySettings {
    /// The name that the identity's access tokens and certificate have.
    pub name: String,
    /// The permissions of all its present and future credentials. Unchanged if omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rights: Option<Vec<String>>,
    /// Quotas by name: `requests_per_second`, `cpu_ms_per_second`, `connections`, `streams`,
    /// `waiting`, `locks`, `sessions`, `payload_bytes` and `freezes`. `null` removes a quota, and an
    /// omitted quota is unchanged.
    #[serde(default)]
    pub quotas: BTreeMap<String, Option<u32>>,
    /// The JWTs that authenticate as the identity. `null` revokes the credential that an earlier
    /// request has defined with this field. Unchanged if omitted.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub jwt: Option<Option<JwtConditions>>,
    /// Keeps each JWT fully valid for this long after its `exp`. At most 24 hours. Needs `jwt`.
    /// A request that has `jwt` without this field removes the extension. It is
    /// listed with the credential in `GET /v1/tokens`, and not with the identity.
    // Released clients reject a listing of identities that has an unknown field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jwt_extension_ms: Option<u64>,
}

/// Distinguishes a field that is `null` from one that is omitted.
fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    field: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(field).map(Some)
}

/// The identities whose permissions or quotas have been set.
///
/// Response of `GET /v1/identities`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Identities {
    /// Ordered by name.
    pub identities: Vec<IdentitySettings>,
}

/// A request to change or remove identities. It is checked as a whole before anything is changed,
/// and is safe to send again.
///
/// Body of `POST /v1/identities`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct IdentitiesRequest {
    /// The identities to create or change.
    #[serde(default)]
    pub identities: Vec<IdentitySettings>,
    /// The names of identities to remove. All their credentials are revoked.
    #[serde(default)]
    pub remove: Vec<String>,
    /// Also removes each identity that was given `rights` by an earlier request, and that
    /// `identities` does not list.
    #[serde(default)]
    pub prune: bool,
    /// Runs all checks and reports the changes, but changes nothing.
    #[serde(default)]
    pub dry_run: bool,
    /// The names of issuers that a dry run treats as existing, because the caller adds them before
    /// the real run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub planned_issuers: Vec<String>,
}

/// The changes that a request made to identities, or would make.
///
/// Response of `POST /v1/identities`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct IdentitiesChanged {
    /// One entry for each identity that changes.
    pub changes: Vec<IdentityChange>,
    /// Likely mistakes in the request, which was accepted nevertheless.
    pub warnings: Vec<String>,
}

/// The change of one identity.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct IdentityChange {
    /// The name of the identity.
    pub name: String,
    /// `add`, `change` or `remove`.
    pub action: String,
    /// One line of text for each difference, such as `locks: 100 -> 500`.
    pub details: Vec<String>,
}
