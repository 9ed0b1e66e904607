//! The hand-over of a held lock to another owner.

use serde::{Deserialize, Serialize};

use super::{Metadata, TtlMs, metadata};

/// A request to transfer a held lock to a new lease, bypassing the queue.
///
/// Body of `POST /v1/leases/{id}/hand-over`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct HandOverRequest {
    /// The new owner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The TTL of the new lease, `null` for no expiry.
    #[serde(default, skip_serializing_if = "TtlMs::is_absent")]
    pub ttl_ms: TtlMs,
    /// The session that keeps the new lease alive, instead of a TTL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_id: Option<String>,
    /// A UUID with hyphens; also as the `Idempotency-Key` header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// Key-value strings that other clients can see.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "metadata")]
    pub metadata: Option<Metadata>,
}
