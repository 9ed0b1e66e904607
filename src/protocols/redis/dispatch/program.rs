//! Runs a *program*, which is a script or a transaction, and commits its changes.
//!
//! The client decides how long a program runs, so it runs through the node's work pool. Almost all
//! programs are lock scripts that take less time than a change of threads. Each program therefore
//! gets a first attempt under [`Limits::SHORT`], usually on the current thread. If it exceeds them,
//! it starts again on a pool thread. An attempt only writes to an overlay, so it can be abandoned.
//! A program with a large source, large arguments or large values gets no short attempt.
//!
//! A caller that has used up its request or CPU quota must still be able to renew and release its
//! locks. What a program does is known only after it has run, so such a caller's program runs with
//! small limits on this node's state, and is rejected unless its changes are [upkeep](is_upkeep).

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use oarlock_core::command::Precondition;
use oarlock_core::ids::{LeaseId, LockName, Owner};
use oarlock_core::limits::STEPS_PER_TRANSACT_MAX_AT_LEVEL_5 as TXN_KEYS_MAX;
use oarlock_core::query::KeyView;
use oarlock_service::gateway::kv::{
    Committed, KEYS_READ_MAX, KeySnapshot, ReadFreshness, TxnDecision, WriteSet,
};
use oarlock_service::gateway::work_pool::{Work, thread_cpu_time};
use oarlock_service::replicator::Replicator;
use oarlock_service::rpc::error::ServiceError;

use super::admission;
use super::script_search::Searches;
use crate::redis::error;
use crate::redis::keys::overlay::{KeyNotLoaded, KeyOverlay, KeyState};
use crate::redis::keys::upkeep::is_upkeep;
use crate::redis::keys::value;
use crate::redis::plans::commands::{Context, LeaseIds};
use crate::redis::plans::plan::Plan;
use crate::redis::reply::{CommandResult, Reply};
use crate::redis::script::{Abort, COPIED_BYTES_PER_STEP, Limits, OverBudget};
use crate::redis::session::{ListenerState, Session};

/// Maximum number of keys that a script may access. Above [`TXN_KEYS_MAX`], it may only read them,
/// or set their TTLs without reading a TTL.
pub(crate) const SCRIPT_KEYS_MAX: usize = 1_024;
/// Keys are read on a guess only up to this total, which leaves space for those that are needed.
const GUESSED_KEYS_MAX: usize = KEYS_READ_MAX - TXN_KEYS_MAX;
/// Limit on the total CPU time of the attempts that end because they need more data. Without it, a
/// script could spend its budget a thousand times, by asking for one more key in each run.
const RESTARTS_CPU_TIME_MAX: Duration = Duration::from_secs(1);
/// Each restart reads all keys again, partly on the leader, where the time cannot be measured. The
/// read counts as this much CPU time for each key, and for each byte of their names and values.
const READ_TIME_PER_KEY: Duration = Duration::from_micros(5);
const READ_TIME_PER_BYTE: Duration = Duration::from_nanos(1);
/// The cost of decoding and encoding one element of a hash, list or set.
const STEPS_PER_ELEMENT: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProgramKind {
    Script,
    /// MULTI/EXEC, or a single command. Its changes are always committed atomically.
    Transaction,
}

/// The environment of one attempt of a program.
pub(crate) struct Attempt<'a> {
    pub(crate) context: Context<'a>,
    pub(crate) overlay: KeyOverlay<'a>,
    pub(crate) limits: Limits,
    pub(crate) searches: &'a Searches,
}

impl Attempt<'_> {
    /// Runs a command outside a script. A command cannot be interrupted, so a short attempt does
    /// not start an expensive one.
    pub(crate) fn run_plan(&mut self, plan: &Plan) -> Result<Reply, Interruption> {
        if self.limits == Limits::SHORT {
            let mut steps_left = self.limits.steps;
            for name in plan.accesses() {
                let steps = value_steps(plan, &self.overlay, name);
                let over_limit = || Interruption::Aborted(OverBudget::Steps.into());
                steps_left = steps_left.checked_sub(steps).ok_or_else(over_limit)?;
            }
        }
        Ok(plan.run(&mut self.overlay)?)
    }
}

