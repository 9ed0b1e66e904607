//! Faults of a cluster, one file for each kind. Each begins and ends separately, so that faults can
//! overlap. Each must leave evidence that it had an effect; otherwise the run fails.

mod clock_rate;
mod cloned_node;
mod corrupt;
mod disk_full;
mod disk_rollback;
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
use oarlock_jepsen::random::Chance;
use tokio::time::Instant;

use crate::cluster::Cluster;

/// Pause between two checks for evidence, and the most checks.
const LOOK_PAUSE: Duration = Duration::from_millis(50);
const LOOKS_MAX: usize = 600;

/// The kinds of faults.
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

/// What a fault affects. Two faults of the same part cannot overlap, because ending one would end
/// the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    Links,
    Process,
    Disk,
    Clock,
    Wall,
    Membership,
}

/// When a fault ends, relative to the others that are under way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum End {
    Soon,
    /// After faults that may delay what its end waits for.
    Late,
    /// After faults that keep a node from running, because its end waits for what a running node reports.
    Later,
    /// When no other fault is left.
    Last,
}

/// Properties of a kind of fault.
struct Traits {
    part: Part,
    end: End,
    /// Whether it needs a fault injection build.
    by_order: bool,
    /// The value that a node reports when the fault had an effect, if there is one.
    evidence: Option<&'static str>,
    /// Whether the cluster must be healthy when it begins.
    first: bool,
}

impl Traits {
    const fn of(part: Part) -> Self {
        Self { part, end: End::Soon, by_order: false, evidence: None, first: false }
    }

    const fn late(self) -> Self {
        Self { end: End::Late, ..self }
    }

    const fn later(self) -> Self {
        Self { end: End::Later, ..self }
    }

    const fn by_order(self, evidence: Option<&'static str>) -> Self {
        Self { by_order: true, evidence, ..self }
    }

    const fn first(self) -> Self {
        Self { first: true, ..self }
    }
}

impl Kind {
    fn traits(self) -> Traits {
        match self {
            Self::Kill | Self::Pause | Self::Restart => Traits::of(Part::Process),
            Self::Transfer => Traits::of(Part::Process).first(),
            Self::Partition | Self::OneWay | Self::Ring | Self::Loss | Self::SlowLink => {
                Traits::of(Part::Links)
            }
            Self::Rebuild => Traits::of(Part::Disk),
            Self::Power => Traits::of(Part::Disk).by_order(Some("syncs_held")),
            Self::SyncFails => Traits::of(Part::Disk).by_order(None).late(),
            Self::SlowDisk => Traits::of(Part::Disk).by_order(Some("syncs_slowed")).late(),
            Self::DiskFull => Traits::of(Part::Disk).by_order(Some("writes_refused")).late(),
            Self::Corrupt | Self::Wipe => Traits::of(Part::Disk).late(),
            // It ends before any fault whose end would start the node on the old image again.
            Self::OldImage | Self::Copy => Traits::of(Part::Disk).first(),
            Self::ClockRate => Traits::of(Part::Clock).by_order(Some("clock_gained_us")).later(),
            Self::WallJump => Traits::of(Part::Wall).by_order(None).later(),
            Self::Members => Traits { end: End::Last, ..Traits::of(Part::Membership).first() },
        }
    }

    /// Whether both may be under way at once.
    pub(crate) fn can_overlap(self, other: Self) -> bool {
        match self.traits().part {
            Part::Process => self != other,
            Part::Links | Part::Disk | Part::Clock | Part::Wall | Part::Membership => {
                self.traits().part != other.traits().part
            }
        }
    }

    /// Whether it needs links that can be cut.
    pub(crate) fn needs_links(self) -> bool {
        self.traits().part == Part::Links
    }

    /// Whether it needs the proxies: namespaces can drop packets, but not delay them.
    pub(crate) fn needs_proxy(self) -> bool {
        self == Self::SlowLink
    }

    /// Whether it needs a fault injection build.
    pub(crate) fn needs_orders(self) -> bool {
        self.traits().by_order
    }

    /// Whether the cluster must be healthy when it begins.
    pub(crate) fn begins_first(self) -> bool {
        self.traits().first
    }
}

/// State that a fault needs for its end.
enum Kept {
    Nothing,
    /// Length of each target's log when the fault began.
    Logged(Vec<usize>),
    Flip(corrupt::Flip),
    Aside(wipe::Aside),
    Newest(PathBuf),
    /// Unsynced bytes that the power cut destroyed.
    LostBytes(u64),
    /// How far the wall clock of each target jumped, in milliseconds.
    JumpedMs(Vec<i64>),
    Change(members::Change),
}

