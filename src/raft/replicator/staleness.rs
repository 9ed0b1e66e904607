//! What a node heard from its leader, by which it knows the age of its state. A leader hears itself, so
//! that it knows the age of its state when it leads no more.
//!
//! A beacon counts from when it was sent, not from when it was read: after a pause of this process,
//! or of the network, old ones arrive in a burst. The clocks of two machines cannot be compared, but
//! lease time runs no faster than real time. So a beacon that lags farther behind its lease time
//! than others did lately was under way for the difference. The first beacon of a leadership has no
//! others: it counts from the beginning of a pause of this process, if there was one just before.

use std::collections::VecDeque;
use std::time::Duration;

use oarlock_core::time::LeaseTime;
use tokio::time::Instant;

use crate::transport::Beacon;

/// Maximum number of beacons kept until this node has applied the state that they describe. At one per
/// heartbeat this is some seconds. The state of a follower farther behind has an unknown age.
const BEACONS_PENDING_MAX: usize = 64;

/// A beacon is compared with those of so much time before it. A leader gives a connection up after
/// three silent seconds, so no more than that can wait in it. Lease time stands still while the
/// leader has no majority: for this long after that, beacons seem older than they are.
const COMPARED: Duration = Duration::from_secs(5);

/// Beacons closer together than this are one to compare with, so that their number is bounded.
const STEP: Duration = Duration::from_millis(100);

/// After this many heartbeats without a turn this process counts as paused.
const PAUSED_HEARTBEATS: u32 = 4;

/// Beacons that this node received from the leader, each with the time when it was sent.
pub(super) struct Beacons {
    /// The newest beacon whose state is applied here.
    reached: Option<(Beacon, Instant)>,
    pending: VecDeque<(Beacon, Instant)>,
    /// The leadership of the last beacon.
    term: u64,
    /// Beacons of that leadership to compare with: their lease time, and when they were read.
    compared: VecDeque<(LeaseTime, Instant)>,
    compared_max: u128,
    wakes: Wakes,
}

impl Beacons {
    pub(super) fn new(heartbeat_interval: Duration, now: Instant) -> Self {
        let paused_min = PAUSED_HEARTBEATS * heartbeat_interval;
        Self {
            reached: None,
            pending: VecDeque::new(),
            term: 0,
            compared: VecDeque::new(),
            compared_max: 1 + COMPARED.as_millis() / heartbeat_interval.max(STEP).as_millis(),
            wakes: Wakes { paused_min, last: now, pause: None },
        }
    }

    /// Notes that this process runs. Call it at every heartbeat.
    pub(super) fn wake(&mut self, now: Instant) {
        self.wakes.wake(now);
    }

    /// Takes a beacon that was read at this time. A leader that does not serve yet does not say when a
    /// majority acknowledged it: what an earlier one said goes on to count.
    pub(super) fn receive_beacon(&mut self, beacon: Beacon, at: Instant) {
        let sent_at = self.sent_at(&beacon, at);
        if beacon.quorum_age_ms.is_none() {
            return;
        }
        if self.pending.len() == BEACONS_PENDING_MAX {
            self.pending.pop_back();
        }
        self.pending.push_back((beacon, sent_at));
    }

    pub(super) fn reached(&mut self, applied_index: u64) -> Option<&(Beacon, Instant)> {
        while let Some((beacon, _)) = self.pending.front()
            && beacon.applied_index <= applied_index
        {
            self.reached = self.pending.pop_front();
        }
        self.reached.as_ref()
    }

    /// Time since a leader had a majority, by the newest beacon, even if its state is not applied here yet.
    pub(super) fn contact_age(&self, now: Instant) -> Option<Duration> {
        let (beacon, sent_at) = self.pending.back().or(self.reached.as_ref())?;
        Some(Duration::from_millis(beacon.quorum_age_ms?) + now.saturating_duration_since(*sent_at))
    }

    /// Returns the term of the latest beacon; zero before the first.
    pub(super) fn term(&self) -> u64 {
        self.term
    }

