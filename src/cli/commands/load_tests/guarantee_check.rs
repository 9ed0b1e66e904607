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
use oarlock_client::{Client, ClientError};
use oarlock_prove::checker::{self, Verdict};
use oarlock_prove::history::{History, Records};
use oarlock_prove::report::{self, ReportHeader};
use oarlock_prove::workload::{self, CleanupError, Locks, Plan, Workload};
use serde::Serialize;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::flags::duration::{self, ms};
use crate::cli::output::time_format::{span, span_ms};
use crate::cli::{CliError, note, stop_signal};

/// Maximum duration of a run, so that its history fits in memory.
const FOR_MAX: Duration = Duration::from_hours(1);
/// Maximum number of requests in a run (duration times rate). Each takes about 300 bytes.
const CALLS_MAX: u64 = 2_000_000;
/// Deadline of each request, excluding its wait. It is shorter than the usual default, because a
/// late response proves less and a broken connection should be visible.
const CALL_DEADLINE: Duration = Duration::from_secs(5);
/// Time for the clients to finish, even if all their requests time out.
const END_DEADLINE: Duration = Duration::from_mins(2);
/// Time after that within which every lock must become available.
const FREE_DEADLINE: Duration = Duration::from_mins(2);
/// Timeout of the probes that check which nodes respond.
const PROBE_DEADLINE: Duration = Duration::from_millis(800);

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
    time: Duration,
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

pub(crate) async fn run(globals: &GlobalArgs, prove: ProveArgs) -> Result<(), CliError> {
    let failed =
        |error| CliError::usage(format!("the system's random number generator failed: {error}"));
    let run = getrandom::u32().map_err(failed)?;
    let plan = prove.plan(globals, run)?;
    is_unused(globals, &plan).await?;
    let out = prove.out.clone().unwrap_or_else(|| format!("oarlock-prove-{run:08x}").into());
    check_report_directory(&out)?;
    let history = Arc::new(History::default());
    let workload = Workload::start(&plan, &history);
    note(&format!("started {} clients on locks under {}", plan.clients, plan.locks.prefix()));
    let mut end = Box::pin(stop_signal());
    tokio::select! {
        () = sleep(prove.time) => {}
        () = &mut end => note("stopping early"),
        () = report_progress(&workload, &history, globals) => {}
    }
    let client = globals.client();
    let prefix = plan.locks.prefix();
    let finished =
        unless(stop_signal(), finish(workload, &plan, &client)).await.ok_or_else(|| {
            CliError::interrupted(format!(
                "interrupted: the history was not checked, and cleanup is incomplete. Leases under \
             {prefix} will expire, but values remain; see `oarlock list {prefix}`"
            ))
        })?;
    let problem = finished.err();
    note("checking the history; Ctrl-C exits without a verdict");
    let commands = prove.commands(&plan);
    let records = history.take();
    let left = left_behind(problem.as_ref(), prefix);
    // The check cannot be cancelled, so it runs on a separate thread that is abandoned on exit.
    let checking =
        tokio::task::spawn_blocking(move || check_history(&records, problem, &out, &commands));
    let checked = unless(stop_signal(), checking).await.ok_or_else(|| {
        CliError::interrupted(format!(
            "interrupted while checking the history: there is no verdict, {left}"
        ))
    })?;
    let summary =
        checked.map_err(|error| CliError::usage(format!("the checker failed: {error}")))??;
    globals.show(&summary, text);
    let why = || summary.why.clone().unwrap_or_default();
    match summary.verdict {
        "ok" => Ok(()),
        "violation" => Err(CliError::rejected(why()).with_result()),
        _ => Err(CliError::usage(why()).with_result()),
    }
}

/// Tests the directory before the workload starts, so that a long run is not lost at its end. A new
/// directory is removed again, because an interrupted run has no report.
fn check_report_directory(out: &Path) -> Result<(), CliError> {
    let checked = if out.is_dir() {
        rustix::fs::access(out, rustix::fs::Access::WRITE_OK).map_err(std::io::Error::from)
    } else {
        std::fs::create_dir_all(out).and_then(|()| std::fs::remove_dir(out))
    };
    checked.map_err(|error| {
        CliError::usage(format!(
            "cannot write the report to {}: {error}; choose another directory with --out",
            out.display()
        ))
    })
}

