//! The grant history of locks.

use std::collections::BTreeMap;

use oarlock_core::command::RESULT_KEY;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Metadata, Mode, WorkResult};

/// One entry in the grant history of a lock, as the API returns it: who held the lock and when. The
/// grant may still be held.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct PastGrant {
    /// The name of the lock.
    pub lock: String,
    /// The fencing token of the grant.
    pub token: u64,
    /// Human-readable owner.
    pub owner: String,
    /// The lock mode.
    pub mode: Mode,
    /// The number of permits, with mode `permits`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permits: Option<u32>,
    /// The total number of permits, with mode `permits`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<u32>,
    /// Key-value strings that other clients can see.
    #[serde(flatten, serialize_with = "write_with_result", deserialize_with = "read_metadata")]
    #[cfg_attr(feature = "schema", schemars(with = "MetadataWithResult"))]
    pub metadata: Metadata,
    /// Wall-clock time of the grant, for display only; RFC 3339.
    pub since: String,
    /// Wall clock of the end; `None` while it is held.
    pub until: Option<String>,
    /// Time that the request spent in the queue.
    pub waited_ms: u64,
    /// Time for which the lock has been held.
    pub held_ms: u64,
    /// The cause of the end; `None` while it is held.
    pub how: Option<String>,
    /// The reason given for a force release, or in the report of a failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

impl PastGrant {
    /// How the work ended, if its client has reported a failure. This is `result` in JSON.
    pub fn result(&self) -> Option<WorkResult> {
        result_in(&self.metadata)
    }
}

// The JSON fields `metadata` and `result` of a grant. `PastGrant` cannot gain a field, so `result`
// is derived from the metadata entry in which the cluster stores it.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
struct MetadataWithResult {
    /// Key-value strings that other clients can see.
    #[serde(default)]
    metadata: Metadata,
    /// How the work ended, if its client has reported a failure.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    result: Option<WorkResult>,
}

pub(super) fn result_in(metadata: &Metadata) -> Option<WorkResult> {
    let name = metadata.get(RESULT_KEY)?;
    [WorkResult::Failed, WorkResult::Stopped].into_iter().find(|result| result.as_str() == name)
}

fn write_with_result<S: Serializer>(metadata: &Metadata, serializer: S) -> Result<S::Ok, S::Error> {
    let fields = MetadataWithResult { metadata: metadata.clone(), result: result_in(metadata) };
    fields.serialize(serializer)
}

fn read_metadata<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Metadata, D::Error> {
    Ok(MetadataWithResult::deserialize(deserializer)?.metadata)
}

/// Response of `GET /v1/history/{name}`: one page of the current and past grants of a lock, the
/// latest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct History {
    /// The name of the lock.
    pub lock: String,
    /// The latest first.
    pub grants: Vec<PastGrant>,
    /// Pass as `?before=` for the next page; `None` on the last.
    pub next: Option<u64>,
    /// Describes the retention limits of the history.
    pub note: String,
}

/// The most recent grants.
///
/// Response of `GET /v1/history` with a `prefix` or a `lock`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct RecentGrants {
    /// Grants that are held, the first thousand by name, then those that ended, the latest end first.
    pub grants: Vec<PastGrant>,
    /// Freezes over these locks that ended. `lock` is what was frozen.
    pub freezes: Vec<PastGrant>,
    /// The requested locks that were exempt from these freezes, by the freeze's token.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub except: BTreeMap<String, Vec<String>>,
    /// The list is complete for grants that ended after this time (RFC 3339); older ones may have
    /// been evicted. `None` if nothing ended.
    pub complete_from: Option<String>,
    /// Whether older grants were omitted because the response is full.
    pub more: bool,
    /// Pass as `?after=` to get the grants that have ended since.
    pub next: u64,
    /// The visible name prefixes; empty if the caller may see all requested locks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub only: Vec<String>,
}
