//! The threads of the work pool, and the queues from which they take jobs.
//!
//! Threads start on demand, and end with the pool. A thread works in *shifts*: it is woken when a
//! job arrives, and becomes idle again when all queues are empty.

use std::collections::{BTreeMap, VecDeque};
use std::num::NonZero;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};

use super::cpu::{Cpu, Worker};
use super::{Tenant, TenantId, lock};
use crate::identity::accounts::Resource;
use crate::rpc::error::ServiceError;

/// The pool has one thread for every two cores, up to this number.
const THREADS_MAX: usize = 4;
/// Maximum number of short jobs, and of long jobs, that one tenant may have queued. That many
/// runaway scripts take 2.5 s, which is longer than common clients wait.
pub(super) const QUEUED_JOBS_MAX: usize = 256;

/// Runs one step of a job, and breaks when the job has finished.
pub(super) type Job = Box<dyn FnMut() -> ControlFlow<()> + Send>;

/// Selects one of a tenant's two queues. Its short jobs run before its long ones.
#[derive(Debug, Clone, Copy)]
pub(super) enum JobLength {
    Short,
    Long,
    /// A step of a long job, which is queued even if the queue is full.
    Step,
}

pub(super) struct PoolThreads(Mutex<PoolState>);

struct PoolState {
    /// The queues of all tenants that have a job waiting.
    queues: BTreeMap<TenantId, TenantQueue>,
    /// A logical clock, which advances whenever a job is queued or taken.
    sequence: u64,
    cpu: Cpu,
    idle_threads: Vec<Worker>,
    /// The number of threads that may still be started.
    unstarted_threads: usize,
}

struct TenantQueue {
    tenant: Arc<Tenant>,
    /// The value of [`PoolState::sequence`] since which the tenant has waited. It breaks ties.
    waiting_since: u64,
    short: VecDeque<Job>,
    long: VecDeque<Job>,
}

/// An order to a thread to run jobs until none is left.
struct Shift {
    pool: Arc<PoolThreads>,
    /// The thread that works this shift, which adds itself to the idle list at the end.
    worker: Worker,
}

impl PoolThreads {
    pub(super) fn new(cpu: Cpu) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self::with_thread_count(cpu, (cores / 2).clamp(1, THREADS_MAX))
    }

    pub(super) fn with_thread_count(cpu: Cpu, thread_count: usize) -> Self {
        Self(Mutex::new(PoolState {
            queues: BTreeMap::new(),
            sequence: 0,
            cpu,
            idle_threads: Vec::new(),
            unstarted_threads: thread_count,
        }))
    }

    /// Queues a job, and wakes a thread unless all are busy.
    pub(super) fn submit(
        self: &Arc<Self>,
        tenant: &Arc<Tenant>,
        length: JobLength,
        job: Job,
    ) -> Result<(), ServiceError> {
        // Start a thread before queuing the job, so that a failure leaves nothing queued.
        let mut state = lock(&self.0);
        if state.idle_threads.is_empty() && state.unstarted_threads > 0 {
            let worker = (state.cpu.start_worker)().map_err(|error| {
                ServiceError::Overloaded(format!("cannot start a thread: {error}"))
            })?;
            state.idle_threads.push(worker);
            state.unstarted_threads -= 1;
        }

        // Each tenant has its own bounded queues, so a flood of jobs is rejected for that tenant
        // only.
        let queue = state.queue_of(tenant);
        let jobs = match length {
            JobLength::Short => &mut queue.short,
            JobLength::Long | JobLength::Step => &mut queue.long,
        };
        if jobs.len() >= QUEUED_JOBS_MAX && !matches!(length, JobLength::Step) {
            drop(state);
            // An anonymous connection has no identity to warn the operator about.
            if matches!(tenant.id, TenantId::Identity(_)) {
                tenant.account.record_rejection(Resource::Cpu);
            }
            return Err(ServiceError::Overloaded(format!(
                "{QUEUED_JOBS_MAX} requests of this identity are waiting for CPU time"
            )));
        }
        jobs.push_back(job);

        // If all threads are busy, one of them takes this job before its shift ends.
        let Some(worker) = state.idle_threads.pop() else { return Ok(()) };
        drop(state);

        let shift = Shift { pool: Arc::clone(self), worker: Arc::clone(&worker) };
        worker(Box::new(move || shift.run()));
        Ok(())
    }
}

impl PoolState {
    fn queue_of(&mut self, tenant: &Arc<Tenant>) -> &mut TenantQueue {
        self.sequence += 1;
        self.queues.entry(tenant.id).or_insert_with(|| TenantQueue {
            tenant: Arc::clone(tenant),
            waiting_since: self.sequence,
            short: VecDeque::new(),
            long: VecDeque::new(),
        })
    }

    /// Takes the next job of the tenant that has recently used the least CPU. Returns `None` if no
    /// job is waiting.
    fn take_job(&mut self) -> Option<(Arc<Tenant>, Job)> {
        let queue = self
            .queues
            .values_mut()
            .min_by_key(|queue| (queue.tenant.account.used(Resource::Cpu), queue.waiting_since))?;
        let job = queue.short.pop_front().or_else(|| queue.long.pop_front());
        let tenant = Arc::clone(&queue.tenant);

        // The tenant moves behind all others with the same usage.
        self.sequence += 1;
        queue.waiting_since = self.sequence;
        if queue.short.is_empty() && queue.long.is_empty() {
            self.queues.remove(&tenant.id);
        }
        Some((tenant, job?))
    }
}

impl Shift {
    fn run(self) {
        let mut state = lock(&self.pool.0);
        while let Some((tenant, mut job)) = state.take_job() {
            drop(state);

            // After a panic the job is dropped, and its request fails.
            let progress = catch_unwind(AssertUnwindSafe(&mut job));
            let is_unfinished = matches!(progress, Ok(ControlFlow::Continue(())));
            let unfinished_job = is_unfinished.then_some(job);

            // The next step is queued again, so that other jobs can run before it.
            state = lock(&self.pool.0);
            if let Some(job) = unfinished_job {
                state.queue_of(&tenant).long.push_back(job);
            }
        }

        // The lock has been held since the queues were found empty, so no job can be missed.
        state.idle_threads.push(self.worker);
    }
}