/// Returns what it costs a command to process the value of one key, in the steps of a budget.
pub(crate) fn value_steps(plan: &Plan, overlay: &KeyOverlay<'_>, name: &LockName) -> usize {
    let Some(KeyState::Held { payload, .. }) = overlay.peek(name) else { return 0 };
    let elements = if plan.decodes_structures() { value::element_count(&payload) } else { 0 };
    payload.as_bytes().len() / COPIED_BYTES_PER_STEP + elements * STEPS_PER_ELEMENT
}

/// The reason why an attempt ended without a reply.
pub(crate) enum Interruption {
    Aborted(Abort),
    /// A script called KEYS with a pattern whose keys have not been listed yet.
    NeedsSearch(Bytes),
    /// A script has accessed keys that were not read. It needs the first of them. It may not need
    /// the others, because it has continued on a guess.
    Guessed(Vec<LockName>),
}

impl From<KeyNotLoaded> for Interruption {
    fn from(not_loaded: KeyNotLoaded) -> Self {
        Self::Aborted(Abort::NeedsKeys(not_loaded))
    }
}

/// The result of an attempt that ran to its end.
struct Completed {
    reply: Reply,
    changes: WriteSet,
    has_read_ttl: bool,
}

type AttemptResult = Result<Completed, Interruption>;
type ProgramFn = dyn Fn(&mut Attempt<'_>) -> Result<Reply, Interruption> + Send + Sync;

/// A program, with a copy of the connection state that it needs on a pool thread.
struct Program<R: Replicator> {
    run: Box<ProgramFn>,
    kind: ProgramKind,
    /// The keys that were read before the first attempt.
    declared: BTreeSet<LockName>,
    listener: Arc<ListenerState<R>>,
    database: u8,
    owner: Owner,
}

impl<R: Replicator> LeaseIds for Program<R> {
    fn mint(&self) -> LeaseId {
        self.listener.service.mint_lease_id()
    }
}

impl<R: Replicator> Program<R> {
    fn attempt(&self, keys: &KeySnapshot, searches: &Searches, limits: Limits) -> AttemptResult {
        let context = Context {
            database: self.database,
            owner: &self.owner,
            lease_ids: self,
            wall_ms: (self.listener.wall_ms)(),
            subscribers: &self.listener.subscribers,
        };
        let mut attempt = Attempt { context, overlay: KeyOverlay::new(keys), limits, searches };
        let result = (self.run)(&mut attempt);
        let overlay = attempt.overlay;
        if !overlay.assumed().is_empty() {
            return Err(Interruption::Guessed(overlay.assumed().to_vec()));
        }
        let reply = result?;
        let unused = self.unused(keys, |name| overlay.has_accessed(name));
        let has_read_ttl = overlay.has_read_ttl();
        Ok(Completed { reply, changes: WriteSet { unused, ..overlay.changes() }, has_read_ttl })
    }

    /// Returns the keys to leave out of the commit. Declared keys stay in it if they fit, because a
    /// held key lets its owner's transaction bypass a freeze.
    fn unused(
        &self,
        keys: &KeySnapshot,
        is_accessed: impl Fn(&LockName) -> bool,
    ) -> BTreeSet<LockName> {
        let all_fit = keys.views.len() <= TXN_KEYS_MAX;
        let is_used =
            |name: &LockName| is_accessed(name) || all_fit && self.declared.contains(name);
        keys.views.keys().filter(|name| !is_used(name)).cloned().collect()
    }
}

/// A program of a caller that has used up a quota.
struct OverQuota {
    /// The error to return unless the program turns out to be upkeep.
    error: ServiceError,
    /// The number of the program's keys that are held according to this node's state.
    live_keys: usize,
}

/// The state of a program across its attempts.
struct Execution<'a, R: Replicator> {
    session: &'a Session<R>,
    program: Arc<Program<R>>,
    work: Work<'a>,
    over_quota: Option<OverQuota>,
    /// Set once an attempt has exceeded [`Limits::SHORT`].
    is_long: AtomicBool,
    /// The CPU time that counts toward [`RESTARTS_CPU_TIME_MAX`].
    restarts_cpu_time: Mutex<Duration>,
    searches: Mutex<Searches>,
}

