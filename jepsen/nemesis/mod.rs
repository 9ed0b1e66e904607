//! The nemesis, Jepsen's term for the component that injects faults. Each kind of fault has a
//! module.
//!
//! A fault has two phases. [`inject`] picks the targets, starts the fault and returns an
//! [`ActiveFault`]. [`heal`] undoes it. The phases are separate so that faults can overlap, for
//! example a partition during a disk failure.
//!
//! [`FaultTraits`] describes how each [`Kind`] combines with others:
//!
//! - Two faults in the same [`Subsystem`] cannot overlap, because healing one would heal the other.
//!   Process faults of different kinds are the exception.
//! - Some faults need a healthy cluster, so they can only be the first of a round.
//! - Healing some faults waits for a reaction from the node, which another fault could prevent.
//!   [`HealOrder`] makes them heal after those other faults.
//!
//! A fault without an effect would make the test pass for the wrong reason. Each fault must
//! therefore leave evidence, such as dropped packets, a failpoint counter, a log message or an exit
//! code. Missing evidence fails the run, unless a concurrent fault explains it, for example by
//! having killed the target. The fault is then not counted.
//!
//! Some faults search the node's log for phrases. Changing such a message in the node requires
//! changing it here too.

mod clock_rate;
mod cloned_node;
mod corrupt;
mod disk_full;
mod disk_rollback;
pub(crate) mod hung_disk;
mod kill;
mod members;
mod packet_loss;
mod partition;
mod pause;
mod power;
mod rebuild;
mod restart;
mod slow_disk;
mod slow_link;
mod sync_fails;
mod transfer;
mod wall_jump;
mod wipe;

use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;
use oarlock_prove::random::Rng;
use tokio::time::Instant;

use crate::cluster::Cluster;

/// Interval between two checks for evidence.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const POLLS_MAX: usize = 600;

/// A kind of fault that the nemesis can inject. The doc comments of the variants are the CLI help.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// kill -9 of the leader, a follower, or all
    Kill,
    /// SIGSTOP of the leader, a follower, or a majority, for longer than an election takes
    Pause,
    /// The leader, a follower or a minority is cut off from the other nodes
    Partition,
    /// One node's packets are lost on the way out, or on the way in
    OneWay,
    /// One node cannot open connections to the others, or they cannot open connections to it
    Firewall,
    /// The followers can open connections to the leader only at times; comes as the first fault only
    FlappingFirewall,
    /// Each node reaches only its neighbours in a ring
    Ring,
    /// A third of the packets between the nodes is lost
    Loss,
    /// What nodes send takes up to 1.2 s
    SlowLink,
    /// SIGTERM and start again, one node after the other
    Restart,
    /// Leadership is handed over on request; comes as the first fault only
    Transfer,
    /// A node loses its state view and rebuilds it from snapshot and log
    Rebuild,
    /// kill -9 of the leader, a follower, or all, in the middle of a sync that is lost
    Power,
    /// Every sync fails, of the leader, a follower, or all
    SyncFails,
    /// Every sync takes up to 1.5 s
    SlowDisk,
    /// No sync of the leader completes, until it has handed over; comes as the first fault only
    HungDisk,
    /// The disk has no room, or less than the reserve
    DiskFull,
    /// A bit of the log of one node flips while the node is down
    Corrupt,
    /// A node comes back with an empty directory
    Wipe,
    /// The disk of a follower, or its whole machine, goes back to an image of a moment ago; comes as the first fault only
    OldImage,
    /// A copy of the disk of a follower starts beside it; comes as the first fault only
    Copy,
    /// Monotonic clocks run 0.9 % fast or slow, or stand still
    ClockRate,
    /// Wall clocks jump by hours
    WallJump,
    /// A machine joins by invitation and one that was a member is removed; comes as the first fault only
    Members,
}

