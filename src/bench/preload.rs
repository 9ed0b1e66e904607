//! Preloads the cluster with background locks (`--live`), and removes them after the run.
//!
//! These "live locks" are held but not used during the measurement. They show how the size of the
//! state affects latency and memory.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use oarlock_client::{Client, ClientError, ListOptions};
use tokio::task::JoinSet;

use crate::clients::LOCKS_PER_REQUEST;
use crate::connection::{BenchConnection, Id, Lifetime, RequestError};
use crate::plan::BenchPlan;

/// Number of requests in flight while live locks are created or removed.
const WORKERS: usize = 16;
/// Number of locks that a worker takes from the shared counter at a time. With `live_in_sessions`,
/// each chunk gets one session.
const CHUNK_LOCKS: u64 = 1_000;
/// TTL of the preloaded locks. It outlasts any run, and lets the locks expire if this process is
/// killed.
const TTL: Duration = Duration::from_hours(2);
/// Maximum number of attempts per request, so that preloading survives a leader change.
const ATTEMPTS_MAX: usize = 5;
const RETRY_BACKOFF: Duration = Duration::from_millis(500);
/// Time limit for [`sweep`].
const SWEEP_DEADLINE: Duration = Duration::from_mins(1);

/// One of the concurrent tasks that acquire background locks before a benchmark
/// (`oarlock bench --live`), so that the measurement runs against a populated cluster.
struct Worker {
    connection: BenchConnection,
    /// Ids of the leases that this worker acquired, or of the sessions that own them.
    ids: Vec<Id>,
    prefix: Arc<str>,
    /// Number of locks that all workers acquire together.
    lock_count: u64,
    in_sessions: bool,
    /// Number of the first lock in the chunk that a worker takes next.
    next_lock: Arc<AtomicU64>,
    /// Number of locks that all workers have acquired so far.
    created: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
}

/// Acquires the plan's live locks, or fewer if `stop` is set meanwhile. Counts them in `created`.
///
/// Returns the lease or session ids even if preloading fails, so that the caller can clean up.
pub(crate) async fn create(
    plan: &BenchPlan,
    prefix: &Arc<str>,
    created: &Arc<AtomicU64>,
    stop: &Arc<AtomicBool>,
) -> (Vec<Id>, Result<(), String>) {
    let next_lock = Arc::<AtomicU64>::default();
    let mut workers = JoinSet::new();
    for number in 0..WORKERS {
        let worker = Worker {
            connection: BenchConnection::of(plan, number),
            ids: Vec::new(),
            prefix: Arc::clone(prefix),
            lock_count: plan.live_locks,
            in_sessions: plan.live_in_sessions,
            next_lock: Arc::clone(&next_lock),
            created: Arc::clone(created),
            stop: Arc::clone(stop),
        };
        workers.spawn(worker.work());
    }

    // Wait for all workers even after an error, because the cleanup needs their ids.
    let mut ids = Vec::new();
    let mut result = Ok(());
    while let Some(joined) = workers.join_next().await {
        let (worker_ids, worker_result) = match joined {
            Ok(output) => output,
            Err(join_error) => (Vec::new(), Err(RequestError::Unknown(join_error.to_string()))),
        };
        ids.extend(worker_ids);

        if let Err(error) = worker_result {
            // Exhaust the counter, so that the other workers stop after their current chunk.
            next_lock.store(plan.live_locks, Relaxed);
            result = Err(format!("cannot create the live locks: {}", error.reason()));
        }
    }
    (ids, result)
}

impl Worker {
    /// Acquires chunks of locks until none is left, the run is stopped or a request fails.
    async fn work(mut self) -> (Vec<Id>, Result<(), RequestError>) {
        loop {
            let first = self.next_lock.fetch_add(CHUNK_LOCKS, Relaxed);
            if first >= self.lock_count || self.stop.load(Relaxed) {
                return (self.ids, Ok(()));
            }

            let end = self.lock_count.min(first + CHUNK_LOCKS);
            if let Err(error) = self.create_chunk(first..end).await {
                return (self.ids, Err(error));
            }
        }
    }

