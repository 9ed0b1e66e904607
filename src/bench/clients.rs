//! The clients: what each client does in a turn, and the leases and sessions that it keeps.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crate::connection::{BenchConnection, Id, Keeper, Trouble};
use crate::plan::{BenchPlan, KEPT_TTL, Workload};
use crate::schedule::{Pacer, Schedule};
use crate::stats::{Tally, Timed, micros};

/// Pause of a client after an error. A dead node refuses connections at once, so the client would spin.
const PAUSE: Duration = Duration::from_millis(5);
/// Number of lock names that each client cycles through.
const NAMES_PER_CLIENT: u64 = 64;
/// Number of clients that share one lock in the mixed workload.
const CLIENTS_PER_SHARED_LOCK: usize = 8;
/// Longest time that a client waits for a shared lock.
const WAIT: Duration = Duration::from_mins(1);
/// TTL of a shared lock. If its release is lost, the other clients wait this long.
const SHARED_TTL: Duration = Duration::from_secs(10);
const PAIR_TTL: Duration = Duration::from_mins(1);
/// Maximum number of locks in one acquire request.
pub(crate) const LOCKS_PER_REQUEST: u64 = 64;

/// State that all clients of a run share.
pub(crate) struct Run {
    pub(crate) workload: Workload,
    pub(crate) tally: Tally,
    pub(crate) end: Option<Instant>,
    /// Operations that may still begin, if the run ends after a number of them.
    left: Option<AtomicU64>,
    /// Time of the last release request, in microseconds since the start.
    released_us: AtomicU64,
    pub(crate) pacer: Option<Pacer>,
    pub(crate) stop: Arc<AtomicBool>,
}

impl Run {
    /// Starts the run now, with the warm-up.
    pub(crate) fn new(plan: &BenchPlan, stop: &Arc<AtomicBool>) -> Self {
        let origin = Instant::now();
        let start = origin + plan.warmup;
        let operations = plan.operations;
        let end = operations.is_none().then(|| start + plan.duration);
        let pacer =
            plan.rate_per_s.map(|per_s| Pacer::new(Schedule { origin, per_s }, operations, end));
        Self {
            workload: plan.workload,
            tally: Tally::new(start),
            end,
            left: if pacer.is_none() { operations.map(AtomicU64::new) } else { None },
            released_us: AtomicU64::new(0),
            pacer,
            stop: Arc::clone(stop),
        }
    }

    /// When the next operation is meant to begin, or `None` when the run is over.
    async fn turn(&self) -> Option<Instant> {
        if let Some(pacer) = &self.pacer {
            return pacer.turn().await;
        }
        let take = |left: &AtomicU64| {
            let one_less = |left: u64| left.checked_sub(1);
            left.fetch_update(Relaxed, Relaxed, one_less).is_ok()
        };
        let now = Instant::now();
        let goes_on = !self.stop.load(Relaxed) && self.end.is_none_or(|end| now < end);
        (goes_on && self.left.as_ref().is_none_or(take)).then_some(now)
    }

    /// Whether an operation is part of the measurement. In a closed loop it has to be answered before the end. At a
    /// fixed rate it counts if it was due before the end, however late the answer came.
    fn counts(&self, meant: Instant, answered: Instant) -> bool {
        let ended = self.pacer.is_none() && self.end.is_some_and(|end| answered >= end);
        meant >= self.tally.start && !ended
    }
}

/// One client with its connection.
pub(crate) struct Client {
    number: usize,
    connection: BenchConnection,
    /// Prefix of all lock names of this run.
    prefix: Arc<str>,
    /// Part of the lock names. It changes after an error, because the client may still hold the old names.
    generation: u64,
    round: u64,
    /// The lease that the client renews.
    kept_lease: Option<Id>,
    kept_sessions: Vec<Id>,
    /// Measured operations.
    pub(crate) operations: u64,
}

impl Client {
    pub(crate) fn new(number: usize, plan: &BenchPlan, prefix: &Arc<str>) -> Self {
        Self {
            number,
            connection: BenchConnection::of(plan, number),
            prefix: Arc::clone(prefix),
            generation: 0,
            round: 0,
            kept_lease: None,
            kept_sessions: Vec::new(),
            operations: 0,
        }
    }

    /// Acquires the leases and sessions that the client renews later.
    pub(crate) async fn prepare(&mut self, plan: &BenchPlan) -> Result<(), Trouble> {
        let clients = usize::from(plan.clients);
        let (sessions, leases) = match plan.workload {
            Workload::RenewSessions => {
                let all = (self.number..plan.sessions as usize).step_by(clients).count();
                (all, u64::from(plan.leases_per_session))
            }
            Workload::Mixed => (1, 8),
            _ => (0, 0),
        };
        for session in 0..sessions {
            let id = self.connection.open_session(KEPT_TTL).await?;
            self.kept_sessions.push(id);
            for first in (0..leases).step_by(usize::try_from(LOCKS_PER_REQUEST).unwrap_or(1)) {
                let numbers = first..leases.min(first + LOCKS_PER_REQUEST);
                let prefix = &self.prefix;
                let client = self.number;
                let names = numbers.map(|n| format!("{prefix}session/{client}/{session}/{n}"));
                self.connection.acquire_many(names, Keeper::Session(id)).await?;
            }
        }
        if matches!(plan.workload, Workload::Renew | Workload::Mixed) {
            self.take_kept_lease().await?;
        }
        // Opens the connection before the measurement.
        self.connection.read(&format!("{}none", self.prefix)).await
    }