/// Runs a program on these keys. `quota` is the result of the caller's quota checks.
pub(crate) async fn run<R: Replicator>(
    session: &Session<R>,
    kind: ProgramKind,
    names: BTreeSet<LockName>,
    quota: Result<(), ServiceError>,
    run: impl Fn(&mut Attempt<'_>) -> Result<Reply, Interruption> + Send + Sync + 'static,
) -> CommandResult {
    let service = &session.shared.service;
    let caller = &session.request.caller;
    let mut over_quota = None;
    if let Err(error) = quota {
        let is_live = |name: &&LockName| admission::is_live(session, name, &Precondition::Held);
        let live_names = names.iter().take(TXN_KEYS_MAX).filter(is_live);
        let live_keys = live_names.take(Limits::UPKEEP_KEYS_MAX).count();
        if names.is_empty() || caller.count_upkeep(|| live_keys > 0).is_err() {
            return Err(error.into());
        }
        over_quota = Some(OverQuota { error, live_keys });
    }
    let program = Program {
        run: Box::new(run),
        kind,
        declared: names.clone(),
        listener: Arc::clone(&session.shared),
        database: session.info.database,
        owner: session.context().owner.clone(),
    };
    let execution = Execution {
        session,
        program: Arc::new(program),
        work: service.work.admit_over_quota(caller, Some(session.id)),
        over_quota,
        is_long: AtomicBool::new(false),
        restarts_cpu_time: Mutex::default(),
        searches: Mutex::default(),
    };
    let committed = service.compute(&session.request, names, |keys| execution.decide(keys)).await?;
    let Committed { value: reply, first_token } =
        committed.map_err(|rejection| error::rejected(&rejection))?;
    let searches = execution.searches().clone();
    Box::pin(searches.verify(session, first_token)).await?;
    Ok(reply)
}

impl<R: Replicator> Execution<'_, R> {
    fn searches(&self) -> MutexGuard<'_, Searches> {
        self.searches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs the program on one snapshot of its keys.
    async fn decide(&self, mut keys: Arc<KeySnapshot>) -> Result<TxnDecision<Reply>, ServiceError> {
        let is_probe = self.over_quota.is_some() && keys.age == ReadFreshness::Any;
        if is_probe {
            // Approximate TTLs are enough to classify the program, and cost the leader nothing.
            Arc::make_mut(&mut keys).age = ReadFreshness::Leader;
        }
        self.searches().discard_if_outdated(&keys);
        let Completed { reply, mut changes, has_read_ttl } = loop {
            match self.attempt(&keys).await? {
                Ok(done) => break done,
                Err(Interruption::Aborted(Abort::NeedsKeys(KeyNotLoaded(name)))) => {
                    return Ok(TxnDecision::Reads(name.into_iter().collect()));
                }
                Err(Interruption::Guessed(names)) => {
                    return Ok(TxnDecision::Reads(self.keys_to_read(&names, &keys)));
                }
                Err(Interruption::Aborted(Abort::OverLimit(reply))) => {
                    if let Some(over_quota) = &self.over_quota {
                        return Err(over_quota.error.clone());
                    }
                    let unused = self.program.unused(&keys, |_| false);
                    let changes = WriteSet { unused, ..WriteSet::default() };
                    break Completed { reply, changes, has_read_ttl: false };
                }
                Err(Interruption::NeedsSearch(pattern)) => {
                    if let Some(over_quota) = &self.over_quota {
                        return Err(over_quota.error.clone());
                    }
                    let known = self.searches().clone();
                    let extended = Box::pin(known.with(self.session, pattern)).await?;
                    *self.searches() = extended;
                }
            }
        };
        if let Some(OverQuota { error, live_keys }) = &self.over_quota {
            // Without a live key, this node may only lag behind the leader.
            let may_lag = is_probe && *live_keys == 0;
            if !may_lag && !is_upkeep(&keys, &changes) {
                return Err(error.clone());
            }
            if is_probe {
                return Ok(TxnDecision::Reads(Vec::new()));
            }
        }
        let unread_guard = self.searches().add_guard(&self.session.context(), &keys, &mut changes);
        if let Some(guard) = unread_guard {
            return Ok(TxnDecision::Reads(vec![guard]));
        }
        changes.unused.retain(|name| !changes.by_name.contains_key(name));
        let may_be_split = changes.is_empty() || changes.only_sets_ttls() && !has_read_ttl;
        Ok(if self.program.kind == ProgramKind::Script && may_be_split {
            TxnDecision::Renews(reply, changes)
        } else {
            TxnDecision::Done(reply, changes)
        })
    }

    /// Returns the key that a script needs, and those that it will probably need next. A guess must
    /// not fail the request, so it is dropped if it is not permitted or does not fit.
    fn keys_to_read(&self, accessed: &[LockName], keys: &KeySnapshot) -> Vec<LockName> {
        let Some((needed, later)) = accessed.split_first() else { return Vec::new() };
        let searches = self.searches();
        let guesses = later.iter().chain(searches.keys_after(needed));
        let permitted = guesses.filter(|name| self.session.request.caller.sees(name));
        let capacity = GUESSED_KEYS_MAX.saturating_sub(keys.views.len());
        std::iter::once(needed).chain(permitted.take(capacity)).cloned().collect()
    }

    /// Makes an attempt. If it needs a restart, pays for the attempt and for reading the keys again.
    async fn attempt(&self, keys: &Arc<KeySnapshot>) -> Result<AttemptResult, ServiceError> {
        let (result, cpu_time) = self.run_short_or_long(keys).await?;
        if matches!(result, Ok(_) | Err(Interruption::Aborted(Abort::OverLimit(_)))) {
            return Ok(result);
        }

        let mut total = self.restarts_cpu_time.lock().unwrap_or_else(PoisonError::into_inner);
        *total += cpu_time + read_time(keys);
        if *total <= RESTARTS_CPU_TIME_MAX {
            return Ok(result);
        }
        let text = format!(
            "ERR script aborted after {RESTARTS_CPU_TIME_MAX:?} of CPU time in restarts for \
             undeclared keys; pass the keys in KEYS"
        );
        Ok(Err(Interruption::Aborted(Abort::OverLimit(Reply::Error(text)))))
    }

    /// Makes a short attempt, and a long one if that is not enough. Also returns its CPU time, for
    /// which a short attempt reports its limit to save two system calls.
    async fn run_short_or_long(
        &self,
        keys: &Arc<KeySnapshot>,
    ) -> Result<(AttemptResult, Duration), ServiceError> {
        let job = |limits| {
            let program = Arc::clone(&self.program);
            let keys = Arc::clone(keys);
            let searches = self.searches().clone();
            move || program.attempt(&keys, &searches, limits)
        };
        if !self.is_long.load(Ordering::Relaxed) && input_bytes(keys) <= Limits::SHORT_INPUT_BYTES {
            match self.work.run_short(job(Limits::SHORT)).await? {
                Err(Interruption::Aborted(Abort::OverLimit(_))) => {}
                result => return Ok((result, Limits::SHORT.cpu_time)),
            }
            self.is_long.store(true, Ordering::Relaxed);
        }
        // Undeclared keys count too: Redisson declares a read lock, but not its readers' keys.
        let limits = self.over_quota.as_ref().map(|over_quota| {
            let held = keys.views.values().filter(|view| matches!(view, KeyView::Held { .. }));
            Limits::of_upkeep(held.count().max(over_quota.live_keys))
        });
        let long_job = job(limits.unwrap_or(Limits::FULL));
        let timed_job = move || {
            let started = thread_cpu_time();
            (long_job(), thread_cpu_time().saturating_sub(started))
        };
        self.work.run(timed_job).await
    }
}

/// Returns the CPU time that reading these keys counts as.
fn read_time(keys: &KeySnapshot) -> Duration {
    let times = |time: Duration, count: usize| time * u32::try_from(count).unwrap_or(u32::MAX);
    times(READ_TIME_PER_KEY, keys.views.len()) + times(READ_TIME_PER_BYTE, input_bytes(keys))
}

/// Returns the total size of the keys and their values.
fn input_bytes(keys: &KeySnapshot) -> usize {
    let size = |(name, view): (&LockName, &KeyView)| match view {
        KeyView::Held { payload, .. } => name.as_str().len() + payload.as_bytes().len(),
        KeyView::Free | KeyView::Other(_) => name.as_str().len(),
    };
    keys.views.iter().map(size).sum()
}
