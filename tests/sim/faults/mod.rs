//! The plan of faults, with one file for each kind. A seed uses a random half of the kinds, so that
//! some seeds test long combinations of a few. The start and end of every fault are drawn in
//! advance. A fault counts as bitten when there is evidence of its effect.

mod clocks;
mod crashes;
mod disks;
mod full_disks;
mod leaders;
mod links;
mod members;
mod mtu;
mod partitions;
mod pauses;
mod replays;
mod transfers;
mod votes;
mod weather;

use std::collections::{BTreeMap, BTreeSet};

use crate::disk::Survival;
use crate::evidence::{Evidence, FaultId};
use crate::net::Weather;
use crate::random::Random;

/// One change that the simulation makes to nodes or network.
#[derive(Debug, Clone)]
pub(crate) enum Step {
    /// Cuts these links, each in one direction.
    Cut(Vec<(u64, u64)>),
    Mend(Vec<(u64, u64)>),
    Weather(Weather),
    /// Drops what this node sends in writes above this size. `None` ends the fault.
    Mtu {
        node: u64,
        bytes: Option<usize>,
    },
    /// Ends the process and keeps what survives on its disk. If a write is under way, the crash may
    /// hit it.
    Crash {
        node: u64,
        survival: Survival,
        away_ms: u64,
    },
    /// Waits with this step until a snapshot is being made or sent.
    WhenSnapshot(Box<Step>),
    Start {
        node: u64,
    },
    /// Ends the leader's process for this long.
    CrashLeader {
        survival: Survival,
        away_ms: u64,
    },
    /// Cuts the power of the next node that grants a vote, for this long.
    Ambush {
        away_ms: u64,
    },
    /// Replays an old connection to this node.
    SayAgain {
        to: u64,
    },
    Pause {
        node: u64,
    },
    Resume {
        node: u64,
    },
    /// Sets how long an fsync takes.
    DiskPace {
        node: u64,
        sync_ms: (u64, u64),
    },
    /// `low` leaves room for the reserve only, `full` leaves none.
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
    /// Makes the node's clock run this many millionths fast.
    ClockRate {
        node: u64,
        ppm: i64,
    },
}

/// Duration of an fsync on a healthy disk, in milliseconds.
pub(crate) const CALM_SYNC_MS: (u64, u64) = (0, 3);

/// A step and the millisecond at which it is due.
pub(crate) type Timed = (u64, Step);

/// Draws the steps of one fault that begins at the given moment.
type Kind = fn(&mut Random, &[u64], u64) -> Vec<Timed>;

const KINDS: &[(&str, Kind)] = &[
    ("weather", weather::plan),
    ("partition", partitions::minority),
    ("one-way", partitions::one_way),
    ("ring", partitions::ring),
    ("link", links::plan),
    ("kill", crashes::kill),
    ("power", crashes::power),
    ("power of all", crashes::power_of_all),
    ("pause", pauses::plan),
    ("slow disk", disks::plan),
    ("full disk", full_disks::plan),
    ("clock", clocks::plan),
    ("transfer", transfers::plan),
    ("leader", leaders::plan),
    ("vote", votes::plan),
    ("replay", replays::plan),
    ("members", members::plan),
    ("mtu", mtu::plan),
];

pub(crate) fn kinds() -> impl Iterator<Item = &'static str> {
    KINDS.iter().map(|(name, _)| *name)
}

/// All faults of a run.
#[derive(Default)]
pub(crate) struct Plan {
    /// The steps by their moment, each with its fault.
    pub(crate) steps: BTreeMap<u64, Vec<(FaultId, Step)>>,
    /// When quiet times begin: all faults end, no new one begins, and the clients work on.
    pub(crate) quiet_from: BTreeSet<u64>,
    /// When the run ends.
    pub(crate) upto_ms: u64,
}

impl Plan {
    /// Adds a time without faults and ends those that were under way. Only in such a time a lease
    /// that ends late is surely a defect.
    fn add_quiet(&mut self, from: u64, until: u64) {
        self.steps.split_off(&from);
        self.quiet_from.insert(from);
        self.upto_ms = self.upto_ms.max(until);
    }
}

/// How many of a thousand possible fault starts begin a quiet time instead, and how long that
/// lasts.
const QUIET_PER_MILLE: u64 = 60;
const QUIET_MS: (u64, u64) = (9_000, 12_000);

/// Draws the faults of a run that lasts this long, or until its last quiet time is over.
pub(crate) fn plan(random: &mut Random, nodes: &[u64], upto_ms: u64, evidence: &Evidence) -> Plan {
    let all: Vec<usize> = (0..KINDS.len()).collect();
    let switched_on = random.some_of(&all);
    let mut plan = Plan { upto_ms, ..Plan::default() };
    // Leaves time to elect a first leader.
    let mut at = random.within(1_500, 4_000);
    while at + 1_000 < upto_ms {
        if random.per_mille(QUIET_PER_MILLE) {
            let until = at + random.within(QUIET_MS.0, QUIET_MS.1);
            plan.add_quiet(at, until);
            at = until;
            continue;
        }
        let (name, kind) = KINDS[*random.pick(&switched_on)];
        let fault = evidence.plan(name);
        for (at, step) in kind(random, nodes, at) {
            plan.steps.entry(at).or_default().push((fault, step));
        }
        at += random.within(100, 4_000);
    }
    plan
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
