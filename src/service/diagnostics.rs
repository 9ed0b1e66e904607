//! What a node observes about faults that leave a quorum. `oarlock doctor` judges it.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::rpc::messages::NodeId;

/// The time for which an event counts as recent.
const WINDOW: Duration = Duration::from_mins(1);

/// The replicator's observations.
#[derive(Debug, Clone, Default)]
pub struct RaftDiagnostics {
    pub links: Vec<Link>,
    /// The changes of the leader in the last minute, without transfers.
    pub recent_elections: u64,
    pub is_disk_hung: bool,
    pub election_timeout_min: Duration,
    pub election_timeout_max: Duration,
}

/// This node's link to another member.
#[derive(Debug, Clone)]
pub struct Link {
    pub node_id: NodeId,
    /// Whether either of the two nodes has a connection to the other.
    pub has_contact: bool,
    /// The round trips of the latest pings, oldest first. Empty while this node cannot connect.
    pub round_trips: Vec<Duration>,
}

/// Counts the events of the last minute. Its memory grows with their rate.
#[derive(Debug, Default)]
pub struct RecentEvents(Mutex<VecDeque<Instant>>);

impl RecentEvents {
    pub fn record(&self, now: Instant) {
        let mut times = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        times.retain(|time| now - *time < WINDOW);
        times.push_back(now);
    }

    pub fn count(&self, now: Instant) -> u64 {
        let times = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        times.iter().filter(|time| now - **time < WINDOW).count() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_counts_for_one_minute() {
        let (events, start) = (RecentEvents::default(), Instant::now());
        events.record(start);
        events.record(start + WINDOW / 2);
        assert_eq!(events.count(start + WINDOW / 2), 2);
        assert_eq!(events.count(start + WINDOW), 1);
    }
}
