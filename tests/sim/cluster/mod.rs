//! The simulated cluster. One thread advances it in steps of one millisecond: the network delivers
//! first, and then each node and its disk run in turn.

mod copied_disks;
mod copy_faults;
mod durability;
mod hardware;
mod members;
mod outages;
mod progress;
mod recovery;
mod stable_periods;
mod steps;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use oarlock_node::NodeError;
use oarlock_storage::state_machine::MachineHandle;
use oarlock_storage::types::LogId;

use crate::clients::Listeners;
use crate::disk::Survival;
use crate::fault_coverage::{FaultId, HEALING};
use crate::faults::upgrades::PINNED_LEVEL;
use crate::faults::{HEALTHY_SYNC_MS, Step};
use crate::host::Machine;
use crate::node::{Common, Process, RunningNode, StartConfig};
use crate::random::Random;
use crate::trace::{Now, lock, with_wall_error};

/// Range of the delay before the supervisor restarts a process that exited.
const SUPERVISOR_MS: (u64, u64) = (200, 2_000);

/// The length of a tick in a long outage. It is short enough for heartbeats and elections, but too
/// coarse for the checks of expiry times.
const OUTAGE_TICK_MS: u64 = 20;

/// A shorter pause does not count as a fault.
const PAUSE_MS_MIN: u64 = 100;

struct Node {
    hardware: Machine,
    process: Option<Process>,
    /// Whether the process has finished its startup and accepts clients.
    is_listening: bool,
    starts_at: Option<u64>,
    /// The fault that has begun a planned stop, and the downtime after it in milliseconds.
    planned_stop: Option<(FaultId, u64)>,
    paused_at: Option<u64>,
    pause_of: FaultId,
    ppm: i64,
    clock_of: FaultId,
    /// The error of the wall clock in milliseconds, and its fault.
    wall_error: (i64, FaultId),
    /// Accumulated clock drift that has not yet been applied, in millionths of a millisecond.
    debt: i64,
    sync_ms: (u64, u64),
    pace_of: FaultId,
    /// The fault that stalls the disk.
    stall_of: Option<FaultId>,
    /// When the write in progress becomes durable.
    written_at: Option<u64>,
    kept_at: Option<u64>,
    /// Log index of the newest snapshot that was compared with the log.
    snapshot_at: u64,
    durability: durability::NodeDurability,
    /// The member whose data this node has, if it runs from a clone or an old image.
    image_of: Option<u64>,
    /// Whether that copy has exited after a rejection.
    is_rejected: bool,
    /// Set for the nodes of a cluster of clones, which has its own history and configuration.
    drill: Option<copied_disks::Drill>,
}

impl Node {
    fn new(hardware: Machine, starts_at: Option<u64>) -> Self {
        Self {
            hardware,
            process: None,
            is_listening: false,
            starts_at,
            planned_stop: None,
            paused_at: None,
            pause_of: HEALING,
            ppm: 0,
            clock_of: HEALING,
            wall_error: (0, HEALING),
            debt: 0,
            sync_ms: HEALTHY_SYNC_MS,
            pace_of: HEALING,
            stall_of: None,
            written_at: None,
            kept_at: None,
            snapshot_at: 0,
            durability: durability::NodeDurability::default(),
            image_of: None,
            is_rejected: false,
            drill: None,
        }
    }

    /// Returns the components of the process, if it has finished its startup.
    fn running(&self) -> Option<&RunningNode> {
        self.process.as_ref()?.node()
    }

    /// Returns the duration of a disk operation outside the log and the flusher.
    fn disk_delay(&self) -> Duration {
        // About every second operation includes a sync.
        let delay = Duration::from_millis(self.sync_ms.0 / 2);
        if self.stall_of.is_some() { Duration::MAX } else { delay }
    }
}

