//! Sessions, which renew and expire a group of leases together.

use serde::{Deserialize, Serialize};

use super::{Metadata, metadata};

/// A request to open a session, which keeps many leases alive with one renewal.
///
/// Body of `POST /v1/sessions`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SessionRequest {
    /// Human-readable owner of the session.
    pub owner: String,
    /// The TTL of the session.
    pub ttl_ms: u64,
    /// A UUID with hyphens; also as the `Idempotency-Key` header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// Key-value strings that other clients can see.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "metadata")]
    pub metadata: Option<Metadata>,
}

/// An open session, as the API returns it to its owner. One renewal of the session keeps all its
/// leases alive, and they expire together with it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Session {
    /// The secret ID that allows renewing and closing the session.
    pub session_id: String,
    /// Human-readable owner of the session.
    pub owner: String,
    /// The TTL of the session.
    pub ttl_ms: u64,
    /// Time until the session expires unless it is renewed.
    pub remaining_ms: u64,
    /// The number of its leases, held or waiting.
    pub leases: u64,
    /// Key-value strings that other clients can see.
    #[serde(default)]
    pub metadata: Metadata,
}

/// Confirms that a session has ended, together with its leases.
///
/// Response of `DELETE /v1/sessions/{id}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct SessionClosed {
    /// Always true.
    pub closed: bool,
    /// The session that ended.
    pub session_id: String,
    /// The number of leases that ended with the session.
    pub leases_ended: u64,
}
