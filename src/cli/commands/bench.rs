//! `oarlock bench`: the flags of the load generator and the text form of its report.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use clap::Args;
use oarlock_client::wire::Cluster;

use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::flags::time;
use crate::cli::{CliError, note, stop_signal};
use oarlock_bench::plan::{
    BenchPlan, CLIENTS_MAX, OPERATIONS_MAX, RATE_MAX, SESSIONS_MAX, Workload,
};
use oarlock_bench::{BenchReport, Latency, RunControl, draw, of_nodes, run as measure, short};

const EXAMPLES: &str = "\
Without --rate each client sends its next request once the last one is answered (closed loop). That finds
the highest throughput, but a slow answer delays the next request. With --rate operations start at fixed times,
and latency counts from those (open loop), so that a pause shows in every request that it delayed, as users
feel it. Choose a rate below the throughput of the closed loop.

If the nodes run on this machine, the report shows their CPU and memory, and the CPU of the load generator
separately. Compare runs on one machine, not numbers of two machines.

All locks have names below bench/ and a random number. They are released at the end, also after Ctrl-C. If the
process is killed, they expire: live locks within two hours, others within ten minutes. Its grants fill the
history of the cluster, which keeps the newest 65,536 of all locks.

Examples:
  oarlock bench -c 64 --leader-only              pairs of acquire and release, 64 clients
  oarlock bench -c 64 --rate 2000 --svg p.svg    2,000 pairs a second, with a picture
  oarlock bench --workload contended -c 8        hand-overs of one lock, and how fair they are
  oarlock bench --live 1000000                   pairs beside a million locks that are held
  oarlock bench --workload renew-sessions --sessions 10000 --session-leases 1 --rate 1000
                                                 10,000 sessions, each renewed every 10 s
  oarlock bench --workload failover              then kill the leader, and see the longest gap

Exit codes:
  0  measured; errors of single requests are in the report
  2  wrong usage, or the chart cannot be written
  3  no node or no leader could be reached, or nothing at all succeeded";

/// Measure throughput, latency and cost of a cluster
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct BenchArgs {
    /// What the clients do
    #[arg(long, value_enum, default_value = "pairs")]
    workload: Workload,
    /// Number of clients, each with one connection and one request in flight
    #[arg(long, short = 'c', default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=i64::from(CLIENTS_MAX)))]
    clients: u16,
    /// Measure for this long, at most 10m
    #[arg(long, default_value = "10s", value_parser = time::parse)]
    duration: Duration,
    /// Stop after N operations instead, and measure all of them
    #[arg(long, value_name = "N", conflicts_with = "duration", value_parser = clap::value_parser!(u64).range(1..=OPERATIONS_MAX))]
    operations: Option<u64>,
    /// Warm up for this long before the measurement
    #[arg(long, default_value = "2s", value_parser = time::parse)]
    warmup: Duration,
    /// Start this many operations per second, all clients together (open loop)
    #[arg(long, value_name = "PER_S", value_parser = clap::value_parser!(u32).range(1..=i64::from(RATE_MAX)))]
    rate: Option<u32>,
    /// Hold N other locks meanwhile, at most 5,000,000
    #[arg(long, value_name = "N", default_value_t = 0)]
    live: u64,
    /// Hold the locks of --live by sessions with 1,000 leases each, instead of leases with a TTL
    #[arg(long, requires = "live")]
    live_in_sessions: bool,
    /// Number of sessions, all clients together, for renew-sessions [default: one per client]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(SESSIONS_MAX)))]
    sessions: Option<u32>,
    /// Number of leases in each session, for renew-sessions
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(0..=1000))]
    session_leases: u16,
    /// Send all requests to the leader, instead of to all endpoints
    #[arg(long)]
    leader_only: bool,
    /// Process ids of the nodes, to report their CPU and memory [default: found if they run here]
    #[arg(long, value_delimiter = ',')]
    pids: Vec<u32>,
    /// Write a chart of the latency distribution to this file
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
}

pub(crate) async fn run(globals: &GlobalArgs, bench: BenchArgs) -> Result<(), CliError> {
    let svg = bench.svg.clone();
    // Validate the plan and the chart path now, instead of failing after a long run.
    bench.plan(globals).check().map_err(CliError::usage)?;
    if let Some(path) = &svg {
        write(path, "")?;
    }
    let cluster = globals.client().cluster().await?;
    let plan = bench.in_cluster(globals, &cluster).await?;
    let outside = RunControl { stop: stopped_by_signal(), on_progress: &note };
    let report = tokio::select! {
        report = measure(&plan, &outside) => report.map_err(CliError::unreachable)?,
        () = second_signal() => {
            return Err(CliError::usage("interrupted twice: its locks are left to end by themselves"));
        }
    };
    if let Some(path) = &svg {
        write(path, &draw(&report))?;
    }
    globals.show(&report, text);
    if report.operations == 0 && plan.workload != Workload::Idle {
        let why = report.first_error.as_deref().unwrap_or("it was too short");
        return Err(CliError::unreachable(format!("nothing succeeded: {why}")).with_result());
    }
    Ok(())
}