/// The subsystem that a fault affects. Faults in the same subsystem generally cannot overlap,
/// because healing one would heal the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Subsystem {
    Links,
    Process,
    Disk,
    Clock,
    Wall,
    Membership,
}

/// The order in which concurrent faults are healed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HealOrder {
    Soon,
    /// After faults that could delay the reaction for which healing waits.
    Late,
    /// After faults that keep a node down, because healing waits for evidence from a running node.
    Later,
    /// When no other fault is left.
    Last,
}

/// The requirements of a kind of fault, and how it combines with other faults.
struct FaultTraits {
    subsystem: Subsystem,
    heal_order: HealOrder,
    /// Whether it needs a fault injection build.
    uses_failpoint: bool,
    /// Name of the failpoint counter that proves the fault's effect, if there is one.
    evidence: Option<&'static str>,
    /// Whether the fault needs a healthy cluster, and so must be the first of its round.
    first: bool,
}

impl FaultTraits {
    const fn of(subsystem: Subsystem) -> Self {
        Self {
            subsystem,
            heal_order: HealOrder::Soon,
            uses_failpoint: false,
            evidence: None,
            first: false,
        }
    }

    const fn late(self) -> Self {
        Self { heal_order: HealOrder::Late, ..self }
    }

    const fn later(self) -> Self {
        Self { heal_order: HealOrder::Later, ..self }
    }

    const fn uses_failpoint(self, evidence: Option<&'static str>) -> Self {
        Self { uses_failpoint: true, evidence, ..self }
    }

    const fn first(self) -> Self {
        Self { first: true, ..self }
    }
}

impl Kind {
    fn traits(self) -> FaultTraits {
        match self {
            Self::Kill | Self::Pause | Self::Restart => FaultTraits::of(Subsystem::Process),
            Self::Transfer => FaultTraits::of(Subsystem::Process).first(),
            Self::Partition
            | Self::OneWay
            | Self::Firewall
            | Self::Ring
            | Self::Loss
            | Self::SlowLink => FaultTraits::of(Subsystem::Links),
            Self::FlappingFirewall => FaultTraits::of(Subsystem::Links).first(),
            Self::HungDisk => FaultTraits::of(Subsystem::Disk).uses_failpoint(None).first(),
            Self::Rebuild => FaultTraits::of(Subsystem::Disk),
            Self::Power => FaultTraits::of(Subsystem::Disk).uses_failpoint(Some("syncs_held")),
            Self::SyncFails => FaultTraits::of(Subsystem::Disk).uses_failpoint(None).late(),
            Self::SlowDisk => {
                FaultTraits::of(Subsystem::Disk).uses_failpoint(Some("syncs_slowed")).late()
            }
            Self::DiskFull => {
                FaultTraits::of(Subsystem::Disk).uses_failpoint(Some("writes_refused")).late()
            }
            Self::Corrupt | Self::Wipe => FaultTraits::of(Subsystem::Disk).late(),
            // These must heal before any fault whose healing would restart the node on the old
            // image.
            Self::OldImage | Self::Copy => FaultTraits::of(Subsystem::Disk).first(),
            Self::ClockRate => {
                FaultTraits::of(Subsystem::Clock).uses_failpoint(Some("clock_gained_us")).later()
            }
            Self::WallJump => FaultTraits::of(Subsystem::Wall).uses_failpoint(None).later(),
            Self::Members => FaultTraits {
                heal_order: HealOrder::Last,
                ..FaultTraits::of(Subsystem::Membership).first()
            },
        }
    }

    /// Whether both kinds may be active at the same time.
    pub(crate) fn can_overlap(self, other: Self) -> bool {
        match self.traits().subsystem {
            Subsystem::Process => self != other,
            Subsystem::Links
            | Subsystem::Disk
            | Subsystem::Clock
            | Subsystem::Wall
            | Subsystem::Membership => self.traits().subsystem != other.traits().subsystem,
        }
    }

