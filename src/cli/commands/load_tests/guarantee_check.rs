//! `oarlock prove`: runs the workload and the checker of the Jepsen tests against the user's own
//! cluster. It injects no faults itself.
//!
//! The clients use locks under an unused prefix while the operator injects faults, and the recorded
//! history is then checked. Load and duration are bounded, and the locks are removed at the end.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use oarlock_client::{Client, ClientError, ListOptions};
use oarlock_prove::checker::{self, Verdict};
use oarlock_prove::history::{History, Records};
use oarlock_prove::report::{self, ReportHeader};
use oarlock_prove::workload::{self, CleanupError, Locks, Plan, Workload};
use serde::Serialize;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use crate::cli::cluster::LINEARIZABLE;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::flags::duration::{self, ms};
use crate::cli::output::time_format::{span, span_ms};
use crate::cli::{CliError, note, stop_signal};

/// Maximum duration of a run, so that its history fits in memory.
const DURATION_MAX: Duration = Duration::from_hours(1);
/// Maximum number of requests in a run (duration times rate). Each takes about 300 bytes.
const REQUESTS_MAX: u64 = 2_000_000;
/// Deadline of each request, excluding its wait. It is shorter than the usual default, because a
/// late response proves less and a broken connection should be visible.
const REQUEST_DEADLINE: Duration = Duration::from_secs(5);
/// Time for the clients to finish, even if all their requests time out.
const STOP_TIMEOUT: Duration = Duration::from_mins(2);
/// Time after that within which every lock must become available.
const AVAILABLE_TIMEOUT: Duration = Duration::from_mins(2);
/// Timeout of the probes that check which nodes respond.
const PROBE_TIMEOUT: Duration = Duration::from_millis(800);

const EXAMPLES: &str = "\
While this command runs, inject the faults that your cluster should survive: cut the network,
kill or suspend nodes, or fill their disks. The clients acquire, share, renew, queue for and
abandon locks under an unused prefix, and record every request and response.

The checker of oarlock's own fault tests then verifies that history: holders never overlap,
fencing tokens only increase, no lease expires early, queues are first come first served, reads
are current, and no acknowledged change is lost. The test locks are removed at the end. No admin
permission is needed.

Examples:
  oarlock prove                                  one minute against the nodes on this host
  oarlock prove --endpoint a:7400,b:7400,c:7400 --for 10m --rate 100 --out report

Exit codes:
  0    no violation was found
  1    a violation was found; see the report
  2    inconclusive: a usage error, the prefix is in use, nothing was granted, or the cluster
       had not recovered by the end
  3    no node or leader was reachable at the start; nothing was done
  130  interrupted a second time; the history was not checked";

/// Check a cluster's guarantees with test clients while you inject faults
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ProveArgs {
    /// Name prefix of the test locks, which must be unused [default: prove-RANDOM/]
    #[arg(long)]
    prefix: Option<String>,
    /// Duration of the workload, at most 1h. Ctrl-C stops it early and checks the history so far
    #[arg(long = "for", default_value = "60s", value_parser = duration::parse, value_name = "TIME")]
    duration: Duration,
    /// Number of clients
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(2..=256))]
    clients: u16,
    /// Maximum requests per second of all clients together
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..=5000))]
    rate: u32,
    /// Directory for report.html and history.edn [default: oarlock-prove-RANDOM]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

/// The result of a run, as printed by `--output json`.
#[derive(Debug, Serialize)]
struct Summary {
    /// `ok`, `violation` or `unknown`.
    verdict: &'static str,
    why: Option<String>,
    seconds: f64,
    calls: usize,
    unknown: usize,
    grants: usize,
    expiries: usize,
    longest_outage_ms: u64,
    report: String,
    history: String,
}