/// A fault under way.
pub(crate) struct Active {
    kind: Kind,
    /// The fault and its targets, for the report.
    pub(crate) what: String,
    targets: Vec<usize>,
    kept: Kept,
    /// The value that each node reported before the fault. Only a new one is evidence.
    before: Vec<i64>,
    /// Whether it had a target: a process that another fault had ended cannot be killed.
    has_hit: bool,
    began: Instant,
}

impl Active {
    pub(crate) fn kind(&self) -> Kind {
        self.kind
    }

    /// When the fault ends, relative to the others.
    pub(crate) fn end(&self) -> End {
        self.kind.traits().end
    }
}

pub(crate) async fn begin(
    kind: Kind,
    cluster: &mut Cluster,
    chance: &mut Chance,
) -> Result<Active, String> {
    let mut kept = Kept::Nothing;
    let (began, before) = (Instant::now(), said(cluster, kind.traits().evidence));
    let ran: Vec<bool> = (0..cluster.machines()).map(|node| cluster.runs(node)).collect();
    let (what, targets) = match kind {
        Kind::Kill => kill::begin(cluster, chance).await?,
        Kind::Pause => pause::begin(cluster, chance).await?,
        Kind::Partition => partition::isolate(cluster, chance).await?,
        Kind::OneWay => partition::one_way(cluster, chance).await?,
        Kind::Ring => partition::ring(cluster).await?,
        Kind::Loss => packet_loss::begin(cluster)?,
        Kind::SlowLink => slow_link::begin(cluster, chance).await?,
        Kind::Restart => restart::begin(cluster).await?,
        Kind::Transfer => transfer::begin(cluster, chance).await?,
        Kind::Rebuild => rebuild::begin(cluster, chance).await?,
        Kind::Power => {
            let (what, targets, lost) = power::begin(cluster, chance, &before).await?;
            kept = Kept::LostBytes(lost);
            (what, targets)
        }
        Kind::SyncFails => sync_fails::begin(cluster, chance).await?,
        Kind::SlowDisk => slow_disk::begin(cluster, chance).await?,
        Kind::DiskFull => {
            let (what, targets, logged) = disk_full::begin(cluster, chance).await?;
            kept = Kept::Logged(logged);
            (what, targets)
        }
        Kind::Corrupt => {
            let (what, node, flip) = corrupt::begin(cluster, chance).await?;
            kept = Kept::Flip(flip);
            (what, vec![node])
        }
        Kind::Wipe => {
            let (what, node, aside) = wipe::begin(cluster, chance).await?;
            kept = Kept::Aside(aside);
            (what, vec![node])
        }
        Kind::OldImage => {
            let (what, node, newest) = disk_rollback::begin(cluster, chance).await?;
            kept = Kept::Newest(newest);
            (what, vec![node])
        }
        Kind::Copy => cloned_node::begin(cluster, chance).await?,
        Kind::ClockRate => clock_rate::begin(cluster, chance).await?,
        Kind::WallJump => {
            let (what, targets, jumped_ms) = wall_jump::begin(cluster, chance)?;
            kept = Kept::JumpedMs(jumped_ms);
            (what, targets)
        }
        Kind::Members => {
            let (what, asked) = members::begin(cluster, chance).await?;
            kept = Kept::Change(asked);
            (what, Vec::new())
        }
    };
    let has_hit = match (kind, &kept) {
        (Kind::Power, Kept::LostBytes(0)) => false,
        (Kind::Kill | Kind::Pause | Kind::Restart | Kind::Power, _) => {
            targets.iter().any(|&node| ran[node])
        }
        _ => true,
    };
    Ok(Active { kind, what, targets, kept, before, has_hit, began })
}

/// The value that each node reports under this name.
fn said(cluster: &mut Cluster, name: Option<&str>) -> Vec<i64> {
    let machines = 0..cluster.machines();
    machines.map(|node| name.map_or(0, |name| cluster.said(node, name))).collect()
}

/// Whether a reported value is evidence. It is not if it is the old value, or zero from a process
/// that has just started.
fn is_new(now: i64, before: i64) -> bool {
    now != 0 && now != before
}