    /// Whether it can keep a sync from completing for so long that the disk counts as hung.
    pub(crate) fn can_stall_syncs(self) -> bool {
        matches!(self, Self::HungDisk | Self::Power | Self::DiskFull | Self::Pause)
    }

    /// Whether it needs links that can be cut.
    pub(crate) fn needs_links(self) -> bool {
        self.traits().subsystem == Subsystem::Links
    }

    /// Whether it needs the proxies: namespaces can drop packets, but not delay them.
    pub(crate) fn needs_proxy(self) -> bool {
        self == Self::SlowLink
    }

    /// Whether it needs a fault injection build.
    pub(crate) fn needs_failpoints(self) -> bool {
        self.traits().uses_failpoint
    }

    /// Whether the fault needs a healthy cluster, and so must be the first of its round.
    pub(crate) fn needs_healthy_cluster(self) -> bool {
        self.traits().first
    }
}

/// Fault-specific state that is saved at injection and needed for healing.
enum UndoState {
    Nothing,
    /// Length of each target's log at injection.
    Logged(Vec<usize>),
    BitFlip(corrupt::BitFlip),
    MovedDataDir(wipe::MovedDataDir),
    Newest(PathBuf),
    /// Unsynced bytes that the power cut destroyed.
    LostBytes(u64),
    /// How far the wall clock of each target jumped, in milliseconds.
    JumpedMs(Vec<i64>),
    Change(members::MembershipChange),
}

/// A fault that has been injected and not yet healed.
pub(crate) struct ActiveFault {
    kind: Kind,
    /// Description of the fault and its targets, for the report.
    pub(crate) what: String,
    targets: Vec<usize>,
    undo: UndoState,
    /// Each node's evidence counter before the injection. Only a different value proves an effect.
    before: Vec<i64>,
    /// False if the fault found nothing to affect, for example because its targets were already
    /// down.
    has_hit: bool,
    started: Instant,
}

impl ActiveFault {
    pub(crate) fn kind(&self) -> Kind {
        self.kind
    }

    /// When the fault is healed, relative to concurrent faults.
    pub(crate) fn heal_order(&self) -> HealOrder {
        self.kind.traits().heal_order
    }
}

/// Injects a fault of this kind into randomly chosen targets.
pub(crate) async fn inject(
    kind: Kind,
    cluster: &mut Cluster,
    rng: &mut Rng,
) -> Result<ActiveFault, String> {
    let mut undo = UndoState::Nothing;
    let (started, before) = (Instant::now(), reported(cluster, kind.traits().evidence));
    let ran: Vec<bool> = (0..cluster.machines()).map(|node| cluster.runs(node)).collect();
    let (what, targets) = match kind {
        Kind::Kill => kill::inject(cluster, rng).await?,
        Kind::Pause => pause::inject(cluster, rng).await?,
        Kind::Partition => partition::isolate(cluster, rng).await?,
        Kind::OneWay => partition::one_way(cluster, rng).await?,
        Kind::Firewall => partition::firewall(cluster, rng).await?,
        Kind::FlappingFirewall => partition::flapping_firewall(cluster).await?,
        Kind::Ring => partition::ring(cluster).await?,
        Kind::Loss => packet_loss::inject(cluster)?,
        Kind::SlowLink => slow_link::inject(cluster, rng).await?,
        Kind::Restart => restart::inject(cluster).await?,
        Kind::Transfer => transfer::inject(cluster, rng).await?,
        Kind::Rebuild => rebuild::inject(cluster, rng).await?,
        Kind::Power => {
            let (what, targets, lost) = power::inject(cluster, rng, &before).await?;
            undo = UndoState::LostBytes(lost);
            (what, targets)
        }
        Kind::SyncFails => sync_fails::inject(cluster, rng).await?,
        Kind::SlowDisk => slow_disk::inject(cluster, rng).await?,
        Kind::HungDisk => hung_disk::inject(cluster).await?,
        Kind::DiskFull => {
            let (what, targets, logged) = disk_full::inject(cluster, rng).await?;
            undo = UndoState::Logged(logged);
            (what, targets)
        }
        Kind::Corrupt => {
            let (what, node, flip) = corrupt::inject(cluster, rng).await?;
            undo = UndoState::BitFlip(flip);
            (what, vec![node])
        }
        Kind::Wipe => {
            let (what, node, aside) = wipe::inject(cluster, rng).await?;
            undo = UndoState::MovedDataDir(aside);
            (what, vec![node])
        }
        Kind::OldImage => {
            let (what, node, newest) = disk_rollback::inject(cluster, rng).await?;
            undo = UndoState::Newest(newest);
            (what, vec![node])
        }
        Kind::Copy => cloned_node::inject(cluster, rng).await?,
        Kind::ClockRate => clock_rate::inject(cluster, rng).await?,
        Kind::WallJump => {
            let (what, targets, jumped_ms) = wall_jump::inject(cluster, rng)?;
            undo = UndoState::JumpedMs(jumped_ms);
            (what, targets)
        }
        Kind::Members => {
            let (what, change) = members::inject(cluster, rng).await?;
            undo = UndoState::Change(change);
            (what, Vec::new())
        }
    };
    let has_hit = has_hit(kind, &undo, targets.iter().any(|&node| ran[node]));
    Ok(ActiveFault { kind, what, targets, undo, before, has_hit, started })
}

