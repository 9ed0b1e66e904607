//! `oarlock bench`: the flags of the load generator and the text form of its report.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use clap::Args;
use oarlock_client::wire::Cluster;

use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::flags::duration;
use crate::cli::{CliError, note, stop_signal};
use oarlock_bench::plan::{
    BenchPlan, CLIENTS_MAX, OPERATIONS_MAX, RATE_MAX, SESSIONS_MAX, Workload,
};
use oarlock_bench::{BenchReport, Latency, RunControl, draw, of_nodes, run as measure, short};

const EXAMPLES: &str = "\
Without --rate, each client sends its next request when the previous one completes (closed
loop). This finds the maximum throughput, but a slow response delays the next request. With
--rate, operations start on a fixed schedule and latency is measured from the scheduled time
(open loop), so a stall shows in every request that it delays. Choose a rate below the
closed-loop throughput.

If the nodes run on this host, the report includes their CPU and memory usage, and separately
the CPU usage of the load generator. Compare only results from the same host.

The benchmark uses locks under bench/ and a random number, and releases them at the end, also
after Ctrl-C. If the process is killed, live locks expire within two hours and the others
within ten minutes. Its grants fill the cluster's history, which retains the latest 65,536
grants of all locks.

Examples:
  oarlock bench -c 64 --leader-only              acquire and release, with 64 clients
  oarlock bench -c 64 --rate 2000 --svg p.svg    2,000 pairs per second, with a chart
  oarlock bench --workload contended -c 8        contention on one lock, and its fairness
  oarlock bench --live 1000000                   pairs while a million other locks are held
  oarlock bench --workload renew-sessions --sessions 10000 --session-leases 1 --rate 1000
                                                 10,000 sessions, each renewed every 10 s
  oarlock bench --workload failover              kill the leader to measure the outage

Exit codes:
  0  the run completed; the report counts failed requests
  2  usage error, or the chart cannot be written
  3  no node or leader was reachable, or no operation succeeded";

/// Measure the throughput, latency and resource usage of a cluster
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct BenchArgs {
    /// Workload to run
    #[arg(long, value_enum, default_value = "pairs")]
    workload: Workload,
    /// Number of clients, each with one connection and one request in flight
    #[arg(long, short = 'c', default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=i64::from(CLIENTS_MAX)))]
    clients: u16,
    /// Duration of the measurement, at most 10m
    #[arg(long, default_value = "10s", value_parser = duration::parse)]
    duration: Duration,
    /// Run and measure N operations, instead of running for a duration
    #[arg(long, value_name = "N", conflicts_with = "duration", value_parser = clap::value_parser!(u64).range(1..=OPERATIONS_MAX))]
    operations: Option<u64>,
    /// Duration of the warm-up before the measurement
    #[arg(long, default_value = "2s", value_parser = duration::parse)]
    warmup: Duration,
    /// Target rate of all clients together, in operations per second (open loop)
    #[arg(long, value_name = "PER_S", value_parser = clap::value_parser!(u32).range(1..=i64::from(RATE_MAX)))]
    rate: Option<u32>,
    /// Hold N other locks during the run, at most 5,000,000
    #[arg(long, value_name = "N", default_value_t = 0)]
    live: u64,
    /// Hold the locks of --live in sessions of 1,000 leases, instead of with a TTL each
    #[arg(long, requires = "live")]
    live_in_sessions: bool,
    /// Total number of sessions, for renew-sessions [default: one per client]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(SESSIONS_MAX)))]
    sessions: Option<u32>,
    /// Number of leases in each session, for renew-sessions
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(0..=1000))]
    session_leases: u16,
    /// Send all requests to the leader, instead of to all endpoints
    #[arg(long)]
    leader_only: bool,
    /// Process IDs of the nodes, for reporting their CPU and memory usage [default: detected if
    /// they run on this host]
    #[arg(long, value_delimiter = ',')]
    pids: Vec<u32>,
    /// Write a chart of the latency distribution to this file
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
}

pub(crate) async fn run(globals: &GlobalArgs, args: BenchArgs) -> Result<(), CliError> {
    // Validate the plan and the chart path now, instead of failing after a long run.
    args.plan(globals).check().map_err(CliError::usage)?;
    if let Some(path) = &args.svg {
        write_chart(path, "")?;
    }

    let cluster = globals.client().cluster().await?;
    let plan = args.plan_for_cluster(globals, &cluster).await?;

    // The first signal ends the run early, but still lets it release its locks and report.
    let control = RunControl { stop: stopped_by_signal(), on_progress: &note };
    let report = tokio::select! {
        report = measure(&plan, &control) => report.map_err(CliError::unreachable)?,
        () = second_signal() => {
            return Err(CliError::usage("interrupted twice; the benchmark's locks remain until they expire"));
        }
    };

    if let Some(path) = &args.svg {
        write_chart(path, &draw(&report))?;
    }
    globals.show(&report, format_report);

    // A run without any success has measured nothing, unless its workload sends no operations.
    if report.operations == 0 && plan.workload != Workload::Idle {
        let reason = report.first_error.as_deref().unwrap_or("the run was too short");
        let error = CliError::unreachable(format!("no operation succeeded: {reason}"));
        return Err(error.with_result());
    }
    Ok(())
}

