//! How much of each limit of the whole cluster is in use, for operators.
//!
//! A limit counts as reached by the check that rejects a command, so that the two never disagree.

use crate::ids::RequestId;
use crate::limits::{PAYLOAD_BYTES_MAX, count};
use crate::machine::Machine;

/// The use of one limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fill {
    /// What counts against the limit.
    pub used: u64,
    /// The limit.
    pub limit: u64,
    /// Whether commands are rejected for it.
    pub is_full: bool,
}

impl Fill {
    /// The use of a limit that each command takes one of.
    pub fn of(used: usize, limit: usize) -> Self {
        Self { used: count(used), limit: count(limit), is_full: used >= limit }
    }
}

/// The use of the limits that all clients share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fills {
    /// Leases, and locks that a lock-delay keeps closed.
    pub leases: Fill,
    /// Sessions and named holders.
    pub sessions: Fill,
    /// Request ids that are remembered.
    pub answers: Fill,
    /// Bytes of payloads. Full if the largest payload does not fit.
    pub payload_bytes: Fill,
    /// Locks with a value.
    pub values: Fill,
    /// Records of the cluster itself.
    pub records: Fill,
    /// Whether all fencing tokens are given.
    pub lacks_tokens: bool,
}

impl Machine {
    /// How much of each limit is in use.
    pub fn fills(&self) -> Fills {
        let limits = &self.limits;
        let leases = self.table.leases.len().saturating_add(self.closed_count);
        let payload_bytes = self.table.payload_bytes;
        Fills {
            leases: Fill {
                is_full: self.leases_have_room(1).is_err(),
                ..Fill::of(leases, limits.leases_max)
            },
            sessions: Fill {
                is_full: self.sessions_have_room().is_err(),
                ..Fill::of(self.session_count(), limits.sessions_max)
            },
            answers: Fill {
                is_full: self.may_remember(Some(RequestId(0))).is_err(),
                ..Fill::of(self.memory.request_count(), limits.answers_max)
            },
            payload_bytes: Fill {
                is_full: payload_bytes.saturating_add(PAYLOAD_BYTES_MAX)
                    > limits.payloads_bytes_max,
                ..Fill::of(payload_bytes, limits.payloads_bytes_max)
            },
            values: Fill::of(self.value_count, limits.values_max),
            records: Fill::of(self.records.kept.len(), limits.records_max),
            lacks_tokens: self.tokens_left() == 0,
        }
    }
}
