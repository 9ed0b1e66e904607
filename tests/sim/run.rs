//! One run: a fault phase with working clients, then healing, then quiescence. The seed determines
//! everything.

use std::fmt;
use std::sync::Arc;

use crate::clients::ServiceClients;
use crate::cluster::Cluster;
use crate::fault_coverage::{FaultCoverage, Tally};
use crate::faults::outages::{self, Outage};
use crate::faults::{self, Plan, Target, partial, upgrades};
use crate::net::Net;
use crate::node::Common;
use crate::oracle::{Counts, Oracle};
use crate::panics;
use crate::random::Random;
use crate::swarm::{Breadth, Scenario};
use crate::trace::{Now, Trace, lock};
use crate::users::{ClusterControl, UserKind, UserMix, Users};
use crate::workload::Workload;

/// Time after healing within which all requests must finish and all nodes must agree. The final
/// checks get the same time again.
const REST_MS_MAX: u64 = 60_000;

/// Time for which the clients keep working in an outage.
const OUTAGE_WORK_MS: u64 = 10_000;

/// Time for which jobs acquire and queue before a partial fault starts.
const PARTIAL_FAULT_LEAD_MS: u64 = 2_000;

/// Result and counts of a run.
pub(crate) struct Report {
    pub(crate) seed: u64,
    pub(crate) violation: Option<String>,
    pub(crate) trace_hash: u64,
    pub(crate) trace_count: u64,
    pub(crate) lines: Vec<String>,
    pub(crate) simulated_ms: u64,
    pub(crate) tally: Tally,
    pub(crate) counts: Counts,
    pub(crate) snapshots: u64,
    pub(crate) crashes: u64,
    pub(crate) leaders: u64,
    pub(crate) held_up: u64,
    pub(crate) slowest_recovery_ms: u64,
    pub(crate) slowest_healing_ms: u64,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "seed {}: {} ms, trace {:016x} of {} lines, {} answers ({} unknown, {} \
             repeats), {} grants, {} expiries, {} entries, {} snapshots, {} leaders, {} crashes, {} pieces held up, faults {:?}",
            self.seed,
            self.simulated_ms,
            self.trace_hash,
            self.trace_count,
            self.counts.answers,
            self.counts.unknown,
            self.counts.repeats,
            self.counts.grants,
            self.counts.expiries,
            self.counts.entries,
            self.snapshots,
            self.leaders,
            self.crashes,
            self.held_up,
            self.tally.kinds
        )
    }
}

/// The duration of a run, and whether it keeps its trace.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Length {
    /// Minimum duration of the fault phase. A final quiet period may extend it.
    pub(crate) busy_ms: u64,
    /// The drawn duration stays below this.
    pub(crate) busy_ms_max: u64,
    pub(crate) keeps_lines: bool,
}

impl Length {
    /// Returns the longest outage. Runs with a short fault phase have to stay quick, and the health
    /// checks and retries of users make a long outage expensive.
    fn outage_ms_max(self, has_users: bool) -> u64 {
        if self.busy_ms < 20_000 || has_users { 70_000 } else { 3_600_000 }
    }
}

/// Runs one seed to its end or to the first violation.
pub(crate) fn run(seed: u64, length: Length) -> Report {
    panics::watch();
    let mut random = Random::new(seed);
    let (breadth, mix) = match Scenario::of(seed) {
        Scenario::Service(breadth) => (breadth, None),
        Scenario::Users(breadth) => (breadth, Some(UserMix::draw(breadth, &mut random.fork()))),
        Scenario::Ordinary => (Breadth::Narrow, Some(UserMix::draw_ordinary(&mut random.fork()))),
        Scenario::Directed { nodes } => return run_directed(seed, nodes, length, random),
    };
    let auth_required = mix.as_ref().is_some_and(|mix| mix.auth_required);
    let shape = ClusterShape::draw(&mut random);
    let mut cluster = new_cluster(&mut random, length, shape, auth_required);
    let Common { members, coverage, .. } = cluster.common.clone();

    let is_idle = mix.as_ref().is_some_and(UserMix::has_only_patient_jobs);
    let busy_ms = if is_idle { 0 } else { random.within(length.busy_ms, length.busy_ms_max) };
    let mut plan = match mix.as_ref().and_then(|mix| mix.ordinary) {
        Some(conditions) => conditions.plan(&mut random.fork(), &members, busy_ms, &coverage),
        None => {
            faults::plan(&mut random.fork(), &members, busy_ms, breadth, mix.as_ref(), &coverage)
        }
    };
    let mut outage = None;
    if breadth == Breadth::Wide {
        upgrades::add_to(&mut plan, &mut random.fork(), &members, &coverage);
        let outage_ms_max = length.outage_ms_max(mix.is_some());
        outage = outages::plan(&mut random.fork(), &members, outage_ms_max, &coverage);
    }
    let spares = if faults::joins(&plan) { spares_of(&members) } else { Vec::new() };
    let endpoints = [members, spares].concat();

    if let Some(mix) = mix {
        let mut users = Users::start(&cluster, endpoints, &mix, random.fork());
        run_faults(plan, outage.as_ref(), &mut cluster, &mut users);
        if mix.has(UserKind::PatientJobs) {
            run_partial_fault(&mut cluster, &mut users, &mut random);
        }
        quiesce(&mut cluster, &mut users);
    } else {
        let mut clients = ServiceClients::start(&cluster, endpoints, breadth, random.fork());
        run_faults(plan, outage.as_ref(), &mut cluster, &mut clients);
        quiesce(&mut cluster, &mut clients);
    }
    report(seed, &cluster)
}