    /// Acquires the locks with these numbers, in as many requests as necessary.
    async fn create_chunk(&mut self, numbers: Range<u64>) -> Result<(), RequestError> {
        let lifetime = if self.in_sessions {
            let session = self.connection.open_session(TTL).await?;
            self.ids.push(session);
            Lifetime::Session(session)
        } else {
            Lifetime::Ttl(TTL)
        };

        let mut first = numbers.start;
        while first < numbers.end && !self.stop.load(Relaxed) {
            let end = numbers.end.min(first + LOCKS_PER_REQUEST);
            let leases = self.acquire_with_retries(lifetime, first..end).await?;

            // Closing a session releases its leases, so their ids are not needed.
            if !self.in_sessions {
                self.ids.extend(leases);
            }
            self.created.fetch_add(end - first, Relaxed);
            first = end;
        }
        Ok(())
    }

    /// Acquires the locks with these numbers in one request. Retries while the outcome is unknown.
    async fn acquire_with_retries(
        &mut self,
        lifetime: Lifetime,
        numbers: Range<u64>,
    ) -> Result<Vec<Id>, RequestError> {
        let mut last_error = RequestError::Unknown("no attempt was made".to_owned());
        for attempt in 0..ATTEMPTS_MAX {
            // If a response was lost, the locks may be held already, so each attempt uses new
            // names. `sweep` releases the orphaned locks by prefix.
            let names =
                numbers.clone().map(|number| format!("{}live/{number:07}-{attempt}", self.prefix));
            match self.connection.acquire_many(names, lifetime).await {
                Err(error @ RequestError::Unknown(_)) => last_error = error,
                result => return result,
            }
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
        Err(last_error)
    }
}

/// Releases the leases or closes the sessions that [`create`] returned. `removed` counts the
/// attempts, including failed ones, for the progress display.
pub(crate) async fn remove(plan: &BenchPlan, ids: Vec<Id>, removed: &Arc<AtomicU64>) {
    let ids = Arc::new(ids);
    let in_sessions = plan.live_in_sessions;

    let mut workers = JoinSet::new();
    for number in 0..WORKERS {
        let mut connection = BenchConnection::of(plan, number);
        let ids = Arc::clone(&ids);
        let removed = Arc::clone(removed);
        workers.spawn(async move {
            // The ids are assigned to the workers round-robin.
            for id in ids.iter().skip(number).step_by(WORKERS) {
                // `sweep` releases any lock for which this fails.
                let _ = if in_sessions {
                    connection.close_session(*id).await
                } else {
                    connection.release(*id).await
                };
                removed.fetch_add(1, Relaxed);
            }
        });
    }

    while workers.join_next().await.is_some() {}
}

/// Force-releases all locks that are still held under `prefix`. These are locks whose lease id was
/// lost with a response, or whose release failed. Fails if locks remain after `SWEEP_DEADLINE`.
pub(crate) async fn sweep(client: &Client, prefix: &str) -> Result<(), String> {
    let started_at = Instant::now();
    loop {
        // Released locks disappear from the list, so each round reads the first page again.
        let page = client
            .list(prefix, ListOptions { limit: Some(1_000), ..ListOptions::default() })
            .await
            .map_err(|error| sweep_error(prefix, &error))?;
        let Some(first_lock) = page.locks.first() else { return Ok(()) };
        if started_at.elapsed() > SWEEP_DEADLINE {
            return Err(format!("{} still exists after the cleanup", first_lock.lock));
        }

        // The prefix is random, so these locks all belong to this run.
        // `None` selects every holder, and a lock-delay of 0 frees the lock immediately.
        for lock in page.locks.iter().filter(|lock| lock.held) {
            client
                .force_release(&lock.lock, None, "benchmark cleanup", Some(0))
                .await
                .map_err(|error| sweep_error(prefix, &error))?;
        }

        if page.locks.iter().all(|lock| !lock.held) {
            // Only waiters remain. The cluster removes them once it detects the disconnect.
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
    }
}

fn sweep_error(prefix: &str, error: &ClientError) -> String {
    format!("cannot clean up under {prefix}: {error}")
}
