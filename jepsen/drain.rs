//! `oarlock-jepsen drain`: measures a mass expiry. Many leases expire within the same second, and
//! the command reports how long the cluster takes to remove them all, and the latency of other
//! clients meanwhile.

use std::time::Duration;

use clap::Args;
use oarlock_client::wire::{AcquireManyRequest, ClaimRequest, TtlMs};
use oarlock_client::{Client, ListOptions};
use oarlock_prove::report::percentile;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::measure::MeasureArgs;
use crate::open_loop::{Arrival, OpenLoopClients, between, client};
use crate::print_progress;

/// Number of locks per acquire request: the maximum that the API accepts.
const LOCKS_PER_REQUEST: u64 = 64;
/// Clients that acquire the leases.
const FILLERS: u64 = 8;
/// Number of open-loop clients that measure latency on unrelated locks.
const BYSTANDERS: u64 = 8;

/// A conservative acquire rate. It determines how far in the future the common expiry time must be.
const LEASES_PER_S: u64 = 1_500;

const DRAINED_WITHIN: Duration = Duration::from_secs(10);
const BYSTANDER_P99: Duration = Duration::from_millis(100);

const TIMEOUT: Duration = Duration::from_mins(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Args)]
pub(crate) struct DrainArgs {
    /// Leases that fall due within the same second
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(64..=1_000_000))]
    leases: u64,
    #[command(flatten)]
    common: MeasureArgs,
}

impl DrainArgs {
    pub(crate) async fn measure(&self) -> Result<String, String> {
        let cluster = self.common.cluster(3, 0).await?;
        let endpoints = cluster.endpoints();
        let due = Instant::now() + Duration::from_secs(3 + self.leases / LEASES_PER_S);
        self.fill(&endpoints, due).await?;
        let filled = Instant::now();
        if filled + Duration::from_secs(1) > due {
            return Err(format!("this machine is too slow to take {} leases in time", self.leases));
        }
        print_progress(&format!(
            "{} leases held, due together in {:.1?}",
            self.leases,
            due - filled
        ));
        let bystanders = OpenLoopClients::start(&endpoints, "bystander", BYSTANDERS);
        let drained = timeout(TIMEOUT, watch(&endpoints))
            .await
            .map_err(|_| format!("not all leases were over after {TIMEOUT:?}"))??;
        self.check(due, drained, &bystanders.stop().await?)
    }

    /// Acquires all leases, with TTLs such that they expire at `due`.
    async fn fill(&self, endpoints: &[String], due: Instant) -> Result<(), String> {
        let mut fillers = JoinSet::new();
        let requests = self.leases.div_ceil(LOCKS_PER_REQUEST);
        for filler in 0..FILLERS {
            let (client, leases) = (client(endpoints, filler), self.leases);
            fillers.spawn(async move {
                for request in (filler..requests).step_by(usize::try_from(FILLERS).unwrap_or(1)) {
                    let from = request * LOCKS_PER_REQUEST;
                    let names = (from..leases.min(from + LOCKS_PER_REQUEST))
                        .map(|lease| format!("drain/{lease:07}"));
                    let left = due.saturating_duration_since(Instant::now());
                    acquire_batch(&client, names, u64::try_from(left.as_millis()).unwrap_or(0))
                        .await?;
                }
                Ok::<(), String>(())
            });
        }
        while let Some(ended) = fillers.join_next().await {
            ended.map_err(|error| format!("a filler failed: {error}"))??;
        }
        Ok(())
    }

    fn check(
        &self,
        due: Instant,
        drained: Instant,
        arrivals: &[Arrival],
    ) -> Result<String, String> {
        let took = drained.saturating_duration_since(due);
        let before = between(arrivals, due.checked_sub(TIMEOUT).unwrap_or(due), due);
        let during = between(arrivals, due, drained);
        let p99 = percentile(&during, 99);
        let summary = format!(
            "{} leases drained in {took:.2?}; meanwhile {} acquires and releases of others: \
             median {:.1?}, p99 {p99:.1?}, most {:.1?} (before: {}, p99 {:.1?})",
            self.leases,
            during.len(),
            percentile(&during, 50),
            percentile(&during, 100),
            before.len(),
            percentile(&before, 99),
        );
        let missed = took > DRAINED_WITHIN || p99 > BYSTANDER_P99 || during.is_empty();
        self.common.verdict(!missed, summary)
    }
}

async fn acquire_batch(
    client: &Client,
    names: impl Iterator<Item = String>,
    ttl_ms: u64,
) -> Result<(), String> {
    let locks = names.map(|name| ClaimRequest { name, ..ClaimRequest::default() }).collect();
    let request = AcquireManyRequest {
        owner: Some("drain".to_owned()),
        ttl_ms: TtlMs::Ms(ttl_ms),
        locks,
        ..AcquireManyRequest::default()
    };
    let taken = client.acquire_locks(request.into(), |_| {}).await;
    taken.map(drop).map_err(|error| format!("take {LOCKS_PER_REQUEST} leases: {error}"))
}

/// Waits until the last lease has expired, and returns the time.
async fn watch(endpoints: &[String]) -> Result<Instant, String> {
    let client = client(endpoints, 0);
    loop {
        let page =
            client.list("drain/", ListOptions { limit: Some(1), ..ListOptions::default() }).await;
        let page = page.map_err(|error| format!("list the leases: {error}"))?;
        if page.locks.is_empty() {
            return Ok(Instant::now());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