    /// Lease time of the newest beacon; zero before the first.
    pub(super) fn lease_time(&self) -> LeaseTime {
        self.compared.back().map_or(LeaseTime(0), |(lease_time, _)| *lease_time)
    }

    /// Returns when a beacon was sent that was read at `at`.
    fn sent_at(&mut self, beacon: &Beacon, at: Instant) -> Instant {
        if self.term != beacon.term {
            self.compared.clear();
            self.term = beacon.term;
        }
        let since = |earlier: LeaseTime| {
            Duration::from_micros(beacon.lease_time.0.saturating_sub(earlier.0))
        };
        let first = self.compared.is_empty().then(|| self.wakes.read_since(at));
        let by_others = self.compared.iter().map(|(earlier, read_at)| *read_at + since(*earlier));
        let sent_at = by_others.chain(first).fold(at, Instant::min);
        if self.compared.back().is_none_or(|(last, _)| since(*last) >= STEP) {
            self.compared.push_back((beacon.lease_time, first.unwrap_or(at)));
        }
        if self.compared.len() as u128 > self.compared_max {
            self.compared.pop_front();
        }
        sent_at
    }
}

/// When this process ran.
struct Wakes {
    paused_min: Duration,
    last: Instant,
    /// Begin and end of the last pause.
    pause: Option<(Instant, Instant)>,
}

impl Wakes {
    fn wake(&mut self, now: Instant) {
        if now.saturating_duration_since(self.last) >= self.paused_min {
            self.pause = Some((self.last, now));
        }
        self.last = now;
    }

