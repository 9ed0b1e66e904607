//! One run, from the creation of the live locks to the cleanup.
//!
//! ```text
//!  live locks -> what clients keep -> warm-up -> [ measured ] -> last answers -> all given back
//! ```

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use oarlock_client::Options;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{interval, sleep_until};

use crate::clients::{Client, Run};
use crate::connection::{BenchConnection, Id};
use crate::plan::{BenchPlan, Workload};
use crate::preload;
use crate::processes::{self, ProcessSample};
use crate::report::{BenchReport, Measured, Sample};
use crate::stats::Timed;

/// Deadline for the metrics of a node. The report leaves out what a slow node does not send.
const METRICS_DEADLINE: Duration = Duration::from_secs(1);
/// Time between two checks for a stop.
const LOOK_EVERY: Duration = Duration::from_millis(100);
const SYNCS: &str = "oarlock_fsync_seconds_count ";

/// Stops a run from outside, and receives its progress.
pub struct Outside<'a> {
    pub stop: Arc<AtomicBool>,
    pub on_progress: &'a dyn Fn(&str),
}

/// Runs the plan. Cleans up also after a stop or an error. The future is boxed, so that it is compiled with this package.
pub fn run<'a>(
    plan: &'a BenchPlan,
    outside: &'a Outside<'_>,
) -> Pin<Box<dyn Future<Output = Result<BenchReport, String>> + 'a>> {
    Box::pin(run_all(plan, outside))
}

async fn run_all(plan: &BenchPlan, outside: &Outside<'_>) -> Result<BenchReport, String> {
    let number =
        getrandom::u32().map_err(|error| format!("the system gave no random number: {error}"))?;
    let prefix: Arc<str> = format!("bench/{number:08x}/").into();
    let before = processes::sample(&plan.pids);
    let (held, created) = create(plan, &prefix, outside).await;
    let growth = before.zip(processes::sample(&plan.pids));
    let result = match created {
        Ok(live_locks) => measure(plan, &prefix, outside, live_locks, growth).await,
        Err(why) => Err(why),
    };
    let left = clean_up(plan, held, &prefix, outside).await;
    match (result, left) {
        (Ok(report), left) => Ok(BenchReport { left_behind: left.err(), ..report }),
        (Err(why), Ok(())) => Err(why),
        (Err(why), Err(left)) => Err(format!("{why}; and {left}")),
    }
}

async fn create(
    plan: &BenchPlan,
    prefix: &Arc<str>,
    outside: &Outside<'_>,
) -> (Vec<Id>, Result<u64, String>) {
    let done = Arc::new(AtomicU64::default());
    let line = || format!("live locks: {} of {}", done.load(Relaxed), plan.live_locks);
    let creating = preload::create(plan, prefix, &done, &outside.stop);
    let (held, created) = with_progress(outside, line, creating).await;
    (held, created.map(|()| done.load(Relaxed)))
}

/// Reports the progress of some work every second.
async fn with_progress<T>(
    outside: &Outside<'_>,
    line: impl Fn() -> String,
    work: impl Future<Output = T>,
) -> T {
    let mut work = std::pin::pin!(work);
    let mut every_second = interval(Duration::from_secs(1));
    every_second.tick().await;
    loop {
        tokio::select! {
            result = &mut work => return result,
            _ = every_second.tick() => (outside.on_progress)(&line()),
        }
    }
}

async fn clean_up(
    plan: &BenchPlan,
    held: Vec<Id>,
    prefix: &str,
    outside: &Outside<'_>,
) -> Result<(), String> {
    let done = Arc::new(AtomicU64::default());
    let count = held.len();
    let line = || format!("cleaning up: {} of {count}", done.load(Relaxed));
    let client = oarlock_client::Client::new(plan.options.clone());
    let cleaning = async {
        preload::remove(plan, held, &done).await;
        preload::sweep(&client, prefix).await
    };
    with_progress(outside, line, cleaning).await
}

