//! Estimates the age of a follower's state, for stale reads and readiness.
//!
//! At every heartbeat the leader sends a *beacon* with its applied index, its lease time and the
//! age of its quorum. Once the follower has applied that index, its state is no older than the
//! beacon. The leader also records its own beacons, so that it has a bound after it steps down.
//!
//! The age must be measured from the time a beacon was sent. After a process pause or a network
//! stall, old beacons arrive in a burst and would look fresh. The clocks of two hosts cannot be
//! compared, but lease time never runs faster than real time. If two beacons are 1 s apart in lease
//! time and arrive 4 s apart, the second one is therefore treated as 3 s old.
//!
//! The first beacon of a term has no earlier beacon as a reference. If this process was paused
//! shortly before, the beacon is dated to the start of the pause.
//!
//! The result is not a certain bound, because a delay that all references share is invisible. That
//! includes the latency of the link.

use std::collections::VecDeque;
use std::time::Duration;

use oarlock_core::time::LeaseTime;
use tokio::time::Instant;

use crate::transport::Beacon;

/// Maximum number of beacons whose applied index this node has not reached yet. At one per
/// heartbeat this covers several seconds. A follower that lags further has no recent bound.
const BEACONS_PENDING_MAX: usize = 64;

/// Time for which a beacon serves as a reference for later ones.
///
/// Lease time stands still while the leader has no quorum, so beacons appear older than they are
/// for this long after an outage.
const REFERENCE_WINDOW: Duration = Duration::from_secs(5);

/// Lease time between two reference beacons, which bounds their number.
const REFERENCE_SPACING: Duration = Duration::from_millis(100);

/// Time by which a reference beacon may be early. The default heartbeat interval equals
/// [`REFERENCE_SPACING`], so jitter would otherwise skip many beacons, and stretch the window. With
/// a shorter interval, the window can shrink by up to a tenth.
const REFERENCE_JITTER: Duration = Duration::from_millis(10);

/// The process is treated as paused if it did not run for this many heartbeats.
const PAUSED_HEARTBEATS: u32 = 4;

/// Tracks the leader's beacons and their estimated send times, to bound the age of the local state.
pub(super) struct StalenessTracker {
    /// The latest beacon whose applied index this node has reached.
    reached: Option<(Beacon, Instant)>,
    /// The later beacons with their send times, oldest first.
    pending: VecDeque<(Beacon, Instant)>,
    /// The term of the latest beacon.
    term: u64,
    /// Lease time and arrival time of recent beacons of that term.
    references: VecDeque<(LeaseTime, Instant)>,
    references_max: u128,
    pauses: PauseDetector,
}

impl StalenessTracker {
    pub(super) fn new(heartbeat_interval: Duration, now: Instant) -> Self {
        let pause_min = PAUSED_HEARTBEATS * heartbeat_interval;
        let reference_spacing = heartbeat_interval.max(REFERENCE_SPACING);
        Self {
            reached: None,
            pending: VecDeque::new(),
            term: 0,
            references: VecDeque::new(),
            references_max: 1 + REFERENCE_WINDOW.as_millis() / reference_spacing.as_millis(),
            pauses: PauseDetector { pause_min, last_wake_at: now, last_pause: None },
        }
    }

    /// Records that the process is running. Call it at every heartbeat.
    pub(super) fn wake(&mut self, now: Instant) {
        self.pauses.wake(now);
    }

    /// Records a beacon that was read from its connection at `now`.
    pub(super) fn receive_beacon(&mut self, beacon: Beacon, now: Instant) {
        let sent_at = self.estimate_send_time(&beacon, now);

        // A leader that is not serving yet sends no quorum age. The bound from the previous leader
        // then remains in force.
        if beacon.quorum_age_ms.is_none() {
            return;
        }

        // Keep the oldest beacons, because a lagging follower reaches those first. The last place
        // always has the latest one, for `contact_age`.
        if self.pending.len() == BEACONS_PENDING_MAX {
            self.pending.pop_back();
        }
        self.pending.push_back((beacon, sent_at));
    }

