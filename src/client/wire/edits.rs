//! Changes to the end or the reason of a lease or a freeze.

use serde::{Deserialize, Serialize};

use super::TtlMs;

/// Body of `PATCH /v1/leases/{id}`, which changes the end or the reason of a held lock or freeze.
/// At least one field is required.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct EditLeaseRequest {
    /// The new end, counted from now, or `null` for none.
    #[serde(default, skip_serializing_if = "TtlMs::is_absent")]
    #[cfg_attr(feature = "schema", schemars(schema_with = "super::schema::long_ms"))]
    pub for_ms: TtlMs,
    /// The new reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// Body of `POST /v1/freezes/edit`, with `for_ms`, `reason` or both. The response is the freeze.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct EditFreezeRequest {
    /// The frozen name, exactly as it was frozen.
    pub name: String,
    /// The fencing token of the freeze; required if several freezes have the name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<u64>,
    /// The new end, counted from now, or `null` until it is lifted.
    #[serde(default, skip_serializing_if = "TtlMs::is_absent")]
    #[cfg_attr(feature = "schema", schemars(schema_with = "super::schema::long_ms"))]
    pub for_ms: TtlMs,
    /// The new reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}