pub(crate) async fn run(globals: &GlobalArgs, args: ProveArgs) -> Result<(), CliError> {
    let run_id = getrandom::u32().map_err(|error| {
        CliError::usage(format!("the system's random number generator failed: {error}"))
    })?;
    let plan = args.plan(globals, run_id)?;
    check_prefix_unused(globals, &plan).await?;
    let report_dir = match &args.out {
        Some(path) => path.clone(),
        None => PathBuf::from(format!("oarlock-prove-{run_id:08x}")),
    };
    check_report_directory(&report_dir)?;

    // Run the workload. The first signal only shortens it, and the history is still checked.
    let history = Arc::new(History::default());
    let workload = Workload::start(&plan, &history);
    let prefix = plan.locks.prefix();
    note(&format!("started {} clients on locks under {prefix}", plan.clients));
    let mut first_signal = Box::pin(stop_signal());
    tokio::select! {
        () = sleep(args.duration) => {}
        () = &mut first_signal => note("stopping early"),
        () = report_progress(&workload, &history, globals) => {}
    }

    // A failed cleanup is part of the verdict, so only another signal ends the command here.
    let client = globals.client();
    let Some(cleanup) = unless_stopped(stop_signal(), finish(workload, &plan, &client)).await
    else {
        return Err(CliError::interrupted(format!(
            "interrupted: the history was not checked, and cleanup is incomplete. Leases under \
             {prefix} will expire, but values remain; see `oarlock list {prefix}`"
        )));
    };
    let cleanup_error = cleanup.err();
    let cleanup_state = describe_cleanup(cleanup_error.as_ref(), prefix);

    // The check cannot be cancelled, so it runs on a separate thread that is abandoned on exit.
    note("checking the history; Ctrl-C exits without a verdict");
    let commands = args.report_commands(&plan);
    let records = history.take();
    let check_task = tokio::task::spawn_blocking(move || {
        check_history(&records, cleanup_error, &report_dir, &commands)
    });
    let summary = match unless_stopped(stop_signal(), check_task).await {
        Some(Ok(result)) => result?,
        Some(Err(error)) => return Err(CliError::usage(format!("the checker failed: {error}"))),
        None => {
            return Err(CliError::interrupted(format!(
                "interrupted while checking the history: there is no verdict, {cleanup_state}"
            )));
        }
    };

    // A violation exits with 1, and an inconclusive run with 2.
    globals.show(&summary, format_summary);
    let reason = summary.why.unwrap_or_default();
    match summary.verdict {
        "ok" => Ok(()),
        "violation" => Err(CliError::rejected(reason).with_result()),
        _ => Err(CliError::usage(reason).with_result()),
    }
}

/// Tests the directory before the workload starts, so that a long run is not lost at its end. A new
/// directory is removed again, because an interrupted run has no report.
fn check_report_directory(path: &Path) -> Result<(), CliError> {
    let result = if path.is_dir() {
        rustix::fs::access(path, rustix::fs::Access::WRITE_OK).map_err(std::io::Error::from)
    } else {
        std::fs::create_dir_all(path).and_then(|()| std::fs::remove_dir(path))
    };
    result.map_err(|error| {
        CliError::usage(format!(
            "cannot write the report to {}: {error}; choose another directory with --out",
            path.display()
        ))
    })
}

impl ProveArgs {
    /// Validates the flags, and returns the plan of the workload. `run_id` is also its seed.
    fn plan(&self, globals: &GlobalArgs, run_id: u32) -> Result<Plan, CliError> {
        // The whole history stays in memory until it is checked.
        if self.duration > DURATION_MAX || self.duration < Duration::from_secs(1) {
            return Err(CliError::usage("--for must be between 1 second and 1 hour"));
        }
        if self.duration.as_secs() * u64::from(self.rate) > REQUESTS_MAX {
            return Err(CliError::usage(format!(
                "more than {REQUESTS_MAX} requests would not fit in memory; lower --rate or --for"
            )));
        }

        // An empty prefix would mix the test locks with those of other clients.
        let prefix = self.prefix.clone().unwrap_or_else(|| format!("prove-{run_id:08x}/"));
        if prefix.trim_matches('/').is_empty() {
            return Err(CliError::usage(
                "--prefix must be a dedicated prefix, such as scratch/prove/",
            ));
        }

        Ok(Plan {
            redis: Vec::new(),
            endpoints: globals.addresses(),
            identity: globals.client_options().identity,
            locks: Locks::new(&prefix, self.clients),
            clients: self.clients,
            rate: Some(self.rate),
            seed: run_id.into(),
            deadline: REQUEST_DEADLINE,
        })
    }

    /// Returns the commands that the report suggests for repeating and investigating the run.
    fn report_commands(&self, plan: &Plan) -> String {
        let endpoints = plan.endpoints.join(",");
        format!(
            "oarlock prove --endpoint {endpoints} --for {} --clients {} --rate {}\n\
             oarlock status --endpoint {endpoints}\n\
             oarlock history LOCK    (the holders of a lock in the chart, and how each grant ended)",
            span(self.duration),
            self.clients,
            self.rate,
        )
    }
}

