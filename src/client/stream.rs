//! JSON payloads of server-sent events. Field names include their units.

use serde::{Deserialize, Serialize};

use crate::wire::{Lease, Mode};

pub use crate::wire::{Cause, Why};

/// One event of `GET /v1/watch`. No event carries a lease id.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct WatchEvent {
    /// `granted`, `queued`, `left-queue`, `released`, `expired`, `forced`, `abandoned`,
    /// `handed-over`, `overwritten`, `session-closed`, `session-expired`, `reopened` or
    /// `value-changed`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The name of the lock.
    pub lock: String,
    /// The cluster revision, which increases with every change.
    pub revision: u64,
    /// For a grant: its fencing token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<u64>,
    /// The owner of the affected lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The requested mode.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<Mode>,
    /// For `queued`: waiters, this one included.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue_length: Option<u64>,
    /// For `left-queue`: how the waiter left. For `thawed`: how the freeze ended. For `granted`:
    /// `override` if the request bypassed freezes and newer builds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub how: Option<String>,
    /// For `forced`, `frozen`, `thawed` and overrides: the reason given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// For the end of a grant: how long the lock was held.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held_ms: Option<u64>,
    /// For `granted`: whether it came from the queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queued: Option<bool>,
}

/// Events were dropped before they could be sent. Read the locks again, then continue with the
/// stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Gap {
    /// The first revision that is still kept.
    pub oldest_revision: u64,
}

/// First event of a watch whose caller may see only some of the locks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Only {
    /// The visible name prefixes.
    pub only: Vec<String>,
}

/// The last event of a stream that this node ends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct End {
    /// Human-readable reason.
    pub why: String,
}

/// A queue position. Sent when it changes, at most once a second.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Place {
    /// The lock whose queue this is.
    pub lock: String,
    /// 1 for the next in line.
    pub position: u64,
    /// Estimated wait, based on recent hold times; `None` if there is no data.
    pub estimate_ms: Option<u64>,
    /// The reason why the request is blocked.
    pub why: Why,
}

/// The event with which `GET /v1/hold/{name}` reports that the lock was granted. That endpoint
/// holds the lock for as long as the connection stays open.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Held {
    /// The lease, as in the response to an acquire.
    #[serde(flatten)]
    pub lease: Lease,
    /// Human-readable usage note.
    pub note: String,
}

/// The last event of a hold whose lease has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Lost {
    /// The name of the lock.
    pub lock: String,
    /// The cause of the end.
    pub how: String,
}
