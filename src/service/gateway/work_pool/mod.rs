//! Runs expensive client work so that it delays neither Raft nor other identities.
//!
//! The runtime's threads serve peers as well as clients. If they ran Lua scripts without a limit on
//! their sum, 100 runaway scripts of 10 ms each would delay every heartbeat by a second, and the
//! leader would lose its role. All work whose cost the client controls therefore goes through the
//! node's [`WorkPool`], in one of these ways:
//!
//! ```text
//!  run, run_in_steps  on a pool thread              long scripts, pattern matching
//!  run_step           the same, between I/O         compression
//!  run_short          inline, within a budget       the first attempt of a script
//!  search_chunk       inline, one chunk at a time   scans that lock the state machine
//! ```
//!
//! The pool's threads have a low priority, and take the next job from the tenant that has recently
//! used the least CPU (see `threads`). A *tenant* is an identity or, while authentication is
//! disabled, a connection. All work is measured in thread CPU time, which a descheduled thread does
//! not accumulate, and is charged to the caller's account.

mod cpu;
mod cpu_timer;
mod threads;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oarlock_core::ids::AccountId;
use tokio::sync::{Mutex as FifoMutex, MutexGuard as FifoGuard, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

pub use self::cpu::{Cpu, Worker};
pub use self::cpu_timer::{CpuTimer, thread_cpu_time};
use self::threads::{Job, JobLength, PoolThreads};
use crate::access::caller::Caller;
use crate::identity::accounts::{Account, Resource};
use crate::rpc::error::ServiceError;

/// Inline work up to this time costs about as much as any other request, so it needs no budget.
const INLINE_FREE: Duration = Duration::from_micros(50);
/// Beyond that, a tenant may use one part in this many of a runtime thread's time.
const INLINE_SHARE: u32 = 20;
/// A tenant's budget is exhausted while it would take this long to repay it. At 5 %, this allows a
/// burst of 5 ms.
const INLINE_DEBT_MAX: Duration = Duration::from_millis(100);
/// After a chunk of a search, no chunk starts for this multiple of its CPU time. All searches
/// together therefore use at most a quarter of one thread.
const SEARCH_PAUSE_FACTOR: u32 = 3;
/// The limit of that pause. A guest kernel may count a pause of its VM as CPU time of the running
/// thread, and such a measurement must not block all searches afterwards.
const SEARCH_PAUSE_MAX: Duration = Duration::from_millis(100);
/// Delay before a job is rejected because its queue is full. Clients retry such a rejection
/// immediately, and hundreds of them would otherwise keep a runtime thread busy.
const REJECTION_DELAY: Duration = Duration::from_millis(250);
/// The number of tenants below which idle ones are not removed.
const TENANTS_PRUNED_FROM: usize = 256;

/// A node's scheduler for expensive client work.
pub struct WorkPool {
    thread_time: fn() -> Duration,
    threads: Arc<PoolThreads>,
    tenants: Mutex<TenantTable>,
    /// The inline budget of all anonymous callers, because one client can open many connections.
    anonymous_repaid_at: Mutex<Option<Instant>>,
    /// The earliest start of the next chunk of any search.
    next_chunk_at: FifoMutex<Option<Instant>>,
}

#[derive(Default)]
struct TenantTable {
    by_id: BTreeMap<TenantId, Arc<Tenant>>,
    /// The size of `by_id` after idle tenants were last removed.
    len_after_pruning: usize,
}

impl TenantTable {
    /// Removes the idle tenants whenever the table has doubled, which amortizes the scan.
    fn prune_if_grown(&mut self) {
        if self.by_id.len() < TENANTS_PRUNED_FROM.max(2 * self.len_after_pruning) {
            return;
        }

        // A tenant with recent work stays, because a new one would get a new budget.
        self.by_id.retain(|_, tenant| {
            let is_in_use = Arc::strong_count(tenant) > 1;
            is_in_use || tenant.account.used(Resource::Cpu) > 0
        });
        self.len_after_pruning = self.by_id.len();
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TenantId {
    Identity(AccountId),
    Connection(i64),
}

/// The unit among which the pool shares CPU time.
struct Tenant {
    id: TenantId,
    /// The identity's account, or a private one that only measures an anonymous connection.
    account: Arc<Account>,
    /// The time at which an identity's inline work will have been repaid.
    inline_repaid_at: Mutex<Option<Instant>>,
    /// Held by the one search of the tenant that is making progress.
    search_mutex: FifoMutex<()>,
}

impl Tenant {
    fn new(id: TenantId, caller: &Caller) -> Arc<Self> {
        let account = match caller.account() {
            Some(account) => Arc::clone(account),
            None => Arc::new(Account::new("")),
        };
        Arc::new(Self {
            id,
            account,
            inline_repaid_at: Mutex::default(),
            search_mutex: FifoMutex::default(),
        })
    }
}

/// One request's access to the pool.
pub struct Work<'a> {
    pool: &'a WorkPool,
    payer: Payer,
}

/// The caller and tenant to which work is charged.
#[derive(Clone)]
struct Payer {
    caller: Caller,
    tenant: Arc<Tenant>,
    thread_time: fn() -> Duration,
}

impl Payer {
    /// Runs `work` and charges its CPU time, which it also returns.
    fn measure<T>(&self, work: impl FnOnce() -> T) -> (T, Duration) {
        cpu_timer::CLOCK.set(self.thread_time);
        let cpu_time_before = thread_cpu_time();
        let result = work();
        let cpu_time = thread_cpu_time().saturating_sub(cpu_time_before);

        if self.caller.account().is_some() {
            self.caller.spend_cpu(cpu_time);
        } else {
            // An anonymous caller has no quota, but its usage determines the order of jobs.
            let cpu_time_us = u64::try_from(cpu_time.as_micros()).unwrap_or(u64::MAX);
            self.tenant.account.spend(Resource::Cpu, cpu_time_us, None);
        }
        (result, cpu_time)
    }
}

impl WorkPool {
    pub(crate) fn new(cpu: Cpu) -> Self {
        Self {
            thread_time: cpu.thread_time,
            threads: Arc::new(PoolThreads::new(cpu)),
            tenants: Mutex::default(),
            anonymous_repaid_at: Mutex::default(),
            next_chunk_at: FifoMutex::default(),
        }
    }

    /// Starts the work of one request, unless the caller has used up its CPU quota. The quota is
    /// not checked again, so a request that costs more than one second's quota can still finish.
    ///
    /// `connection` separates anonymous callers. Those without it share one tenant.
    pub fn start(
        &self,
        caller: &Caller,
        connection: Option<i64>,
    ) -> Result<Work<'_>, ServiceError> {
        caller.check_cpu()?;
        Ok(self.start_over_quota(caller, connection))
    }

    /// Like [`Self::start`], for work that a quota must not reject. It is still charged.
    pub fn start_over_quota(&self, caller: &Caller, connection: Option<i64>) -> Work<'_> {
        let id = match caller.account() {
            Some(account) => TenantId::Identity(account.id()),
            None => TenantId::Connection(connection.unwrap_or_default()),
        };

        let mut table = lock(&self.tenants);
        table.prune_if_grown();
        let tenant = table.by_id.entry(id).or_insert_with(|| Tenant::new(id, caller));

        // An identity gets a new account if all its credentials were revoked in between.
        if caller.account().is_some_and(|account| !Arc::ptr_eq(account, &tenant.account)) {
            *tenant = Tenant::new(id, caller);
        }
        let tenant = Arc::clone(tenant);
        let payer = Payer { caller: caller.clone(), tenant, thread_time: self.thread_time };
        Work { pool: self, payer }
    }
}

