//! The clients, one file for each kind. All work at once on the same few locks, with leases of one
//! to five seconds. Some abandon their leases or return too late, so that hundreds of leases
//! expire.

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

use self::rate_limit::Pace;
use self::resource::Resource;
use crate::history::History;
use crate::random::Chance;

pub use self::cleanup::{Stuck, every_lock_is_acquirable};
pub use self::locks::Locks;

/// Deadline of an impatient client's call, shorter than most elections.
const IMPATIENT: Duration = Duration::from_millis(800);

/// How long a request waits for its locks, if it waits.
const WAIT_MS: u64 = 5_000;

/// The kinds of sixteen clients in a row. With fewer clients, only the first kinds run.
const KINDS: [Kind; 16] = [
    Kind::Exclusive,
    Kind::Permits,
    Kind::Order,
    Kind::Looks,
    Kind::Many,
    Kind::Sessions,
    Kind::Guarded,
    Kind::Shared,
    Kind::Repeats,
    Kind::Values,
    Kind::Order,
    Kind::Exclusive,
    Kind::Permits,
    Kind::Many,
    Kind::Order,
    Kind::Exclusive,
];

/// One of so many clients speaks the protocol of Redis, if the cluster serves it.
const REDIS_EVERY: u64 = 6;

#[derive(Debug, Clone, Copy)]
enum Kind {
    Exclusive,
    Shared,
    Permits,
    Sessions,
    Order,
    Many,
    Guarded,
    Values,
    Repeats,
    Looks,
}

/// What the clients work on, and how.
#[derive(Debug, Clone)]
pub struct Plan {
    pub endpoints: Vec<String>,
    /// Where the nodes serve clients of Redis; without addresses there are none.
    pub redis: Vec<String>,
    /// The credential of the clients.
    pub identity: Identity,
    pub locks: Locks,
    pub clients: u16,
    /// The most calls per second of all clients together.
    pub rate: Option<u32>,
    /// Determines the clients' choices and request ids. Two runs on one cluster must have different
    /// seeds.
    pub seed: u64,
    /// Deadline of each call, without its wait.
    pub deadline: Duration,
}

impl Plan {
    /// Lets some of the clients speak the protocol of Redis.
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

pub struct Workload {
    stop: Arc<AtomicBool>,
    clients: JoinSet<()>,
    origin: Instant,
    history: Arc<History>,
}

/// The state of one worker.
struct Worker {
    clients: Vec<Client>,
    locks: Locks,
    chance: Chance,
    origin: Instant,
    history: Arc<History>,
    resource: Arc<Resource>,
    pace: Option<Arc<Pace>>,
    stop: Arc<AtomicBool>,
    seed: u64,
    number: u64,
    /// Counter for the numbers of requests, sessions and values.
    given: AtomicU64,
}

impl Worker {
    fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    fn goes_on(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    /// A number that no other request, session or value has. It is never zero.
    fn next_number(&self) -> u64 {
        (self.number + 1) << 32 | self.given.fetch_add(1, Ordering::Relaxed)
    }

    fn some_ttl_ms(&mut self) -> u64 {
        1_000 + 500 * self.chance.below(9)
    }

    /// True in one of `count` cases, at random.
    fn once_in(&mut self, count: u64) -> bool {
        self.chance.below(count) == 0
    }

    async fn sleep_below(&mut self, ms: u64) {
        let pause = Duration::from_millis(self.chance.below(ms));
        tokio::time::sleep(pause).await;
    }

    /// Waits for a slot if the rate of calls is limited.
    async fn turn(&self) {
        if let Some(pace) = &self.pace {
            sleep_until(pace.slot()).await;
        }
    }

    /// Counts a call that must not wait, such as a release.
    fn count(&self) {
        if let Some(pace) = &self.pace {
            let _taken = pace.slot();
        }
    }
}

impl Workload {
    pub fn start(plan: &Plan, history: &Arc<History>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let resource = Arc::new(Resource::default());
        let pace = plan.rate.map(|rate| Arc::new(Pace::new(rate)));
        let origin = Instant::now();
        let mut clients = JoinSet::new();
        for number in 0..u64::from(plan.clients) {
            let worker = Worker {
                clients: clients_of(plan, number),
                locks: plan.locks.clone(),
                chance: Chance::new(plan.seed ^ (number + 1) << 32),
                origin,
                history: Arc::clone(history),
                resource: Arc::clone(&resource),
                pace: pace.clone(),
                stop: Arc::clone(&stop),
                seed: plan.seed,
                number,
                given: AtomicU64::new(1),
            };
            let kind = KINDS[usize::try_from(number).unwrap_or(0) % KINDS.len()];
            if !plan.redis.is_empty() && number % REDIS_EVERY == REDIS_EVERY - 1 {
                clients.spawn(redis::run(worker, plan.redis.clone()));
            } else {
                clients.spawn(work(kind, worker));
            }
        }
        Self { stop, clients, origin, history: Arc::clone(history) }
    }

    /// Time since the start, as the history records it.
    pub fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    /// Lets every client finish its current work.
    pub async fn stop(mut self, patience: Duration) -> Result<(), String> {
        self.stop.store(true, Ordering::Relaxed);
        self.history.stops(self.now());
        let ends = async {
            while let Some(ended) = self.clients.join_next().await {
                ended.map_err(|error| format!("a client of the harness failed: {error}"))?;
            }
            Ok(())
        };
        let late = |_| Err(format!("a client did not end within {patience:?}"));
        timeout(patience, ends).await.unwrap_or_else(late)
    }
}

async fn work(kind: Kind, worker: Worker) {
    match kind {
        Kind::Exclusive => exclusive::run(worker).await,
        Kind::Shared => shared::run(worker).await,
        Kind::Permits => permits::run(worker).await,
        Kind::Sessions => sessions::run(worker).await,
        Kind::Order => queue_order::run(worker).await,
        Kind::Many => multi_lock::run(worker).await,
        Kind::Guarded => fencing::run(worker).await,
        Kind::Values => values::run(worker).await,
        Kind::Repeats => duplicates::run(worker).await,
        Kind::Looks => reads::run(worker).await,
    }
}

/// Two clients that start at different nodes. Every third pair has a short deadline: it gives up
/// where the others retry until they have a result, and so leaves calls with an unknown outcome.
fn clients_of(plan: &Plan, number: u64) -> Vec<Client> {
    let is_impatient = number % 3 == 2;
    let deadline = if is_impatient { plan.deadline.min(IMPATIENT) } else { plan.deadline };
    let first = usize::try_from(number).unwrap_or(0);
    (first..first + 2)
        .map(|shift| {
            let mut endpoints = plan.endpoints.clone();
            let shift = shift % endpoints.len().max(1);
            endpoints.rotate_left(shift);
            let identity = plan.identity.clone();
            Client::new(Options { endpoints, deadline, identity })
        })
        .collect()
}