/// Rejects a prefix that is in use. The run must not touch other clients' locks, and the checker's
/// rules would not apply to them.
async fn check_prefix_unused(globals: &GlobalArgs, plan: &Plan) -> Result<(), CliError> {
    // Inspecting one test lock shows whether the cluster accepts names with this prefix.
    let client = globals.client();
    if let Some(name) = plan.locks.names().first()
        && let Err(ClientError::Refused(problem)) = client.inspect(name, LINEARIZABLE).await
    {
        return Err(CliError::usage(format!("--prefix: {}", problem.detail)));
    }

    let prefix = plan.locks.prefix();
    let page =
        client.list(prefix, ListOptions { limit: Some(1), ..ListOptions::default() }).await?;
    if let Some(lock) = page.locks.first() {
        return Err(CliError::usage(format!(
            "the prefix {prefix} is in use ({} exists); choose another --prefix, or omit it",
            lock.lock
        )));
    }
    Ok(())
}

/// Returns the result of `work`, or `None` if `stop` completes first.
async fn unless_stopped<T>(
    stop: impl Future<Output = ()>,
    work: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        result = work => Some(result),
        () = stop => None,
    }
}

/// Describes whether locks remain under the prefix after the clients have stopped.
fn describe_cleanup(cleanup_error: Option<&CleanupError>, prefix: &str) -> String {
    match cleanup_error {
        None => format!("and nothing remains under {prefix}"),
        Some(error) => format!("and cleanup under {prefix} is incomplete: {error}"),
    }
}

/// Stops the clients and verifies that no lock remains.
async fn finish(workload: Workload, plan: &Plan, client: &Client) -> Result<(), CleanupError> {
    workload.stop(STOP_TIMEOUT).await.map_err(CleanupError::Unreachable)?;

    // A timeout is no violation, because the cluster may not have recovered from the faults.
    note("checking that every lock can still be acquired and released");
    let Ok(result) = timeout(AVAILABLE_TIMEOUT, workload::every_lock_is_acquirable(plan)).await
    else {
        return Err(CleanupError::Unreachable(format!(
            "some locks could not be acquired within {} s",
            AVAILABLE_TIMEOUT.as_secs()
        )));
    };
    result?;

    // The prefix was unused at the start, so any lock under it is left over from this run.
    let response = client
        .list(plan.locks.prefix(), ListOptions { limit: Some(1), ..ListOptions::default() })
        .await;
    let page = response.map_err(|error| CleanupError::Unreachable(error.to_string()))?;
    if let Some(lock) = page.locks.first() {
        let reason = format!("{} still exists, although all its leases were released", lock.lock);
        return Err(CleanupError::Held(reason));
    }
    Ok(())
}

/// Runs the checker, and writes the report and the history into `report_dir`.
fn check_history(
    records: &Records,
    cleanup_error: Option<CleanupError>,
    report_dir: &Path,
    commands: &str,
) -> Result<Summary, CliError> {
    let verdict = checker::check(records);

    let cleanup_message = cleanup_error.as_ref().map(ToString::to_string);
    let header = ReportHeader {
        title: "oarlock prove",
        commands,
        verdict: &verdict,
        problem: cleanup_message.as_deref(),
    };
    report::write(report_dir, &header, records).map_err(CliError::usage)?;

    let (label, reason) = outcome(&verdict, cleanup_error);
    Ok(Summary {
        verdict: label,
        why: reason,
        seconds: records.duration().as_secs_f64(),
        calls: records.operations.len(),
        unknown: records.unknown(),
        grants: records.grants(),
        expiries: report::expiries(records).all,
        longest_outage_ms: ms(records.longest_gap()),
        report: report_dir.join("report.html").display().to_string(),
        history: report_dir.join("history.edn").display().to_string(),
    })
}

