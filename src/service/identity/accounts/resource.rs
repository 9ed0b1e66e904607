//! The resources that all identities share.

use serde::{Deserialize, Serialize};

/// A resource that all identities share, and whose usage is charged to their accounts.
///
/// Sent between nodes, so variants may be appended but never reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Resource {
    /// Requests per second, without those that renew or release a live lease.
    Requests,
    /// Milliseconds of CPU per second for scripts, searches and compression.
    Cpu,
    /// Lines per second in the audit log.
    AuditLines,
    /// Open client connections.
    Connections,
    /// Watches, holds, Redis subscriptions and other long-lived responses.
    Streams,
    /// Requests that wait for a lock.
    Waiting,
    /// Locks that are held, waited for, or in a lock-delay or minimum hold time.
    Locks,
    /// Sessions and named holders.
    Sessions,
    /// Values of locks, and tick records.
    Values,
    /// Bytes of Redis values, Terraform states and other payloads.
    PayloadBytes,
    /// Request ids that were added to the deduplication table in the last minute.
    RequestIds,
    /// Active freezes.
    Freezes,
    ScheduledFreezes,
    /// Locks that store their latest build number.
    Builds,
    /// Commands per second that the leader proposes. They fill the log and the event buffer.
    Writes,
}

impl Resource {
    /// All resources, in the order of their declaration.
    pub const ALL: [Self; 15] = [
        Self::Requests,
        Self::Cpu,
        Self::AuditLines,
        Self::Connections,
        Self::Streams,
        Self::Waiting,
        Self::Locks,
        Self::Sessions,
        Self::Values,
        Self::PayloadBytes,
        Self::RequestIds,
        Self::Freezes,
        Self::ScheduledFreezes,
        Self::Builds,
        Self::Writes,
    ];

    /// The resources for which an operator can set a quota.
    pub const WITH_QUOTA: [Self; 9] = [
        Self::Requests,
        Self::Cpu,
        Self::Connections,
        Self::Streams,
        Self::Waiting,
        Self::Locks,
        Self::Sessions,
        Self::PayloadBytes,
        Self::Freezes,
    ];

    /// The resource's name in the API and in metrics. A quota has the name of its resource.
    pub fn label(self) -> &'static str {
        match self {
            Self::Requests => "requests_per_second",
            Self::Cpu => "cpu_ms_per_second",
            Self::AuditLines => "audit_lines_per_second",
            Self::Connections => "connections",
            Self::Streams => "streams",
            Self::Waiting => "waiting",
            Self::Locks => "locks",
            Self::Sessions => "sessions",
            Self::Values => "values",
            Self::PayloadBytes => "payload_bytes",
            Self::RequestIds => "request_ids",
            Self::Freezes => "freezes",
            Self::ScheduledFreezes => "scheduled_freezes",
            Self::Builds => "builds",
            Self::Writes => "writes_per_second",
        }
    }

    /// The words that follow an amount in an error message.
    pub(crate) fn unit(self) -> &'static str {
        match self {
            Self::Requests => "requests per second on this node",
            Self::Cpu => "milliseconds of CPU per second on this node",
            Self::AuditLines => "audit lines per second on this node",
            Self::Connections => "connections on this node",
            Self::Streams => "streams on this node",
            Self::Waiting => "waiting requests on this node",
            Self::Locks => {
                "locks that are held, waited for, or in a lock-delay or minimum hold time"
            }
            Self::Sessions => "open sessions",
            Self::Values => "values",
            Self::PayloadBytes => "bytes of payloads",
            Self::RequestIds => "request IDs per minute",
            Self::Freezes => "freezes",
            Self::ScheduledFreezes => "scheduled freezes",
            Self::Builds => "stored build numbers",
            Self::Writes => "writes per second",
        }
    }
}