async fn measure(
    plan: &BenchPlan,
    prefix: &Arc<str>,
    outside: &Outside<'_>,
    live_locks: u64,
    growth: Option<(ProcessSample, ProcessSample)>,
) -> Result<BenchReport, String> {
    let (clients, prepared) = prepare(plan, prefix, outside).await;
    if let Err(why) = prepared {
        finish(clients).await;
        return Err(why);
    }
    let run = Arc::new(Run::new(plan, &outside.stop));
    let working = clients.into_iter().map(|client| client.work(Arc::clone(&run))).collect();
    let pacing = Arc::clone(&run);
    let paced = spawn_blocking(move || pacing.pacer.as_ref().map(|it| it.run(&pacing.stop)));
    while Instant::now() < run.tally.start && !outside.stop.load(Relaxed) {
        sleep_until(run.tally.start.min(Instant::now() + LOOK_EVERY).into()).await;
    }
    (outside.on_progress)(begun(plan));
    let before = sample(plan, true).await;
    let (ended, after, clients) = watch(plan, &run, working, outside).await;
    let by_client = clients.iter().map(|client| client.operations).collect();
    finish(clients).await;
    paced.await.map_err(|e| e.to_string())?.unwrap_or(Ok(())).map_err(|e| format!("timer: {e}"))?;
    let measured = Measured {
        plan,
        tally: &run.tally,
        took: ended.saturating_duration_since(run.tally.start),
        by_client,
        missed: count_missed(&run, ended),
        before,
        after,
        growth,
        live_locks,
    };
    Ok(measured.report())
}

fn begun(plan: &BenchPlan) -> &'static str {
    if plan.workload == Workload::Failover {
        "measuring: kill the leader now (`oarlock status` tells which node it is)"
    } else {
        "measuring"
    }
}

/// Connects all clients, and lets each acquire the leases that it renews later.
async fn prepare(
    plan: &BenchPlan,
    prefix: &Arc<str>,
    outside: &Outside<'_>,
) -> (Vec<Client>, Result<(), String>) {
    let count = if plan.workload == Workload::Idle { 0 } else { usize::from(plan.clients) };
    let plan = Arc::new(plan.clone());
    let mut preparing = JoinSet::new();
    for number in 0..count {
        let mut client = Client::new(number, &plan, prefix);
        let plan = Arc::clone(&plan);
        preparing.spawn(async move {
            let result = client.prepare(&plan).await;
            (client, result)
        });
    }
    let done = AtomicU64::default();
    let line = || format!("clients: {} of {count} are ready", done.load(Relaxed));
    let all = async {
        let mut clients = Vec::new();
        let mut result = Ok(());
        while let Some(prepared) = preparing.join_next().await {
            match prepared {
                Ok((client, Ok(()))) => clients.push(client),
                Ok((client, Err(trouble))) => {
                    clients.push(client);
                    result = Err(trouble.why().to_owned());
                }
                Err(error) => result = Err(error.to_string()),
            }
            done.fetch_add(1, Relaxed);
        }
        (clients, result)
    };
    with_progress(outside, line, all).await
}

async fn finish(clients: Vec<Client>) {
    let mut finishing: JoinSet<_> = clients.into_iter().map(Client::finish).collect();
    while finishing.join_next().await.is_some() {}
}

/// Waits for the end of the run and for the last answers. Returns when the run ended, a sample of
/// that moment, and the clients.
async fn watch(
    plan: &BenchPlan,
    run: &Arc<Run>,
    mut working: JoinSet<Client>,
    outside: &Outside<'_>,
) -> (Instant, Sample, Vec<Client>) {
    let joining = async {
        let mut ended = Vec::new();
        while let Some(joined) = working.join_next().await {
            ended.extend(joined);
        }
        ended
    };
    let mut all = std::pin::pin!(joining);
    // An idle run has no clients whose end would end it.
    let has_clients = plan.workload != Workload::Idle;
    let mut reported_s = 0;
    loop {
        let look_at = Instant::now() + LOOK_EVERY;
        let next = run.end.map_or(look_at, |end| end.min(look_at));
        let joined = tokio::select! {
            joined = &mut all, if has_clients => Some(joined),
            () = sleep_until(next.into()) => None,
        };
        let now = Instant::now();
        let is_over = run.end.is_some_and(|end| now >= end) || outside.stop.load(Relaxed);
        if joined.is_some() || is_over {
            let ended = run.end.map_or(now, |end| end.min(now));
            let after = sample(plan, false).await;
            let clients = match joined {
                Some(joined) => joined,
                None => all.await,
            };
            return (ended, after, clients);
        }
        let since_s = now.saturating_duration_since(run.tally.start).as_secs();
        if since_s > reported_s {
            reported_s = since_s;
            (outside.on_progress)(&progress(plan, run, since_s));
        }
    }
}