/// The simulated cluster.
pub(crate) struct Cluster {
    pub(crate) common: Common,
    pub(crate) now: Now,
    pub(crate) listeners: Listeners,
    random: Random,
    nodes: BTreeMap<u64, Node>,
    outage: Option<outages::Outage>,
    stable_since: u64,
    stable: stable_periods::StablePeriod,
    progress: progress::Progress,
    roster: members::Roster,
    /// The last requested transfer of leadership: its fault, the target, and when it began.
    transfer: Option<(FaultId, u64, u64)>,
    /// A pending power cut for the next node that grants a vote: the fault, and the downtime in
    /// milliseconds.
    voter_crash: Option<(FaultId, u64)>,
    /// The member whose configuration pins the previous feature level.
    pinned_node: Option<u64>,
    /// Steps that wait for a snapshot.
    later: Vec<(FaultId, Step)>,
    copy_faults: copy_faults::CopyFaults,
    recovery: Option<recovery::RecoveryCheck>,
    /// The members whose disks were cloned or reverted in this run.
    copied_members: BTreeSet<u64>,
    /// The copies that have exited after a rejection, since [`Self::take_rejected`].
    rejected: Vec<u64>,
    /// The latest entry that was found on the disks of a quorum.
    checked_commit: Option<LogId>,
    pub(crate) crashes: u64,
    pub(crate) leaders: u64,
    pub(crate) slowest_recovery_ms: u64,
    /// The longest time from the end of all faults until every member served a write.
    pub(crate) slowest_healing_ms: u64,
    leader: Option<u64>,
    stepping_node: Option<u64>,
}

impl Cluster {
    pub(crate) fn new(common: Common, spares: &[u64], now: Now, mut random: Random) -> Self {
        let node = |id: &u64| {
            let starts_at = common.members.contains(id).then_some(1 + *id);
            (*id, Node::new(Machine::new(*id, &common), starts_at))
        };
        let nodes = common.members.iter().chain(spares).map(node).collect();
        Self {
            common,
            now,
            listeners: Listeners::default(),
            random: random.fork(),
            nodes,
            outage: None,
            stable_since: 0,
            stable: stable_periods::StablePeriod::default(),
            progress: progress::Progress::default(),
            roster: members::Roster::new(spares.to_vec()),
            transfer: None,
            voter_crash: None,
            pinned_node: None,
            later: Vec::new(),
            copy_faults: copy_faults::CopyFaults::default(),
            recovery: None,
            copied_members: BTreeSet::new(),
            rejected: Vec::new(),
            checked_commit: None,
            crashes: 0,
            leaders: 0,
            slowest_recovery_ms: 0,
            slowest_healing_ms: 0,
            leader: None,
            stepping_node: None,
        }
    }

    /// Advances the cluster by one millisecond.
    pub(crate) fn tick(&mut self) {
        let now = self.advance(1);
        self.look(now);
        self.count_stable_time(now);
        self.check_recovery_after_healing(now);
    }

    /// Advances the cluster by a longer tick during an outage, and returns its length. The leader
    /// appends an entry now and then.
    pub(crate) fn tick_in_outage(&mut self) -> u64 {
        let now = self.advance(OUTAGE_TICK_MS);
        self.stable_since = now;
        self.stable.ends();
        self.progress = progress::Progress::default();
        if now % 2_000 < OUTAGE_TICK_MS {
            self.propose();
        }
        OUTAGE_TICK_MS
    }

