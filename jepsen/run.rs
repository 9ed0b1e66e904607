//! `oarlock-jepsen run`: injects rounds of faults while the workload runs, then checks the history.
//!
//! Each round injects one to three faults, heals them, and waits until clients make progress again.
//! After the last round, the replicas must converge and every lock must be acquirable.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueEnum};
use oarlock_prove::checker;
use oarlock_prove::history::{Fault, History, Records};
use oarlock_prove::random::Rng;
use oarlock_prove::report::{self, ReportHeader};
use oarlock_prove::workload::{self, Plan, Workload};
use tokio::time::Instant;

use crate::cluster::{self, Cluster, ClusterConfig};
use crate::nemesis::{self, Kind, hung_disk};
use crate::network::Network;
use crate::{coverage, doctor, print_progress, wait_for};

/// Grants that clients must get after each round. A round without progress proves nothing.
const GRANTS_PER_ROUND: usize = 20;

/// Number of spare machines for the membership fault.
const SPARES: usize = 1;

/// The run fails if a kind of fault was injected this many times and never had an effect.
const INJECTIONS_MIN: u64 = 4;

/// From this many rounds on, a run also waits for `oarlock doctor` to calm down, which can take a
/// minute.
const LONG_RUN_ROUNDS: u32 = 20;

/// Maximum time for the clients to stop: enough for a few requests to reach their deadlines.
const TIMEOUT: Duration = Duration::from_mins(3);

#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// Rounds of faults, one after the other
    #[arg(long, default_value_t = 10)]
    rounds: u32,
    /// Which faults, whom they hit, and when
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Nodes of the cluster
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=5))]
    nodes: u8,
    /// Kinds of faults to choose from; all that are possible if none is named
    #[arg(long, value_delimiter = ',')]
    faults: Vec<Kind>,
    /// Stay on loopback: no root needed; links are cut by proxies, and clocks are not hours apart
    #[arg(long)]
    loopback: bool,
    /// Where to put report.html and history.edn
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// The node's program; else the one beside this
    #[arg(long)]
    binary: Option<PathBuf>,
}

impl RunArgs {
    /// Number of machines in the virtual network, or `None` on loopback.
    pub(crate) fn network_machines(&self) -> Option<usize> {
        (!self.loopback).then_some(usize::from(self.nodes) + SPARES)
    }

    pub(crate) fn as_arguments(&self) -> String {
        let loopback = if self.loopback { " --loopback" } else { "" };
        let faults: Vec<String> = self
            .faults
            .iter()
            .filter_map(|kind| Some(kind.to_possible_value()?.get_name().to_owned()))
            .collect();
        let faults = if faults.is_empty() {
            faults.join(",")
        } else {
            format!(" --faults {}", faults.join(","))
        };
        let Self { rounds, seed, nodes, .. } = self;
        format!("run --rounds {rounds} --seed {seed} --nodes {nodes}{faults}{loopback}")
    }

    /// Returns the kinds of faults to choose from.
    ///
    /// Without `--faults`, these are all kinds that the binary and the environment support, and the
    /// others are printed. It is an error to request an unsupported kind explicitly.
    fn kinds(&self, has_failpoints: bool) -> Result<Vec<Kind>, String> {
        let is_possible = |kind: &Kind| {
            // On loopback there is no small disk to fill, so a full disk needs a failpoint.
            let needs_failpoints =
                kind.needs_failpoints() && (*kind != Kind::DiskFull || self.loopback);
            (has_failpoints || !needs_failpoints) && (self.loopback || !kind.needs_proxy())
        };
        let all = Kind::value_variants();
        let requested = if self.faults.is_empty() { all } else { &self.faults };
        let (possible, not): (Vec<Kind>, Vec<Kind>) =
            requested.iter().copied().partition(is_possible);
        if !not.is_empty() && !self.faults.is_empty() {
            return Err(format!(
                "not possible here: {not:?} (a fault injection build and a proxy have them)"
            ));
        }
        if !not.is_empty() {
            print_progress(&format!(
                "left out here: {not:?} (a fault injection build and a proxy have them)"
            ));
        }
        Ok(possible)
    }

