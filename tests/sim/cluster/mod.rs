//! The simulated cluster. One thread advances it in steps of one millisecond: the network delivers
//! first, and then each node and its disk run in turn.

mod copied_disks;
mod members;
mod progress;
mod stable_periods;
mod steps;

use std::collections::BTreeMap;

use oarlock_storage::state_machine::MachineHandle;

use crate::clients::Listeners;
use crate::disk::Survival;
use crate::fault_coverage::{FaultId, HEALING};
use crate::faults::{HEALTHY_SYNC_MS, Step};
use crate::node::{Common, Machine, Process, StartConfig};
use crate::random::Random;
use crate::trace::{Now, lock};

/// Range of the delay before the supervisor restarts a process that exited.
const SUPERVISOR_MS: (u64, u64) = (200, 2_000);

/// A shorter pause does not count as a fault.
const PAUSE_MS_MIN: u64 = 100;

struct Node {
    hardware: Machine,
    process: Option<Process>,
    starts_at: Option<u64>,
    paused_at: Option<u64>,
    pause_of: FaultId,
    ppm: i64,
    clock_of: FaultId,
    /// Accumulated clock drift that has not yet been applied, in millionths of a millisecond.
    debt: i64,
    sync_ms: (u64, u64),
    pace_of: FaultId,
    /// When the write in progress becomes durable.
    written_at: Option<u64>,
    kept_at: Option<u64>,
    /// Log index of the newest snapshot that was compared with the log.
    snapshot_at: u64,
    /// The member whose data this node has, if it runs from a clone or an old image.
    image_of: Option<u64>,
    /// Set for the nodes of a cluster of clones, which has its own history and configuration.
    drill: Option<copied_disks::Drill>,
}

impl Node {
    fn new(hardware: Machine, starts_at: Option<u64>) -> Self {
        Self {
            hardware,
            process: None,
            starts_at,
            paused_at: None,
            pause_of: HEALING,
            ppm: 0,
            clock_of: HEALING,
            debt: 0,
            sync_ms: HEALTHY_SYNC_MS,
            pace_of: HEALING,
            written_at: None,
            kept_at: None,
            snapshot_at: 0,
            image_of: None,
            drill: None,
        }
    }
}

