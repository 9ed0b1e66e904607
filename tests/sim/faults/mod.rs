//! The fault plan, with one file per kind of fault.
//!
//! A wide seed enables a random half, quarter or eighth of the kinds, and a narrow seed one or two.
//! The start and end of every fault are drawn in advance, except for those in `aimed.rs`. Whether a
//! fault had an effect is recorded in `fault_coverage.rs`.

mod aimed;
mod client_network;
mod clocks;
mod copies;
mod crashes;
mod disks;
mod full_disks;
mod leaders;
mod links;
mod lossy_network;
mod members;
mod mtu;
pub(crate) mod ordinary;
pub(crate) mod outages;
pub(crate) mod partial;
mod partitions;
mod pauses;
mod regions;
mod replays;
mod restarts;
mod transfers;
pub(crate) mod upgrades;
mod votes;
mod wall_clocks;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use self::aimed::AimedFaults;
pub(crate) use self::aimed::Target;
use crate::disk::Survival;
use crate::fault_coverage::{FaultCoverage, FaultId};
use crate::net::{DnsHealth, LinkQuality};
use crate::random::Random;
use crate::swarm::Breadth;
use crate::users::{UserKind, UserMix};

/// One change that the simulation makes to nodes or network.
#[derive(Debug, Clone)]
pub(crate) enum Step {
    /// Cuts these links, each in one direction.
    Cut(Vec<(u64, u64)>),
    /// Blocks the streams that the first node of each pair opens to the second.
    BlockDials(Vec<(u64, u64)>),
    /// Blocks the streams that the other members open to the leader.
    BlockDialsToLeader,
    /// Holds the entries, the snapshots and their acknowledgements on these links, each in one
    /// direction. Heartbeats, votes and forwarded requests have other streams, and still pass.
    StallReplication(Vec<(u64, u64)>),
    /// Ends every fault of these links.
    Heal(Vec<(u64, u64)>),
    /// Resets the streams between a node and these hosts.
    Reset {
        node: u64,
        hosts: Range<u64>,
    },
    LinkQuality(LinkQuality),
    /// Adds a delay from this range to each packet between two nodes.
    PeerLatency {
        delay_ms: (u64, u64),
    },
    /// Adds this delay to each packet from or to the node.
    Distance {
        node: u64,
        delay_ms: u64,
    },
    Dns(DnsHealth),
    /// Stops the node as SIGTERM does, and starts it again `away_ms` after its exit.
    Stop {
        node: u64,
        away_ms: u64,
    },
    /// Drops what this node sends in writes above this size. `None` ends the fault.
    Mtu {
        node: u64,
        bytes: Option<usize>,
    },
    /// Crashes the node for `away_ms`. `survival` selects which unsynced data is kept. The crash
    /// can interrupt a write in progress.
    Crash {
        node: u64,
        survival: Survival,
        away_ms: u64,
    },
    /// Defers the step until a snapshot is being created or sent.
    WhenSnapshot(Box<Step>),
    Start {
        node: u64,
    },
    /// Crashes the leader for `away_ms`.
    CrashLeader {
        survival: Survival,
        away_ms: u64,
    },
    /// Cuts the power of the next node that grants a vote, for this long.
    CrashNextVoter {
        away_ms: u64,
    },
    /// Replays an old connection to this node.
    Replay {
        to: u64,
    },
    Pause {
        node: u64,
    },
    /// Pauses all members but the leader.
    PauseFollowers,
    Resume {
        node: u64,
    },
    /// Sets how long an fsync takes.
    DiskPace {
        node: u64,
        sync_ms: (u64, u64),
    },
    /// Starts or ends a stall, during which the disk completes no operation.
    DiskStall {
        node: u64,
        is_stalled: bool,
    },
    /// Copies the disks of a running node, for a later clone or revert.
    TakeImage {
        node: u64,
    },
    /// Starts a second process from the node's image, at another address.
    StartClone {
        node: u64,
    },
    /// Restarts the node from its image, as soon as a peer can witness the loss.
    Revert {
        node: u64,
    },
    /// Stops the node's clones, and puts its latest disks back.
    EndCopies {
        node: u64,
    },
    /// `low` leaves only the reserve free; `full` leaves no space.
    DiskRoom {
        node: u64,
        low: bool,
        full: bool,
    },
    /// Asks the leader to transfer its leadership to this node.
    Transfer {
        to: u64,
    },
    /// A spare machine joins and is promoted.
    Join,
    /// Removes this member, or the leader if none is given.
    Leave {
        node: Option<u64>,
    },
    /// Selects the node that pins the previous feature level whenever it starts.
    PinLevel {
        node: Option<u64>,
    },
    /// Sets the error of the node's wall clock.
    WallClock {
        node: u64,
        offset_ms: i64,
    },
    /// Makes the node's clock run this many millionths fast.
    ClockRate {
        node: u64,
        ppm: i64,
    },
}

