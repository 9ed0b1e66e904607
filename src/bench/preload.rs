//! Creates the live locks that the cluster holds during a measurement, and removes them at the end.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use oarlock_client::{Client, ClientError};
use tokio::task::JoinSet;

use crate::clients::LOCKS_PER_REQUEST;
use crate::connection::{BenchConnection, Id, Keeper, Trouble};
use crate::plan::BenchPlan;

/// Number of requests in flight while live locks are created or removed.
const WORKERS: usize = 16;
/// Locks that a worker creates before it checks for a stop. A session holds as many.
const PORTION: u64 = 1_000;
/// TTL of live locks, longer than any run. If this process is killed, the locks expire after it.
const TTL: Duration = Duration::from_hours(2);
/// Tries of one request, so that creation survives a change of the leader.
const TRIES: usize = 5;
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Longest time for removing locks whose lease ids are unknown.
const SWEEP_DEADLINE: Duration = Duration::from_mins(1);

/// Creates a part of the live locks.
struct Worker {
    connection: BenchConnection,
    /// What holds the locks that it created.
    live: Vec<Id>,
    prefix: Arc<str>,
    count: u64,
    in_sessions: bool,
    next: Arc<AtomicU64>,
    done: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
}

/// Creates the live locks of the plan, or fewer after a stop. Returns their leases, or the sessions that hold them,
/// and the error that ended the creation.
pub(crate) async fn create(
    plan: &BenchPlan,
    prefix: &Arc<str>,
    done: &Arc<AtomicU64>,
    stop: &Arc<AtomicBool>,
) -> (Vec<Id>, Result<(), String>) {
    let next = Arc::<AtomicU64>::default();
    let worker = |number| Worker {
        connection: BenchConnection::of(plan, number),
        live: Vec::new(),
        prefix: Arc::clone(prefix),
        count: plan.live_locks,
        in_sessions: plan.live_in_sessions,
        next: Arc::clone(&next),
        done: Arc::clone(done),
        stop: Arc::clone(stop),
    };
    let mut workers: JoinSet<_> = (0..WORKERS).map(worker).map(Worker::work).collect();
    let mut all = Vec::new();
    let mut result = Ok(());
    while let Some(worker) = workers.join_next().await {
        let (live, ended) = match worker {
            Ok(ended) => ended,
            Err(error) => (Vec::new(), Err(Trouble::Lost(error.to_string()))),
        };
        all.extend(live);
        if let Err(trouble) = ended {
            // The others end before their next portion.
            next.store(plan.live_locks, Relaxed);
            result = Err(format!("create live locks: {}", trouble.why()));
        }
    }
    (all, result)
}

impl Worker {
    async fn work(mut self) -> (Vec<Id>, Result<(), Trouble>) {
        loop {
            let first = self.next.fetch_add(PORTION, Relaxed);
            if first >= self.count || self.stop.load(Relaxed) {
                return (self.live, Ok(()));
            }
            let end = self.count.min(first + PORTION);
            if let Err(trouble) = self.portion(first..end).await {
                return (self.live, Err(trouble));
            }
        }
    }

    async fn portion(&mut self, numbers: Range<u64>) -> Result<(), Trouble> {
        let mut keeper = Keeper::Ttl(TTL);
        if self.in_sessions {
            let session = self.connection.open_session(TTL).await?;
            self.live.push(session);
            keeper = Keeper::Session(session);
        }
        let mut first = numbers.start;
        while first < numbers.end && !self.stop.load(Relaxed) {
            let end = numbers.end.min(first + LOCKS_PER_REQUEST);
            let leases = self.request(keeper, first..end).await?;
            if !self.in_sessions {
                self.live.extend(leases);
            }
            self.done.fetch_add(end - first, Relaxed);
            first = end;
        }
        Ok(())
    }

    async fn request(&mut self, keeper: Keeper, numbers: Range<u64>) -> Result<Vec<Id>, Trouble> {
        let mut last = Trouble::Lost("no try".to_owned());
        for attempt in 0..TRIES {
            // After a lost answer the locks may be held. The last cleanup finds them by their
            // names.
            let name = |number| format!("{}live/{number:07}-{attempt}", self.prefix);
            match self.connection.acquire_many(numbers.clone().map(name), keeper).await {
                Err(Trouble::Lost(why)) => last = Trouble::Lost(why),
                other => return other,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Err(last)
    }
}

/// Ends the leases or sessions that [`create`] returned. The last cleanup removes what fails here.
pub(crate) async fn remove(plan: &BenchPlan, live: Vec<Id>, done: &Arc<AtomicU64>) {
    let live = Arc::new(live);
    let in_sessions = plan.live_in_sessions;
    let mut workers = JoinSet::new();
    for number in 0..WORKERS {
        let mut connection = BenchConnection::of(plan, number);
        let live = Arc::clone(&live);
        let done = Arc::clone(done);
        workers.spawn(async move {
            for id in live.iter().skip(number).step_by(WORKERS) {
                // The last cleanup removes what fails here.
                let _ = if in_sessions {
                    connection.close_session(*id).await
                } else {
                    connection.release(*id).await
                };
                done.fetch_add(1, Relaxed);
            }
        });
    }
    while workers.join_next().await.is_some() {}
}

/// Releases all locks that are still held below the prefix: their lease ids were lost with the
/// answers. Returns what it could not release.
pub(crate) async fn sweep(client: &Client, prefix: &str) -> Result<(), String> {
    let began = Instant::now();
    let failed = |error: ClientError| format!("clean up below {prefix}: {error}");
    loop {
        let page = client.list(prefix, 1_000, None).await.map_err(failed)?;
        let Some(first) = page.locks.first() else { return Ok(()) };
        if began.elapsed() > SWEEP_DEADLINE {
            return Err(format!("{} is still there", first.lock));
        }
        for lock in page.locks.iter().filter(|lock| lock.held) {
            // No other client knows the prefix, so these are locks of this run.
            let swept = client.force_release(&lock.lock, None, "bench cleans up", Some(0)).await;
            swept.map_err(failed)?;
        }
        if page.locks.iter().all(|lock| !lock.held) {
            // Waiters whose connection is gone leave by themselves.
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}
