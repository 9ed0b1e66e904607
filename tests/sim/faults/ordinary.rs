//! Ordinary conditions: what a healthy cluster meets every day, and no client may notice as an error.
//!
//! A run with these conditions has no other fault. They are combined only as far as the round trips
//! and syncs of a write fit into the deadline of a Redis command.

use super::{HEALTHY_SYNC_MS, Plan, Step};
use crate::fault_coverage::FaultCoverage;
use crate::net::HEALTHY_LINKS;
use crate::random::Random;

pub(super) const KIND: &str = "ordinary";

/// The conditions start when the cluster has formed and has opened all its connections.
pub(crate) const START_MS: u64 = 1_500;

/// The time by which the nodes have measured the new latency of their links.
pub(crate) const SETTLED_AT_MS: u64 = 4_000;

/// The deadline of a Redis command, which is the shortest of all protocols.
pub(crate) const DEADLINE_MS: u64 = 1_800;

/// The time for the links of the client, for batching, and for the steps of the simulation.
const OVERHEAD_MS: u64 = 30;

/// The interval at which the latency rises or falls by a step.
const STEP_INTERVAL_MS: u64 = 2_000;

/// A firewall rule is active for this long in each period. A blocked connection fails after 3 s.
const BLOCKED_MS: u64 = 3_500;
const FLAP_PERIOD_MS: u64 = 4_500;

/// The conditions of one run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Conditions {
    /// The latency between the nodes, in one direction.
    latency_ms: u64,
    unsteadiness: Unsteadiness,
    sync_ms: u64,
    /// Whether a firewall keeps blocking the connections to the leader, but not those that it opens.
    has_flapping_link: bool,
}

/// A cause of delays that vary from one request to the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Unsteadiness {
    None,
    /// Each packet between the nodes takes up to this much longer.
    Jitter(u64),
    /// The latency alternates between its usual value and one that is this much higher.
    Steps(u64),
    /// One node, or every node, is paused for the first part of each period.
    Stalls {
        stall_ms: u64,
        period_ms: u64,
        is_everywhere: bool,
    },
}

const UNSTEADINESS: [Unsteadiness; 10] = [
    Unsteadiness::None,
    Unsteadiness::None,
    Unsteadiness::None,
    Unsteadiness::Jitter(100),
    Unsteadiness::Steps(150),
    Unsteadiness::Stalls { stall_ms: 150, period_ms: 1_000, is_everywhere: false },
    Unsteadiness::Stalls { stall_ms: 300, period_ms: 1_000, is_everywhere: false },
    Unsteadiness::Stalls { stall_ms: 300, period_ms: 1_000, is_everywhere: false },
    // A CPU limit lets a process run for 20 ms in 100.
    Unsteadiness::Stalls { stall_ms: 80, period_ms: 100, is_everywhere: false },
    Unsteadiness::Stalls { stall_ms: 80, period_ms: 100, is_everywhere: true },
];

impl Conditions {
    pub(crate) fn draw(random: &mut Random) -> Self {
        loop {
            let conditions = Self {
                latency_ms: *random.pick(&[0, 0, 35, 70, 100, 125]),
                unsteadiness: *random.pick(&UNSTEADINESS),
                sync_ms: *random.pick(&[HEALTHY_SYNC_MS.1, HEALTHY_SYNC_MS.1, 100, 300]),
                has_flapping_link: random.per_mille(250),
            };
            // The leader rejects a write that was delayed, and the follower sends it again.
            let retries = match conditions.unsteadiness {
                Unsteadiness::None => 1,
                Unsteadiness::Steps(_) => 2,
                Unsteadiness::Jitter(_) | Unsteadiness::Stalls { .. } => 3,
            };
            if conditions.step_ms_max() + retries * conditions.round_trip_ms_max() <= DEADLINE_MS {
                return conditions;
            }
        }
    }

    /// Whether every round trip and every sync takes about the same time.
    pub(crate) fn is_steady(self) -> bool {
        self.unsteadiness == Unsteadiness::None
    }

    pub(crate) fn has_jitter(self) -> bool {
        matches!(self.unsteadiness, Unsteadiness::Jitter(_))
    }

    /// Whether several clients can take turns with reading and writing one key within their deadline.
    pub(crate) fn is_fast(self) -> bool {
        self.step_ms_max() < DEADLINE_MS / 6
    }

