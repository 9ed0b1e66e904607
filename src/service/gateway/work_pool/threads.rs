//! The threads of the work pool, and the queues from which they take jobs.
//!
//! Threads start on demand, and end with the pool. A thread works in *shifts*: it is woken when a
//! job arrives, and becomes idle again when all queues are empty.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::num::NonZero;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex};

use super::{Tenant, TenantId, lock};
use crate::accounts::Resource;
use crate::rpc::error::ServiceError;

/// The pool has one thread for every two cores, up to this number.
const THREADS_MAX: usize = 4;
/// Maximum number of short jobs, and of long jobs, that one tenant may have queued. That many
/// runaway scripts take 2.5 s, which is longer than common clients wait.
pub(super) const QUEUED_JOBS_MAX: usize = 256;

/// Runs one step of a job, and breaks when the job has finished.
pub(super) type Job = Box<dyn FnMut() -> ControlFlow<()> + Send>;

pub(super) struct PoolThreads(Mutex<PoolState>);

struct PoolState {
    /// The queues of all tenants that have a job waiting.
    queues: BTreeMap<TenantId, TenantQueue>,
    /// Counts insertions into `queues` and steps taken from them.
    turns: u64,
    idle: Vec<SyncSender<Shift>>,
    /// The number of threads that may still be started.
    unstarted: usize,
}

struct TenantQueue {
    tenant: Arc<Tenant>,
    /// The value of [`PoolState::turns`] since which the tenant has waited. It breaks ties.
    waiting_since: u64,
    short: VecDeque<Job>,
    long: VecDeque<Job>,
}

/// An order to a thread to run jobs until none is left.
struct Shift {
    pool: Arc<PoolThreads>,
    /// The thread's own channel, which it adds to the idle list at the end.
    thread: SyncSender<Shift>,
    /// Dropped at the end of the shift.
    _running: SyncSender<()>,
}

impl Default for PoolThreads {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self::new((cores / 2).clamp(1, THREADS_MAX))
    }
}

impl PoolThreads {
    pub(super) fn new(count: usize) -> Self {
        let (queues, idle) = Default::default();
        Self(Mutex::new(PoolState { queues, turns: 0, idle, unstarted: count }))
    }

    /// Queues a job, and wakes a thread unless all are busy.
    pub(super) fn submit(
        self: &Arc<Self>,
        tenant: &Arc<Tenant>,
        is_short: bool,
        job: Job,
    ) -> Result<(), ServiceError> {
        let mut state = lock(&self.0);
        if state.idle.is_empty() && state.unstarted > 0 {
            let failed =
                |error| ServiceError::Overloaded(format!("cannot start a thread: {error}"));
            state.idle.push(start_thread().map_err(failed)?);
            state.unstarted -= 1;
        }
        let queue = state.queue_of(tenant);
        let jobs = if is_short { &mut queue.short } else { &mut queue.long };
        if jobs.len() >= QUEUED_JOBS_MAX {
            drop(state);
            if matches!(tenant.id, TenantId::Identity(_)) {
                tenant.account.record_rejection(Resource::Cpu);
            }
            return Err(ServiceError::Overloaded(format!(
                "{QUEUED_JOBS_MAX} requests of this identity are waiting for CPU time"
            )));
        }
        jobs.push_back(job);
        let Some(thread) = state.idle.pop() else { return Ok(()) };
        drop(state);
        let (running, ended) = sync_channel(0);
        let shift = Shift { pool: Arc::clone(self), thread: thread.clone(), _running: running };
        // Cannot fail or block: an idle thread waits at its empty channel.
        let _ = thread.send(shift);
        // Tells the runtime that work is in progress. A paused clock would otherwise jump to the
        // next timeout. The jobs cannot run on this blocking thread itself, because storage uses it
        // too, and a process without privileges cannot raise a priority again.
        tokio::task::spawn_blocking(move || ended.recv());
        Ok(())
    }
}

impl PoolState {
    fn queue_of(&mut self, tenant: &Arc<Tenant>) -> &mut TenantQueue {
        self.turns += 1;
        self.queues.entry(tenant.id).or_insert_with(|| TenantQueue {
            tenant: Arc::clone(tenant),
            waiting_since: self.turns,
            short: VecDeque::new(),
            long: VecDeque::new(),
        })
    }

    /// Takes the next job of the tenant that has recently used the least CPU.
    fn take_job(&mut self) -> Option<(Arc<Tenant>, Job)> {
        let rank = |it: &TenantQueue| (it.tenant.account.used(Resource::Cpu), it.waiting_since);
        let queue = self.queues.values_mut().min_by_key(|queue| rank(queue))?;
        let job = queue.short.pop_front().or_else(|| queue.long.pop_front());
        let tenant = Arc::clone(&queue.tenant);
        self.turns += 1;
        queue.waiting_since = self.turns;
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
            let step = catch_unwind(AssertUnwindSafe(&mut job));
            let unfinished = matches!(step, Ok(ControlFlow::Continue(()))).then_some(job);
            state = lock(&self.pool.0);
            if let Some(job) = unfinished {
                state.queue_of(&tenant).long.push_back(job);
            }
        }
        state.idle.push(self.thread);
    }
}

fn start_thread() -> io::Result<SyncSender<Shift>> {
    let (sender, shifts) = sync_channel(1);
    std::thread::Builder::new().name("oarlock-work".to_owned()).spawn(move || {
        lower_priority();
        shifts.into_iter().for_each(Shift::run);
    })?;
    Ok(sender)
}

/// Gives the current thread a third of the weight of the runtime's threads. With less, a Terraform
/// write would take minutes on a host that other processes keep busy.
fn lower_priority() {
    if let Err(error) = oarlock_platform::platform().add_thread_niceness(5) {
        tracing::debug!(%error, "failed to lower the priority of a work pool thread");
    }
}
