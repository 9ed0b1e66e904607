//! Workload identity: the issuers of JWTs, and the credentials that JWTs prove.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The metadata key in which nodes record the `sub` claim of the JWT that acquired a lock.
pub const SUBJECT_KEY: &str = "oarlock.subject";
/// The metadata key in which nodes record the workflow run, job or pod of that JWT.
pub const RUN_KEY: &str = "oarlock.run";

/// The conditions that a JWT must meet to authenticate as an identity.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct JwtConditions {
    /// The name of the issuer that must have signed the JWT.
    pub issuer: String,
    /// The JWT's `aud`. It selects the credential, and must be unique in the cluster.
    pub audience: String,
    /// At least one required value by claim. A key is the name of a claim, or a JSON pointer such as
    /// `/kubernetes.io/namespace`. A value that ends in `*` matches by prefix.
    #[serde(default)]
    pub claims: BTreeMap<String, String>,
}

impl JwtConditions {
    /// Creates the conditions.
    pub fn new(issuer: String, audience: String, claims: BTreeMap<String, String>) -> Self {
        Self { issuer, audience, claims }
    }
}

/// The verified claims of the JWT with which the caller has authenticated.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Workload {
    /// The name of the issuer.
    pub issuer: String,
    /// The `sub` claim.
    pub subject: Option<String>,
    /// The workflow run, job or pod, such as `run 17 attempt 1`.
    pub run: Option<String>,
    /// Time until `exp` plus the credential's extension; 0 if that has passed.
    pub expires_in_ms: u64,
}

/// A request to add an issuer of JWTs, or to replace its settings. It is safe to send again.
///
/// Body of `POST /v1/issuers`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct IssuerRequest {
    /// The name by which credentials refer to the issuer: letters, digits, dots, hyphens and
    /// underscores.
    pub name: String,
    /// The `iss` claim of its JWTs. Without `keys`, the leader fetches the keys from this HTTPS URL
    /// through `OpenID` Connect discovery, now and every hour.
    pub url: String,
    /// The public keys as a JSON Web Key Set, for an issuer that the nodes cannot reach.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys: Option<serde_json::Map<String, serde_json::Value>>,
    /// The CA certificates to trust for discovery, in PEM format. By default, those of the leader's
    /// host apply.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    /// Runs all checks and reports the change, but changes nothing.
    #[serde(default)]
    pub dry_run: bool,
}

/// The change that a request made to an issuer, or would make.
///
/// Response of `POST /v1/issuers` and `DELETE /v1/issuers/{id}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct IssuerChanged {
    /// The name of the issuer.
    pub name: String,
    /// `add`, `change`, `remove` or `none`.
    pub action: String,
    /// One line of text for each difference, such as `+ key 3f2a`.
    pub details: Vec<String>,
    /// Problems that did not prevent the change.
    pub warnings: Vec<String>,
}

/// The issuers of JWTs.
///
/// Response of `GET /v1/issuers`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Issuers {
    /// Ordered by name.
    pub issuers: Vec<Issuer>,
}

/// An issuer of JWTs, and the state of its keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Issuer {
    /// The name by which credentials refer to the issuer.
    pub name: String,
    /// The `iss` claim of its JWTs.
    pub url: String,
    /// The IDs (`kid`) of the current keys; an empty string for a key without an ID.
    pub key_ids: Vec<String>,
    /// Time since the last successful fetch of the keys; `None` if an administrator supplies them.
    pub fetched_ms_ago: Option<u64>,
    /// The reason why the latest fetch failed, if it did.
    pub fetch_error: Option<String>,
}