/// Whether a fault has found something to affect.
fn has_hit(kind: Kind, undo: &UndoState, was_any_target_running: bool) -> bool {
    match (kind, undo) {
        (Kind::Power, UndoState::LostBytes(0)) => false,
        (Kind::Kill | Kind::Pause | Kind::Restart | Kind::Power, _) => was_any_target_running,
        _ => true,
    }
}

/// Reads an evidence counter from every machine.
fn reported(cluster: &mut Cluster, name: Option<&str>) -> Vec<i64> {
    let machines = 0..cluster.machines();
    machines.map(|node| name.map_or(0, |name| cluster.reported(node, name))).collect()
}

/// Whether an evidence counter proves an effect. Zero does not, because a restart resets the
/// counter.
fn is_new(now: i64, before: i64) -> bool {
    now != 0 && now != before
}

/// Heals a fault and checks its evidence. `alone` means that no other fault was active.
///
/// Returns whether the fault had an effect. Missing evidence yields `Ok(false)` if concurrent
/// faults can explain it, and an error otherwise.
pub(crate) async fn heal(
    active: &mut ActiveFault,
    cluster: &mut Cluster,
    alone: bool,
) -> Result<bool, String> {
    let mut had_effect = active.has_hit;
    let (targets, before) = (&active.targets, &active.before);
    let ended = match (active.kind, &mut active.undo) {
        (Kind::Kill | Kind::Rebuild | Kind::Power, _) => {
            targets.iter().try_for_each(|&node| cluster.launch_if_down(node))
        }
        (Kind::Pause, _) => pause::heal(cluster, targets, active.started).await,
        (
            Kind::Partition
            | Kind::OneWay
            | Kind::Firewall
            | Kind::FlappingFirewall
            | Kind::Ring
            | Kind::Loss
            | Kind::SlowLink,
            _,
        ) => match cluster.links().heal()? {
            0 if alone => Err("it kept nothing from arriving: it was no fault".to_owned()),
            dropped => {
                had_effect = dropped > 0;
                Ok(())
            }
        },
        (Kind::SyncFails, _) => sync_fails::heal(cluster, targets).await,
        (Kind::SlowDisk | Kind::HungDisk, _) => {
            clear_failpoint(slow_disk::FAILPOINT, active.kind, cluster, targets, before).await
        }
        (Kind::DiskFull, UndoState::Logged(logged)) => {
            disk_full::heal(cluster, targets, logged, before).await
        }
        (Kind::Corrupt, UndoState::BitFlip(flip)) => corrupt::heal(cluster, targets[0], flip).await,
        (Kind::Wipe, UndoState::MovedDataDir(aside)) => {
            wipe::heal(cluster, targets[0], aside).await
        }
        (Kind::OldImage, UndoState::Newest(newest)) => {
            disk_rollback::heal(cluster, targets[0], newest)
        }
        (Kind::ClockRate, _) => {
            clear_failpoint(clock_rate::FAILPOINT, active.kind, cluster, targets, before).await
        }
        (Kind::Members, UndoState::Change(change)) => members::heal(cluster, change).await,
        (Kind::WallJump, UndoState::JumpedMs(ms)) => wall_jump::heal(cluster, targets, ms).await,
        (
            Kind::Restart
            | Kind::Transfer
            | Kind::DiskFull
            | Kind::Corrupt
            | Kind::Wipe
            | Kind::OldImage
            | Kind::Copy
            | Kind::WallJump
            | Kind::Members,
            _,
        ) => Ok(()),
    };
    ended.map(|()| had_effect).map_err(|why| format!("{}: {why}", active.what))
}

