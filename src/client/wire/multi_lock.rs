//! Multi-lock acquires.

use serde::{Deserialize, Serialize};

use super::{Lease, Metadata, Mode, TtlMs, metadata};

/// A request to acquire several locks together.
///
/// Body of `POST /v1/locks`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct AcquireManyRequest {
    /// 1 to 64 locks, each once.
    pub locks: Vec<ClaimRequest>,
    /// Human-readable owner; required without a session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The TTL of the leases, `null` for no expiry; required without a session.
    #[serde(default, skip_serializing_if = "TtlMs::is_absent")]
    pub ttl_ms: TtlMs,
    /// Maximum time to wait in the queue. By default the request does not wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_ms: Option<u64>,
    /// The session that keeps the leases alive, instead of a TTL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_id: Option<String>,
    /// A UUID with hyphens; also as the `Idempotency-Key` header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// Time for which a disconnected waiter keeps its queue position; 5 s by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grace_ms: Option<u64>,
    /// Key-value strings that other clients can see.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "metadata")]
    pub metadata: Option<Metadata>,
}

/// The name and mode of one lock in an API request that acquires multiple locks atomically.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ClaimRequest {
    /// The name of the lock.
    pub name: String,
    /// The lock mode; `exclusive` by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<Mode>,
    /// With mode `permits`: the number of permits to acquire; 1 by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permits: Option<u64>,
    /// With mode `permits`: the total number of permits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
    /// Time for which the lock stays unavailable if this holder is lost without releasing it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock_delay_ms: Option<u64>,
}

/// Response of `POST /v1/locks`, in the order of the request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Leases {
    /// One for each lock.
    pub leases: Vec<Lease>,
}
