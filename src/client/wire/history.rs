//! The history of locks: their grants, and the waits that ended without one.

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

/// A wait that ended without a grant: who gave up, after how long, and what was in the way. A request
/// for multiple locks has one entry for each. A request that is rejected without waiting has none.
///
/// The cluster retains 32 waits for each lock, and 8 MiB in total, apart from its grants. It evicts
/// short and old waits first. Below feature level 10, it records none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct PastWait {
    /// The name of the lock.
    pub lock: String,
    /// Human-readable owner.
    pub owner: String,
    /// Key-value strings that other clients can see. `oarlock.build` is the request's build number.
    #[serde(default)]
    pub metadata: Metadata,
    /// Wall-clock time of the first request, for display only; RFC 3339. If the cluster lost its
    /// quorum during the wait, the time is late by the length of the outage.
    pub since: String,
    /// Wall-clock time of the end; RFC 3339.
    pub until: String,
    /// Time in the queue, without the pauses between requests.
    pub waited_ms: u64,
    /// The number of requests. One that queues within a minute of the last, with the same owner and
    /// metadata and behind the same owners, continues its entry.
    pub requests: u64,
    /// The cause of the end: `wait-timeout`, `released` if the client cancelled, `abandoned` if it
    /// disconnected, `superseded`, `forced`, `session-closed`, `session-expired`, or `expired` if
    /// its named holder or the grant that it wanted to join expired.
    pub how: String,
    /// The reason for a removal by an operator or by a newer build.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Whether the request was for further locks.
    #[serde(default)]
    pub multi_lock: bool,
    /// What was in the way at the end of the wait. If this lock was available, it lists what blocked
    /// another lock of the request, provided that the caller may inspect that lock.
    #[serde(default)]
    pub blocked_by: Vec<Blocker>,
    /// The number of earlier requests for this lock that gave up too, and whose entries were evicted.
    #[serde(default)]
    pub omitted: u64,
}

/// One thing that was in the way of a waiter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Blocker {
    /// `holder` for the oldest holder, `freeze` for the widest freeze, `lock-delay` or `min-hold`
    /// after the last grant, or else `waiter` for the first in the queue.
    pub kind: String,
    /// The lock at which it was in the way.
    pub lock: String,
    /// For a freeze, the name or prefix that was frozen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub frozen: Option<String>,
    /// The owner of the grant, the freeze or the waiter. Absent if the grant before a lock-delay or
    /// minimum hold time is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The metadata of that owner's request, such as its `reason`.
    #[serde(default)]
    pub metadata: Metadata,
    /// The fencing token of the grant or the freeze.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<u64>,
    /// The number of further holders.
    #[serde(default)]
    pub others: u64,
    /// Whether the grant or the freeze started during the wait. Something else was in the way before.
    #[serde(default)]
    pub started_later: bool,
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
    /// The waits that ended without a grant, the latest end first. Only the first page has them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waits: Vec<PastWait>,
    /// Pass as `?before=` for the next page; `None` on the last.
    pub next: Option<u64>,
    /// Describes the retention limits of the history.
    pub note: String,
}

/// The most recent grants, freezes and waits.
///
/// Response of `GET /v1/history` with a `prefix` or a `lock`. With `since_ms`, a time in
/// milliseconds since 1970, it omits what ended earlier.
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
    /// The waits that ended without a grant, the latest end first. `after` does not apply to them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waits: Vec<PastWait>,
    /// Whether short or old waits were omitted because the response is full.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub more_waits: bool,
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
