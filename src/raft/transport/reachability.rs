//! Which peers are out of reach. A node logs one line when it loses a peer and one when the peer is
//! back; each failed attempt in between is logged at debug level where it fails.
//!
//! Callers report failed attempts and signs of life. This module runs no task, so a peer that a
//! node has no reason to call is never reported.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use oarlock_service::call::NodeId;
use oarlock_storage::mutex::lock;
use tokio::time::Instant;

use crate::clock;

/// A peer that comes back within this time, as after a broken connection, was not lost.
const LOST_AFTER: Duration = Duration::from_secs(1);

/// A peer that was never heard may be starting, or joining the cluster.
const STARTED_AFTER: Duration = Duration::from_secs(10);

/// A lost peer is back once it was heard for this long without a failure.
const STEADY_MIN: Duration = Duration::from_secs(2);

/// Longest time for which a lost peer must be heard to be back. The time doubles with each loss
/// soon after a return, so that a peer that crashes again and again fills no log.
const STEADY_MAX: Duration = Duration::from_mins(5);

/// How soon after a return a loss counts as one more of a series.
const SERIES_GAP: Duration = Duration::from_mins(10);

/// The peers of a node.
#[derive(Default)]
pub(super) struct Contacts(Mutex<BTreeMap<NodeId, Contact>>);

/// Recent contact with one peer.
#[derive(Debug, Default)]
struct Contact {
    was_active: bool,
    missing_since: Option<Instant>,
    is_lost: bool,
    /// When a lost peer was heard again.
    active_since: Option<Instant>,
    /// How long it must be heard to be back.
    steady: Duration,
    back_at: Option<Instant>,
}

impl Contact {
    /// Notes a failed attempt. Returns true if the peer is lost from now on.
    fn missed(&mut self, now: Instant) -> bool {
        self.active_since = None;
        let since = *self.missing_since.get_or_insert(now);
        let patience = if self.was_active { LOST_AFTER } else { STARTED_AFTER };
        if self.is_lost || now - since < patience {
            return false;
        }
        self.is_lost = true;
        let in_series = self.back_at.is_some_and(|back_at| since - back_at < SERIES_GAP);
        self.steady = if in_series { STEADY_MAX.min(self.steady * 2) } else { STEADY_MIN };
        true
    }

    /// Notes a sign of life. If the peer is back from now on, returns how long it was away.
    fn note_activity(&mut self, now: Instant) -> Option<Duration> {
        self.was_active = true;
        let missing_since = self.missing_since?;
        if !self.is_lost {
            self.missing_since = None;
            return None;
        }
        let active_since = *self.active_since.get_or_insert(now);
        if now - active_since < self.steady {
            return None;
        }
        let steady = self.steady;
        *self = Self { was_active: true, steady, back_at: Some(now), ..Self::default() };
        Some(active_since - missing_since)
    }
}

impl Contacts {
    /// Notes that a connection to the peer ended or could not be made.
    pub(super) fn missed(&self, peer: NodeId, address: &str, why: &str) {
        let is_lost = lock(&self.0).entry(peer).or_default().missed(clock::timer_now());
        if is_lost {
            tracing::warn!(peer, address, why, "node {peer} is lost");
        }
    }

    /// Whether the peer was not heard since the last failed attempt.
    pub(super) fn is_missing(&self, peer: NodeId) -> bool {
        lock(&self.0).get(&peer).is_some_and(|contact| contact.missing_since.is_some())
    }

    /// Notes that the peer answered or sent something.
    pub(super) fn note_activity(&self, peer: NodeId) {
        let now = clock::timer_now();
        let back = lock(&self.0).entry(peer).or_default().note_activity(now);
        if let Some(away) = back {
            tracing::info!(peer, "node {peer} is back after {} s", away.as_secs());
        }
    }

    /// Forgets peers that are no longer members.
    pub(super) fn forget(&self, removed: &BTreeSet<NodeId>) {
        lock(&self.0).retain(|id, _| !removed.contains(id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what a node logs about a peer that is up and down for so many seconds in turn,
    /// beginning with up.
    fn lines(phases: &[u64]) -> Vec<(u64, Option<u64>)> {
        let (mut contact, began) = (Contact::default(), clock::timer_now());
        let (mut second, mut lines) = (0, Vec::new());
        for (phase, seconds) in phases.iter().enumerate() {
            for _ in 0..*seconds {
                let now = began + Duration::from_secs(second);
                if phase % 2 == 0 {
                    let away = contact.note_activity(now);
                    lines.extend(away.map(|away| (second, Some(away.as_secs()))));
                } else if contact.missed(now) {
                    lines.push((second, None));
                }
                second += 1;
            }
        }
        lines
    }

    #[test]
    fn a_loss_and_a_return_are_one_line_each() {
        assert_eq!(lines(&[10, 30, 60]), [(11, None), (42, Some(30))]);
        assert_eq!(
            lines(&[0, 600, 60]),
            [(10, None), (602, Some(600))],
            "it was never there before"
        );
        assert_eq!(lines(&[0, 8, 60]), [], "it starts");
        assert_eq!(lines(&[10, 1, 60]), [], "a connection broke");
    }

    #[test]
    fn a_peer_that_crashes_again_and_again_fills_no_log() {
        let hour = [5; 720];
        assert!(lines(&hour).len() < 10, "{:?}", lines(&hour));
        let slow_hour = [60; 60];
        assert!(lines(&slow_hour).len() < 20, "{:?}", lines(&slow_hour));
        let mut ends_well = hour.to_vec();
        ends_well.push(600);
        assert!(lines(&ends_well).last().is_some_and(|(_, away)| away.is_some()));
    }
}