    /// Returns the latest beacon that a node at `applied_index` has reached, and its send time.
    pub(super) fn reached(&mut self, applied_index: u64) -> Option<&(Beacon, Instant)> {
        while let Some((beacon, _)) = self.pending.front()
            && beacon.applied_index <= applied_index
        {
            self.reached = self.pending.pop_front();
        }
        self.reached.as_ref()
    }

    /// Returns the time since a leader last had a quorum, according to the latest beacon, even if
    /// this node has not reached its applied index.
    pub(super) fn contact_age(&self, now: Instant) -> Option<Duration> {
        let (beacon, sent_at) = self.pending.back().or(self.reached.as_ref())?;
        let quorum_age = Duration::from_millis(beacon.quorum_age_ms?);
        Some(quorum_age + now.saturating_duration_since(*sent_at))
    }

    /// Returns the term of the latest beacon; zero before the first.
    pub(super) fn term(&self) -> u64 {
        self.term
    }

    /// Returns the lease time of the latest reference beacon; zero before the first.
    pub(super) fn lease_time(&self) -> LeaseTime {
        self.references.back().map_or(LeaseTime(0), |(lease_time, _)| *lease_time)
    }

    /// Estimates the send time of a beacon that was read at `now`, and keeps it as a reference.
    ///
    /// A beacon is the leader's periodic status message, and carries its lease time. That time
    /// never runs faster than real time, so it shows whether a beacon was delayed more than earlier
    /// ones.
    fn estimate_send_time(&mut self, beacon: &Beacon, now: Instant) -> Instant {
        // A new leader restarts the lease clock from the log, so earlier beacons are no reference.
        if self.term != beacon.term {
            self.references.clear();
            self.term = beacon.term;
        }

        // Without a reference, assume the worst: the beacon was buffered during a recent pause.
        let arrived_at =
            if self.references.is_empty() { self.pauses.earliest_arrival(now) } else { now };

        // Each reference predicts when the beacon would have arrived with the same delay. The
        // earliest prediction comes from the reference that was delayed least.
        let mut sent_at = now.min(arrived_at);
        for (reference_time, reference_arrived_at) in &self.references {
            let elapsed = lease_time_between(*reference_time, beacon.lease_time);
            sent_at = sent_at.min(*reference_arrived_at + elapsed);
        }

        // Keep a bounded number of references, spread over the last few seconds. They are evicted
        // by count and not by age, so that they outlast a pause. A burst adds only one, because its
        // delayed beacons would evict those that show the delay of the next burst.
        let is_reference_due = self.references.back().is_none_or(|(last_time, last_arrived_at)| {
            let elapsed = lease_time_between(*last_time, beacon.lease_time);
            let is_in_burst = now.saturating_duration_since(*last_arrived_at) < REFERENCE_JITTER;
            elapsed + REFERENCE_JITTER >= REFERENCE_SPACING && !is_in_burst
        });
        if is_reference_due {
            self.references.push_back((beacon.lease_time, arrived_at));
        }
        if self.references.len() as u128 > self.references_max {
            self.references.pop_front();
        }
        sent_at
    }
}

/// Returns the lease time from `start` to `end`, or zero if `end` is earlier.
fn lease_time_between(start: LeaseTime, end: LeaseTime) -> Duration {
    Duration::from_micros(end.0.saturating_sub(start.0))
}

/// Detects pauses of this process from gaps between heartbeat ticks.
struct PauseDetector {
    /// Shortest gap that counts as a pause.
    pause_min: Duration,
    last_wake_at: Instant,
    /// Start and end of the latest pause.
    last_pause: Option<(Instant, Instant)>,
}

impl PauseDetector {
    fn wake(&mut self, now: Instant) {
        if now.saturating_duration_since(self.last_wake_at) >= self.pause_min {
            self.last_pause = Some((self.last_wake_at, now));
        }
        self.last_wake_at = now;
    }

