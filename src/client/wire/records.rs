//! What a lock carries and what is remembered of it: its value and its history.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Metadata, Mode};

/// Body of `PUT /v1/values/{name}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ValueRequest {
    /// The lease that holds the lock.
    pub lease_id: String,
    /// At most 4 KiB; `null` deletes the value, and must be said.
    #[serde(deserialize_with = "Option::deserialize")]
    pub value: Option<String>,
}

/// The value of a lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Value {
    /// The name of the lock.
    pub lock: String,
    /// The text.
    pub value: String,
    /// Of the grant under which it was written.
    pub token: u64,
    /// Who wrote it.
    pub owner: String,
    /// Wall clock of the write, for people; RFC 3339.
    pub written: String,
    /// When it was written.
    pub revision: u64,
    /// Whether the grant that wrote it holds the lock now.
    pub current: bool,
}

/// Answer of `PUT` with `null` and of `DELETE /v1/values/{name}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ValueDeleted {
    /// The name of the lock.
    pub lock: String,
    /// Whether there was a value.
    pub deleted: bool,
}

/// One grant, held or ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PastGrant {
    /// The name of the lock.
    pub lock: String,
    /// The fencing token of the grant.
    pub token: u64,
    /// Who held the lock, for people.
    pub owner: String,
    /// How the lock was held.
    pub mode: Mode,
    /// How many permits, with mode `permits`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permits: Option<u32>,
    /// How many permits there are, with mode `permits`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<u32>,
    /// Texts that others see with the owner.
    #[serde(default)]
    pub metadata: Metadata,
    /// Wall clock of the grant, for people; RFC 3339.
    pub since: String,
    /// Wall clock of the end; `None` while it is held.
    pub until: Option<String>,
    /// How long the request waited for the lock.
    pub waited_ms: u64,
    /// For how long the lock is or was held.
    pub held_ms: u64,
    /// How it ended; `None` while it is held.
    pub how: Option<String>,
    /// Why it was forced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// Answer of `GET /v1/history/{name}`: the newest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct History {
    /// The name of the lock.
    pub lock: String,
    /// The newest first.
    pub grants: Vec<PastGrant>,
    /// Pass it on as `?before=` for the next page; `None` on the last.
    pub next: Option<u64>,
    /// What bounds the memory.
    pub note: String,
}

/// Answer of `GET /v1/history` with a `prefix` or a `lock`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct RecentGrants {
    /// Grants that are held, the first thousand by name, then those that ended, the newest end first.
    pub grants: Vec<PastGrant>,
    /// Freezes over these locks that ended. `lock` is what was frozen.
    pub freezes: Vec<PastGrant>,
    /// What these freezes left open of the locks that were asked for, by the token of the freeze.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub except: BTreeMap<String, Vec<String>>,
    /// What ended later is here, and older grants may be forgotten; RFC 3339. `None` if nothing ended.
    pub complete_from: Option<String>,
    /// Whether older grants were left out because the answer is full.
    pub more: bool,
    /// Pass it on as `?after=` to learn what ended since.
    pub next: u64,
    /// What the names of the locks begin with; empty if the caller may see all that it asked for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub only: Vec<String>,
}