    pub(crate) fn round_trip_ms_max(self) -> u64 {
        let extra_ms = match self.unsteadiness {
            Unsteadiness::None => 0,
            Unsteadiness::Jitter(ms) | Unsteadiness::Steps(ms) => 2 * ms,
            Unsteadiness::Stalls { stall_ms, is_everywhere: true, .. } => 2 * stall_ms,
            // A request takes several round trips, and meets only one or two of these stalls.
            Unsteadiness::Stalls { stall_ms, .. } => stall_ms.min(150),
        };
        2 * (self.latency_ms + HEALTHY_LINKS.delay_ms.1) + extra_ms
    }

    /// Returns the time that a client of the leader certainly saves.
    pub(crate) fn forwarding_ms(self) -> u64 {
        2 * self.latency_ms
    }

    /// Returns the time limit of a plain write at a follower. It is forwarded, and then committed without
    /// waiting for the entries in flight. Its sync can wait for others on the same disk.
    pub(crate) fn write_ms_max(self) -> u64 {
        2 * self.round_trip_ms_max() + 4 * self.sync_ms + OVERHEAD_MS
    }

    /// Returns the time limit of a read or a write at a follower. A read also waits for the heartbeat in
    /// flight.
    pub(crate) fn step_ms_max(self) -> u64 {
        self.write_ms_max() + self.round_trip_ms_max()
    }

    /// Whether a request that is sent now may arrive while its node is paused, or before that node
    /// has looked at its sockets again.
    pub(crate) fn may_meet_stall(self, now: u64) -> bool {
        let Unsteadiness::Stalls { stall_ms, period_ms, .. } = self.unsteadiness else {
            return false;
        };
        let running_ms = stall_ms + 20..period_ms - 10;
        !running_ms.contains(&(now % period_ms))
    }

    /// Returns the steps that keep these conditions up for `duration_ms` after they have settled.
    pub(crate) fn plan(
        self,
        random: &mut Random,
        nodes: &[u64],
        duration_ms: u64,
        coverage: &FaultCoverage,
    ) -> Plan {
        let upto_ms = SETTLED_AT_MS + duration_ms;
        let latency = |extra_ms| Step::PeerLatency {
            delay_ms: (self.latency_ms + extra_ms, self.latency_ms + extra_ms),
        };
        let mut steps = vec![(START_MS, latency(0))];
        if self.sync_ms > HEALTHY_SYNC_MS.1 {
            let sync_ms = (self.sync_ms, self.sync_ms);
            steps.extend(nodes.iter().map(|&node| (START_MS, Step::DiskPace { node, sync_ms })));
        }

        match self.unsteadiness {
            Unsteadiness::None => {}
            Unsteadiness::Jitter(ms) => {
                let delay_ms = (self.latency_ms, self.latency_ms + ms);
                steps.push((START_MS, Step::PeerLatency { delay_ms }));
            }
            Unsteadiness::Steps(ms) => {
                for at in starts_of_periods(2 * STEP_INTERVAL_MS, upto_ms) {
                    steps.extend([(at, latency(ms)), (at + STEP_INTERVAL_MS, latency(0))]);
                }
            }
            Unsteadiness::Stalls { stall_ms, period_ms, is_everywhere } => {
                let stalled =
                    if is_everywhere { nodes.to_vec() } else { vec![*random.pick(nodes)] };
                for at in starts_of_periods(period_ms, upto_ms) {
                    for &node in &stalled {
                        steps.push((at, Step::Pause { node }));
                        steps.push((at + stall_ms, Step::Resume { node }));
                    }
                }
            }
        }

        if self.has_flapping_link {
            for at in starts_of_periods(FLAP_PERIOD_MS, upto_ms) {
                steps.push((at, Step::BlockDialsToLeader));
                let links = nodes.iter().flat_map(|from| nodes.iter().map(|to| (*from, *to)));
                steps.push((at + BLOCKED_MS, Step::Heal(links.collect())));
            }
        }

        let mut plan = Plan { upto_ms, ..Plan::default() };
        plan.add(coverage.plan(KIND), steps);
        plan
    }
}

/// Returns the multiples of the period between the start of the conditions and `upto_ms`.
fn starts_of_periods(period_ms: u64, upto_ms: u64) -> impl Iterator<Item = u64> {
    (START_MS.next_multiple_of(period_ms)..upto_ms).step_by(period_ms as usize)
}

#[test]
fn every_ordinary_condition_fits_into_the_deadline() {
    let mut random = Random::new(1);
    let drawn: Vec<Conditions> = (0..1_000).map(|_| Conditions::draw(&mut random)).collect();
    for unsteadiness in UNSTEADINESS {
        assert!(drawn.iter().any(|it| it.unsteadiness == unsteadiness), "{unsteadiness:?}");
    }
    assert!(drawn.iter().any(|it| it.latency_ms == 125));
    assert!(drawn.iter().any(|it| it.sync_ms == 300));
}