/// Runs the directed episodes, which inject their own faults.
fn run_directed(seed: u64, nodes: u64, length: Length, mut random: Random) -> Report {
    // Some episodes wait until the leader has purged its log.
    let shape = ClusterShape { nodes, snapshot_log_entries: random.within(20, 40) };
    let mix = UserMix::for_directed_episodes();
    let mut cluster = new_cluster(&mut random, length, shape, mix.auth_required);
    let mut users = Users::start(&cluster, cluster.common.members.clone(), &mix, random.fork());

    let control = ClusterControl::default();
    users.start_episodes(control.clone(), length.busy_ms);
    while !users.is_idle() && is_passing(&cluster) {
        control.run_actions(&mut cluster);
        cluster.tick();
        users.tick(1);
    }
    cluster.heal();
    quiesce(&mut cluster, &mut users);
    report(seed, &cluster)
}

#[derive(Clone, Copy)]
struct ClusterShape {
    nodes: u64,
    snapshot_log_entries: u64,
}

impl ClusterShape {
    fn draw(random: &mut Random) -> Self {
        let nodes = if random.per_mille(250) { 5 } else { 3 };
        // Often small enough that a restarted node needs a snapshot.
        let snapshot_log_entries =
            if random.per_mille(500) { random.within(10, 60) } else { random.within(60, 400) };
        Self { nodes, snapshot_log_entries }
    }
}

fn new_cluster(
    random: &mut Random,
    length: Length,
    shape: ClusterShape,
    auth_required: bool,
) -> Cluster {
    let now = Now::default();
    let trace = Trace::new(now.clone(), length.keeps_lines);
    let coverage = FaultCoverage::default();
    let members: Vec<u64> = (1..=shape.nodes).collect();
    let spares = spares_of(&members);
    let common = Common {
        members,
        net: Net::new(now.clone(), trace.clone(), random.fork(), coverage.clone()),
        oracle: Oracle::new(now.clone(), trace.clone(), &coverage),
        trace,
        coverage,
        snapshot_log_entries: shape.snapshot_log_entries,
        segment_bytes: random.within(4, 32) * 1024,
        builds: Arc::default(),
        auth_required,
    };
    Cluster::new(common, &spares, now, random.fork())
}

/// Returns the machines that can join these members.
fn spares_of(members: &[u64]) -> Vec<u64> {
    let count = members.len() as u64;
    vec![count + 1, count + 2]
}

fn report(seed: u64, cluster: &Cluster) -> Report {
    let Common { trace, coverage, net, oracle, .. } = &cluster.common;
    let oracle = lock(oracle);
    Report {
        seed,
        violation: oracle.violation(),
        trace_hash: trace.hash(),
        trace_count: trace.count(),
        lines: trace.take_lines(),
        simulated_ms: cluster.now.ms(),
        tally: coverage.tally(),
        counts: oracle.counts,
        snapshots: cluster.snapshots(),
        crashes: cluster.crashes,
        leaders: cluster.leaders,
        held_up: net.held_up(),
        slowest_recovery_ms: cluster.slowest_recovery_ms,
        slowest_healing_ms: cluster.slowest_healing_ms,
    }
}

/// Returns whether the run has no violation so far, including a panic in any task.
fn is_passing(cluster: &Cluster) -> bool {
    let mut oracle = lock(&cluster.common.oracle);
    if let Some(why) = panics::first() {
        oracle.report_violation(format!("panicked: {why}"));
    }
    oracle.violation().is_none()
}