/// The simulated cluster.
pub(crate) struct Cluster {
    pub(crate) common: Common,
    pub(crate) now: Now,
    pub(crate) listeners: Listeners,
    random: Random,
    nodes: BTreeMap<u64, Node>,
    outage_since: Option<u64>,
    stable_since: u64,
    stable: stable_periods::StablePeriod,
    progress: progress::Progress,
    roster: members::Roster,
    /// The last requested transfer of leadership: its fault, the target, and when it began.
    transfer: Option<(FaultId, u64, u64)>,
    /// A pending power cut for the next node that grants a vote: the fault, and the downtime in
    /// milliseconds.
    voter_crash: Option<(FaultId, u64)>,
    /// Steps that wait for a snapshot.
    later: Vec<(FaultId, Step)>,
    pub(crate) crashes: u64,
    pub(crate) leaders: u64,
    pub(crate) slowest_recovery_ms: u64,
    leader: Option<u64>,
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
            outage_since: None,
            stable_since: 0,
            stable: stable_periods::StablePeriod::default(),
            progress: progress::Progress::default(),
            roster: members::Roster::new(spares.to_vec()),
            transfer: None,
            voter_crash: None,
            later: Vec::new(),
            crashes: 0,
            leaders: 0,
            slowest_recovery_ms: 0,
            leader: None,
        }
    }

    /// Advances the cluster by one millisecond.
    pub(crate) fn tick(&mut self) {
        let now = self.now.tick();
        self.common.net.advance();
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.start_if_due(id, now);
            self.move_node(id, now);
            self.process_votes(now);
        }
        self.move_members(now);
        self.note_outage(now);
        self.look(now);
        self.count_stable_time(now);
        self.record_activity(now);
    }

    fn start_if_due(&mut self, id: u64, now: u64) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        if node.process.is_some() || node.starts_at.is_none_or(|at| at > now) {
            return;
        }
        node.starts_at = None;
        let mut home = match node.image_of {
            Some(member) => {
                StartConfig { place: id, begins: false, ..StartConfig::of(member, &self.common) }
            }
            None => StartConfig::of(id, &self.common),
        };
        let mut common = &self.common;
        if let Some(drill) = &node.drill {
            (home.listed, common) = (drill.listed.clone(), &drill.common);
        }
        match Process::start_at(home, common, &node.hardware, self.random.fork()) {
            Ok(process) => {
                self.listeners.open(id, process.handle(), process.service.clone());
                self.common.trace.note("start", &[id], 0);
                let index = process.applied_index();
                let mut oracle = lock(&common.oracle);
                if node.image_of.is_none() {
                    oracle.restarted(id, process.vote_at_start);
                }
                oracle.check_full_state(id, index, &process.machine);
                if index > 0 {
                    self.common.coverage.reach("a restart compared with the log");
                }
                node.process = Some(process);
            }
            // A full disk may prevent the start. Any other error is a defect.
            Err(error) if error.kind() == std::io::ErrorKind::StorageFull => {
                node.starts_at = Some(now + self.random.within(SUPERVISOR_MS.0, SUPERVISOR_MS.1));
            }
            // A rejected copy stays down.
            Err(error)
                if error.kind() == std::io::ErrorKind::PermissionDenied
                    && node.image_of.is_some() => {}
            Err(error) => {
                let why = format!("start: node {id} refuses its own disk: {error}");
                lock(&self.common.oracle).report_violation(why);
            }
        }
    }

    fn move_node(&mut self, id: u64, now: u64) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let Some(process) = &mut node.process else { return };
        let coverage = self.common.coverage.clone();
        if let Some(at) = node.paused_at {
            if now - at >= PAUSE_MS_MIN {
                coverage.mark_triggered(node.pause_of);
            }
            return;
        }
        node.debt += 1_000_000 + node.ppm;
        let ms = u64::try_from(node.debt / 1_000_000).unwrap_or(0);
        node.debt %= 1_000_000;
        if ms != 1 {
            coverage.mark_triggered(node.clock_of);
        }
        if ms > 0 {
            process.tick(ms);
        }
        self.move_disk(id, now);
        self.end_if_fatal(id, now);
    }

    fn move_disk(&mut self, id: u64, now: u64) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let Some(process) = &mut node.process else { return };
        let handle = process.handle();
        let _inside = handle.enter();
        if node.written_at.is_some_and(|at| at <= now) {
            process.writer.finish();
            node.written_at = None;
        }
        if node.written_at.is_none() && process.writer.begin() {
            let took = self.random.within(node.sync_ms.0, node.sync_ms.1 + 1);
            if took > HEALTHY_SYNC_MS.1 {
                self.common.coverage.mark_triggered(node.pace_of);
            }
            node.written_at = Some(now + took);
        }
        // Local snapshots are created below, so a new one at this point was installed by the
        // leader.
        let common = node.drill.as_ref().map_or(&self.common, |drill| &drill.common);
        let installed = process.compare_snapshot(id, node.snapshot_at, common);
        if installed > node.snapshot_at {
            self.common.coverage.reach("a snapshot installed");
            node.snapshot_at = installed;
        }
        if node.kept_at.is_some_and(|at| at <= now) {
            process.flusher.work();
            node.kept_at = None;
            node.snapshot_at = process.compare_snapshot(id, node.snapshot_at, common);
        } else if node.kept_at.is_none() && process.flusher.has_work() {
            node.kept_at = Some(now + self.random.within(1, 30));
        }
    }

    fn end_if_fatal(&mut self, id: u64, now: u64) {
        let process = self.nodes.get(&id).and_then(|node| node.process.as_ref());
        let Some(why) = process.and_then(|process| lock(&process.fatal).clone()) else { return };
        self.common.trace.note("fatal", &[id], crate::trace::hash(why.as_bytes()));
        let full = why.contains("no storage space") || why.contains("the power is gone");
        if !full {
            let why = format!("fatal: node {id} ended itself: {why}");
            lock(&self.common.oracle).report_violation(why);
        }
        self.crash(id, Survival::Everything, HEALING);
        let again = now + self.random.within(SUPERVISOR_MS.0, SUPERVISOR_MS.1);
        self.nodes.entry(id).and_modify(|node| node.starts_at = Some(again));
    }

    /// Stops a process because of a fault or its own exit.
    fn crash(&mut self, id: u64, survival: Survival, fault: FaultId) {
        let now = self.now.ms();
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let Some(mut process) = node.process.take() else { return };
        self.crashes += 1;
        self.stable_since = now;
        self.progress.ended(id, now, process.serves());
        self.common.trace.note("crash", &[id], 0);
        self.listeners.close(id);
        let power = survival != Survival::Everything;
        self.common.net.stop(id, power);
        let mut lost = node.written_at.is_some();
        if node.written_at.take().is_some() {
            // The crash happens before, during or after the write in progress.
            node.hardware.log.fail_after(self.random.within(0, 3));
            let handle = process.handle();
            let _inside = handle.enter();
            process.writer.finish();
        }
        node.hardware.log.fail_after(0);
        node.hardware.snapshots.fail_after(0);
        node.hardware.views.fail_after(0);
        drop(process);
        lost |= node.hardware.log.crash(survival);
        lost |= node.hardware.snapshots.crash(survival);
        lost |= node.hardware.views.crash(survival);
        (node.paused_at, node.kept_at) = (None, None);
        // A power cut that lost no unsynced data is equivalent to a kill, and does not count as
        // triggered.
        if lost || !power {
            self.common.coverage.mark_triggered(fault);
        }
    }

    /// Whether all members run, one serves, and all have applied the same entries.
    pub(crate) fn agrees(&self) -> bool {
        let counts = || self.nodes.iter().filter(|(id, _)| !self.roster.is_out(**id));
        let running: Vec<&Process> =
            counts().filter_map(|(_, node)| node.process.as_ref()).collect();
        let applied: Vec<u64> = running.iter().map(|process| process.applied_index()).collect();
        self.roster.rests()
            && running.len() == counts().count()
            && running.iter().any(|process| process.serves())
            && applied.iter().all(|index| *index == applied[0])
    }

    /// Makes the serving leader append an entry.
    pub(crate) fn propose(&self) {
        let serving = self.serving().and_then(|id| self.nodes.get(&id)?.process.as_ref());
        if let Some(process) = serving {
            process.propose();
        }
    }

    /// Makes the serving leader append an entry that is larger than a packet.
    pub(crate) fn propose_large(&self) {
        self.process(self.serving().expect("a leader")).propose_large();
    }

    /// Returns the `/readyz` result of a running node.
    pub(crate) fn readiness(&self, id: u64) -> Result<(), &'static str> {
        let process = self.process(id);
        let handle = process.handle();
        let _inside = handle.enter();
        process.service.readiness()
    }

    pub(crate) fn process(&self, id: u64) -> &Process {
        self.nodes[&id].process.as_ref().expect("the node runs")
    }

    /// The state machine of each running node.
    pub(crate) fn machines(&self) -> impl Iterator<Item = &MachineHandle> {
        let running = self.nodes.values().filter_map(|node| node.process.as_ref());
        running.map(|process| &process.machine)
    }

    /// Index of the last entry that any node has applied.
    pub(crate) fn newest_index(&self) -> u64 {
        let running = self.nodes.values().filter_map(|node| node.process.as_ref());
        running.map(Process::applied_index).max().unwrap_or(0)
    }

    /// The latest revision on any running node.
    pub(crate) fn newest_revision(&self) -> u64 {
        let running = self.nodes.values().filter_map(|node| node.process.as_ref());
        let revisions = running.map(|process| process.machine.with(|it| it.revision().0));
        revisions.max().unwrap_or(0)
    }

    /// Number of snapshots that were created or installed.
    pub(crate) fn snapshots(&self) -> u64 {
        self.nodes.values().map(|node| node.hardware.snapshots.renamed()).sum()
    }

    /// Checks the current state of each node against the oracle's hash for its index.
    pub(crate) fn compare(&self) {
        for (id, node) in &self.nodes {
            if let Some(process) = &node.process {
                let index = process.applied_index();
                lock(&self.common.oracle).check_full_state(*id, index, &process.machine);
            }
        }
    }
}
