//! Named holders. All clients with the same holder name and identity act as one holder.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::{Lease, Metadata, TtlMs};

/// The key of metadata under which nodes keep the name of the holder. Clients cannot set it, and it grants nothing.
pub const HOLDER_KEY: &str = "oarlock.as";
/// The key of metadata with which nodes mark a request that waited in the background.
pub const BACKGROUND_KEY: &str = "oarlock.background";

/// Formats a holder or waiter for display: the owner, the holder name, or `name (owner)` if they
/// differ.
pub fn who<'a>(owner: &'a str, metadata: &Metadata) -> Cow<'a, str> {
    match metadata.get(HOLDER_KEY) {
        Some(name) if name != owner => format!("{name} ({owner})").into(),
        Some(_) | None => owner.into(),
    }
}

/// The scope of `ttl_ms` in a request for persistent leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum TtlScope {
    /// All locks, freezes and waits of the holder. This is the default.
    Holder,
    /// The requested locks. Nothing else that the holder has expires earlier or loses its TTL.
    Lock,
}

/// Response with status 202 to an acquire with `background` that has to wait.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Queued {
    /// Always true.
    pub queued: bool,
    /// The name of the lock; the first one of a request for several.
    pub lock: String,
    /// 1 for the next in line.
    pub position: u64,
    /// The name of the holder.
    #[serde(rename = "as")]
    pub holder: String,
}

impl Queued {
    /// Creates the response for a holder at this queue position.
    pub fn new(lock: String, position: u64, holder: String) -> Self {
        Self { queued: true, lock, position, holder }
    }
}

/// A request to renew a named holder, which keeps its locks alive.
///
/// Body of `POST /v1/holders/renew`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RenewHolderRequest {
    /// The name of the holder.
    #[serde(rename = "as")]
    pub holder: String,
    /// The new TTL of the holder, `null` for no expiry; without it the TTL stays.
    #[serde(default, skip_serializing_if = "TtlMs::is_absent")]
    #[cfg_attr(feature = "schema", schemars(schema_with = "super::schema::long_ms"))]
    pub ttl_ms: TtlMs,
    /// A lock that the holder must hold; otherwise the error is `not-held`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock: Option<String>,
    /// A UUID with hyphens; also as the `Idempotency-Key` header. A retry with it changes nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
}

impl RenewHolderRequest {
    /// Renews the holder with this name for its present TTL.
    pub fn new(holder: String) -> Self {
        Self { holder, ..Self::default() }
    }
}

/// A holder that is identified by a name instead of a lease ID.
///
/// Response of `POST /v1/holders/renew` and `GET /v1/holders`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct NamedHolder {
    /// The name of the holder.
    #[serde(rename = "as")]
    pub holder: String,
    /// The holder's TTL, which each use of its name renews; `None` without expiry.
    pub ttl_ms: Option<u64>,
    /// Time until the holder expires unless it is renewed; `None` without expiry.
    pub remaining_ms: Option<u64>,
    /// The locks and freezes that it holds.
    pub leases: Vec<HolderLease>,
    /// The holder's queue positions.
    pub waiting: Vec<HolderPlace>,
}

/// A lock or freeze that a named holder holds, as listed in API responses about that holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct HolderLease {
    /// The lease. For a freeze, `lock` is what is frozen.
    #[serde(flatten)]
    pub lease: Lease,
    /// The frozen name, if the lease is a freeze.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub freeze: Option<String>,
    /// Whether the lease belongs to a running command or a connection.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub inside: bool,
}

impl HolderLease {
    /// A lease on a lock, or the freeze of a name.
    pub fn new(lease: Lease, freeze: Option<String>) -> Self {
        Self { lease, freeze, inside: false }
    }
}

/// A lock for which a named holder is waiting, and its queue position, as listed in API responses
/// about that holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct HolderPlace {
    /// The name of the lock.
    pub lock: String,
    /// 1 for the next in line.
    pub position: u64,
}

impl HolderPlace {
    /// A position in the queue of a lock.
    pub fn new(lock: String, position: u64) -> Self {
        Self { lock, position }
    }
}

/// Body of `POST /v1/holders/release`. Without `lock` and `freeze` it ends everything that the holder has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ReleaseHolderRequest {
    /// The name of the holder.
    #[serde(rename = "as")]
    pub holder: String,
    /// Ends only the leases on this lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock: Option<String>,
    /// Ends only the freeze of this name, exactly as it was frozen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub freeze: Option<String>,
    /// Ends only the persistent waits whose connection is gone, and the persistent grants that no client has
    /// received. A client sends this after it has cancelled a wait.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub abandoned: bool,
    /// A UUID with hyphens; also as the `Idempotency-Key` header. A retry with it changes nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
}

impl ReleaseHolderRequest {
    /// Ends everything that the holder with this name has.
    pub fn new(holder: String) -> Self {
        Self { holder, ..Self::default() }
    }
}

/// Describes what a release by name has ended.
///
/// Response of `POST /v1/holders/release`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct HolderReleased {
    /// The name of the holder.
    #[serde(rename = "as")]
    pub holder: String,
    /// The ended leases, one entry for each lock or freeze; empty if the holder had nothing.
    pub released: Vec<ReleasedLock>,
    /// The number of command-scoped (`inside`) leases that ended. Their commands have lost the
    /// lock.
    pub running: u64,
}

/// A lock, queue position or freeze that a holder released.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ReleasedLock {
    /// The name of the lock. For a freeze, what was frozen.
    pub lock: String,
    /// The frozen name, if the lease was a freeze.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub freeze: Option<String>,
    /// `None` if it was still waiting.
    pub token: Option<u64>,
}
