//! The value that is stored with a lock.

use serde::{Deserialize, Serialize};

/// A request to write the value that is stored with a lock.
///
/// Body of `PUT /v1/values/{name}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ValueRequest {
    /// The lease that holds the lock.
    pub lease_id: String,
    /// At most 4 KiB. An explicit `null` deletes the value; the field is required.
    #[serde(deserialize_with = "Option::deserialize")]
    pub value: Option<String>,
}

/// The string that a holder has stored with a lock, and who wrote it, as the API returns it. The
/// value outlives the lease that wrote it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Value {
    /// The name of the lock.
    pub lock: String,
    /// The stored string.
    pub value: String,
    /// The fencing token of the grant under which the value was written.
    pub token: u64,
    /// The owner that wrote the value.
    pub owner: String,
    /// Wall-clock time of the write, for display only; RFC 3339.
    pub written: String,
    /// The revision of the write.
    pub revision: u64,
    /// Whether the grant that wrote it holds the lock now.
    pub current: bool,
}

/// Confirms the deletion of a lock's value.
///
/// Response of `PUT` with `null` and of `DELETE /v1/values/{name}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ValueDeleted {
    /// The name of the lock.
    pub lock: String,
    /// Whether there was a value.
    pub deleted: bool,
}