/// Ends a fault, restores what it took, and looks for its evidence. Returns false if there is none
/// and could be none, because other faults had already ended the processes.
pub(crate) async fn end(
    active: &mut Active,
    cluster: &mut Cluster,
    alone: bool,
) -> Result<bool, String> {
    let mut bit = active.has_hit;
    let (targets, before) = (&active.targets, &active.before);
    let ended = match (active.kind, &mut active.kept) {
        (Kind::Kill | Kind::Rebuild | Kind::Power, _) => {
            targets.iter().try_for_each(|&node| cluster.launch_if_down(node))
        }
        (Kind::Pause, _) => pause::end(cluster, targets, active.began).await,
        (Kind::Partition | Kind::OneWay | Kind::Ring | Kind::Loss | Kind::SlowLink, _) => {
            match cluster.links().heal()? {
                0 if alone => Err("it kept nothing from arriving: it was no fault".to_owned()),
                kept => {
                    bit = kept > 0;
                    Ok(())
                }
            }
        }
        (Kind::SyncFails, _) => sync_fails::end(cluster, targets).await,
        (Kind::SlowDisk, _) => {
            end_order(slow_disk::ORDER, active.kind, cluster, targets, before).await
        }
        (Kind::DiskFull, Kept::Logged(logged)) => {
            disk_full::end(cluster, targets, logged, before).await
        }
        (Kind::Corrupt, Kept::Flip(flip)) => corrupt::end(cluster, targets[0], flip).await,
        (Kind::Wipe, Kept::Aside(aside)) => wipe::end(cluster, targets[0], aside).await,
        (Kind::OldImage, Kept::Newest(newest)) => disk_rollback::end(cluster, targets[0], newest),
        (Kind::ClockRate, _) => {
            end_order(clock_rate::ORDER, active.kind, cluster, targets, before).await
        }
        (Kind::Members, Kept::Change(change)) => members::end(cluster, change).await,
        (Kind::WallJump, Kept::JumpedMs(ms)) => wall_jump::end(cluster, targets, ms).await,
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
    ended.map(|()| bit).map_err(|why| format!("{}: {why}", active.what))
}

/// Picks the leader, a follower or a larger set at random. Returns its name and members.
async fn someone(
    cluster: &Cluster,
    chance: &mut Chance,
    many: &'static str,
    count: usize,
) -> (&'static str, Vec<usize>) {
    let members = cluster.members();
    let leader = cluster.leader_if_known().await;
    let at = members.iter().position(|node| Some(*node) == leader).unwrap_or(0);
    let nth = |n: usize| members[(at + n) % members.len()];
    let shift = 1 + usize::try_from(chance.below(members.len() as u64 - 1)).unwrap_or(0);
    match chance.below(3) {
        0 => ("leader", vec![nth(0)]),
        1 => ("follower", vec![nth(shift)]),
        _ => (many, (0..count.min(members.len())).map(nth).collect()),
    }
}

/// Gives each target the same order.
fn order(
    cluster: &mut Cluster,
    targets: &[usize],
    name: &'static str,
    value: &impl ToString,
) -> Result<(), String> {
    targets.iter().try_for_each(|&node| cluster.orders(node)?.give(name, value))
}

/// Withdraws an order when every target has reported its effect.
async fn end_order(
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
    targets.iter().try_for_each(|&node| cluster.orders(node)?.withdraw(name))
}

/// Waits until every target has reported an effect of its new orders.
async fn wait_for_evidence(
    cluster: &mut Cluster,
    targets: &[usize],
    before: &[i64],
    name: &str,
) -> Result<(), String> {
    for &node in targets {
        let mut looks = 0;
        while !is_new(cluster.said(node, name), before[node]) {
            looks += 1;
            if looks > LOOKS_MAX {
                return Err(format!("node {node} left no evidence of {name}"));
            }
            tokio::time::sleep(LOOK_PAUSE).await;
        }
    }
    Ok(())
}

/// Waits until a node has refused to start with a message that contains these words.
async fn refuses_to_start(
    cluster: &mut Cluster,
    node: usize,
    logged: usize,
    words: &[&str],
) -> Result<(), String> {
    // Another fault may have killed the node before it could refuse.
    cluster.launch_if_killed(node)?;
    let code = cluster.wait_ended(node).await?;
    let log = cluster.log_since(node, logged);
    if code == 0 || !words.iter().all(|word| log.contains(word)) {
        return Err(format!("node {node} ended with {code} and does not say {words:?}:\n{log}"));
    }
    Ok(())
}
