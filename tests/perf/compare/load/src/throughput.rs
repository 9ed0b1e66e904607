//! Throughput, latency and CPU time in a closed loop: each client has one request in flight.
//!
//! The clients run from the warm-up to the end. The figures cover the operations
//! that complete in a window after the warm-up.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{sleep, timeout};

use crate::clients::{LockClient, TIMEOUT, lock_name};
use crate::cpu::cpu_time;

#[derive(Deserialize)]
pub(crate) struct ThroughputParams {
    pub(crate) workload: Workload,
    pub(crate) clients: u32,
    /// Whether all clients share one connection.
    pub(crate) is_shared: bool,
    pub(crate) warmup_ms: u64,
    pub(crate) duration_ms: u64,
    /// The mean of a random pause after each pair, so that the clients do not fall into step.
    pub(crate) pause_ms: u64,
    /// The processes whose CPU time counts as that of the servers.
    pub(crate) server_pids: Vec<u32>,
}

/// The operation that each client repeats.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Workload {
    /// Acquire and release the client's own lock.
    Pairs,
    /// Acquire and release the one lock for which all clients compete.
    Contended,
    /// Renew the client's own lock.
    Renewals,
}

/// The latencies are those of the acquire or the renewal. The CPU times are per operation.
#[derive(Debug, Serialize)]
pub(crate) struct ThroughputFigures {
    per_s: f64,
    p50_ms: f64,
    p99_ms: f64,
    /// The operations of the least served client, divided by those of the most served.
    fairness: f64,
    server_cpu_us: f64,
    client_cpu_us: f64,
}

/// The state that the clients share with the task that times them.
#[derive(Default)]
struct Progress {
    is_measuring: AtomicBool,
    is_stopping: AtomicBool,
    /// The number of clients that have completed an operation.
    warm_clients: AtomicU32,
    /// Whether an operation has completed in the window.
    has_measured: AtomicBool,
    /// Whether a client holds the contended lock.
    is_held: AtomicBool,
}

/// The length of the measured window, and the CPU time that was used in it.
struct Window {
    length: Duration,
    server_cpu: Duration,
    client_cpu: Duration,
}

/// Runs the clients. Fails if a request fails, if two clients hold the same lock, or if no
/// operation completes.
pub(crate) async fn measure<C: LockClient>(
    clients: Vec<C>,
    params: &ThroughputParams,
) -> Result<ThroughputFigures> {
    let progress = Arc::new(Progress::default());
    let mut tasks = JoinSet::new();
    for (number, client) in clients.into_iter().enumerate() {
        let progress = Arc::clone(&progress);
        tasks.spawn(run_client(client, number, params.workload, params.pause_ms, progress));
    }

    let window = tokio::select! {
        window = time_window(params, &progress) => window?,
        Some(result) = tasks.join_next() => {
            result??;
            bail!("a client stopped before the end of the measurement");
        }
    };

    // The last request of each client must succeed too, or a lost waiter would go unnoticed.
    progress.is_stopping.store(true, SeqCst);
    let results = timeout(TIMEOUT, tasks.join_all()).await.context("a request got no response")?;
    let latencies_by_client = results.into_iter().collect::<Result<Vec<_>>>()?;
    Ok(summarize(&latencies_by_client, &window))
}

/// Waits for the end of the warm-up, and then opens and closes the window.
async fn time_window(params: &ThroughputParams, progress: &Progress) -> Result<Window> {
    let own_pid = [std::process::id()];

    // A library may connect at its first request, which must not be part of the window.
    sleep(Duration::from_millis(params.warmup_ms)).await;
    let are_warm = wait_until(|| progress.warm_clients.load(SeqCst) == params.clients);
    are_warm.await.context("a client completed no operation")?;

    let server_cpu_before = cpu_time(&params.server_pids)?;
    let client_cpu_before = cpu_time(&own_pid)?;
    let started_at = Instant::now();
    progress.is_measuring.store(true, SeqCst);
    sleep(Duration::from_millis(params.duration_ms)).await;

    // On a busy host, a short window may pass without any operation.
    let has_measured = wait_until(|| progress.has_measured.load(SeqCst));
    has_measured.await.context("no operation completed after the warm-up")?;

    progress.is_measuring.store(false, SeqCst);
    Ok(Window {
        length: started_at.elapsed(),
        server_cpu: cpu_time(&params.server_pids)?.saturating_sub(server_cpu_before),
        client_cpu: cpu_time(&own_pid)?.saturating_sub(client_cpu_before),
    })
}