/// Combines the checker's verdict and the cleanup result into a [`Summary::verdict`] and its
/// reason. A violation takes precedence over an inconclusive result.
fn outcome(
    verdict: &Verdict,
    cleanup_error: Option<CleanupError>,
) -> (&'static str, Option<String>) {
    if let Some(reason) = verdict.violation() {
        return ("violation", Some(reason.to_owned()));
    }
    match cleanup_error {
        Some(CleanupError::Held(reason)) => ("violation", Some(reason)),
        Some(CleanupError::Unreachable(reason)) => ("unknown", Some(reason)),
        None => match verdict.unknown() {
            Some(reason) => ("unknown", Some(reason.to_owned())),
            None => ("ok", None),
        },
    }
}

fn format_summary(summary: &Summary) -> String {
    let verdict = match summary.verdict {
        "ok" => "no violation found",
        "violation" => "VIOLATION",
        _ => "inconclusive",
    };
    format!(
        "{verdict}: {:.0} s, {} requests, {} with unknown outcome, {} grants, {} expiries, at most \
         {} without a grant\n\
         report  {}\n\
         history {}\n",
        summary.seconds,
        summary.calls,
        summary.unknown,
        summary.grants,
        summary.expiries,
        span_ms(summary.longest_outage_ms),
        summary.report,
        summary.history
    )
}

/// Prints a progress line every second. Never returns.
async fn report_progress(workload: &Workload, history: &History, globals: &GlobalArgs) {
    // Each probe knows only one endpoint, so that it cannot fail over to a healthy node.
    let mut probes = BTreeMap::new();
    for endpoint in globals.addresses() {
        let client = globals.client_at(&endpoint, PROBE_TIMEOUT);
        probes.insert(endpoint, client);
    }

    let started_at = Instant::now();
    let mut longest_gap = Duration::ZERO;
    let mut every_second = interval(Duration::from_secs(1));
    every_second.set_missed_tick_behavior(MissedTickBehavior::Skip);
    // The first tick completes immediately, when there is nothing to report yet.
    every_second.tick().await;

    loop {
        every_second.tick().await;
        let nodes = describe_nodes(&probes).await;
        let counts = history.counts();
        let gap = workload.now().saturating_sub(history.last_grant_at().unwrap_or_default());
        longest_gap = longest_gap.max(gap);
        note(&format!(
            "{:>4} s  {} requests  {} grants  {} left to expire  {} unknown  longest without a \
             grant {:.1} s  {nodes}",
            started_at.elapsed().as_secs(),
            counts.operations,
            counts.grants,
            counts.left,
            counts.unknown,
            longest_gap.as_secs_f64()
        ));
    }
}

/// Describes which endpoints are ready and which node is the leader.
async fn describe_nodes(probes: &BTreeMap<String, Client>) -> String {
    let requests = probes.iter().map(async |(endpoint, client)| (endpoint, client.cluster().await));
    let mut unready_endpoints = Vec::new();
    let mut leader_id = None;
    for (endpoint, response) in join_all(requests).await {
        match response {
            // `max` prefers a known leader to none.
            Ok(cluster) if cluster.ready => leader_id = leader_id.max(cluster.leader_id),
            // A node that denies the request is running, and may well be ready.
            Err(ClientError::Refused(problem)) if problem.status == 403 => {
                return "the state of the nodes is unknown without the `inspect` permission"
                    .to_owned();
            }
            Ok(_) | Err(_) => unready_endpoints.push(endpoint.as_str()),
        }
    }

    let leader = match leader_id {
        Some(id) => format!("leader node {id}"),
        None => "no leader".to_owned(),
    };
    if unready_endpoints.is_empty() {
        return format!("all nodes ready, {leader}");
    }
    format!("not ready: {}; {leader}", unready_endpoints.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn history_check_is_abandoned_on_interrupt() {
        let (goes_on, waits) = std::sync::mpsc::sync_channel::<()>(1);
        let checking = tokio::task::spawn_blocking(move || waits.recv().is_ok());
        let result = unless_stopped(std::future::ready(()), checking).await;
        assert!(result.is_none(), "the interrupt must not wait for the check");
        drop(goes_on);
        assert_eq!(unless_stopped(std::future::pending(), std::future::ready(7)).await, Some(7));
    }

    #[test]
    fn interrupt_message_reports_cleanup_state() {
        assert!(describe_cleanup(None, "scratch/").contains("nothing remains under scratch/"));
        let stuck = CleanupError::Unreachable("no leader".to_owned());
        let left = describe_cleanup(Some(&stuck), "scratch/");
        assert!(left.contains("scratch/") && left.contains("no leader"), "{left}");
    }
}
