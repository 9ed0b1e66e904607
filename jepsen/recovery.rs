//! `oarlock-jepsen recovery`: measures failover by killing the leader many times.
//!
//! It reports the time until the next grant, the longest wait of a request that overlapped the
//! kill, and the latency before the kill and after the recovery.

use std::time::Duration;

use clap::Args;
use oarlock_client::wire::{AcquireRequest, TtlMs};
use oarlock_client::{Client, Options};
use oarlock_prove::report::percentile;
use tokio::time::{Instant, timeout};

use crate::cluster::Cluster;
use crate::measure::MeasureArgs;
use crate::open_loop::{Arrival, OpenLoopClients};
use crate::print_progress;

/// The default maximum election timeout. Failover is guaranteed to take at most three of these.
const ELECTION_TIMEOUT_MAX: Duration = Duration::from_millis(800);

/// The measurement fails if there is no grant for this long.
const TIMEOUT: Duration = Duration::from_mins(1);

/// Number of open-loop clients per group. One group runs before and across each kill. A second
/// group starts at the next grant, because the first is then still working off its backlog.
const BYSTANDERS: u64 = 4;

/// After recovery, the p99 latency may be at most this many times its value before the kill, or
/// `P99_FLOOR` if that is higher.
const P99_TIMES: u32 = 2;
const P99_FLOOR: Duration = Duration::from_millis(100);

const ATTEMPT_DEADLINE: Duration = Duration::from_secs(1);
const RETRY_BACKOFF: Duration = Duration::from_millis(10);

#[derive(Debug, Args)]
pub(crate) struct RecoveryArgs {
    /// Leaders to kill, one after the other
    #[arg(long, default_value_t = 100)]
    kills: usize,
    /// Nodes of the cluster
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=5))]
    nodes: u8,
    /// How long before each kill and after each recovery latencies are measured, in seconds
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=60))]
    watch_s: u64,
    #[command(flatten)]
    common: MeasureArgs,
}

impl RecoveryArgs {
    pub(crate) async fn measure(&self) -> Result<String, String> {
        let mut cluster = self.common.cluster(usize::from(self.nodes), 0).await?;
        let mut samples = Samples::default();
        for kill in 1..=self.kills {
            let gap = self.kill(&mut cluster, kill, &mut samples).await?;
            print_progress(&format!("kill {kill} of {}: {gap:.2?}", self.kills));
        }
        self.check(samples)
    }

    /// Kills the leader, measures, and starts the node again.
    async fn kill(
        &self,
        cluster: &mut Cluster,
        kill: usize,
        samples: &mut Samples,
    ) -> Result<Duration, String> {
        let watch = Duration::from_secs(self.watch_s);
        let leader = serving_leader(cluster).await?;
        let across = OpenLoopClients::start(&cluster.endpoints(), "across", BYSTANDERS);
        tokio::time::sleep(watch).await;
        let killed_at = Instant::now();
        cluster.kill(leader)?;
        let gap = first_grant(cluster, leader, kill).await?.duration_since(killed_at);
        // These clients run with one node down, as after a real failure.
        let after = OpenLoopClients::start(&cluster.endpoints(), "after", BYSTANDERS);
        samples.across(&across.stop().await?, killed_at);
        tokio::time::sleep_until(killed_at + gap + watch).await;
        samples.after.extend(after.stop().await?.iter().map(|(_, took)| *took));
        samples.gaps.push(gap);
        cluster.launch_if_down(leader)?;
        cluster.wait_ready().await?;
        Ok(gap)
    }

    fn check(&self, mut samples: Samples) -> Result<String, String> {
        for all in [&mut samples.gaps, &mut samples.waits, &mut samples.before, &mut samples.after]
        {
            all.sort_unstable();
        }
        let Samples { gaps, waits, before, after } = &samples;
        let (Some(least), Some(most)) = (gaps.first(), gaps.last()) else {
            return Err("no leader was killed".to_owned());
        };
        let bound = 3 * ELECTION_TIMEOUT_MAX;
        let (p99_before, p99_after) = (percentile(before, 99), percentile(after, 99));
        let late = gaps.iter().filter(|gap| **gap > bound).count();
        let summary = format!(
            "{} leaders killed: until the next grant least {least:.2?}, median {:.2?}, most \
             {most:.2?}; {late} took longer than three election timeouts ({bound:?}); who called \
             across a kill waited {:.2?} at most; {} acquires and releases before the kills with a \
             p99 of {p99_before:.1?}, {} begun in the {} s after the next grant with {p99_after:.1?}",
            gaps.len(),
            percentile(gaps, 50),
            percentile(waits, 100),
            before.len(),
            after.len(),
            self.watch_s,
        );
        let slow = p99_after > P99_FLOOR.max(p99_before * P99_TIMES) || after.is_empty();
        self.common.verdict(late == 0 && !slow, summary)
    }
}