impl ProveArgs {
    fn plan(&self, globals: &GlobalArgs, run: u32) -> Result<Plan, CliError> {
        if self.time > FOR_MAX || self.time < Duration::from_secs(1) {
            return Err(CliError::usage("--for must be between 1 second and 1 hour"));
        }
        if self.time.as_secs() * u64::from(self.rate) > CALLS_MAX {
            return Err(CliError::usage(format!(
                "more than {CALLS_MAX} requests would not fit in memory; lower --rate or --for"
            )));
        }
        let prefix = self.prefix.clone().unwrap_or_else(|| format!("prove-{run:08x}/"));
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
            seed: run.into(),
            deadline: CALL_DEADLINE,
        })
    }

    fn commands(&self, plan: &Plan) -> String {
        format!(
            "oarlock prove --endpoint {} --for {} --clients {} --rate {}\n\
             oarlock status --endpoint {}\n\
             oarlock history LOCK    (the holders of a lock in the chart, and how each grant ended)",
            plan.endpoints.join(","),
            span(self.time),
            self.clients,
            self.rate,
            plan.endpoints.join(",")
        )
    }
}

/// Rejects a prefix that is in use. The run must not touch other clients' locks, and the checker's
/// rules would not apply to them.
async fn is_unused(globals: &GlobalArgs, plan: &Plan) -> Result<(), CliError> {
    let client = globals.client();
    let prefix = plan.locks.prefix();
    for name in plan.locks.names().iter().take(1) {
        if let Err(ClientError::Refused(problem)) = client.inspect(name, false).await {
            return Err(CliError::usage(format!("--prefix: {}", problem.detail)));
        }
    }
    let found = client.list(prefix, 1, None).await?;
    let Some(lock) = found.locks.first() else { return Ok(()) };
    Err(CliError::usage(format!(
        "the prefix {prefix} is in use ({} exists); choose another --prefix, or omit it",
        lock.lock
    )))
}

/// Returns the result of `work`, or `None` if `stop` completes first.
async fn unless<T>(stop: impl Future<Output = ()>, work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        done = work => Some(done),
        () = stop => None,
    }
}

/// Describes whether locks remain under the prefix after the clients have stopped.
fn left_behind(problem: Option<&CleanupError>, prefix: &str) -> String {
    match problem {
        None => format!("and nothing remains under {prefix}"),
        Some(stuck) => format!("and cleanup under {prefix} is incomplete: {stuck}"),
    }
}

/// Stops the clients and verifies that no lock remains.
async fn finish(workload: Workload, plan: &Plan, client: &Client) -> Result<(), CleanupError> {
    workload.stop(END_DEADLINE).await.map_err(CleanupError::Unreachable)?;
    note("checking that every lock can still be acquired and released");
    let free = timeout(FREE_DEADLINE, workload::every_lock_is_acquirable(plan)).await;
    free.unwrap_or_else(|_| {
        let why = format!("some locks could not be acquired within {} s", FREE_DEADLINE.as_secs());
        Err(CleanupError::Unreachable(why))
    })?;
    let page = client
        .list(plan.locks.prefix(), 1, None)
        .await
        .map_err(|error| CleanupError::Unreachable(error.to_string()))?;
    page.locks.first().map_or(Ok(()), |lock| {
        let why = format!("{} still exists, although all its leases were released", lock.lock);
        Err(CleanupError::Held(why))
    })
}

fn check_history(
    records: &Records,
    problem: Option<CleanupError>,
    out: &Path,
    commands: &str,
) -> Result<Summary, CliError> {
    let verdict = checker::check(records);
    let stuck = problem.as_ref().map(ToString::to_string);
    let title = "oarlock prove";
    let heading = ReportHeader { title, commands, verdict: &verdict, problem: stuck.as_deref() };
    report::write(out, &heading, records).map_err(CliError::usage)?;
    let (word, why) = outcome(&verdict, problem);
    let took = records.operations.iter().map(|operation| operation.returned_at).max();
    let path = |name: &str| out.join(name).display().to_string();
    Ok(Summary {
        verdict: word,
        why,
        seconds: took.unwrap_or_default().as_secs_f64(),
        calls: records.operations.len(),
        unknown: records.unknown(),
        grants: records.grants(),
        expiries: report::expiries(records).all,
        longest_outage_ms: ms(records.longest_gap()),
        report: path("report.html"),
        history: path("history.edn"),
    })
}