    pub(crate) async fn under_faults(&self) -> Result<String, String> {
        let binary = self.binary.clone().map_or_else(crate::sibling_binary, Ok)?;
        let kinds = self.kinds(cluster::injects_faults(&binary)?)?;
        let nodes = usize::from(self.nodes);
        let network = self.network_machines().map(Network::of_this_run).transpose()?;
        let mut cluster = Cluster::start(ClusterConfig {
            nodes,
            spares: if kinds.contains(&Kind::Members) { SPARES } else { 0 },
            network,
            small_disks: !self.loopback && kinds.contains(&Kind::DiskFull),
            proxies: kinds.iter().any(|kind| kind.needs_links()),
            seed: self.seed,
            settings: cluster::FAULT_SETTINGS,
            ..ClusterConfig::of(binary.clone())
        })
        .await?;
        let history = Arc::new(History::default());
        let plan = Plan::of_tests(&cluster.endpoints(), self.seed).with_redis(cluster.redis());
        let workload = Workload::start(&plan, &history);
        let mut rounds = Rounds::new(kinds, self.seed);
        // Do not return early on errors: the history of a failed run must still be checked and
        // saved.
        let worked = self.all_rounds(&mut rounds, &mut cluster, &history).await;
        let stopped = workload.stop(TIMEOUT).await;
        let mut ended = worked.and(stopped);
        if ended.is_ok() && self.rounds >= LONG_RUN_ROUNDS {
            ended = doctor::wait_for_no_alarm(&binary, &cluster.endpoints()).await;
        }
        if ended.is_ok() {
            ended = check_final_state(&mut cluster, &plan).await;
        }
        // A crash is reported first, because it is the likely cause of any other failure.
        let ended = join_failures(cluster.check_no_crash(), ended);
        let records = history.take();
        let ended = ended.and_then(|()| coverage::check(&records, self.rounds));
        let summary = format!(
            "{}, {} bytes lost, {:.1?}",
            rounds.fault_summary(),
            cluster.lost_bytes,
            rounds.started.elapsed()
        );
        self.verdict(&records, ended, &summary)
    }

    async fn all_rounds(
        &self,
        rounds: &mut Rounds,
        cluster: &mut Cluster,
        history: &History,
    ) -> Result<(), String> {
        for number in 1..=self.rounds {
            let summary = rounds.next(number, cluster, history).await?;
            print_progress(&format!("round {number} of {}: {summary}", self.rounds));
        }
        rounds.check_each_kind_triggered()
    }

    /// Checks the history, writes the report, and combines the verdict with any other failure.
    fn verdict(
        &self,
        records: &Records,
        ended: Result<(), String>,
        summary: &str,
    ) -> Result<String, String> {
        let verdict = checker::check(records);
        let problem = ended.as_ref().err().map(String::as_str);
        if let Some(dir) = &self.out {
            let commands = format!("oarlock-jepsen {}", self.as_arguments());
            let title = "oarlock under faults";
            let header = ReportHeader { title, commands: &commands, verdict: &verdict, problem };
            report::write(dir, &header, records)?;
        }
        let expiries = report::expiries(records);
        let summary = format!(
            "{} rounds, {} faults, {} operations, {} grants, {} expiries of which {} under faults, {} unknown, \
             {} reads, {summary}",
            self.rounds,
            records.faults.len(),
            records.operations.len(),
            records.grants(),
            expiries.all,
            expiries.under_faults,
            records.unknown(),
            records.reads(),
        );
        match join_failures(verdict.as_result(), ended) {
            Ok(()) => Ok(format!("no violation found: {summary}")),
            Err(why) => Err(format!("{why}\nafter {summary}")),
        }
    }
}

/// Fails if either check has failed, and keeps both messages.
fn join_failures(first: Result<(), String>, second: Result<(), String>) -> Result<(), String> {
    match (first, second) {
        (Err(why), Err(also)) => Err(format!("{why}\nand {also}")),
        (first, second) => first.and(second),
    }
}

/// Checks after the workload that the replicas converge and that every lock can be acquired.
async fn check_final_state(cluster: &mut Cluster, plan: &Plan) -> Result<(), String> {
    let names = plan.locks.names();
    cluster.check_convergence_with_holders(&names).await?;
    workload::every_lock_is_acquirable(plan).await.map_err(|stuck| stuck.to_string())?;
    cluster.check_convergence(&names).await
}

/// Chooses the faults of each round, and counts how often each kind had an effect.
struct Rounds {
    kinds: Vec<Kind>,
    rng: Rng,
    started: Instant,
    /// For each kind of fault, how often it was injected and how often it had an effect.
    counts: BTreeMap<String, (u64, u64)>,
}