/// Duration of an fsync on a healthy disk, in milliseconds.
pub(crate) const HEALTHY_SYNC_MS: (u64, u64) = (0, 3);

/// A step and the millisecond at which it is due.
pub(crate) type TimedStep = (u64, Step);

/// Draws the steps of one fault that starts at the given time.
type Kind = fn(&mut Random, &[u64], u64) -> Vec<TimedStep>;

const KINDS: &[(&str, Kind)] = &[
    ("weather", lossy_network::plan),
    ("partition", partitions::minority),
    ("one-way", partitions::one_way),
    ("ring", partitions::ring),
    ("quorum loss", partitions::quorum_loss),
    ("link", links::plan),
    ("kill", crashes::kill),
    ("power", crashes::power),
    ("power of all", crashes::power_of_all),
    ("pause", pauses::plan),
    ("slow disk", disks::plan),
    ("slow storage", disks::slow_storage),
    ("stall", disks::stall),
    ("full disk", full_disks::plan),
    ("clock", clocks::plan),
    ("transfer", transfers::plan),
    ("leader", leaders::plan),
    ("vote", votes::plan),
    ("replay", replays::plan),
    ("members", members::plan),
    ("mtu", mtu::plan),
    ("clone", copies::clone),
    ("revert", copies::revert),
    ("firewall", partitions::firewall),
    (regions::KIND, regions::plan),
    ("planned stop", restarts::plan),
];

/// The faults that act between users and the service. Runs with users have these more often than
/// the others.
const USER_KINDS: &[(&str, Kind)] = &[
    ("client link", client_network::cut_links),
    ("weather", lossy_network::plan),
    ("dns", client_network::dns),
    ("wall clock", wall_clocks::plan),
    ("pause", pauses::plan),
    ("hiccups", pauses::hiccups),
    ("quorum loss", partitions::quorum_loss),
    ("one-way", partitions::one_way),
    ("planned stop", restarts::plan),
];

/// The kind of all faults that the episodes in `users/directed` inject.
pub(crate) const DIRECTED_KIND: &str = "directed";

pub(crate) fn kinds() -> impl Iterator<Item = &'static str> {
    let planned = KINDS.iter().chain(USER_KINDS).map(|(name, _)| *name);
    let others = [upgrades::KIND, partial::KIND, ordinary::KIND, DIRECTED_KIND];
    planned.chain(aimed::KINDS).chain(outages::KINDS).chain(others)
}

/// All faults of a run.
#[derive(Default)]
pub(crate) struct Plan {
    /// The steps by time, each with its fault.
    pub(crate) steps: BTreeMap<u64, Vec<(FaultId, Step)>>,
    /// Start times of the quiet periods, in which all faults are healed and the clients keep
    /// working.
    pub(crate) quiet_from: BTreeSet<u64>,
    /// When the run ends.
    pub(crate) upto_ms: u64,
    aimed: Option<AimedFaults>,
}

impl Plan {
    /// Reports that a node is about to receive a write or has taken a step, which may start a fault.
    pub(crate) fn aim_at(&mut self, target: Target, node: u64, now: u64) {
        let is_quiet = self.quiet_from.range(now.saturating_sub(QUIET_MS.1)..=now).next().is_some();
        if let Some(aimed) = &mut self.aimed
            && aimed.target == target
            && !is_quiet
            && let Some((fault, steps)) = aimed.draw(node, now)
        {
            self.add(fault, steps);
        }
    }

    fn add(&mut self, fault: FaultId, steps: impl IntoIterator<Item = TimedStep>) {
        for (at, step) in steps {
            self.steps.entry(at).or_default().push((fault, step));
        }
    }

    /// Adds a period without faults, and drops the later steps of earlier faults. Only in such a
    /// period is a late expiry certainly a bug.
    fn add_quiet(&mut self, from: u64, until: u64) {
        self.steps.split_off(&from);
        self.quiet_from.insert(from);
        self.upto_ms = self.upto_ms.max(until);
    }
}

/// Probability, per mille, that a quiet period starts instead of a fault, and the range of its
/// length.
const QUIET_PER_MILLE: u64 = 60;
const QUIET_MS: (u64, u64) = (9_000, 12_000);

