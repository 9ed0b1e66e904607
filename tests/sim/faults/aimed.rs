//! Faults that start while a write is in flight, or while a node takes a step of its own.
//!
//! A release or a write that has only a name is the request that does harm if it is late. It is in
//! flight for about 10 ms, so a fault that starts at a random time nearly always hits a poll or an
//! idle connection instead. These faults wait for such a request of any user. They do not overlap,
//! so that its retry usually finds a quorum.
//!
//! In some runs they also wait for the other writes, whose outcome a fault can make unknown. In
//! others they wait for a step that a node takes by itself, such as an expiry; see
//! `Cluster::take_stepping_node`.

use super::{Step, TimedStep};
use crate::disk::Survival;
use crate::fault_coverage::{FaultCoverage, FaultId};
use crate::net::CLIENT_HOSTS;
use crate::random::Random;

const PAUSE: &str = "aimed pause";
const HICCUP: &str = "aimed hiccup";
const CUT: &str = "aimed cut";
const RESET: &str = "aimed reset";
const CRASH: &str = "aimed crash";
const HAND_OVER: &str = "aimed stop";
pub(super) const KINDS: [&str; 6] = [PAUSE, HICCUP, CUT, RESET, CRASH, HAND_OVER];

/// A fault starts up to this long after the client has sent its request, which covers the request's
/// way to the leader and back.
const DELAY_MS_MAX: u64 = 15;

/// The range of the time between the end of one fault and the start of the next.
const INTERVAL_MS: (u64, u64) = (300, 2_000);

/// The range of the duration of a hiccup. A node notices most of these pauses, and few cause an election.
const HICCUP_MS: (u64, u64) = (150, 500);

/// The range of the duration of a pause in which an impatient client gives up, retries, and goes on.
const OUTLASTING_PAUSE_MS: (u64, u64) = (400, 1_200);

/// What aimed faults wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    WriteOfUser,
    StepOfNode,
}

/// What happens to a request, or to the step of a node.
#[derive(Debug, Clone, Copy)]
enum Obstacle {
    /// The node that receives the request pauses.
    ReceiverPauses,
    /// It pauses only briefly, so that the client still waits for its response afterwards.
    ReceiverHiccups,
    /// It pauses for a little longer than an impatient client needs for its retry.
    ReceiverOutlastsClient,
    /// Another node pauses, which may be the leader.
    PeerPauses,
    /// The links from the receiver to its peers stall.
    LinksStall,
    /// The links back to the receiver stall, so it does not learn that the request was applied.
    ResponsesStall,
    /// The links back to the clients stall.
    RepliesStall,
    /// The connections of the receiver to its peers or to its clients are reset.
    ConnectionsReset,
    ReceiverLosesPower,
    LeaderLosesPower,
    /// The leader hands over, because of a transfer or a planned stop.
    LeaderLeaves,
}

impl Obstacle {
    /// The obstacles that make a request late.
    const DELAYS: [Self; 4] =
        [Self::ReceiverPauses, Self::PeerPauses, Self::LinksStall, Self::ResponsesStall];
    /// The obstacles that make its outcome unknown.
    const LOSSES: [Self; 6] = [
        Self::ResponsesStall,
        Self::RepliesStall,
        Self::ConnectionsReset,
        Self::ReceiverLosesPower,
        Self::LeaderLosesPower,
        Self::LeaderLeaves,
    ];
}

pub(super) struct AimedFaults {
    pub(super) target: Target,
    random: Random,
    nodes: Vec<u64>,
    coverage: FaultCoverage,
    obstacles: Vec<Obstacle>,
    /// The earliest start of the next fault.
    next_at: u64,
}

impl AimedFaults {
    pub(super) fn new(
        target: Target,
        mut random: Random,
        nodes: &[u64],
        coverage: &FaultCoverage,
    ) -> Self {
        let obstacles = match random.within(0, 10) {
            0..4 => random.some_of(&Obstacle::DELAYS),
            4..7 => random.some_of(&Obstacle::LOSSES),
            _ => vec![Obstacle::ConnectionsReset],
        };
        let (nodes, coverage) = (nodes.to_vec(), coverage.clone());
        Self { target, random, nodes, coverage, obstacles, next_at: 0 }
    }