impl Rounds {
    fn new(kinds: Vec<Kind>, seed: u64) -> Self {
        Self { kinds, rng: Rng::new(seed), started: Instant::now(), counts: BTreeMap::new() }
    }

    fn count(&mut self, kind: Kind, had_effect: bool) {
        let name = kind.to_possible_value().map(|value| value.get_name().to_owned());
        let (injected, triggered) = self.counts.entry(name.unwrap_or_default()).or_default();
        *injected += 1;
        *triggered += u64::from(had_effect);
    }

    fn fault_summary(&self) -> String {
        let each = self
            .counts
            .iter()
            .map(|(kind, (injected, had_effect))| format!("{kind} {had_effect} of {injected}"));
        format!("bit: {}", each.collect::<Vec<_>>().join(", "))
    }

    fn check_each_kind_triggered(&self) -> Result<(), String> {
        let idle = |(_, (injected, had_effect)): &(&String, &(u64, u64))| {
            *injected >= INJECTIONS_MIN && *had_effect == 0
        };
        match self.counts.iter().find(idle) {
            Some((kind, (injected, _))) => {
                Err(format!("{kind} was begun {injected} times and did nothing"))
            }
            None => Ok(()),
        }
    }

    /// Chooses one to three faults that can overlap for the next round.
    fn choose(&mut self) -> Vec<Kind> {
        let mut chosen: Vec<Kind> = Vec::new();
        for tries in 0..3 {
            let below = self.kinds.len() as u64;
            let kind = self.kinds[usize::try_from(self.rng.below(below)).unwrap_or(0)];
            let apart = chosen.iter().all(|other| kind.can_overlap(*other));
            let apart = apart && (chosen.is_empty() || !kind.needs_healthy_cluster());
            if apart && (tries == 0 || self.rng.below(2) == 0) {
                chosen.push(kind);
            }
        }
        chosen
    }

    /// Runs one round: injects faults, heals them, and waits until the cluster is healthy and
    /// clients make progress. Returns a summary.
    async fn next(
        &mut self,
        number: u32,
        cluster: &mut Cluster,
        history: &History,
    ) -> Result<String, String> {
        let (started, before) = (self.started.elapsed(), history.granted());
        self.pause(200, 800).await;
        let hung_disks_before = hung_disk::count_reports(cluster);
        let kinds = self.choose();
        let mut active = Vec::new();
        for &kind in &kinds {
            let started_at = self.started.elapsed();
            let fault = nemesis::inject(kind, cluster, &mut self.rng).await;
            active
                .push((fault.map_err(|why| format!("{kind:?} cannot begin: {why}"))?, started_at));
            self.pause(300, 2_500).await;
        }
        let whats: Vec<String> = active.iter().map(|(fault, _)| fault.what.clone()).collect();
        let summary = whats.join(" + ");
        let in_round = |why: String| format!("round {number} ({summary}): {why}");
        active.sort_by_key(|(fault, _)| fault.heal_order());
        let alone = active.len() == 1;
        for (mut fault, started_at) in active {
            let had_effect = nemesis::heal(&mut fault, cluster, alone).await.map_err(in_round)?;
            self.count(fault.kind(), had_effect);
            if had_effect {
                let ended_at = self.started.elapsed();
                history.fault(Fault { what: fault.what, started_at, ended_at });
            } else {
                print_progress(&format!("{}: nothing was there for it, not counted", fault.what));
            }
        }
        cluster.wait_ready().await.map_err(in_round)?;
        let healed = history.granted();
        let more = || history.granted() >= healed + GRANTS_PER_ROUND;
        wait_for(&format!("progress after round {number} ({summary})"), more).await?;
        let has_new_report = hung_disk::count_reports(cluster) > hung_disks_before;
        if has_new_report && !kinds.iter().any(|kind| kind.can_stall_syncs()) {
            return Err(in_round("a node has taken its working disk for hung".to_owned()));
        }
        let took = self.started.elapsed().saturating_sub(started);
        Ok(format!("{summary}; {} grants in {took:.1?}", history.granted() - before))
    }

    async fn pause(&mut self, least_ms: u64, more_ms: u64) {
        let ms = least_ms + self.rng.below(more_ms);
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }
}