/// Runs the planned faults and the outage, heals them, and tells the clients to stop.
fn run_faults(
    mut plan: Plan,
    outage: Option<&Outage>,
    cluster: &mut Cluster,
    workload: &mut dyn Workload,
) {
    while cluster.now.ms() < plan.upto_ms && is_passing(cluster) {
        let now_ms = cluster.now.ms();
        if plan.quiet_from.contains(&now_ms) {
            cluster.heal();
        }
        for (fault, step) in plan.steps.get(&now_ms).into_iter().flatten() {
            cluster.step(*fault, step);
        }
        cluster.tick();
        workload.tick(1);
        if let Some(receiver) = workload.take_write_receiver() {
            plan.aim_at(Target::WriteOfUser, receiver, cluster.now.ms());
        }
        if let Some(node) = cluster.take_stepping_node() {
            plan.aim_at(Target::StepOfNode, node, cluster.now.ms());
        }
    }
    if let Some(outage) = outage {
        run_outage(outage, cluster, workload);
    }
    cluster.heal();
    workload.stop();
}

/// Runs an outage. The clients stop after some seconds, and the rest passes in longer ticks.
fn run_outage(outage: &Outage, cluster: &mut Cluster, workload: &mut dyn Workload) {
    for step in &outage.steps {
        cluster.step(outage.fault, step);
    }
    let mut elapsed_ms = 0;
    while elapsed_ms < outage.duration_ms && is_passing(cluster) {
        let mut tick_ms = 1;
        if elapsed_ms >= OUTAGE_WORK_MS {
            workload.stop();
            tick_ms = cluster.tick_in_outage();
        } else {
            cluster.tick();
        }
        workload.tick(tick_ms);
        elapsed_ms += tick_ms;
    }
}

/// Runs new jobs through a fault that must cost them neither their locks nor their queue positions.
fn run_partial_fault(cluster: &mut Cluster, users: &mut Users, random: &mut Random) {
    run_until_idle(cluster, users, |_, _| true);
    // The clients may not know all nodes of another membership.
    let members = cluster.common.members.clone();
    let Some(leader) = cluster.serving().filter(|_| cluster.there() == members) else { return };

    let fault = cluster.common.coverage.plan(partial::KIND);
    let steps = partial::plan(random, &members, leader);
    users.start_patient_jobs();
    if partial::lets_redis_commands_succeed(&steps) {
        users.start_patient_holder();
    }
    let leaders_max = cluster.leaders + partial::leader_changes_max(&steps);
    for elapsed_ms in 0..PARTIAL_FAULT_LEAD_MS + partial::DURATION_MS {
        if !is_passing(cluster) {
            break;
        }
        for (_, step) in steps.iter().filter(|(at, _)| PARTIAL_FAULT_LEAD_MS + at == elapsed_ms) {
            cluster.step(fault, step);
        }
        cluster.tick();
        users.tick(1);
    }
    if cluster.leaders > leaders_max {
        let why = format!("stability: the leader keeps changing after {steps:?}");
        lock(&cluster.common.oracle).report_violation(why);
    }
    cluster.heal();
    users.stop();
}

/// Runs the healed cluster until the clients have finished and their final checks have passed, and
/// then compares the nodes.
fn quiesce(cluster: &mut Cluster, workload: &mut dyn Workload) {
    run_until_idle(cluster, workload, |_, _| true);
    workload.start_final_checks(cluster);
    run_until_idle(cluster, workload, |cluster, workload| workload.has_caught_up(cluster));

    cluster.compare();
    cluster.check_members();
    lock(&cluster.common.oracle).rest();
}

/// Runs the healed cluster until the clients have finished, all nodes agree, and `condition` holds.
fn run_until_idle(
    cluster: &mut Cluster,
    workload: &mut dyn Workload,
    condition: impl Fn(&Cluster, &dyn Workload) -> bool,
) {
    let started_at = cluster.now.ms();
    while is_passing(cluster) {
        let is_idle = workload.is_idle() && cluster.has_recovered() && cluster.agrees();
        if is_idle && condition(cluster, workload) {
            return;
        }
        if cluster.now.ms() > started_at + REST_MS_MAX {
            workload.report_unfinished(cluster);
            let why = format!("progress: no rest within {REST_MS_MAX} ms of healing");
            lock(&cluster.common.oracle).report_violation(why);
        }
        cluster.tick();
        workload.tick(1);
    }
}
