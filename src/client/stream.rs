//! The JSON of the events in streams. Field names carry units.

use serde::{Deserialize, Serialize};

use crate::wire::{Lease, Mode};

pub use crate::wire::{Cause, Why};

/// One event of `GET /v1/watch`. No event carries a lease id.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct WatchEvent {
    /// `granted`, `queued`, `left-queue`, `released`, `expired`, `forced`, `abandoned`,
    /// `handed-over`, `overwritten`, `session-closed`, `session-expired`, `reopened` or
    /// `value-changed`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The name of the lock.
    pub lock: String,
    /// Grows with every change in the cluster.
    pub revision: u64,
    /// Of a grant: its fencing token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<u64>,
    /// Who the event is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// How the lock was asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<Mode>,
    /// Of `queued`: waiters, this one included.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue_length: Option<u64>,
    /// Of `left-queue`: how the waiter left. Of `thawed`: how the freeze ended. Of `granted`: `override`, if the request
    /// passed freezes and newer builds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub how: Option<String>,
    /// Of `forced`, `frozen`, `thawed` and an override: why.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Of the end of a grant: how long the lock was held.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held_ms: Option<u64>,
    /// Of `granted`: whether it came from the queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queued: Option<bool>,
}

/// Events were dropped before they could be sent: look at the locks again, then go on reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Gap {
    /// The first revision that is still kept.
    pub oldest_revision: u64,
}

/// First event of a watch that covers only a part of the locks, because the caller may see no others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Only {
    /// What their names begin with.
    pub only: Vec<String>,
}

/// The last event of a stream that this node ends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct End {
    /// For people.
    pub why: String,
}

/// A place in the queue, sent when it changes, at most once a second.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Place {
    /// The lock whose queue this is.
    pub lock: String,
    /// 1 for the next in line.
    pub position: u64,
    /// A guess from the recent hold times; `None` while nothing is known.
    pub estimate_ms: Option<u64>,
    /// What stands between the request and its lock.
    pub why: Why,
}

/// The grant that `GET /v1/hold/{name}` keeps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Held {
    /// The lease, as in the answer to an acquire.
    #[serde(flatten)]
    pub lease: Lease,
    /// What to mind, for people.
    pub note: String,
}

/// The last event of a hold whose lease is over.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Lost {
    /// The name of the lock.
    pub lock: String,
    /// How it ended.
    pub how: String,
}
