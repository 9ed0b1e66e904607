//! `oarlock-jepsen drain`: many leases fall due within the same second. Measures how long it takes
//! until all have ended, and how long other clients wait for their locks meanwhile.

use std::time::Duration;

use clap::Args;
use oarlock_client::Client;
use oarlock_client::wire::{AcquireManyRequest, ClaimRequest, TtlMs};
use oarlock_jepsen::report::percentile;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::measure::Measure;
use crate::open_loop::{Arrival, Arrivals, between, client};
use crate::say;

/// Locks of one request: the most that the API accepts.
const LOCKS_PER_REQUEST: u64 = 64;
/// Clients that acquire the leases.
const FILLERS: u64 = 8;
/// Clients that meanwhile acquire and release other locks at fixed moments.
const BYSTANDERS: u64 = 8;

/// A rate that any machine reaches, from which the common deadline is computed.
const LEASES_PER_S: u64 = 1_500;

const DRAINED_WITHIN: Duration = Duration::from_secs(10);
const BYSTANDER_P99: Duration = Duration::from_millis(100);

const GIVE_UP: Duration = Duration::from_mins(3);
const LOOK_PAUSE: Duration = Duration::from_millis(20);

#[derive(Debug, Args)]
pub(crate) struct Drain {
    /// Leases that fall due within the same second
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(64..=1_000_000))]
    leases: u64,
    #[command(flatten)]
    common: Measure,
}

impl Drain {
    pub(crate) async fn measure(&self) -> Result<String, String> {
        let cluster = self.common.cluster(3, 0).await?;
        let endpoints = cluster.endpoints();
        let due = Instant::now() + Duration::from_secs(3 + self.leases / LEASES_PER_S);
        self.fill(&endpoints, due).await?;
        let filled = Instant::now();
        if filled + Duration::from_secs(1) > due {
            return Err(format!("this machine is too slow to take {} leases in time", self.leases));
        }
        say(&format!("{} leases held, due together in {:.1?}", self.leases, due - filled));
        let bystanders = Arrivals::start(&endpoints, "bystander", BYSTANDERS);
        let drained = timeout(GIVE_UP, watch(&endpoints))
            .await
            .map_err(|_| format!("not all leases were over after {GIVE_UP:?}"))??;
        self.judge(due, drained, &bystanders.stop().await?)
    }

    /// Acquires all leases so that they end at the given moment.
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
                    take(&client, names, u64::try_from(left.as_millis()).unwrap_or(0)).await?;
                }
                Ok::<(), String>(())
            });
        }
        while let Some(ended) = fillers.join_next().await {
            ended.map_err(|error| format!("a filler failed: {error}"))??;
        }
        Ok(())
    }

    fn judge(
        &self,
        due: Instant,
        drained: Instant,
        arrivals: &[Arrival],
    ) -> Result<String, String> {
        let took = drained.saturating_duration_since(due);
        let before = between(arrivals, due.checked_sub(GIVE_UP).unwrap_or(due), due);
        let during = between(arrivals, due, drained);
        let p99 = percentile(&during, 99);
        let told = format!(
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
        self.common.verdict(!missed, told)
    }
}

async fn take(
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
    let taken = client.acquire_many(request).await;
    taken.map(drop).map_err(|error| format!("take {LOCKS_PER_REQUEST} leases: {error}"))
}

/// Waits until the last lease has ended, and returns that moment.
async fn watch(endpoints: &[String]) -> Result<Instant, String> {
    let client = client(endpoints, 0);
    loop {
        let page = client.list("drain/", 1, None).await;
        let page = page.map_err(|error| format!("list the leases: {error}"))?;
        if page.locks.is_empty() {
            return Ok(Instant::now());
        }
        tokio::time::sleep(LOOK_PAUSE).await;
    }
}
