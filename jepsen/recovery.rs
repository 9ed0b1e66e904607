//! `oarlock-jepsen recovery`: kills the leader again and again. Measures the time without a grant,
//! the longest wait of calls that the kill met, and the latency of calls before the kill and after
//! the next grant.

use std::time::Duration;

use clap::Args;
use oarlock_client::wire::{AcquireRequest, TtlMs};
use oarlock_client::{Client, Options};
use oarlock_jepsen::report::percentile;
use tokio::time::{Instant, timeout};

use crate::cluster::Cluster;
use crate::measure::Measure;
use crate::open_loop::{Arrival, Arrivals};
use crate::say;

/// The default of the longest election timeout. The promised gap is at most three of these.
const ELECTION_TIMEOUT_MAX: Duration = Duration::from_millis(800);

/// A gap longer than this ends the measurement.
const GIVE_UP: Duration = Duration::from_mins(1);

/// Clients that acquire and release their own locks at fixed moments. One group runs before and
/// across each kill, and another starts at the next grant, because the first then still has delayed
/// calls to make up for.
const BYSTANDERS: u64 = 4;

/// Limit for the 99th percentile after the next grant: this many times the value before the kill,
/// or the floor if that is more.
const P99_TIMES: u32 = 2;
const P99_FLOOR: Duration = Duration::from_millis(100);

const TRY_DEADLINE: Duration = Duration::from_secs(1);
const TRY_PAUSE: Duration = Duration::from_millis(10);

#[derive(Debug, Args)]
pub(crate) struct Recovery {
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
    common: Measure,
}

impl Recovery {
    pub(crate) async fn measure(&self) -> Result<String, String> {
        let mut cluster = self.common.cluster(usize::from(self.nodes), 0).await?;
        let mut seen = Seen::default();
        for kill in 1..=self.kills {
            let gap = self.kill(&mut cluster, kill, &mut seen).await?;
            say(&format!("kill {kill} of {}: {gap:.2?}", self.kills));
        }
        self.judge(seen)
    }

    /// Kills the leader, measures, and starts the node again.
    async fn kill(
        &self,
        cluster: &mut Cluster,
        kill: usize,
        seen: &mut Seen,
    ) -> Result<Duration, String> {
        let watch = Duration::from_secs(self.watch_s);
        let leader = serving_leader(cluster).await?;
        let across = Arrivals::start(&cluster.endpoints(), "across", BYSTANDERS);
        tokio::time::sleep(watch).await;
        let killed_at = Instant::now();
        cluster.kill(leader)?;
        let gap = first_grant(cluster, leader, kill).await?.duration_since(killed_at);
        // These clients run with one node down, as after a real failure.
        let after = Arrivals::start(&cluster.endpoints(), "after", BYSTANDERS);
        seen.across(&across.stop().await?, killed_at);
        tokio::time::sleep_until(killed_at + gap + watch).await;
        seen.after.extend(after.stop().await?.iter().map(|(_, took)| *took));
        seen.gaps.push(gap);
        cluster.launch_if_down(leader)?;
        cluster.wait_ready().await?;
        Ok(gap)
    }

