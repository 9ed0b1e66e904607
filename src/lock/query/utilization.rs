//! Utilization of the cluster-wide limits, for monitoring.
//!
//! Whether a limit is reached is determined by the same check that rejects commands, so that
//! metrics and rejections never disagree.

use crate::machine::Machine;
use crate::types::ids::RequestId;
use crate::types::limits::{PAYLOAD_BYTES_MAX, count};

/// The current usage of one cluster-wide limit, such as the maximum number of leases. It is
/// exported in metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LimitUsage {
    /// The amount in use.
    pub used: u64,
    /// The limit.
    pub limit: u64,
    /// Whether commands are being rejected because of this limit.
    pub is_full: bool,
}

impl LimitUsage {
    /// Returns the usage of a limit of which a command consumes one unit.
    pub fn of(used: usize, limit: usize) -> Self {
        Self { used: count(used), limit: count(limit), is_full: used >= limit }
    }
}

/// The usage of all cluster-wide limits of the state machine, so that monitoring can warn before
/// requests are rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Utilization {
    /// Leases, and locks that a lock-delay keeps closed.
    pub leases: LimitUsage,
    /// Sessions and named holders.
    pub sessions: LimitUsage,
    /// Request ids in the deduplication table.
    pub request_ids: LimitUsage,
    /// Bytes of payloads. Full if the largest payload does not fit.
    pub payload_bytes: LimitUsage,
    /// Locks with a value.
    pub values: LimitUsage,
    /// Locks that store their latest build number. At the limit, numbers are evicted.
    pub builds: LimitUsage,
    /// System records.
    pub records: LimitUsage,
    /// Whether fencing tokens are exhausted.
    pub lacks_tokens: bool,
}

impl Machine {
    /// Returns the current usage of the cluster-wide limits.
    pub fn fills(&self) -> Utilization {
        let limits = self.limits();
        // A lock that is closed, for example by a lock-delay, counts as a lease.
        let leases = self.leases().len().saturating_add(self.closed_count());
        let payload_bytes = self.table().payload_bytes;
        // A limit is full if it could reject one more request: one lease, one session, any new
        // request id (0 stands for one), or a payload of the maximum size. The other limits are
        // full once their count is reached.
        Utilization {
            leases: LimitUsage {
                is_full: self.check_lease_capacity(1).is_err(),
                ..LimitUsage::of(leases, limits.leases_max)
            },
            sessions: LimitUsage {
                is_full: self.check_session_capacity().is_err(),
                ..LimitUsage::of(self.session_count(), limits.sessions_max)
            },
            request_ids: LimitUsage {
                is_full: self.check_dedup_capacity(Some(RequestId(0))).is_err(),
                ..LimitUsage::of(self.request_count(), self.request_ids_max())
            },
            payload_bytes: LimitUsage {
                is_full: payload_bytes.saturating_add(PAYLOAD_BYTES_MAX)
                    > limits.total_payload_bytes_max,
                ..LimitUsage::of(payload_bytes, limits.total_payload_bytes_max)
            },
            values: LimitUsage::of(self.value_count(), limits.values_max),
            builds: LimitUsage::of(self.build_count(), limits.builds_max),
            records: LimitUsage::of(self.records().by_key.len(), limits.records_max),
            lacks_tokens: self.tokens_left() == 0,
        }
    }
}