impl BenchArgs {
    /// Returns the part of the plan that follows from the flags alone.
    fn plan(&self, globals: &GlobalArgs) -> BenchPlan {
        BenchPlan {
            options: globals.client_options(),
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

    /// Returns the complete plan, with the addresses and process ids of the cluster's nodes.
    async fn plan_for_cluster(
        &self,
        globals: &GlobalArgs,
        cluster: &Cluster,
    ) -> Result<BenchPlan, CliError> {
        let mut plan = self.plan(globals);
        plan.members = cluster.members.iter().map(|member| member.api_address.clone()).collect();

        if self.leader_only {
            let leader = cluster.members.iter().find(|member| Some(member.id) == cluster.leader_id);
            let Some(leader) = leader else {
                return Err(CliError::unreachable("the cluster has no leader"));
            };
            // The other endpoints remain as a fallback in case the leader fails.
            plan.options.endpoints.retain(|endpoint| *endpoint != leader.api_address);
            plan.options.endpoints.insert(0, leader.api_address.clone());
        }

        // Nodes on other hosts are not detected, and the report then omits their CPU and memory.
        if plan.pids.is_empty() {
            plan.pids = of_nodes(&plan.members).await.unwrap_or_default();
        }
        Ok(plan)
    }
}

/// Returns a flag that is set on the first SIGINT or SIGTERM.
fn stopped_by_signal() -> Arc<AtomicBool> {
    let stop_flag: Arc<AtomicBool> = Arc::default();
    let task_flag = Arc::clone(&stop_flag);
    tokio::spawn(async move {
        stop_signal().await;
        note("stopping early; a second interrupt exits immediately, without releasing the locks");
        task_flag.store(true, Relaxed);
    });
    stop_flag
}

async fn second_signal() {
    stop_signal().await;
    stop_signal().await;
}

fn write_chart(path: &Path, svg: &str) -> Result<(), CliError> {
    std::fs::write(path, svg)
        .map_err(|error| CliError::usage(format!("--svg {}: {error}", path.display())))
}

fn format_report(report: &BenchReport) -> String {
    let mut text = format_headline(report);
    for (operation, latency) in &report.latency {
        text.push_str(&format_latency(operation, latency));
    }
    if let Some(leases_per_s) = report.leases_renewed_per_s {
        let _ = writeln!(text, "leases renewed by their sessions: {leases_per_s:.0} per second");
    }

    // Gaps and fairness have no meaning if no operation was measured.
    if !report.latency.is_empty() {
        let _ = writeln!(
            text,
            "longest gap without a success: {:.0} ms, {:.1} s after the start; fairness {:.2}",
            report.longest_gap_ms, report.longest_gap_began_s, report.fairness
        );
    }

    // A few operations are always pending when a run ends, so only more than 1 % is reported.
    if let Some(missed) = report.missed
        && missed * 100 > report.operations
    {
        let _ = writeln!(
            text,
            "the target rate was not reached: {missed} operations had not started by the end"
        );
    }

    text.push_str(&format_resource_usage(report));
    if let Some(error) = &report.first_error {
        let _ = writeln!(text, "first error: {error}");
    }
    if let Some(leftovers) = &report.left_behind {
        let _ = writeln!(text, "not cleaned up: {leftovers}");
    }
    text
}

/// Formats the first line of the report: the parameters of the run, and its throughput.
fn format_headline(report: &BenchReport) -> String {
    let target = if report.clients_at == "leader" { "the leader" } else { "all nodes" };
    let mut text = format!("{}, {} clients at {target}", report.workload, report.clients);
    if let Some(rate) = report.rate_per_s {
        let _ = write!(text, ", target rate {rate}/s");
    }
    if report.live_locks > 0 {
        let _ = write!(text, ", with {} live locks", report.live_locks);
    }

    let BenchReport { operations_per_s, operations, seconds, errors, .. } = report;
    let _ = writeln!(
        text,
        ": {operations_per_s:.0} operations/s ({operations} in {seconds:.1} s, {errors} errors)"
    );
    text
}

fn format_latency(operation: &str, latency: &Latency) -> String {
    let Latency { p50_us, p90_us, p99_us, p999_us, max_us, .. } = latency;
    let [p50, p90, p99, p999, max] = [p50_us, p90_us, p99_us, p999_us, max_us].map(|us| short(*us));
    let label = operation.replace('_', " ");
    format!("  {label:<14} p50 {p50:<9} p90 {p90:<9} p99 {p99:<9} p99.9 {p999:<9} max {max}\n")
}

/// Formats the CPU, memory and disk usage, as far as it could be measured.
fn format_resource_usage(report: &BenchReport) -> String {
    let mut text = String::new();
    if let Some(nodes) = &report.nodes {
        let _ = write!(text, "{} nodes: ", nodes.processes);
        if let Some(cpu_s) = nodes.cpu_s_per_10000 {
            let _ = write!(text, "{cpu_s:.2} CPU s per 10,000 operations, ");
        }
        let _ = writeln!(
            text,
            "{:.2} cores busy, {:.0} MiB in total",
            nodes.cpu_cores, nodes.memory_mib
        );
        if let Some(bytes) = nodes.bytes_per_live_lock {
            let _ = writeln!(text, "each node grew by {bytes:.0} bytes per live lock");
        }
    }

    if let Some(syncs) = report.syncs_per_s {
        let _ = writeln!(text, "log fsyncs: {syncs:.0} per second on all nodes together");
    }
    if let Some(cpu_s) = report.generator_cpu_s_per_10000 {
        let _ = writeln!(text, "load generator: {cpu_s:.2} CPU s per 10,000 operations");
    }
    text
}