/// Probabilities, per mille, that a run has faults that are aimed at the writes of its users, and
/// otherwise at the steps of its nodes.
const AIMED_AT_WRITES_PER_MILLE: u64 = 600;
const AIMED_AT_STEPS_PER_MILLE: u64 = 250;

/// The latency between the nodes in a run with a crowd, whose writes then queue at the leader.
const CROWD_LATENCY_MS: (u64, u64) = (35, 35);

/// Probability, per mille, that the nodes of a run without users are in different regions. Every
/// request is then in flight for longer, and meets more of the other events. The shortest timeouts
/// of users would let no request succeed.
const SPREAD_PER_MILLE: u64 = 250;

/// Draws the faults of a run that lasts this long, or until its last quiet time is over.
pub(crate) fn plan(
    random: &mut Random,
    nodes: &[u64],
    upto_ms: u64,
    breadth: Breadth,
    users: Option<&UserMix>,
    coverage: &FaultCoverage,
) -> Plan {
    let mut plan = Plan { upto_ms, ..Plan::default() };
    if users.is_some_and(|users| users.has(UserKind::Crowd)) {
        let latency = Step::PeerLatency { delay_ms: CROWD_LATENCY_MS };
        plan.add(coverage.plan(regions::KIND), [(regions::FORMED_AT_MS, latency)]);
        // A fault could keep a follower from canceling a write that waits at the leader.
        return plan;
    }
    if users.is_some_and(|users| users.has(UserKind::Pipes)) {
        plan.aimed = Some(AimedFaults::hiccups(random.fork(), nodes, coverage));
        return plan;
    }
    if users.is_some_and(|users| users.has(UserKind::Impatient)) {
        plan.aimed = Some(AimedFaults::timeouts(random.fork(), nodes, coverage));
        return plan;
    }

    if users.is_some() && random.per_mille(AIMED_AT_WRITES_PER_MILLE) {
        plan.aimed = Some(AimedFaults::new(Target::WriteOfUser, random.fork(), nodes, coverage));
        if breadth == Breadth::Narrow {
            return plan;
        }
    } else if random.per_mille(AIMED_AT_STEPS_PER_MILLE) {
        plan.aimed = Some(AimedFaults::new(Target::StepOfNode, random.fork(), nodes, coverage));
    }

    if users.is_none() && random.per_mille(SPREAD_PER_MILLE) {
        plan.add(coverage.plan(regions::KIND), regions::spread_all(random, nodes));
    }

    let kinds = draw_kinds(random, breadth, users.is_some());
    let user_kinds = match breadth {
        Breadth::Wide => random.some_of(USER_KINDS),
        Breadth::Narrow => vec![*random.pick(USER_KINDS)],
    };
    // Leaves time to elect a first leader.
    let mut at = random.within(1_000, 2_500);
    while at + 1_000 < upto_ms {
        if random.per_mille(QUIET_PER_MILLE) {
            let until = at + random.within(QUIET_MS.0, QUIET_MS.1);
            plan.add_quiet(at, until);
            at = until;
            continue;
        }
        let kinds = if users.is_some() && random.per_mille(600) { &user_kinds } else { &kinds };
        let (name, kind) = *random.pick(kinds);
        plan.add(coverage.plan(name), kind(random, nodes, at));
        at += random.within(100, 4_000);
    }
    plan
}

/// Returns the kinds of [`KINDS`] that a run enables.
fn draw_kinds(random: &mut Random, breadth: Breadth, has_users: bool) -> Vec<(&'static str, Kind)> {
    match breadth {
        // The second kind is one of `USER_KINDS`.
        Breadth::Narrow if has_users => vec![*random.pick(KINDS)],
        Breadth::Narrow => breadth.choose(random, KINDS),
        Breadth::Wide => {
            let mut kinds = random.some_of(KINDS);
            // A run has only about ten faults, so a kind rarely meets itself among many kinds.
            for _ in 0..random.within(0, 3) {
                kinds = random.some_of(&kinds);
            }
            kinds
        }
    }
}

/// Whether the plan lets a machine join.
pub(crate) fn joins(plan: &Plan) -> bool {
    plan.steps.values().flatten().any(|(_, step)| matches!(step, Step::Join))
}

fn pick_minority(random: &mut Random, nodes: &[u64]) -> Vec<u64> {
    let mut rest = nodes.to_vec();
    let count = random.within(1, nodes.len() as u64 / 2 + 1) as usize;
    let mut some = Vec::new();
    for _ in 0..count {
        let taken = random.within(0, rest.len() as u64) as usize;
        some.push(rest.remove(taken));
    }
    some
}