    fn judge(&self, mut seen: Seen) -> Result<String, String> {
        for all in [&mut seen.gaps, &mut seen.waits, &mut seen.before, &mut seen.after] {
            all.sort_unstable();
        }
        let Seen { gaps, waits, before, after } = &seen;
        let (Some(least), Some(most)) = (gaps.first(), gaps.last()) else {
            return Err("no leader was killed".to_owned());
        };
        let bound = 3 * ELECTION_TIMEOUT_MAX;
        let (p99_before, p99_after) = (percentile(before, 99), percentile(after, 99));
        let late = gaps.iter().filter(|gap| **gap > bound).count();
        let told = format!(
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
        self.common.verdict(late == 0 && !slow, told)
    }
}

/// The measurements of all kills.
#[derive(Debug, Default, PartialEq, Eq)]
struct Seen {
    /// Time from each kill to the next grant.
    gaps: Vec<Duration>,
    /// For each kill, the longest wait of a call that it met.
    waits: Vec<Duration>,
    /// Latencies of calls that ended before a kill.
    before: Vec<Duration>,
    /// Latencies of calls that other clients began after the next grant.
    after: Vec<Duration>,
}

impl Seen {
    /// Separates the calls that ended before the kill from those that it met.
    fn across(&mut self, arrivals: &[Arrival], killed_at: Instant) {
        let (over, met): (Vec<Arrival>, Vec<Arrival>) =
            arrivals.iter().partition(|(at, took)| *at + *took < killed_at);
        self.before.extend(over.into_iter().map(|(_, took)| took));
        self.waits.extend(met.into_iter().map(|(_, took)| took).max());
    }
}

/// Waits for a leader that grants locks.
async fn serving_leader(cluster: &Cluster) -> Result<usize, String> {
    let until = Instant::now() + GIVE_UP;
    while Instant::now() < until {
        if let Some(leader) = cluster.leader_if_known().await
            && acquire(&cluster.endpoints()[leader], "recovery/before").await
            && cluster.leader_if_known().await == Some(leader)
        {
            return Ok(leader);
        }
        tokio::time::sleep(TRY_PAUSE).await;
    }
    Err("no node comes to lead".to_owned())
}

/// Asks all nodes but the killed one at once until one grants a lock, and returns that moment.
async fn first_grant(cluster: &Cluster, except: usize, kill: usize) -> Result<Instant, String> {
    let mut asked = tokio::task::JoinSet::new();
    for (node, endpoint) in cluster.endpoints().into_iter().enumerate() {
        if node != except {
            asked.spawn(async move {
                let mut tries = 0_u32;
                loop {
                    tries += 1;
                    if acquire(&endpoint, &format!("recovery/{kill}/{node}/{tries}")).await {
                        return Instant::now();
                    }
                    tokio::time::sleep(TRY_PAUSE).await;
                }
            });
        }
    }
    match timeout(GIVE_UP, asked.join_next()).await {
        Ok(Some(Ok(at))) => Ok(at),
        Ok(Some(Err(_)) | None) | Err(_) => {
            Err(format!("no grant within {GIVE_UP:?} after node {} was killed", except + 1))
        }
    }
}

/// Whether a free lock was granted by this node, or through it.
async fn acquire(endpoint: &str, name: &str) -> bool {
    let endpoints = vec![endpoint.to_owned()];
    let client = Client::new(Options { endpoints, deadline: TRY_DEADLINE, ..Options::default() });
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
    fn calls_that_a_kill_met_are_told_apart_from_those_before_and_after() {
        let zero = Instant::now();
        let at = |ms| zero + Duration::from_millis(ms);
        let took = Duration::from_millis;
        let arrivals = [
            (at(500), took(1)),
            (at(2_000), took(3)),
            // The first began before the kill, the second in the gap.
            (at(2_950), took(1_900)),
            (at(3_500), took(1_350)),
        ];
        let mut seen = Seen { after: vec![took(4)], gaps: vec![took(1_700)], ..Seen::default() };
        seen.across(&arrivals, at(3_000));
        assert_eq!((&seen.before, &seen.waits), (&vec![took(1), took(3)], &vec![took(1_900)]));

        let common = |lenient| Measure { lenient, ..Measure::default() };
        let command =
            |lenient| Recovery { kills: 1, nodes: 3, watch_s: 1, common: common(lenient) };
        let told = command(false).judge(seen).expect("what waited across the kill is no latency");
        assert!(told.contains("1.90s at most") && told.contains("with 4.0ms"), "{told}");
        // A gap that is too long, or slow calls after it, fail the measurement unless it is
        // lenient.
        for (gap_ms, after_ms) in [(3_001, 4), (1_700, 101)] {
            let seen = || Seen {
                gaps: vec![took(gap_ms)],
                after: vec![took(after_ms)],
                ..Seen::default()
            };
            assert!(command(false).judge(seen()).is_err());
            assert!(command(true).judge(seen()).is_ok());
        }
    }
}
