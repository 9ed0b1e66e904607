//! The workload: concurrent clients that compete for a few locks and record their operations.
//!
//! Each client is a `Worker` task that runs one kind of behaviour in a loop, and each behaviour has
//! a module. Together they cover exclusive and shared locks, semaphores, multi-lock requests,
//! sessions, values, queue order, duplicate requests, fencing and the Redis protocol. All
//! behaviours draw from the same [`Locks`], so that features are also tested in combination.
//!
//! The workload provokes the cases in which a lock service is most likely to fail:
//!
//! - TTLs are one to five seconds, and some leases are abandoned, so that hundreds expire in a run,
//!   many of them during a fault.
//! - Some holders sleep past their lease and then write to a fenced resource.
//! - Every third worker has a deadline shorter than most elections, which leaves operations with an
//!   unknown outcome.
//!
//! Workers make no assertions. They record in the [`History`], which the checker evaluates
//! afterwards.

mod cleanup;
mod duplicates;
mod exclusive;
mod fencing;
mod locks;
mod multi_lock;
mod operations;
mod permits;
mod queue_order;
mod rate_limit;
mod reads;
mod redis;
mod resource;
mod sessions;
mod shared;
mod values;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use oarlock_client::{Client, Identity, Options};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use self::rate_limit::RateLimiter;
use self::resource::Resource;
use crate::history::History;
use crate::random::Rng;

pub use self::cleanup::{CleanupError, every_lock_is_acquirable};
pub use self::locks::Locks;

/// Request deadline of every third worker. It is shorter than most elections.
const SHORT_DEADLINE: Duration = Duration::from_millis(800);

/// Maximum wait for a lock, for requests that wait.
const WAIT_MS: u64 = 5_000;

/// The behaviour of worker `n` is `KINDS[n % 16]`. With fewer workers, only the first kinds run.
const KINDS: [Kind; 16] = [
    Kind::Exclusive,
    Kind::Permits,
    Kind::QueueOrder,
    Kind::Reads,
    Kind::MultiLock,
    Kind::Sessions,
    Kind::Fencing,
    Kind::Shared,
    Kind::Duplicates,
    Kind::Values,
    Kind::QueueOrder,
    Kind::Exclusive,
    Kind::Permits,
    Kind::MultiLock,
    Kind::QueueOrder,
    Kind::Exclusive,
];

/// One in this many workers uses the Redis protocol, if the plan has Redis addresses.
const REDIS_EVERY: u64 = 6;

/// The behaviour that a worker runs in a loop.
#[derive(Debug, Clone, Copy)]
enum Kind {
    Exclusive,
    Shared,
    Permits,
    Sessions,
    QueueOrder,
    MultiLock,
    Fencing,
    Values,
    Duplicates,
    Reads,
}

/// The parameters of a test workload: endpoints, credentials, locks, concurrency and seed.
#[derive(Debug, Clone)]
pub struct Plan {
    pub endpoints: Vec<String>,
    /// Redis protocol addresses of the nodes. If it is empty, no worker uses that protocol.
    pub redis: Vec<String>,
    /// The credential of the clients.
    pub identity: Identity,
    pub locks: Locks,
    pub clients: u16,
    /// Maximum number of requests per second across all clients.
    pub rate: Option<u32>,
    /// Determines the clients' choices and request ids. Two runs on one cluster must have different
    /// seeds.
    pub seed: u64,
    /// Deadline of each request, excluding its wait for a lock.
    pub deadline: Duration,
}

impl Plan {
    /// Makes some of the workers use the Redis protocol. All locks move under the prefix of Redis
    /// database 0, so that both protocols compete for them.
    #[must_use]
    pub fn with_redis(self, addresses: Vec<String>) -> Self {
        let prefix = [redis::PREFIX, self.locks.prefix()].concat();
        Self { redis: addresses, locks: Locks::new(&prefix, self.clients), ..self }
    }

    /// Clients without a rate limit, for a cluster that serves only this test.
    pub fn of_tests(endpoints: &[String], seed: u64) -> Self {
        Self {
            endpoints: endpoints.to_vec(),
            redis: Vec::new(),
            identity: Identity::default(),
            locks: Locks::new("jepsen/", 24),
            clients: 24,
            rate: None,
            seed,
            deadline: Duration::from_secs(30),
        }
    }
}

/// A running workload: the handle with which its workers are stopped.
pub struct Workload {
    stop: Arc<AtomicBool>,
    workers: JoinSet<()>,
    origin: Instant,
    history: Arc<History>,
}

/// One task of the workload. It has two API clients that prefer different nodes, and shares the
/// history and the fenced resource with all other workers.
struct Worker {
    clients: Vec<Client>,
    locks: Locks,
    rng: Rng,
    origin: Instant,
    history: Arc<History>,
    resource: Arc<Resource>,
    rate_limiter: Option<Arc<RateLimiter>>,
    stop: Arc<AtomicBool>,
    seed: u64,
    number: u64,
    /// Counter for the numbers of requests, sessions and values.
    counter: AtomicU64,
}