    /// Returns since when a message may have waited that is read now.
    fn read_since(&mut self, now: Instant) -> Instant {
        self.wake(now);
        let just_ended =
            |(_, end): &(Instant, Instant)| now.saturating_duration_since(*end) < COMPARED;
        self.pause.filter(just_ended).map_or(now, |(begin, _)| begin)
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

    /// A beacon of this leadership, sent when its lease clock showed so many milliseconds.
    fn sent(term: u64, lease_ms: u64) -> Beacon {
        Beacon { term, lease_time: LeaseTime(lease_ms * 1_000), ..beacon(7) }
    }

    #[test]
    fn a_beacon_counts_once_its_state_is_applied_here() {
        let at = clock::now();
        let mut beacons = Beacons::new(HEARTBEAT, at);
        assert!(beacons.reached(9).is_none(), "nothing was heard yet");
        beacons.receive_beacon(beacon(5), at);
        beacons.receive_beacon(beacon(7), at + Duration::from_millis(100));
        assert!(beacons.reached(4).is_none(), "a follower that lags does not know its age");
        assert_eq!(beacons.reached(6).map(|(beacon, _)| beacon.applied_index), Some(5));
        assert_eq!(beacons.reached(7).map(|(beacon, _)| beacon.applied_index), Some(7));
        beacons.receive_beacon(beacon(9), at);
        let still = beacons.reached(8).map(|(beacon, _)| beacon.applied_index);
        assert_eq!(still, Some(7), "the age goes on from the newest state that is here");
    }

    #[test]
    fn a_leader_that_does_not_serve_yet_makes_no_state_old() {
        let begin = clock::now();
        let mut beacons = Beacons::new(HEARTBEAT, begin);
        beacons.receive_beacon(sent(1, 50_000), begin);
        let later = begin + Duration::from_millis(300);
        beacons.receive_beacon(Beacon { quorum_age_ms: None, ..sent(2, 50_100) }, later);
        assert_eq!(age_ms(&mut beacons, later), 300);
    }

    #[test]
    fn what_is_pending_is_bounded_and_keeps_the_oldest() {
        let mut beacons = Beacons::new(HEARTBEAT, clock::now());
        for index in 0..1_000 {
            beacons.receive_beacon(beacon(index), clock::now());
        }
        assert_eq!(beacons.pending.len(), BEACONS_PENDING_MAX);
        assert!(beacons.reached(0).is_some());
    }

    /// The age in milliseconds, at `now`, of a state that is applied up to the newest beacon.
    fn age_ms(beacons: &mut Beacons, now: Instant) -> u128 {
        let (_, sent_at) = beacons.reached(7).expect("a beacon was heard");
        now.saturating_duration_since(*sent_at).as_millis()
    }

    #[test]
    fn beacons_that_waited_during_a_pause_count_from_when_they_were_sent() {
        let begin = clock::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let mut beacons = Beacons::new(HEARTBEAT, begin);
        for beat in (0..1_000).step_by(100) {
            beacons.wake(at(beat));
            beacons.receive_beacon(sent(1, 50_000 + beat), at(beat + 3));
        }
        assert_eq!(age_ms(&mut beacons, at(950)), 47);
        // The process stands still for eight seconds. The beacons of the first three wait.
        for beat in (1_000..4_000).step_by(100) {
            beacons.receive_beacon(sent(1, 50_000 + beat), at(9_000));
        }
        assert_eq!(age_ms(&mut beacons, at(9_000)), 9_000 - 3_900 - 3);
        // The leader connects again, and its next beacon is new.
        beacons.receive_beacon(sent(1, 59_100), at(9_103));
        assert_eq!(age_ms(&mut beacons, at(9_103)), 0);
    }

    #[test]
    fn the_first_beacons_of_a_leader_may_have_waited_as_long_as_this_process_paused() {
        let begin = clock::now();
        let at = |ms| begin + Duration::from_millis(ms);
        for is_awake_first in [true, false] {
            let mut beacons = Beacons::new(HEARTBEAT, begin);
            beacons.receive_beacon(sent(1, 50_000), at(0));
            beacons.wake(at(100));
            // The process stands still, and another leader is elected meanwhile.
            if is_awake_first {
                beacons.wake(at(8_100));
            }
            beacons.receive_beacon(sent(2, 49_000), at(8_101));
            beacons.receive_beacon(sent(2, 49_500), at(8_101));
            assert_eq!(age_ms(&mut beacons, at(8_101)), 8_001 - 500);
            // Some seconds later, beacons are compared with others.
            for beat in (0..6_000).step_by(100) {
                beacons.receive_beacon(sent(2, 50_000 + beat), at(9_000 + beat));
            }
            assert_eq!(age_ms(&mut beacons, at(14_900)), 0);
        }
        // Without a pause, a new leader is believed at once.
        let mut beacons = Beacons::new(HEARTBEAT, begin);
        beacons.receive_beacon(sent(1, 50_000), at(0));
        (1..=20).for_each(|beat| beacons.wake(at(beat * 100)));
        beacons.receive_beacon(sent(2, 49_000), at(2_050));
        assert_eq!(age_ms(&mut beacons, at(2_050)), 0);
    }

    #[test]
    fn a_lease_clock_that_stood_still_makes_beacons_old_for_five_seconds_only() {
        let begin = clock::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let mut beacons = Beacons::new(HEARTBEAT, begin);
        beacons.receive_beacon(sent(1, 1_000), at(0));
        // The leader had no majority for two seconds.
        beacons.receive_beacon(sent(1, 1_100), at(2_100));
        assert_eq!(age_ms(&mut beacons, at(2_100)), 2_000);
        for beat in (1_200..7_000).step_by(100) {
            beacons.receive_beacon(sent(1, beat), at(beat + 1_000));
        }
        assert_eq!(age_ms(&mut beacons, at(7_900)), 0);
        assert!(beacons.compared.len() <= 51, "{}", beacons.compared.len());
    }

    #[test]
    fn a_node_that_catches_up_is_in_contact_with_its_leader() {
        let begin = clock::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let mut beacons = Beacons::new(HEARTBEAT, begin);
        assert_eq!(beacons.contact_age(begin), None);
        for beat in (0..20_000).step_by(100) {
            beacons.wake(at(beat));
            beacons.receive_beacon(sent(1, beat), at(beat));
        }
        assert!(beacons.reached(0).is_none(), "its state is far behind");
        assert_eq!(beacons.contact_age(at(20_000)), Some(HEARTBEAT));
    }
}