fn progress(plan: &BenchPlan, run: &Run, since_s: u64) -> String {
    let done = run.tally.done.load(Relaxed);
    let errors = run.tally.errors.load(Relaxed);
    let of = match plan.operations {
        None => format!("{since_s} of {} s, {done} operations", plan.duration.as_secs()),
        Some(all) => format!("{since_s} s, {done} of {all} operations"),
    };
    if errors == 0 { of } else { format!("{of}, {errors} errors") }
}

/// Counts operations that were due and never began, with the time for which they had waited.
/// Otherwise a cluster would look better the further it falls behind.
fn count_missed(run: &Run, ended: Instant) -> Option<u64> {
    let pacer = run.pacer.as_ref()?;
    // The first request of an operation.
    let what = match run.workload {
        Workload::Renew => Timed::Renew,
        Workload::RenewSessions => Timed::RenewSession,
        _ => Timed::Acquire,
    };
    let mut count = 0;
    for meant in pacer.missed(ended).filter(|meant| *meant >= run.tally.start) {
        count += 1;
        run.tally.time(what, ended.saturating_duration_since(meant));
    }
    Some(count)
}

/// Samples the processes last at the beginning and first at the end, so that requests for metrics
/// do not count.
async fn sample(plan: &BenchPlan, is_begin: bool) -> Sample {
    let mut sample = Sample::default();
    if is_begin {
        sample.syncs = syncs(plan).await;
    }
    sample.nodes = processes::sample(&plan.pids);
    sample.own = processes::sample_self();
    if !is_begin {
        sample.syncs = syncs(plan).await;
    }
    sample
}

/// Syncs of all nodes together; `None` unless all nodes report them.
async fn syncs(plan: &BenchPlan) -> Option<u64> {
    let mut sum = None;
    for member in &plan.members {
        let endpoints = vec![member.clone()];
        let options = Options { endpoints, deadline: METRICS_DEADLINE, ..plan.options.clone() };
        let page = BenchConnection::new(options, 0).metrics().await.ok()?;
        sum = Some(sum.unwrap_or(0) + syncs_on(&page)?);
    }
    sum
}

fn syncs_on(page: &str) -> Option<u64> {
    page.lines().find_map(|line| line.strip_prefix(SYNCS))?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::tests::plan;

    #[test]
    fn syncs_are_counted_from_the_page_of_metrics() {
        let page = "# TYPE oarlock_fsync_seconds histogram\noarlock_fsync_seconds_sum 0.5\n\
                    oarlock_fsync_seconds_count 42\noarlock_log_bytes 1\n";
        assert_eq!(syncs_on(page), Some(42));
        assert_eq!(syncs_on("oarlock_log_bytes 1\n"), None);
    }

    #[tokio::test]
    async fn what_never_began_counts_with_the_time_that_it_waited() {
        let plan = BenchPlan { rate_per_s: Some(10), ..plan() };
        let run = Run::new(&plan, &Arc::default());
        let ended = run.tally.start + Duration::from_millis(250);
        assert_eq!(count_missed(&run, ended), Some(3));
        let waited = run.tally.latency(Timed::Acquire);
        assert_eq!((waited.count(), waited.max_us()), (3, 250_000));
        assert_eq!(
            count_missed(
                &Run::new(&BenchPlan { rate_per_s: None, ..plan }, &Arc::default()),
                ended
            ),
            None
        );
    }

    #[tokio::test]
    async fn a_cluster_that_is_not_there_is_an_error_and_no_report() {
        let mut plan = plan();
        plan.options.deadline = Duration::from_millis(200);
        let outside = Outside { stop: Arc::default(), on_progress: &|_| {} };
        let why = run(&plan, &outside).await.expect_err("nobody listens");
        assert!(why.contains("127.0.0.1:1"), "{why}");
    }
}