/// Randomly picks the leader, one follower, or a group of `count` members that includes the leader.
/// Returns a description, which is `many` for the group, and the machines.
async fn pick_targets(
    cluster: &Cluster,
    rng: &mut Rng,
    many: &'static str,
    count: usize,
) -> (&'static str, Vec<usize>) {
    let members = cluster.members();
    let leader = cluster.leader_if_known().await;
    let at = members.iter().position(|node| Some(*node) == leader).unwrap_or(0);
    let nth = |n: usize| members[(at + n) % members.len()];
    let shift = 1 + usize::try_from(rng.below(members.len() as u64 - 1)).unwrap_or(0);
    match rng.below(3) {
        0 => ("leader", vec![nth(0)]),
        1 => ("follower", vec![nth(shift)]),
        _ => (many, (0..count.min(members.len())).map(nth).collect()),
    }
}

/// Sets a failpoint on each target.
fn set_failpoint(
    cluster: &mut Cluster,
    targets: &[usize],
    name: &'static str,
    value: &impl ToString,
) -> Result<(), String> {
    targets.iter().try_for_each(|&node| cluster.failpoints(node)?.set(name, value))
}

/// Waits until every target has reported evidence, then clears the failpoint.
async fn clear_failpoint(
    name: &'static str,
    kind: Kind,
    cluster: &mut Cluster,
    targets: &[usize],
    before: &[i64],
) -> Result<(), String> {
    for &node in targets {
        cluster.launch_if_down(node)?;
    }
    if let Some(evidence) = kind.traits().evidence {
        wait_for_evidence(cluster, targets, before, evidence).await?;
    }
    targets.iter().try_for_each(|&node| cluster.failpoints(node)?.clear(name))
}

/// Waits until every target reports a new value of the evidence counter `name`.
async fn wait_for_evidence(
    cluster: &mut Cluster,
    targets: &[usize],
    before: &[i64],
    name: &str,
) -> Result<(), String> {
    for &node in targets {
        let mut polls = 0;
        while !is_new(cluster.reported(node, name), before[node]) {
            polls += 1;
            if polls > POLLS_MAX {
                return Err(format!("node {node} left no evidence of {name}"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Waits for a node to exit with an error, and checks that its log since offset `logged` contains
/// all of `words`.
async fn expect_startup_failure(
    cluster: &mut Cluster,
    node: usize,
    logged: usize,
    words: &[&str],
) -> Result<(), String> {
    // Another fault may have killed the node before it could fail on its own.
    cluster.launch_if_killed(node)?;
    let code = cluster.wait_for_exit(node).await?;
    let log = cluster.log_since(node, logged);
    if code == 0 || !words.iter().all(|word| log.contains(word)) {
        return Err(format!("node {node} ended with {code} and does not say {words:?}:\n{log}"));
    }
    Ok(())
}