    /// Releases what the client renewed.
    pub(crate) async fn finish(mut self) {
        if let Some(lease) = self.kept_lease {
            // If this fails, its TTL ends it.
            let _ = self.connection.release(lease).await;
        }
        for session in self.kept_sessions {
            // If this fails, its TTL ends it.
            let _ = self.connection.close_session(session).await;
        }
    }

    /// Works until the end of the run.
    pub(crate) async fn work(mut self, run: Arc<Run>) -> Self {
        while let Some(meant) = run.turn().await {
            self.round += 1;
            match self.operation(&run, meant).await {
                Ok(succeeded) => {
                    self.operations += u64::from(run.counts(meant, succeeded));
                    run.tally.done.fetch_add(1, Relaxed);
                }
                Err(trouble) => {
                    run.tally.error(trouble.why());
                    self.generation += 1;
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
        self
    }

    /// Runs one operation and returns when it succeeded. A pair succeeds with its acquire.
    async fn operation(&mut self, run: &Run, meant: Instant) -> Result<Instant, Trouble> {
        match run.workload {
            Workload::Pairs | Workload::Failover => self.pair_of_its_own(run, meant).await,
            Workload::Names => {
                let name = format!("{}new/{}/{}", self.prefix, self.number, self.round);
                self.pair(run, meant, &name, Duration::ZERO).await
            }
            Workload::Contended => {
                let name = format!("{}shared", self.prefix);
                self.pair(run, meant, &name, WAIT).await
            }
            Workload::Renew => self.renew(run, meant).await,
            Workload::RenewSessions => self.renew_session(run, meant).await,
            Workload::Mixed => self.mixed(run, meant).await,
            Workload::Idle => Ok(meant),
        }
    }

    /// Ten turns are five pairs, two renewals of a lease, one renewal of a session, one read, and one pair on a shared
    /// lock. Each client starts at another turn.
    async fn mixed(&mut self, run: &Run, meant: Instant) -> Result<Instant, Trouble> {
        match (self.round + self.number as u64) % 10 {
            0 | 5 => self.renew(run, meant).await,
            3 => self.renew_session(run, meant).await,
            7 => {
                let name = format!("{}own/{}/0", self.prefix, self.number);
                self.connection.read(&name).await?;
                Ok(succeeded(run, meant, Timed::Read))
            }
            9 => {
                let place = self.number / CLIENTS_PER_SHARED_LOCK;
                let name = format!("{}shared/{place}", self.prefix);
                self.pair(run, meant, &name, WAIT).await
            }
            _ => self.pair_of_its_own(run, meant).await,
        }
    }

    async fn pair_of_its_own(&mut self, run: &Run, meant: Instant) -> Result<Instant, Trouble> {
        let generation = self.generation;
        let number = self.round % NAMES_PER_CLIENT;
        let name = format!("{}own/{}/{generation}-{number}", self.prefix, self.number);
        self.pair(run, meant, &name, Duration::ZERO).await
    }

    /// Acquires a lock and releases it. Only a shared lock has to be waited for.
    async fn pair(
        &mut self,
        run: &Run,
        meant: Instant,
        name: &str,
        wait: Duration,
    ) -> Result<Instant, Trouble> {
        let ttl = if wait.is_zero() { PAIR_TTL } else { SHARED_TTL };
        let lease = self.connection.acquire(name, self.number, ttl, wait).await?;
        let acquired = succeeded(run, meant, Timed::Acquire);
        if run.workload == Workload::Contended {
            let since_start = |at: Instant| micros(at.saturating_duration_since(run.tally.start));
            let released_us = run.released_us.swap(since_start(Instant::now()), Relaxed);
            if run.counts(meant, acquired) && released_us > 0 {
                let gap_us = since_start(acquired).saturating_sub(released_us);
                run.tally.time(Timed::HandOver, Duration::from_micros(gap_us));
            }
        }
        let called = Instant::now();
        self.connection.release(lease).await?;
        if run.counts(meant, acquired) {
            run.tally.time(Timed::Release, called.elapsed());
        }
        Ok(acquired)
    }

    async fn renew(&mut self, run: &Run, meant: Instant) -> Result<Instant, Trouble> {
        let lease = match self.kept_lease {
            Some(lease) => lease,
            None => self.take_kept_lease().await?,
        };
        let renewed = self.connection.renew(lease).await;
        if matches!(renewed, Err(Trouble::Refused(_))) {
            // The lease has ended. The next turn acquires another one.
            self.kept_lease = None;
        }
        renewed.map(|()| succeeded(run, meant, Timed::Renew))
    }

    async fn take_kept_lease(&mut self) -> Result<Id, Trouble> {
        let name = format!("{}kept/{}/{}", self.prefix, self.number, self.generation);
        let lease = self.connection.acquire(&name, self.number, KEPT_TTL, Duration::ZERO).await?;
        self.kept_lease = Some(lease);
        Ok(lease)
    }

    async fn renew_session(&mut self, run: &Run, meant: Instant) -> Result<Instant, Trouble> {
        let place = usize::try_from(self.round).unwrap_or(0) % self.kept_sessions.len().max(1);
        let Some(session) = self.kept_sessions.get(place) else { return Ok(meant) };
        self.connection.renew_session(*session).await?;
        Ok(succeeded(run, meant, Timed::RenewSession))
    }
}

/// Records a success at this moment, and returns the moment.
fn succeeded(run: &Run, meant: Instant, what: Timed) -> Instant {
    let now = Instant::now();
    run.tally.success(now);
    if run.counts(meant, now) {
        run.tally.time(what, now.saturating_duration_since(meant));
    }
    now
}