/// The failover times and request latencies that were measured over all kills.
#[derive(Debug, Default, PartialEq, Eq)]
struct Samples {
    /// Time from each kill to the next grant.
    gaps: Vec<Duration>,
    /// For each kill, the longest latency of a request that overlapped or followed it.
    waits: Vec<Duration>,
    /// Latencies of requests that completed before a kill.
    before: Vec<Duration>,
    /// Latencies of the second group of clients, which starts after the next grant.
    after: Vec<Duration>,
}

impl Samples {
    /// Sorts the requests of the first group into those that completed before the kill and the
    /// rest.
    fn across(&mut self, arrivals: &[Arrival], killed_at: Instant) {
        let (over, met): (Vec<Arrival>, Vec<Arrival>) =
            arrivals.iter().partition(|(at, took)| *at + *took < killed_at);
        self.before.extend(over.into_iter().map(|(_, took)| took));
        self.waits.extend(met.into_iter().map(|(_, took)| took).max());
    }
}

/// Waits for a leader that grants locks.
async fn serving_leader(cluster: &Cluster) -> Result<usize, String> {
    let until = Instant::now() + TIMEOUT;
    while Instant::now() < until {
        if let Some(leader) = cluster.leader_if_known().await
            && acquire(&cluster.endpoints()[leader], "recovery/before").await
            && cluster.leader_if_known().await == Some(leader)
        {
            return Ok(leader);
        }
        tokio::time::sleep(RETRY_BACKOFF).await;
    }
    Err("no node comes to lead".to_owned())
}

/// Sends acquires to all surviving nodes concurrently, and returns the time of the first grant.
async fn first_grant(cluster: &Cluster, except: usize, kill: usize) -> Result<Instant, String> {
    let mut requests = tokio::task::JoinSet::new();
    for (node, endpoint) in cluster.endpoints().into_iter().enumerate() {
        if node != except {
            requests.spawn(async move {
                let mut attempts = 0_u32;
                loop {
                    attempts += 1;
                    if acquire(&endpoint, &format!("recovery/{kill}/{node}/{attempts}")).await {
                        return Instant::now();
                    }
                    tokio::time::sleep(RETRY_BACKOFF).await;
                }
            });
        }
    }
    match timeout(TIMEOUT, requests.join_next()).await {
        Ok(Some(Ok(at))) => Ok(at),
        Ok(Some(Err(_)) | None) | Err(_) => {
            Err(format!("no grant within {TIMEOUT:?} after node {} was killed", except + 1))
        }
    }
}

/// Tries to acquire a free lock through one endpoint, and returns whether it was granted.
async fn acquire(endpoint: &str, name: &str) -> bool {
    let endpoints = vec![endpoint.to_owned()];
    let client =
        Client::new(Options { endpoints, deadline: ATTEMPT_DEADLINE, ..Options::default() });
    let request = AcquireRequest {
        owner: Some("recovery".to_owned()),
        ttl_ms: TtlMs::Ms(100),
        wait_ms: Some(500),
        ..AcquireRequest::default()
    };
    client.acquire(name, request).await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_overlapping_a_kill_are_excluded_from_latency() {
        let zero = Instant::now();
        let at = |ms| zero + Duration::from_millis(ms);
        let took = Duration::from_millis;
        let arrivals = [
            (at(500), took(1)),
            (at(2_000), took(3)),
            // The first of these requests started before the kill, the second during the gap.
            (at(2_950), took(1_900)),
            (at(3_500), took(1_350)),
        ];
        let mut samples =
            Samples { after: vec![took(4)], gaps: vec![took(1_700)], ..Samples::default() };
        samples.across(&arrivals, at(3_000));
        assert_eq!(
            (&samples.before, &samples.waits),
            (&vec![took(1), took(3)], &vec![took(1_900)])
        );

        let common = |lenient| MeasureArgs { lenient, ..MeasureArgs::default() };
        let command =
            |lenient| RecoveryArgs { kills: 1, nodes: 3, watch_s: 1, common: common(lenient) };
        let summary =
            command(false).check(samples).expect("what waited across the kill is no latency");
        assert!(summary.contains("1.90s at most") && summary.contains("with 4.0ms"), "{summary}");
        // A gap that is too long, or slow calls after it, fail the measurement unless it is
        // lenient.
        for (gap_ms, after_ms) in [(3_001, 4), (1_700, 101)] {
            let samples = || Samples {
                gaps: vec![took(gap_ms)],
                after: vec![took(after_ms)],
                ..Samples::default()
            };
            assert!(command(false).check(samples()).is_err());
            assert!(command(true).check(samples()).is_ok());
        }
    }
}