    /// Returns faults that only pause the receiver of a write for a short time.
    pub(super) fn hiccups(random: Random, nodes: &[u64], coverage: &FaultCoverage) -> Self {
        let obstacles = vec![Obstacle::ReceiverHiccups];
        Self { obstacles, ..Self::new(Target::WriteOfUser, random, nodes, coverage) }
    }

    /// Returns faults that only pause the receiver of a write until an impatient client has gone on.
    pub(super) fn timeouts(random: Random, nodes: &[u64], coverage: &FaultCoverage) -> Self {
        let obstacles = vec![Obstacle::ReceiverOutlastsClient];
        Self { obstacles, ..Self::new(Target::WriteOfUser, random, nodes, coverage) }
    }

    /// Draws a fault for a request that was sent to `receiver` now, or for a step that this node
    /// has just taken, unless the last fault is too recent.
    pub(super) fn draw(&mut self, receiver: u64, now: u64) -> Option<(FaultId, Vec<TimedStep>)> {
        if now < self.next_at || !self.nodes.contains(&receiver) {
            return None;
        }
        let random = &mut self.random;
        let obstacle = *random.pick(&self.obstacles);
        let is_delay = matches!(
            obstacle,
            Obstacle::ReceiverPauses
                | Obstacle::ReceiverHiccups
                | Obstacle::ReceiverOutlastsClient
                | Obstacle::LinksStall
        );
        let is_immediate = random.per_mille(if is_delay { 600 } else { 200 });
        let at = if is_immediate { now } else { now + random.within(1, DELAY_MS_MAX) };
        let away_ms_max = *random.pick(&[1_500, 3_000, 7_000]);
        let mut away_ms = random.within(100, away_ms_max);
        let mut interval_ms = random.within(INTERVAL_MS.0, INTERVAL_MS.1);

        let peers: Vec<u64> = self.nodes.iter().copied().filter(|node| *node != receiver).collect();
        let pause = |node| (PAUSE, Step::Pause { node }, Some(Step::Resume { node }));
        let cut = |links: Vec<_>| (CUT, Step::Cut(links.clone()), Some(Step::Heal(links)));
        let survival = Survival::Synced;
        let (kind, start, end) = match obstacle {
            Obstacle::ReceiverPauses => pause(receiver),
            Obstacle::ReceiverHiccups => {
                (away_ms, interval_ms) =
                    (random.within(HICCUP_MS.0, HICCUP_MS.1), interval_ms / 10);
                (HICCUP, Step::Pause { node: receiver }, Some(Step::Resume { node: receiver }))
            }
            Obstacle::ReceiverOutlastsClient => {
                away_ms = random.within(OUTLASTING_PAUSE_MS.0, OUTLASTING_PAUSE_MS.1);
                interval_ms /= 10;
                pause(receiver)
            }
            Obstacle::PeerPauses => pause(*random.pick(&peers)),
            Obstacle::LinksStall => cut(peers.iter().map(|peer| (receiver, *peer)).collect()),
            Obstacle::ResponsesStall => cut(peers.iter().map(|peer| (*peer, receiver)).collect()),
            Obstacle::RepliesStall => cut(CLIENT_HOSTS.map(|client| (receiver, client)).collect()),
            Obstacle::ConnectionsReset => {
                // The cluster recovers at once, so that one run can lose many responses.
                (away_ms, interval_ms) = (0, interval_ms / 10);
                let hosts = random.pick(&[0..CLIENT_HOSTS.start, CLIENT_HOSTS]).clone();
                (RESET, Step::Reset { node: receiver, hosts }, None)
            }
            Obstacle::ReceiverLosesPower => {
                (CRASH, Step::Crash { node: receiver, survival, away_ms }, None)
            }
            Obstacle::LeaderLosesPower => (CRASH, Step::CrashLeader { survival, away_ms }, None),
            Obstacle::LeaderLeaves if random.per_mille(500) => {
                (HAND_OVER, Step::Stop { node: receiver, away_ms }, None)
            }
            Obstacle::LeaderLeaves => {
                away_ms = 0;
                (HAND_OVER, Step::Transfer { to: *random.pick(&self.nodes) }, None)
            }
        };

        self.next_at = at + away_ms + interval_ms;
        let mut steps = vec![(at, start)];
        steps.extend(end.map(|end| (at + away_ms, end)));
        Some((self.coverage.plan(kind), steps))
    }
}