async fn wait_until(condition: impl Fn() -> bool) -> Result<()> {
    let started_at = Instant::now();
    while !condition() {
        ensure!(started_at.elapsed() < TIMEOUT, "timed out after {TIMEOUT:?}");
        sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

/// Repeats the operation until the run stops, and returns the latencies in the window.
async fn run_client<C: LockClient>(
    mut client: C,
    number: usize,
    workload: Workload,
    pause_ms: u64,
    progress: Arc<Progress>,
) -> Result<Vec<Duration>> {
    let mut latencies = Vec::new();
    let mut is_warm = false;
    let mut record = |latency| {
        if !is_warm {
            is_warm = true;
            progress.warm_clients.fetch_add(1, SeqCst);
        }
        if progress.is_measuring.load(SeqCst) {
            latencies.push(latency);
            progress.has_measured.store(true, SeqCst);
        }
    };

    let is_contended = matches!(workload, Workload::Contended);
    let lock = lock_name(if is_contended { 0 } else { number });
    match workload {
        Workload::Pairs | Workload::Contended => {
            while !progress.is_stopping.load(SeqCst) {
                let sent_at = Instant::now();
                let grant = client.acquire(&lock).await.context("an acquire failed")?;
                let latency = sent_at.elapsed();
                if is_contended {
                    check_exclusion(&progress.is_held).await?;
                }
                client.release(grant).await.context("a release failed")?;
                record(latency);
                if pause_ms > 0 {
                    sleep(Duration::from_millis(fastrand::u64(..=2 * pause_ms))).await;
                }
            }
        }
        Workload::Renewals => {
            let mut grant = client.acquire(&lock).await.context("an acquire failed")?;
            while !progress.is_stopping.load(SeqCst) {
                let sent_at = Instant::now();
                client.renew(&mut grant).await.context("a renewal failed")?;
                record(sent_at.elapsed());
            }
            client.release(grant).await.context("a release failed")?;
        }
    }
    Ok(latencies)
}

/// The critical section of the contended lock. Fails if another client is in it.
async fn check_exclusion(is_held: &AtomicBool) -> Result<()> {
    ensure!(!is_held.swap(true, SeqCst), "two clients hold the same lock");
    // Any other client whose grant has arrived runs now, and finds the flag set.
    yield_now().await;
    is_held.store(false, SeqCst);
    Ok(())
}

/// Computes the figures of a window with at least one operation.
#[expect(clippy::cast_precision_loss, reason = "the counts are far below 2^52")]
fn summarize(latencies_by_client: &[Vec<Duration>], window: &Window) -> ThroughputFigures {
    let counts = latencies_by_client.iter().map(Vec::len);
    let count_min = counts.clone().min().unwrap_or_default();
    let count_max = counts.max().unwrap_or_default();

    let mut latencies = latencies_by_client.concat();
    latencies.sort_unstable();
    let percentile_ms =
        |percent: usize| latencies[latencies.len() * percent / 100].as_secs_f64() * 1e3;

    let operations = latencies.len() as f64;
    ThroughputFigures {
        per_s: operations / window.length.as_secs_f64(),
        p50_ms: percentile_ms(50),
        p99_ms: percentile_ms(99),
        fairness: count_min as f64 / count_max as f64,
        server_cpu_us: window.server_cpu.as_secs_f64() * 1e6 / operations,
        client_cpu_us: window.client_cpu.as_secs_f64() * 1e6 / operations,
    }
}
