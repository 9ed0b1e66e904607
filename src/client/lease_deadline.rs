//! The local lease deadline, until which a client may assume that it holds a lock.
//!
//! A response can be delayed arbitrarily, so the deadline is measured from the time at which the
//! request was *sent*. It adds the time spent in the queue and the remaining time of the lease, and
//! subtracts 1 % for clock drift and a margin of 50 ms. The leader reads the remaining time after
//! the request was sent, so the lease lasts at least that long, whether it has its own TTL or a
//! session's. The clock keeps running while the host is suspended.

use std::time::Duration;

use crate::clock::since_boot;
use crate::wire::Lease;

/// Safety margin, subtracted in addition to the 1 % for drift.
const MARGIN: Duration = Duration::from_millis(50);

/// The local deadline of a lease, until which the client may assume that it holds the lock. It is
/// measured from when the request was sent, and allows 1 % for clock drift plus a margin of 50 ms.
#[derive(Debug, Clone, Copy)]
pub struct Trust {
    /// The earliest time at which the leader can have read the remaining time of the lease.
    pub(crate) counted_from: Duration,
    until: Option<Duration>,
}

impl Trust {
    /// Computes the deadline for a grant whose request was first sent at `sent_at`.
    pub(crate) fn of_grant(sent_at: Duration, lease: &Lease) -> Self {
        Self::new(sent_at, lease.waited_ms, lease.remaining_ms)
    }

    /// Computes the deadline for a request that may be a retry. The queue time is ignored, because
    /// it may have started with an earlier request whose send time is unknown.
    pub(crate) fn of_retry(sent_at: Duration, lease: &Lease) -> Self {
        Self::new(sent_at, 0, lease.remaining_ms)
    }

    pub(crate) fn new(sent_at: Duration, waited_ms: u64, remaining_ms: Option<u64>) -> Self {
        let counted_from = sent_at + Duration::from_millis(waited_ms - waited_ms.div_ceil(100));

        // A lease without expiry has no deadline.
        let Some(remaining_ms) = remaining_ms else { return Self { counted_from, until: None } };

        // The leader measured both times with its own clock, which may be 1 % faster than this one.
        let lifetime_ms = waited_ms.saturating_add(remaining_ms);
        let drift_ms = lifetime_ms.div_ceil(100);
        let safe_lifetime = Duration::from_millis(lifetime_ms - drift_ms).saturating_sub(MARGIN);
        Self { counted_from, until: Some(sent_at + safe_lifetime) }
    }

    /// Returns the earlier of two deadlines. Any deadline is earlier than none.
    pub(crate) fn earlier_of(self, other: Self) -> Self {
        match (self.until, other.until) {
            (Some(own), Some(others)) if others < own => other,
            (Some(_), _) => self,
            (None, _) => other,
        }
    }

    /// The deadline as time [since boot](since_boot); `None` for a lease without expiry.
    pub fn until(&self) -> Option<Duration> {
        self.until
    }

    /// The time until the deadline, or zero if it has passed; `None` for a lease without expiry.
    pub fn left(&self) -> Option<Duration> {
        self.until.map(|until| until.saturating_sub(since_boot()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(waited_ms: u64, remaining_ms: Option<u64>) -> Lease {
        let text = format!(
            r#"{{"lease_id":"0","lock":"a","mode":"exclusive","owner":"me","token":7,
                "ttl_ms":60000,"remaining_ms":{},"waited_ms":{waited_ms}}}"#,
            remaining_ms.map_or_else(|| "null".to_owned(), |ms| ms.to_string())
        );
        serde_json::from_str(&text).expect("the JSON parses")
    }

    const SENT: Duration = Duration::from_secs(1_000);

    fn after_ms(ms: u64) -> Duration {
        SENT + Duration::from_millis(ms)
    }

    #[test]
    fn local_deadline_precedes_expiry_measured_from_send() {
        assert_eq!(Trust::of_grant(SENT, &lease(0, Some(10_000))).until, Some(after_ms(9_850)));
        assert_eq!(Trust::of_grant(SENT, &lease(0, Some(100))).until, Some(after_ms(49)));
        assert_eq!(Trust::of_grant(SENT, &lease(0, Some(20))).until, Some(after_ms(0)));
        assert!(Trust::of_grant(SENT, &lease(0, None)).left().is_none());
        let now = Trust::of_grant(since_boot(), &lease(0, Some(10_000))).left();
        assert!(now.is_some_and(|left| left > Duration::from_secs(8)));
    }

    #[test]
    fn queue_time_is_included_with_drift_allowance() {
        assert_eq!(
            Trust::of_grant(SENT, &lease(5_000, Some(10_000))).until,
            Some(after_ms(14_800))
        );
    }

    #[test]
    fn local_deadline_uses_remaining_session_time() {
        // Its TTL is a minute, and a second of that is left.
        assert_eq!(Trust::of_grant(SENT, &lease(0, Some(1_000))).until, Some(after_ms(940)));
    }

    #[test]
    fn retry_excludes_queue_time() {
        assert_eq!(Trust::of_retry(SENT, &lease(5_000, Some(10_000))).until, Some(after_ms(9_850)));
    }

    #[test]
    fn multiple_leases_use_earliest_deadline() {
        let [long, short] = [10_000, 1_000].map(|ms| Trust::of_grant(SENT, &lease(0, Some(ms))));
        let forever = Trust::of_grant(SENT, &lease(0, None));
        assert_eq!(long.earlier_of(short).until, short.until);
        assert_eq!(forever.earlier_of(short).until, short.until);
    }
}