/// Combines the checker's verdict and the cleanup result. A violation takes precedence over an
/// inconclusive result.
fn outcome(verdict: &Verdict, problem: Option<CleanupError>) -> (&'static str, Option<String>) {
    let violation = verdict.violation().map(str::to_owned);
    let unknown = verdict.unknown().map(str::to_owned);
    match (violation, problem, unknown) {
        (Some(why), ..) | (None, Some(CleanupError::Held(why)), _) => ("violation", Some(why)),
        (None, Some(CleanupError::Unreachable(why)), _) | (None, None, Some(why)) => {
            ("unknown", Some(why))
        }
        (None, None, None) => ("ok", None),
    }
}

fn text(summary: &Summary) -> String {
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
    let probe = |endpoint: String| {
        let client = globals.client_at(&endpoint, PROBE_DEADLINE);
        (endpoint, client)
    };
    let probes: BTreeMap<String, Client> = globals.addresses().into_iter().map(probe).collect();
    let started_at = Instant::now();
    let mut longest = Duration::ZERO;
    let mut every_second = interval(Duration::from_secs(1));
    every_second.set_missed_tick_behavior(MissedTickBehavior::Skip);
    every_second.tick().await;
    loop {
        every_second.tick().await;
        let nodes = describe_nodes(&probes).await;
        let counts = history.counts();
        let gap = workload.now().saturating_sub(history.last_grant_at().unwrap_or_default());
        longest = longest.max(gap);
        note(&format!(
            "{:>4} s  {} requests  {} grants  {} left to expire  {} unknown  longest without a \
             grant {:.1} s  {nodes}",
            started_at.elapsed().as_secs(),
            counts.operations,
            counts.grants,
            counts.left,
            counts.unknown,
            longest.as_secs_f64()
        ));
    }
}

/// Describes which endpoints are ready and which node is the leader.
async fn describe_nodes(probes: &BTreeMap<String, Client>) -> String {
    let requests = probes.iter().map(async |(endpoint, client)| (endpoint, client.cluster().await));
    let mut unresponsive = Vec::new();
    let mut leader = None;
    for (endpoint, response) in join_all(requests).await {
        match response {
            Ok(cluster) if cluster.ready => leader = leader.max(cluster.leader_id),
            // A node that denies the request is running, and may well be ready.
            Err(ClientError::Refused(problem)) if problem.status == 403 => {
                return "the state of the nodes is unknown without the `inspect` permission"
                    .to_owned();
            }
            Ok(_) | Err(_) => unresponsive.push(endpoint.as_str()),
        }
    }
    let leader = leader.map_or("no leader".to_owned(), |id| format!("leader node {id}"));
    if unresponsive.is_empty() {
        return format!("all nodes ready, {leader}");
    }
    format!("not ready: {}; {leader}", unresponsive.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn history_check_is_abandoned_on_interrupt() {
        let (goes_on, waits) = std::sync::mpsc::sync_channel::<()>(1);
        let checking = tokio::task::spawn_blocking(move || waits.recv().is_ok());
        assert!(unless(std::future::ready(()), checking).await.is_none(), "it did not wait for it");
        drop(goes_on);
        assert_eq!(unless(std::future::pending(), std::future::ready(7)).await, Some(7));
    }

    #[test]
    fn interrupt_message_reports_cleanup_state() {
        assert!(left_behind(None, "scratch/").contains("nothing remains under scratch/"));
        let stuck = CleanupError::Unreachable("no leader".to_owned());
        let left = left_behind(Some(&stuck), "scratch/");
        assert!(left.contains("scratch/") && left.contains("no leader"), "{left}");
    }
}