    /// Runs the network and all nodes for `ms`, and returns the new time.
    fn advance(&mut self, ms: u64) -> u64 {
        let now = self.now.advance(ms);
        self.move_copies(now);
        self.common.net.advance();
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.start_if_due(id, now);
            self.move_node(id, now, ms);
        }
        self.move_members(now);
        self.note_outage(now);
        self.record_activity(now);
        now
    }

    fn start_if_due(&mut self, id: u64, now: u64) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        if node.process.is_some() || node.starts_at.is_none_or(|at| at > now) {
            return;
        }
        node.starts_at = None;
        let mut config = StartConfig::of(node.image_of.unwrap_or(id), &self.common);
        config.place = id;
        config.is_copy = node.image_of.is_some();
        if self.pinned_node == Some(config.node_id) {
            config.level_max = PINNED_LEVEL;
        }
        let mut common = &self.common;
        if let Some(drill) = &node.drill {
            (config.listed, common) = (drill.listed.clone(), &drill.common);
        }
        self.common.trace.note("start", &[id], 0);
        node.process = Some(Process::start(config, common, &node.hardware, self.random.fork()));
    }

    fn move_node(&mut self, id: u64, now: u64, tick_ms: u64) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let Some(process) = &node.process else { return };
        let coverage = self.common.coverage.clone();
        if let Some(at) = node.paused_at {
            if now - at >= PAUSE_MS_MIN {
                coverage.mark_triggered(node.pause_of);
            }
            return;
        }
        node.debt += (1_000_000 + node.ppm) * tick_ms as i64;
        let ms = u64::try_from(node.debt / 1_000_000).unwrap_or(0);
        node.debt %= 1_000_000;
        if ms != tick_ms {
            coverage.mark_triggered(node.clock_of);
        }
        if ms > 0 {
            let (wall_error_ms, fault) = node.wall_error;
            if wall_error_ms != 0 {
                coverage.mark_triggered(fault);
            }
            with_wall_error(wall_error_ms, || process.tick(ms, node.disk_delay()));
        }
        if let Some(running) = process.node()
            && !std::mem::replace(&mut node.is_listening, true)
            && node.image_of.is_none()
        {
            self.listeners.open(id, running.handle.clone(), running.service.clone());
        }

        // These checks precede the disk's step, which could make a wrong claim true.
        self.check_commit(id);
        self.check_acknowledgements();
        self.move_disk(id, now);
        self.check_disks(id);
        self.handle_exit(id, now);
    }

    fn move_disk(&mut self, id: u64, now: u64) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let Some(process) = &node.process else { return };
        if let Some(fault) = node.stall_of {
            if node.written_at.is_some() || process.begin_log_write() {
                node.written_at = Some(now);
                self.common.coverage.mark_triggered(fault);
            }
            return;
        }
        if node.written_at.is_some_and(|at| at <= now) {
            process.finish_log_write();
            node.written_at = None;
            node.durability.record_write();
        }
        if node.written_at.is_none() && process.begin_log_write() {
            let took = self.random.within(node.sync_ms.0, node.sync_ms.1 + 1);
            if took > HEALTHY_SYNC_MS.1 {
                self.common.coverage.mark_triggered(node.pace_of);
            }
            node.written_at = Some(now + took);
        }
        let Some(running) = process.node() else { return };
        // Local snapshots are created below, so a new one at this point was installed by the
        // leader.
        let common = node.drill.as_ref().map_or(&self.common, |drill| &drill.common);
        let installed = running.compare_snapshot(id, node.snapshot_at, common);
        if installed > node.snapshot_at {
            self.common.coverage.reach("a snapshot installed");
            node.snapshot_at = installed;
            self.stepping_node = Some(id);
        }
        if node.kept_at.is_some_and(|at| at <= now) {
            process.flush_state();
            node.kept_at = None;
            node.snapshot_at = running.compare_snapshot(id, node.snapshot_at, common);
        } else if node.kept_at.is_none() && process.has_state_to_flush() {
            node.kept_at = Some(now + self.random.within(1, 30));
        }
    }

    /// Removes a process that has exited, and restarts it as a supervisor would.
    fn handle_exit(&mut self, id: u64, now: u64) {
        let Some(node) = self.nodes.get(&id) else { return };
        let Some(result) = node.process.as_ref().and_then(Process::take_exit) else { return };
        let is_copy = node.image_of.is_some();
        let (fault, away_ms) = node.planned_stop.unwrap_or((HEALING, 0));
        self.common.trace.note_text("exit", &format!("{id} {result:?}"));
        self.crash(id, Survival::Everything, fault);

        let Err(error) = result else { return self.start_at(id, now + away_ms) };
        match error {
            NodeError::Failed(why) if why.contains("no storage space") => {
                let delay_ms = self.random.within(SUPERVISOR_MS.0, SUPERVISOR_MS.1);
                self.start_at(id, now + delay_ms);
            }
            NodeError::Refused(_) if is_copy => {
                self.nodes.entry(id).and_modify(|node| node.is_rejected = true);
                self.rejected.push(id);
            }
            NodeError::Refused(why) if why.contains("was removed") => self.record_removal(id),
            NodeError::Failed(why) | NodeError::Refused(why) => {
                lock(&self.common.oracle).report_violation(format!("exit: node {id}: {why}"));
            }
        }
    }

    /// Stops a process because of a fault or its own exit.
    fn crash(&mut self, id: u64, survival: Survival, fault: FaultId) {
        let now = self.now.ms();
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.record_stop();
        let Some(process) = node.process.take() else { return };
        self.crashes += 1;
        self.stable_since = now;
        self.progress.ended(id, now, process.node().is_some_and(RunningNode::serves));
        node.is_listening = false;
        self.common.trace.note("crash", &[id], 0);
        self.listeners.close(id);
        let power = survival != Survival::Everything;
        self.common.net.stop(id, power);
        let mut lost = node.written_at.is_some();
        if node.written_at.take().is_some() {
            // The crash happens before, during or after the write in progress.
            node.hardware.log.fail_after(self.random.within(0, 3));
            process.finish_log_write();
        }
        for disk in node.hardware.disks() {
            disk.fail_after(0);
        }
        drop(process);
        for disk in node.hardware.disks() {
            lost |= disk.crash(survival);
        }
        (node.paused_at, node.kept_at, node.planned_stop) = (None, None, None);
        // A power cut that lost no unsynced data is equivalent to a kill, and does not count as
        // triggered.
        if lost || !power {
            self.common.coverage.mark_triggered(fault);
        }
    }

    /// Whether all members run, one serves, and all have applied the same entries.
    pub(crate) fn agrees(&self) -> bool {
        let counts = || self.nodes.iter().filter(|(id, _)| !self.roster.is_out(**id));
        let running: Vec<&RunningNode> = counts().filter_map(|(_, node)| node.running()).collect();
        let applied: Vec<u64> = running.iter().map(|process| process.applied_index()).collect();
        self.roster.rests()
            && running.len() == counts().count()
            && running.iter().any(|process| process.serves())
            && applied.iter().all(|index| *index == applied[0])
    }

    /// Returns a node that has taken a step of its own since the last call. It has granted a vote,
    /// started to serve as leader, installed a snapshot or deleted a file, or a lease is about to
    /// expire there.
    pub(crate) fn take_stepping_node(&mut self) -> Option<u64> {
        self.stepping_node.take()
    }

    /// Makes the serving leader append an entry.
    pub(crate) fn propose(&self) {
        let serving = self.serving().and_then(|id| self.nodes.get(&id)?.running());
        if let Some(process) = serving {
            process.propose();
        }
    }

    /// Makes the serving leader append an entry that is larger than a packet.
    pub(crate) fn propose_large(&self) {
        self.process(self.serving().expect("a leader is elected")).propose_large();
    }

    /// Returns the `/readyz` result of a running node.
    pub(crate) fn readiness(&self, id: u64) -> Result<(), &'static str> {
        let process = self.process(id);
        let _inside = process.handle.enter();
        process.service.readiness()
    }

    pub(crate) fn process(&self, id: u64) -> &RunningNode {
        self.nodes[&id].running().expect("the node runs")
    }

    /// The state machine of each running node.
    pub(crate) fn machines(&self) -> impl Iterator<Item = &MachineHandle> {
        let running = self.nodes.values().filter_map(Node::running);
        running.map(|process| &process.machine)
    }

    /// Index of the last entry that any node has applied.
    pub(crate) fn newest_index(&self) -> u64 {
        let running = self.nodes.values().filter_map(Node::running);
        running.map(RunningNode::applied_index).max().unwrap_or(0)
    }

    /// The latest revision on any running node.
    pub(crate) fn newest_revision(&self) -> u64 {
        let running = self.nodes.values().filter_map(Node::running);
        let revisions = running.map(|process| process.machine.with(|state| state.revision().0));
        revisions.max().unwrap_or(0)
    }

    /// Number of snapshots that were created or installed.
    pub(crate) fn snapshots(&self) -> u64 {
        self.nodes.values().map(|node| node.hardware.snapshots.renamed()).sum()
    }

    /// Checks the current state of each node against the oracle's hash for its index.
    pub(crate) fn compare(&self) {
        for (id, node) in &self.nodes {
            if let Some(process) = node.running() {
                let index = process.applied_index();
                lock(&self.common.oracle).check_full_state(*id, index, &process.machine);
            }
        }
    }
}