impl BenchArgs {
    fn plan(&self, globals: &GlobalArgs) -> BenchPlan {
        BenchPlan {
            options: globals.options(),
            leader_only: self.leader_only,
            workload: self.workload,
            clients: self.clients,
            rate_per_s: self.rate,
            warmup: if self.operations.is_some() { Duration::ZERO } else { self.warmup },
            duration: self.duration,
            operations: self.operations,
            live_locks: self.live,
            live_in_sessions: self.live_in_sessions,
            sessions: self.sessions.unwrap_or(0).max(self.clients.into()),
            leases_per_session: self.session_leases,
            members: Vec::new(),
            pids: self.pids.clone(),
        }
    }

    async fn in_cluster(
        &self,
        globals: &GlobalArgs,
        cluster: &Cluster,
    ) -> Result<BenchPlan, CliError> {
        let mut plan = self.plan(globals);
        plan.members = cluster.members.iter().map(|member| member.api_address.clone()).collect();
        if self.leader_only {
            let leader = cluster
                .members
                .iter()
                .find(|it| Some(it.id) == cluster.leader_id)
                .ok_or_else(|| CliError::unreachable("no node leads"))?;
            // The other endpoints remain as a fallback in case the leader fails.
            plan.options.endpoints.retain(|endpoint| *endpoint != leader.api_address);
            plan.options.endpoints.insert(0, leader.api_address.clone());
        }
        if plan.pids.is_empty() {
            plan.pids = of_nodes(&plan.members).await.unwrap_or_default();
        }
        Ok(plan)
    }
}

/// Returns a flag that is set on the first SIGINT or SIGTERM.
fn stopped_by_signal() -> Arc<AtomicBool> {
    let stop: Arc<AtomicBool> = Arc::default();
    let flag = Arc::clone(&stop);
    tokio::spawn(async move {
        stop_signal().await;
        note("ending early; once more ends at once and leaves locks behind");
        flag.store(true, Relaxed);
    });
    stop
}

async fn second_signal() {
    stop_signal().await;
    stop_signal().await;
}

fn write(path: &Path, text: &str) -> Result<(), CliError> {
    let failed = |error| CliError::usage(format!("--svg {}: {error}", path.display()));
    std::fs::write(path, text).map_err(failed)
}

fn text(report: &BenchReport) -> String {
    let BenchReport { operations, seconds, errors, .. } = report;
    let rate = report.rate_per_s.map_or_else(String::new, |rate| format!(" at {rate}/s meant"));
    let live = if report.live_locks == 0 {
        String::new()
    } else {
        format!(" beside {} live locks", report.live_locks)
    };
    let mut text = format!(
        "{}, {} clients at {}{rate}{live}: {:.0} operations/s ({operations} in {seconds:.1} s, {errors} errors)\n",
        report.workload,
        report.clients,
        if report.clients_at == "leader" { "the leader" } else { "all nodes" },
        report.operations_per_s,
    );
    for (kind, latency) in &report.latency {
        text.push_str(&line(kind, latency));
    }
    if let Some(leases) = report.leases_renewed_per_s {
        let _ = writeln!(text, "leases renewed by their sessions: {leases:.0} a second");
    }
    if !report.latency.is_empty() {
        let _ = writeln!(
            text,
            "longest gap without a success: {:.0} ms, {:.1} s after the start; fairness {:.2}",
            report.longest_gap_ms, report.longest_gap_began_s, report.fairness
        );
    }
    // A few operations are always pending when a run ends, so only more than 1 % is reported.
    if let Some(missed) = report.missed.filter(|missed| missed * 100 > *operations) {
        let _ = writeln!(
            text,
            "the rate was not reached: {missed} operations had not begun by the end"
        );
    }
    text.push_str(&costs(report));
    if let Some(why) = &report.first_error {
        let _ = writeln!(text, "first error: {why}");
    }
    if let Some(what) = &report.left_behind {
        let _ = writeln!(text, "left behind: {what}");
    }
    text
}

fn line(kind: &str, latency: &Latency) -> String {
    let Latency { p50_us, p90_us, p99_us, p999_us, max_us, .. } = latency;
    let [p50, p90, p99, p999, max] = [p50_us, p90_us, p99_us, p999_us, max_us].map(|us| short(*us));
    let kind = kind.replace('_', " ");
    format!("  {kind:<14} p50 {p50:<9} p90 {p90:<9} p99 {p99:<9} p99.9 {p999:<9} max {max}\n")
}

fn costs(report: &BenchReport) -> String {
    let mut text = String::new();
    if let Some(nodes) = &report.nodes {
        let each = nodes
            .cpu_s_per_10000
            .map_or_else(String::new, |s| format!("{s:.2} CPU s for 10,000 operations, "));
        let _ = writeln!(
            text,
            "{} nodes: {each}{:.2} cores busy, {:.0} MiB in all",
            nodes.processes, nodes.cpu_cores, nodes.memory_mib
        );
        if let Some(bytes) = nodes.bytes_per_live_lock {
            let _ = writeln!(text, "each node grew by {bytes:.0} bytes per live lock");
        }
    }
    if let Some(syncs) = report.syncs_per_s {
        let _ = writeln!(text, "logs synced to disk {syncs:.0} times a second in all");
    }
    if let Some(cpu_s) = report.generator_cpu_s_per_10000 {
        let _ = writeln!(text, "this generator: {cpu_s:.2} CPU s for 10,000 operations");
    }
    text
}
