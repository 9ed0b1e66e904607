//! Detects a link on which connections open, but then carry no requests.
//!
//! With a wrong MTU, each handshake succeeds, and the first large request blocks the connection until
//! it times out. A follower with such a link to its leader must not be ready.

use std::collections::BTreeMap;
use std::io;
use std::sync::Mutex;
use std::time::Duration;

use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::mutex::lock;
use tokio::time::Instant;

use crate::clock;
use crate::transport::connection::PING_INTERVAL;

/// A link is unfit for forwarding while it has timed out twice within this time.
const REPEATED_TIMEOUT_WINDOW: Duration = Duration::from_secs(10);

/// One outage ends both connections that can carry forwarded requests, at most a ping apart.
const SAME_OUTAGE_WITHIN: Duration = PING_INTERVAL.saturating_add(Duration::from_millis(500));

/// For each peer, the last two times at which the connection for forwarded requests has timed out, the
/// earlier one first. A retry may use another connection than the first attempt, so all share a history.
#[derive(Default)]
pub(super) struct TimeoutHistory(Mutex<BTreeMap<NodeId, [Option<Instant>; 2]>>);

impl TimeoutHistory {
    /// Records the error that has ended an open connection.
    pub(super) fn record_failure(&self, peer: NodeId, error: &io::Error) {
        if error.kind() != io::ErrorKind::TimedOut {
            return;
        }

        let mut by_peer = lock(&self.0);
        by_peer.retain(|_, [_, latest]| is_within(*latest, REPEATED_TIMEOUT_WINDOW));
        let [earlier, latest] = by_peer.entry(peer).or_default();
        if !is_within(*latest, SAME_OUTAGE_WITHIN) {
            *earlier = latest.replace(clock::now());
        }
    }

    pub(super) fn keeps_timing_out(&self, peer: NodeId) -> bool {
        let earlier = lock(&self.0).get(&peer).and_then(|[earlier, _]| *earlier);
        is_within(earlier, REPEATED_TIMEOUT_WINDOW)
    }
}

fn is_within(time: Option<Instant>, age_max: Duration) -> bool {
    time.is_some_and(|time| clock::now().saturating_duration_since(time) < age_max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn two_connections_that_time_out_together_count_as_one_outage() {
        let history = TimeoutHistory::default();
        for (after_s, keeps_timing_out) in [(0, false), (1, false), (2, true), (10, false)] {
            tokio::time::advance(Duration::from_secs(after_s)).await;
            history.record_failure(2, &io::ErrorKind::TimedOut.into());
            assert_eq!(history.keeps_timing_out(2), keeps_timing_out, "after {after_s} s more");
        }
    }
}
