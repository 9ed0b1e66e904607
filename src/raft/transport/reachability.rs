//! Logs when a peer becomes unreachable and when it recovers.
//!
//! Each transition is one log line. The failed attempts in between are logged at debug level by the
//! caller. This module runs no task and only receives reports, so a peer that the node never dials
//! is never logged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::mutex::lock;
use tokio::time::Instant;

use crate::clock;

/// A peer that reconnects within this time is not logged as lost.
const LOST_AFTER: Duration = Duration::from_secs(1);

/// The same grace period for a peer that has never responded, and may be starting or joining.
const STARTED_AFTER: Duration = Duration::from_secs(10);

/// A lost peer has recovered once it has responded for this long without a failure.
const RECOVERY_PERIOD_MIN: Duration = Duration::from_secs(2);

/// Upper bound of the recovery period. The period doubles with each loss that follows soon after a
/// recovery, so that a crash-looping peer does not flood the log.
const RECOVERY_PERIOD_MAX: Duration = Duration::from_mins(5);

/// A loss within this time after a recovery doubles the recovery period.
const SERIES_GAP: Duration = Duration::from_mins(10);

/// Tracks which Raft peers this node can reach, so that it logs one line when a peer is lost and
/// one when it recovers, instead of every failed attempt.
#[derive(Default)]
pub(super) struct Reachability(Mutex<BTreeMap<NodeId, PeerReachability>>);

/// The recent failures and activity of one Raft peer, from which the node decides when to log it as
/// unreachable or recovered.
#[derive(Debug, Default)]
struct PeerReachability {
    /// Whether the peer has ever responded to this process.
    was_active: bool,
    /// The first failure since which the peer has not recovered.
    missing_since: Option<Instant>,
    /// Whether the peer was logged as lost.
    is_lost: bool,
    /// The time at which a lost peer responded again.
    active_since: Option<Instant>,
    recovery_period: Duration,
    recovered_at: Option<Instant>,
}

impl PeerReachability {
    /// Records a failed attempt. Returns true if the peer has just become lost.
    fn note_failure(&mut self, now: Instant) -> bool {
        self.active_since = None;
        let missing_since = *self.missing_since.get_or_insert(now);

        // A peer that has never responded may still be starting.
        let grace = if self.was_active { LOST_AFTER } else { STARTED_AFTER };
        if self.is_lost || now - missing_since < grace {
            return false;
        }
        self.is_lost = true;

        let is_repeated_loss =
            self.recovered_at.is_some_and(|recovered_at| missing_since - recovered_at < SERIES_GAP);
        self.recovery_period = if is_repeated_loss {
            RECOVERY_PERIOD_MAX.min(self.recovery_period * 2)
        } else {
            RECOVERY_PERIOD_MIN
        };
        true
    }

    /// Records activity. If the peer has just recovered, returns the duration of its outage.
    fn note_activity(&mut self, now: Instant) -> Option<Duration> {
        // A peer that has ever responded is no longer starting, so from now on its failures are
        // logged sooner. The reset below must preserve this flag.
        self.was_active = true;

        // A peer without a failure has nothing to recover from. A short failure was not logged as a
        // loss, so its end is not logged either.
        let missing_since = self.missing_since?;
        if !self.is_lost {
            self.missing_since = None;
            return None;
        }

        // The peer must stay responsive for a while, so that a crash loop does not flood the log.
        let active_since = *self.active_since.get_or_insert(now);
        if now - active_since < self.recovery_period {
            return None;
        }

        // Keep the period, so that the next loss can double it.
        *self = Self {
            was_active: true,
            recovery_period: self.recovery_period,
            recovered_at: Some(now),
            ..Self::default()
        };
        Some(active_since - missing_since)
    }
}

impl Reachability {
    /// Records that a connection to the peer ended or could not be established.
    pub(super) fn note_failure(&self, peer: NodeId, address: &str, reason: &str) {
        let is_newly_lost = lock(&self.0).entry(peer).or_default().note_failure(clock::timer_now());
        if is_newly_lost {
            tracing::warn!(peer, address, why = reason, "lost connection to node {peer}");
        }
    }

    /// Returns whether the peer has failed and not recovered yet.
    pub(super) fn is_missing(&self, peer: NodeId) -> bool {
        lock(&self.0).get(&peer).is_some_and(|state| state.missing_since.is_some())
    }

    /// Records that a message arrived from the peer.
    pub(super) fn note_activity(&self, peer: NodeId) {
        let now = clock::timer_now();
        let ended_outage = lock(&self.0).entry(peer).or_default().note_activity(now);
        if let Some(outage) = ended_outage {
            tracing::info!(peer, "reconnected to node {peer} after {} s", outage.as_secs());
        }
    }

    /// Drops the state of removed members.
    pub(super) fn forget(&self, removed: &BTreeSet<NodeId>) {
        lock(&self.0).retain(|id, _| !removed.contains(id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the log events for a peer that is alternately up and down for these numbers of
    /// seconds, starting with up.
    fn lines(phases: &[u64]) -> Vec<(u64, Option<u64>)> {
        let (mut contact, began) = (PeerReachability::default(), clock::timer_now());
        let (mut second, mut lines) = (0, Vec::new());
        for (phase, seconds) in phases.iter().enumerate() {
            for _ in 0..*seconds {
                let now = began + Duration::from_secs(second);
                if phase % 2 == 0 {
                    let away = contact.note_activity(now);
                    lines.extend(away.map(|away| (second, Some(away.as_secs()))));
                } else if contact.note_failure(now) {
                    lines.push((second, None));
                }
                second += 1;
            }
        }
        lines
    }

    #[test]
    fn peer_loss_and_recovery_log_one_line_each() {
        assert_eq!(lines(&[10, 30, 60]), [(11, None), (42, Some(30))]);
        assert_eq!(
            lines(&[0, 600, 60]),
            [(10, None), (602, Some(600))],
            "the peer has never responded before"
        );
        assert_eq!(lines(&[0, 8, 60]), [], "the peer is starting");
        assert_eq!(lines(&[10, 1, 60]), [], "a connection broke");
    }

    #[test]
    fn crash_looping_peer_does_not_flood_log() {
        let hour = [5; 720];
        assert!(lines(&hour).len() < 10, "{:?}", lines(&hour));
        let slow_hour = [60; 60];
        assert!(lines(&slow_hour).len() < 20, "{:?}", lines(&slow_hour));
        let mut ends_well = hour.to_vec();
        ends_well.push(600);
        assert!(lines(&ends_well).last().is_some_and(|(_, away)| away.is_some()));
    }
}