    /// Returns the earliest time at which a message that is read now may have arrived: the start of
    /// a recent pause, or else `now`.
    fn earliest_arrival(&mut self, now: Instant) -> Instant {
        // After a pause, the message may be read before the next heartbeat tick has run.
        self.wake(now);

        match self.last_pause {
            Some((start, end)) if now.saturating_duration_since(end) < REFERENCE_WINDOW => start,
            Some(_) | None => now,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock;

    const HEARTBEAT: Duration = Duration::from_millis(100);

    fn beacon(applied_index: u64) -> Beacon {
        let lease_time = LeaseTime(0);
        Beacon { leader_id: 1, term: 1, quorum_age_ms: Some(0), lease_time, applied_index }
    }

    /// Builds a beacon of this term that was sent at this lease time.
    fn sent(term: u64, lease_ms: u64) -> Beacon {
        Beacon { term, lease_time: LeaseTime(lease_ms * 1_000), ..beacon(7) }
    }

    #[test]
    fn beacon_applies_once_its_index_is_reached() {
        let at = clock::now();
        let mut tracker = StalenessTracker::new(HEARTBEAT, at);
        assert!(tracker.reached(9).is_none(), "nothing was heard yet");
        tracker.receive_beacon(beacon(5), at);
        tracker.receive_beacon(beacon(7), at + Duration::from_millis(100));
        assert!(tracker.reached(4).is_none(), "a follower that lags does not know its age");
        assert_eq!(tracker.reached(6).map(|(beacon, _)| beacon.applied_index), Some(5));
        assert_eq!(tracker.reached(7).map(|(beacon, _)| beacon.applied_index), Some(7));
        tracker.receive_beacon(beacon(9), at);
        let still = tracker.reached(8).map(|(beacon, _)| beacon.applied_index);
        assert_eq!(still, Some(7), "the age goes on from the newest state that is here");
    }

    #[test]
    fn beacon_without_quorum_age_keeps_previous_bound() {
        let begin = clock::now();
        let mut tracker = StalenessTracker::new(HEARTBEAT, begin);
        tracker.receive_beacon(sent(1, 50_000), begin);
        let later = begin + Duration::from_millis(300);
        tracker.receive_beacon(Beacon { quorum_age_ms: None, ..sent(2, 50_100) }, later);
        assert_eq!(age_ms(&mut tracker, later), 300);
    }

    #[test]
    fn pending_beacons_are_bounded_and_keep_oldest() {
        let mut tracker = StalenessTracker::new(HEARTBEAT, clock::now());
        for index in 0..1_000 {
            tracker.receive_beacon(beacon(index), clock::now());
        }
        assert_eq!(tracker.pending.len(), BEACONS_PENDING_MAX);
        assert!(tracker.reached(0).is_some());
    }

    /// Returns the age in milliseconds of a state that has reached the latest beacon.
    fn age_ms(tracker: &mut StalenessTracker, now: Instant) -> u128 {
        let (_, sent_at) = tracker.reached(7).expect("a beacon was heard");
        now.saturating_duration_since(*sent_at).as_millis()
    }

    #[test]
    fn buffered_beacons_are_dated_to_their_send_time() {
        let begin = clock::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let mut tracker = StalenessTracker::new(HEARTBEAT, begin);
        for beat in (0..1_000).step_by(100) {
            tracker.wake(at(beat));
            tracker.receive_beacon(sent(1, 50_000 + beat), at(beat + 3));
        }
        assert_eq!(age_ms(&mut tracker, at(950)), 47);
        // The process is paused for eight seconds. The beacons of the first three are buffered.
        for beat in (1_000..4_000).step_by(100) {
            tracker.receive_beacon(sent(1, 50_000 + beat), at(9_000));
        }
        assert_eq!(age_ms(&mut tracker, at(9_000)), 9_000 - 3_900 - 3);
        // The leader reconnects, and its next beacon is fresh.
        tracker.receive_beacon(sent(1, 59_100), at(9_103));
        assert_eq!(age_ms(&mut tracker, at(9_103)), 0);
    }

    #[test]
    fn buffered_beacons_of_consecutive_pauses_are_dated_to_their_send_time() {
        let begin = clock::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let mut tracker = StalenessTracker::new(HEARTBEAT, begin);
        for beat in (0..6_000).step_by(100) {
            tracker.receive_beacon(sent(1, beat), at(beat));
        }

        // Each pause takes eight seconds, and the next one starts before a fresh beacon is read.
        for paused_at in [6_000, 14_000, 22_000] {
            let resumed_at = at(paused_at + 8_000);
            for beat in (paused_at..paused_at + 3_000).step_by(100) {
                tracker.receive_beacon(sent(1, beat), resumed_at);
            }
            assert_eq!(age_ms(&mut tracker, resumed_at), 5_100, "paused at {paused_at} ms");
        }
    }

    #[test]
    fn first_beacon_of_term_is_dated_to_start_of_recent_pause() {
        let begin = clock::now();
        let at = |ms| begin + Duration::from_millis(ms);
        for is_awake_first in [true, false] {
            let mut tracker = StalenessTracker::new(HEARTBEAT, begin);
            tracker.receive_beacon(sent(1, 50_000), at(0));
            tracker.wake(at(100));
            // The process is paused, and another leader is elected meanwhile.
            if is_awake_first {
                tracker.wake(at(8_100));
            }
            tracker.receive_beacon(sent(2, 49_000), at(8_101));
            tracker.receive_beacon(sent(2, 49_500), at(8_101));
            assert_eq!(age_ms(&mut tracker, at(8_101)), 8_001 - 500);
            // After a few seconds, the references are beacons that were not delayed.
            for beat in (0..6_000).step_by(100) {
                tracker.receive_beacon(sent(2, 50_000 + beat), at(9_000 + beat));
            }
            assert_eq!(age_ms(&mut tracker, at(14_900)), 0);
        }
        // Without a pause, the first beacon of a new leader is treated as fresh.
        let mut tracker = StalenessTracker::new(HEARTBEAT, begin);
        tracker.receive_beacon(sent(1, 50_000), at(0));
        (1..=20).for_each(|beat| tracker.wake(at(beat * 100)));
        tracker.receive_beacon(sent(2, 49_000), at(2_050));
        assert_eq!(age_ms(&mut tracker, at(2_050)), 0);
    }

    #[test]
    fn stalled_lease_clock_inflates_beacon_age_for_five_seconds() {
        let begin = clock::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let mut tracker = StalenessTracker::new(HEARTBEAT, begin);
        tracker.receive_beacon(sent(1, 1_000), at(0));
        // The leader had no quorum for two seconds.
        tracker.receive_beacon(sent(1, 1_100), at(2_100));
        assert_eq!(age_ms(&mut tracker, at(2_100)), 2_000);
        // The beacons are alternately 99 and 101 ms apart.
        for beat in (1_200..7_000).step_by(100) {
            let lease_ms = beat - (beat / 100 + 1) % 2;
            tracker.receive_beacon(sent(1, lease_ms), at(lease_ms + 1_000));
        }
        assert_eq!(age_ms(&mut tracker, at(7_900)), 0);
        assert!(tracker.references.len() <= 51, "{}", tracker.references.len());
    }

    #[test]
    fn lagging_follower_has_recent_leader_contact() {
        let begin = clock::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let mut tracker = StalenessTracker::new(HEARTBEAT, begin);
        assert_eq!(tracker.contact_age(begin), None);
        for beat in (0..20_000).step_by(100) {
            tracker.wake(at(beat));
            tracker.receive_beacon(sent(1, beat), at(beat));
        }
        assert!(tracker.reached(0).is_none(), "the follower's state is far behind");
        assert_eq!(tracker.contact_age(at(20_000)), Some(HEARTBEAT));
    }
}