impl Work<'_> {
    /// Runs a job on a pool thread. The job should end within tens of milliseconds, because nothing
    /// preempts it. It must not lock the state machine: Raft would wait for a thread of low
    /// priority.
    pub async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServiceError> {
        self.submit(JobLength::Long, single_step(job)).await
    }

    /// Calls `step` on a pool thread until it breaks with a result. Other tenants' jobs can run
    /// between two steps. The job ends early if the returned future is dropped.
    pub async fn run_in_steps<T: Send + 'static>(
        &self,
        step: impl FnMut() -> ControlFlow<T> + Send + 'static,
    ) -> Result<T, ServiceError> {
        self.submit(JobLength::Long, step).await
    }

    /// Runs one step of a job that waits for its client between steps. A full queue does not reject
    /// the step, because the client may already have a part of its response. A request has only one
    /// step queued at a time, so the limits on connections bound their number.
    pub async fn run_step<T: Send + 'static>(
        &self,
        step: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServiceError> {
        self.submit(JobLength::Step, single_step(step)).await
    }

    /// Runs a job that normally takes less than a millisecond, and for which a change of threads
    /// would be the larger cost. It runs on the current thread while the tenant has inline budget
    /// left, and otherwise on a pool thread, before the tenant's long jobs.
    pub async fn run_short<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServiceError> {
        // A pipeline of short jobs may never have to wait, and would keep the thread.
        tokio::task::consume_budget().await;

        // A tenant that has used up its share of the runtime's threads must not delay Raft further.
        let tenant = &self.payer.tenant;
        let inline_repaid_at = match tenant.id {
            TenantId::Identity(_) => &tenant.inline_repaid_at,
            TenantId::Connection(_) => &self.pool.anonymous_repaid_at,
        };
        let is_budget_exhausted = lock(inline_repaid_at)
            .is_some_and(|repaid_at| repaid_at > Instant::now() + INLINE_DEBT_MAX);
        if is_budget_exhausted {
            return self.submit(JobLength::Short, single_step(job)).await;
        }

        let (result, cpu_time) = self.payer.measure(job);
        if let Some(excess) = cpu_time.checked_sub(INLINE_FREE) {
            // The new debt is repaid after any earlier debt. Idle time earns no credit.
            let now = Instant::now();
            let mut repaid_at = lock(inline_repaid_at);
            let repayment_start = repaid_at.unwrap_or(now).max(now);
            *repaid_at = Some(repayment_start + excess * INLINE_SHARE);
        }
        Ok(result)
    }

    /// Waits until the tenant has no other part of a search in progress, for at most `deadline`. A
    /// hundred searches of one tenant then cost others no more than a single one.
    pub async fn search_turn(&self, deadline: Duration) -> Result<FifoGuard<'_, ()>, ServiceError> {
        timeout(deadline, self.payer.tenant.search_mutex.lock())
            .await
            .map_err(|_| ServiceError::Overloaded("this identity has too many searches".to_owned()))
    }

    /// Runs one chunk of a scan of the state machine on the current thread. The node runs one chunk
    /// at a time, and tenants take turns.
    pub(crate) async fn search_chunk<T>(&self, chunk: impl FnOnce() -> T) -> T {
        // The tenant's mutex comes first, so that each tenant has one place in the node's queue.
        let _tenant_guard = self.payer.tenant.search_mutex.lock().await;
        let mut next_chunk_at = self.pool.next_chunk_at.lock().await;
        if let Some(start_at) = *next_chunk_at
            && start_at > Instant::now()
        {
            sleep_until(start_at).await;
        }

        let (result, cpu_time) = self.payer.measure(chunk);

        // The pause leaves the thread and the state machine to other requests.
        let pause = SEARCH_PAUSE_MAX.min(cpu_time * SEARCH_PAUSE_FACTOR);
        *next_chunk_at = Some(Instant::now() + pause);
        result
    }

    /// Queues a job for the pool's threads, and waits for its result.
    async fn submit<T: Send + 'static>(
        &self,
        length: JobLength,
        mut step: impl FnMut() -> ControlFlow<T> + Send + 'static,
    ) -> Result<T, ServiceError> {
        // Sending consumes the sender, so each step takes it out of this slot.
        let (sender, receiver) = oneshot::channel();
        let mut sender_slot = Some(sender);
        let payer = self.payer.clone();
        let job: Job = Box::new(move || {
            let Some(sender) = sender_slot.take() else { return ControlFlow::Break(()) };
            if sender.is_closed() {
                // The request was cancelled, so nobody needs the result.
                return ControlFlow::Break(());
            }

            let (progress, _cpu_time) = payer.measure(&mut step);
            match progress {
                ControlFlow::Continue(()) => {
                    sender_slot = Some(sender);
                    ControlFlow::Continue(())
                }
                ControlFlow::Break(result) => {
                    let _ = sender.send(result);
                    ControlFlow::Break(())
                }
            }
        });

        if let Err(error) = self.pool.threads.submit(&self.payer.tenant, length, job) {
            sleep(REJECTION_DELAY).await;
            return Err(error);
        }

        // The channel closes without a result if the job has panicked.
        receiver.await.map_err(|_| ServiceError::Overloaded("a job of the work pool failed".into()))
    }
}

/// Turns a job into a step function that finishes with its first call.
fn single_step<T>(job: impl FnOnce() -> T) -> impl FnMut() -> ControlFlow<T> {
    let mut job = Some(job);
    move || match job.take() {
        Some(job) => ControlFlow::Break(job()),
        None => ControlFlow::Continue(()),
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