impl Worker {
    fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    /// A number that no other request, session or value has. It is never zero.
    fn next_number(&self) -> u64 {
        (self.number + 1) << 32 | self.counter.fetch_add(1, Ordering::Relaxed)
    }

    fn random_ttl_ms(&mut self) -> u64 {
        1_000 + 500 * self.rng.below(9)
    }

    /// True in one of `count` cases, at random.
    fn once_in(&mut self, count: u64) -> bool {
        self.rng.below(count) == 0
    }

    async fn sleep_below(&mut self, ms: u64) {
        let delay = Duration::from_millis(self.rng.below(ms));
        tokio::time::sleep(delay).await;
    }

    /// Waits until the rate limit allows the next request.
    async fn throttle(&self) {
        if let Some(rate_limiter) = &self.rate_limiter {
            sleep_until(rate_limiter.reserve_slot()).await;
        }
    }

    /// Charges the rate limit for a request that must not be delayed, such as a release.
    fn charge_rate_limit(&self) {
        if let Some(rate_limiter) = &self.rate_limiter {
            let _slot = rate_limiter.reserve_slot();
        }
    }
}

impl Workload {
    /// Spawns the workers, which record their operations in `history` until they are stopped.
    pub fn start(plan: &Plan, history: &Arc<History>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let resource = Arc::new(Resource::default());
        let rate_limiter = plan.rate.map(|rate| Arc::new(RateLimiter::new(rate)));
        let origin = Instant::now();

        let mut workers = JoinSet::new();
        for number in 0..u64::from(plan.clients) {
            let worker = Worker {
                clients: clients_of(plan, number),
                locks: plan.locks.clone(),
                // Each worker makes its own sequence of choices.
                rng: Rng::new(plan.seed ^ (number + 1) << 32),
                origin,
                history: Arc::clone(history),
                resource: Arc::clone(&resource),
                rate_limiter: rate_limiter.clone(),
                stop: Arc::clone(&stop),
                seed: plan.seed,
                number,
                counter: AtomicU64::new(1),
            };

            // If the plan has Redis addresses, the last of every `REDIS_EVERY` workers competes for
            // the locks through that protocol. The others cycle through the kinds of behaviour.
            let uses_redis = !plan.redis.is_empty() && number % REDIS_EVERY == REDIS_EVERY - 1;
            if uses_redis {
                workers.spawn(redis::run(worker, plan.redis.clone()));
            } else {
                let kind = KINDS[usize::try_from(number).unwrap_or(0) % KINDS.len()];
                workers.spawn(work(kind, worker));
            }
        }
        Self { stop, workers, origin, history: Arc::clone(history) }
    }

    /// Time since the start, as the history records it.
    pub fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    /// Signals the workers to stop, and waits up to `time_limit` for their current iterations to
    /// finish.
    pub async fn stop(mut self, time_limit: Duration) -> Result<(), String> {
        self.stop.store(true, Ordering::Relaxed);
        self.history.record_stop(self.now());

        let Ok(result) = timeout(time_limit, self.join_workers()).await else {
            return Err(format!("a client did not end within {time_limit:?}"));
        };
        result
    }

    /// Waits for all workers, and fails as soon as one has panicked.
    async fn join_workers(&mut self) -> Result<(), String> {
        while let Some(joined) = self.workers.join_next().await {
            joined.map_err(|error| format!("a client of the harness failed: {error}"))?;
        }
        Ok(())
    }
}

async fn work(kind: Kind, worker: Worker) {
    match kind {
        Kind::Exclusive => exclusive::run(worker).await,
        Kind::Shared => shared::run(worker).await,
        Kind::Permits => permits::run(worker).await,
        Kind::Sessions => sessions::run(worker).await,
        Kind::QueueOrder => queue_order::run(worker).await,
        Kind::MultiLock => multi_lock::run(worker).await,
        Kind::Fencing => fencing::run(worker).await,
        Kind::Values => values::run(worker).await,
        Kind::Duplicates => duplicates::run(worker).await,
        Kind::Reads => reads::run(worker).await,
    }
}

/// Creates a worker's two clients, which prefer different nodes. Every third worker gets a short
/// deadline. It gives up where the others retry, which produces operations with an unknown outcome.
fn clients_of(plan: &Plan, number: u64) -> Vec<Client> {
    let has_short_deadline = number % 3 == 2;
    let deadline =
        if has_short_deadline { plan.deadline.min(SHORT_DEADLINE) } else { plan.deadline };

    // A client prefers its first endpoint, so rotating the list spreads the clients over the nodes.
    let first_node = usize::try_from(number).unwrap_or(0);
    let mut clients = Vec::new();
    for node in first_node..first_node + 2 {
        let mut endpoints = plan.endpoints.clone();
        endpoints.rotate_left(node % plan.endpoints.len().max(1));
        clients.push(Client::new(Options { endpoints, deadline, identity: plan.identity.clone() }));
    }
    clients
}
