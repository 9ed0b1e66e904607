//! Open-loop background clients, for measuring latency during a disturbance.
//!
//! Requests start on a fixed schedule, and latency is measured from the scheduled time. A stall
//! therefore shows in every request that was due during it, not just in one per client.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use oarlock_client::wire::{AcquireRequest, TtlMs};
use oarlock_client::{Client, Options};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// Interval between two acquire-release pairs of one client.
const INTERVAL: Duration = Duration::from_millis(25);

const DEADLINE: Duration = Duration::from_secs(30);

/// The scheduled start of an acquire-release pair, and the latency of its slower request.
pub(crate) type Arrival = (Instant, Duration);

/// Clients that each acquire and release an uncontended lock at a fixed rate.
pub(crate) struct OpenLoopClients {
    stop: Arc<AtomicBool>,
    clients: JoinSet<Result<Vec<Arrival>, String>>,
}

impl OpenLoopClients {
    /// Starts the clients. Their locks have names under `name`, which no other client may use.
    pub(crate) fn start(endpoints: &[String], name: &str, clients: u64) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let mut set = JoinSet::new();
        for number in 0..clients {
            let lock = format!("{name}/{number}");
            set.spawn(arrive(client(endpoints, number), lock, Arc::clone(&stop)));
        }
        Self { stop, clients: set }
    }

    /// Stops the clients and returns all arrivals.
    pub(crate) async fn stop(mut self) -> Result<Vec<Arrival>, String> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Vec::new();
        while let Some(ended) = self.clients.join_next().await {
            all.extend(ended.map_err(|error| format!("a bystander failed: {error}"))??);
        }
        Ok(all)
    }
}

/// Creates a client whose first endpoint depends on `number`, to spread clients over the nodes.
pub(crate) fn client(endpoints: &[String], number: u64) -> Client {
    let mut endpoints = endpoints.to_vec();
    let shift = usize::try_from(number).unwrap_or(0) % endpoints.len();
    endpoints.rotate_left(shift);
    Client::new(Options { endpoints, deadline: DEADLINE, ..Options::default() })
}

/// Sorted latencies of the pairs that were scheduled between `from` and `to`.
pub(crate) fn between(all: &[Arrival], from: Instant, to: Instant) -> Vec<Duration> {
    let inside = all.iter().filter(|(at, _)| from <= *at && *at <= to);
    let mut took: Vec<Duration> = inside.map(|(_, took)| *took).collect();
    took.sort_unstable();
    took
}

async fn arrive(
    client: Client,
    lock: String,
    stop: Arc<AtomicBool>,
) -> Result<Vec<Arrival>, String> {
    let (mut arrivals, mut scheduled_at) = (Vec::new(), Instant::now());
    while !stop.load(Ordering::Relaxed) {
        scheduled_at += INTERVAL;
        sleep_until(scheduled_at).await;
        let request = AcquireRequest {
            owner: Some("bystander".to_owned()),
            ttl_ms: TtlMs::Ms(60_000),
            ..AcquireRequest::default()
        };
        let taken = client.acquire(&lock, request).await;
        let (lease, _) = taken.map_err(|error| format!("a bystander's acquire: {error}"))?;
        let acquired = Instant::now();
        let released = client.release(&lease.lease_id).await;
        released.map_err(|error| format!("a bystander's release: {error}"))?;
        arrivals.push((scheduled_at, (acquired - scheduled_at).max(acquired.elapsed())));
    }
    Ok(arrivals)
}
