//! Faults that start while a write is in flight.
//!
//! A release or a write that has only a name is the request that does harm if it is late. It is in
//! flight for about 10 ms, so a fault that starts at a random time nearly always hits a poll or an
//! idle connection instead. These faults wait for such a request of any user. They do not overlap,
//! so that its retry usually finds a quorum.
//!
//! In some runs they also wait for the other writes, whose outcome a fault can make unknown.

use super::{Step, TimedStep};
use crate::fault_coverage::{FaultCoverage, FaultId};
use crate::random::Random;

const PAUSE: &str = "aimed pause";
const CUT: &str = "aimed cut";
pub(super) const KINDS: [&str; 2] = [PAUSE, CUT];

/// A fault starts up to this long after the client has sent its request, which covers the request's
/// way to the leader and back.
const DELAY_MS_MAX: u64 = 15;

/// The range of the time between the end of one fault and the start of the next.
const INTERVAL_MS: (u64, u64) = (500, 3_000);

/// What holds up a request.
#[derive(Debug, Clone, Copy)]
enum Obstacle {
    /// The node that receives the request pauses.
    ReceiverPauses,
    /// Another node pauses, which may be the leader.
    PeerPauses,
    /// The links from the receiver to its peers stall.
    LinksStall,
    /// The links back to the receiver stall, so it does not learn that the request was applied.
    ResponsesStall,
}

impl Obstacle {
    const ALL: [Self; 4] =
        [Self::ReceiverPauses, Self::PeerPauses, Self::LinksStall, Self::ResponsesStall];
}

pub(super) struct AimedFaults {
    random: Random,
    nodes: Vec<u64>,
    coverage: FaultCoverage,
    obstacles: Vec<Obstacle>,
    /// The earliest start of the next fault.
    next_at: u64,
}

impl AimedFaults {
    pub(super) fn new(mut random: Random, nodes: &[u64], coverage: &FaultCoverage) -> Self {
        let obstacles = random.some_of(&Obstacle::ALL);
        Self { random, nodes: nodes.to_vec(), coverage: coverage.clone(), obstacles, next_at: 0 }
    }

    /// Draws a fault for a request that was sent to `receiver` now, unless the last fault is too
    /// recent.
    pub(super) fn draw(&mut self, receiver: u64, now: u64) -> Option<(FaultId, [TimedStep; 2])> {
        if now < self.next_at {
            return None;
        }
        let random = &mut self.random;
        let at = if random.per_mille(600) { now } else { now + random.within(1, DELAY_MS_MAX) };
        let duration_ms_max = *random.pick(&[1_500, 3_000, 7_000]);
        let until = at + random.within(100, duration_ms_max);
        self.next_at = until + random.within(INTERVAL_MS.0, INTERVAL_MS.1);

        let peers: Vec<u64> = self.nodes.iter().copied().filter(|node| *node != receiver).collect();
        let pause = |node| (PAUSE, Step::Pause { node }, Step::Resume { node });
        let cut = |links: Vec<_>| (CUT, Step::Cut(links.clone()), Step::Heal(links));
        let (kind, start, end) = match random.pick(&self.obstacles) {
            Obstacle::ReceiverPauses => pause(receiver),
            Obstacle::PeerPauses => pause(*random.pick(&peers)),
            Obstacle::LinksStall => cut(peers.iter().map(|peer| (receiver, *peer)).collect()),
            Obstacle::ResponsesStall => cut(peers.iter().map(|peer| (*peer, receiver)).collect()),
        };
        Some((self.coverage.plan(kind), [(at, start), (until, end)]))
    }
}
