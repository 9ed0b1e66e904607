//! Acquires the locks for `oarlock run`.
//!
//! It sends one request, and the server decides whether that joins a grant of the named holder,
//! queues, or belongs to a tick that already ran.

use std::pin::pin;
use std::time::Duration;

use oarlock_client::wire::{Lease, TtlMs, WorkResult};
use oarlock_client::{
    Acquire, AcquireLoopError, Client, ClientError, LockGuard, is_tick_taken, since_boot,
    tick_of_now,
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::cli::CliError;
use crate::cli::cluster::caller::{Caller, resolve_owner};
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::cluster::lock_request::{HolderLeaseKind, LockRequest};
use crate::cli::cluster::named_holder::{
    OtherLeases, enclosing_leases, has_holder_name, report_losses,
};
use crate::cli::cluster::next_waiters::name_next_waiters;
use crate::cli::cluster::waiting::{self, NOT_STARTED, Progress};
use crate::cli::cluster::{ci_build, nesting};
use crate::cli::flags::duration::ms;
use crate::cli::flags::holder::{NESTING_ADVICE, needed_by};
use crate::cli::output::rejection::RETRY_LATER;
use crate::cli::output::time_format::{Clock, span};
use crate::cli::run::finish::release;
use crate::cli::run::probe_server::Probe;
use crate::cli::run::setup::{interrupted_error, interruption};
use crate::cli::run::terminal::Terminal;
use crate::cli::run::{HELD, RunArgs, log_line, skip};
use crate::cli::signals::Signals;

/// Longest time between two attempts of a tick that waits for the previous run.
const TICK_RETRY_MAX: Duration = Duration::from_secs(5);
/// The message for a scheduled run that has acquired its lock, but cannot start the command.
const TICK_NOT_STARTED: &str =
    "the command did not start, so this scheduled run has failed; to rerun it, omit --once-per";

/// The state that all acquire attempts of one `oarlock run` share.
pub(super) struct AcquireContext<'a> {
    pub(super) client: &'a Client,
    /// End of `--wait`, on the clock since boot.
    pub(super) wait_until: Duration,
    pub(super) stop_before: Duration,
    pub(super) signals: &'a mut Signals,
    pub(super) terminal: Option<&'a Terminal>,
    pub(super) probe: &'a Probe,
    /// Cancels a waiting request without a signal, when the application of a sidecar has failed.
    pub(super) withdrawn: &'a CancellationToken,
}

impl RunArgs {
    /// Fills in the options that `--ci` implies.
    pub(super) fn apply_ci_defaults(&mut self) -> Result<(), CliError> {
        let Self { names, mode, owner, options, metadata, .. } = self;
        ci_build::complete(names, mode.mode(), owner.as_deref(), options, metadata)
    }

    /// Returns the owner and the named holder on whose behalf the locks are requested.
    pub(super) fn caller(&self, globals: &GlobalArgs) -> Result<Caller, CliError> {
        // A singleton ignores `OARLOCK_AS`, because instances that shared a name would all run.
        let is_singleton = self.once_per.is_some() || self.probe.probe.is_some();
        let holder =
            if is_singleton || self.on_failure.repair { None } else { self.holder.name()? };

        if self.held && holder.is_none() {
            return Err(needed_by("--held"));
        }
        Ok(Caller::new(globals, self.owner.clone(), holder))
    }

    /// Acquires the locks. Before a wait, it completes the default owner of `caller`.
    pub(super) async fn acquire(
        &self,
        caller: &mut Caller,
        context: &mut AcquireContext<'_>,
    ) -> Result<LockGuard, CliError> {
        let client = context.client;
        if self.on_failure.repair {
            return self.take_kept_locks(client, caller, context.stop_before).await;
        }
        if let Some(holder_name) = &caller.holder {
            // `--on-failure keep` cannot keep a lock that an enclosing `oarlock run` shares.
            self.reject_nested_keep(client, holder_name).await?;
        } else if let Some(owner) = &mut caller.owner
            && !self.wait.is_zero()
        {
            resolve_owner(client, owner).await;
        }

        let request = self.request(caller);
        let result = match self.once_per {
            Some(period) => self.acquire_tick(period, &request, context).await,
            None => self.wait_for_locks(request.clone(), context).await,
        };
        let lock = match result {
            Ok(lock) => lock,
            Err(error) => {
                // This comes first, because it rules out every kind of skip.
                if let Some(message) = describe_nesting(client, &request, &error).await {
                    return Err(CliError::exit(HELD, message));
                }
                return Err(self.skip_taken_tick(suggest_held(&request, error)));
            }
        };

        // Warn if the named holder had lost a lock since its last command. With `--held`, that
        // would have failed the request.
        if let Some(holder_name) = &caller.holder
            && !self.held
        {
            report_losses(client, holder_name, lock.leases()).await;
        }
        if self.options.override_reason.is_some() {
            name_next_waiters(client, &self.names).await;
        }
        Ok(lock)
    }

    /// Gives up the locks of a command that did not start. A release would record a successful run.
    pub(super) async fn give_up(&self, client: &Client, lock: LockGuard) {
        // The locks still need their repair. They are kept again when they expire.
        if self.on_failure.repair {
            let _ = lock.report_failure(WorkResult::Failed, "the repair did not start", true).await;
            return lock.stop_renewing();
        }

        let lease_ids = lock.leases().iter().map(|lease| lease.lease_id.clone()).collect();
        client.report_unused(lease_ids, NOT_STARTED).await;
        // If the report has not arrived, a release would tell other machines that the job is done.
        if self.once_per.is_some() {
            log_line(TICK_NOT_STARTED);
            return lock.stop_renewing();
        }
        release(lock).await;
    }

    /// Rejects `--on-failure keep` for a lock that an enclosing `oarlock run` holds. That run would
    /// appear to release the lock when it exits, although the lock stays kept.
    async fn reject_nested_keep(&self, client: &Client, holder_name: &str) -> Result<(), CliError> {
        if !self.on_failure.keeps_lock() || enclosing_leases().is_empty() {
            return Ok(());
        }

        let others = OtherLeases::read(&client.holder(holder_name), &[]).await?;
        if let Some(lock) = self.names.iter().find(|lock| others.enclose(lock)) {
            return Err(CliError::usage(format!(
                "an enclosing `oarlock run` holds {lock}: move --on-failure keep to the outer \
                 `oarlock run`"
            )));
        }
        Ok(())
    }

    /// Acquires the locks for the current tick, which is one scheduled run of a `--once-per` job. A
    /// previous run that started late may still hold them, so this retries, but only for half a
    /// period. The cluster could count a later start as the next tick, and would then skip that
    /// tick's real run.
    async fn acquire_tick(
        &self,
        period: Duration,
        request: &LockRequest,
        context: &mut AcquireContext<'_>,
    ) -> Result<LockGuard, CliError> {
        let request = LockRequest { tick: Some(tick_of_now(period)), ..request.clone() };
        let backoff = (period / 20).min(TICK_RETRY_MAX);
        let retry_until = since_boot() + period / 2;

        let mut is_wait_reported = false;
        loop {
            let error = match self.wait_for_locks(request.clone(), context).await {
                Ok(lock) => return Ok(lock),
                Err(error) => error,
            };

            // Only the previous run is worth waiting for. The time limit leaves room for the backoff
            // and for the next attempt.
            if !self.is_held_by_previous_run(&error) || since_boot() + 2 * backoff >= retry_until {
                return Err(error);
            }

            if !is_wait_reported && !self.quiet {
                is_wait_reported = true;
                log_line(&format!(
                    "waiting up to {} for the previous scheduled run to finish",
                    span(period / 2)
                ));
            }
            tokio::select! {
                () = sleep(backoff) => {}
                signal = interruption(context.signals, context.terminal) => {
                    return Err(interrupted_error(signal));
                }
            }
        }
    }

    /// Whether a rejection says that the previous run holds the first lock. Only that lock names a
    /// scheduled job, because different jobs may share the others.
    fn is_held_by_previous_run(&self, error: &CliError) -> bool {
        let Some(problem) = &error.problem else { return false };
        problem.kind == "lock-held"
            && problem.tick.is_some()
            && problem.lock.as_ref() == self.names.first()
    }

    /// Turns the rejection of `--once-per` into a skip if this tick is running or has succeeded.
    /// Returns every other error unchanged.
    fn skip_taken_tick(&self, error: CliError) -> CliError {
        let Some(problem) = error.problem.as_deref() else { return error };
        let Some(tick) = &problem.tick else { return error };
        if is_tick_taken(problem) {
            return self.skipped(&skip::describe_tick(problem, tick));
        }
        if !self.is_held_by_previous_run(&error) {
            return error;
        }

        let started = Clock::local().moment_of(&tick.started);
        let message = format!(
            "the command did not run: {} started the previous scheduled run at {started}, and still \
             holds the lock; `oarlock run --at-most` stops a run that hangs",
            tick.owner
        );
        error.with_message(message)
    }

    /// Returns the request, without its wait.
    fn request(&self, caller: &Caller) -> LockRequest {
        let mut request = LockRequest {
            names: self.names.clone(),
            mode: Some(self.mode.clone()),
            lock_delay: self.lock_delay,
            options: self.options.clone(),
            lease_kind: HolderLeaseKind::CommandScoped,
            must_be_held: self.held,
            is_quiet: self.quiet,
            metadata: self.metadata.iter().cloned().collect(),
            ttl_ms: TtlMs::Ms(ms(self.ttl())),
            ..LockRequest::default()
        };
        request.set_caller(caller);
        request
    }

    /// Waits for the locks until `--wait` has elapsed, and shows the progress.
    async fn wait_for_locks(
        &self,
        mut request: LockRequest,
        context: &mut AcquireContext<'_>,
    ) -> Result<LockGuard, CliError> {
        let AcquireContext { client, wait_until, stop_before, terminal, probe, withdrawn, .. } =
            *context;

        // A scheduled run (`--once-per`, which sets `tick`) never queues.
        if request.tick.is_none() {
            request.wait_ms = Some(ms(wait_until.saturating_sub(since_boot())));
        }
        let mut interrupt =
            pin!(withdrawn.run_until_cancelled(interruption(context.signals, terminal)));
        waiting::check_nesting(client, &request, interrupt.as_mut()).await?;

        let progress = Progress::new(client, &request);
        let mut on_queued = |queued| {
            progress.record(queued);
            probe.wait(progress.is_frozen());
        };
        let mut acquire = Acquire::new(client, request.to_acquire(), &mut on_queued)
            .reporting_unused(NOT_STARTED);

        // The margin must fit into the leases, which can be shorter than `--ttl`.
        let stop_before = |leases: &[Lease]| Some(self.fit_stop_before(stop_before, leases));
        let result = progress.show_during(acquire.guard(stop_before, interrupt)).await;
        if result.is_err() {
            waiting::finish_release(client).await;
        }
        match result {
            Ok(lock) => Ok(lock),
            Err(AcquireLoopError::Failed(failure)) => Err(self.acquire_error(&request, failure)),
            Err(AcquireLoopError::Unused(error)) if request.tick.is_some() => {
                let message = format!("{error}\n{TICK_NOT_STARTED}");
                Err(CliError::from(error).with_message(message))
            }
            Err(AcquireLoopError::Unused(error)) => Err(error.into()),
            Err(AcquireLoopError::Interrupted { by: signal, is_cancelled }) => {
                Err(waiting::interrupted_error(&request, signal, is_cancelled))
            }
        }
    }

    /// Returns the error of a failed request.
    fn acquire_error(&self, request: &LockRequest, failure: ClientError) -> CliError {
        // The lock may have been granted, but without a lease id this process cannot release it.
        if let ClientError::Unknown(reason) = &failure
            && !failure.is_cluster_replaced()
        {
            let ttl = span(self.ttl());
            let message = format!("{reason}; if the lock was granted, it expires after {ttl}");
            return CliError::unknown(message);
        }
        request.to_error(failure)
    }
}

/// Returns the message for a rejected request if an enclosing `oarlock run` blocks it.
async fn describe_nesting(
    client: &Client,
    request: &LockRequest,
    error: &CliError,
) -> Option<String> {
    // `nesting::check` has rejected the request before it was sent, and has named the run.
    if error.is_held_by_caller() {
        return Some(error.message.clone());
    }

    // A request that has waited for its parent ends with a timeout, or is superseded.
    if error.exit_code != RETRY_LATER && error.kind() != Some("superseded") {
        return None;
    }
    if let Some(grant) = nesting::blocker(client, request).await {
        return Some(grant.describe());
    }

    let is_indirect = error.problem.as_deref().is_some_and(nesting::may_block_through_queue);
    is_indirect.then(|| {
        format!(
            "{}\nthe waiters ahead may be blocked by an enclosing `oarlock run`, and {NESTING_ADVICE}",
            error.message
        )
    })
}

/// Mentions `--held` if a command with the same holder name has the lock. That command may enclose
/// this one, but `sudo` and `ssh` drop the variables that would show it.
fn suggest_held(request: &LockRequest, error: CliError) -> CliError {
    let (Some(holder_name), Some(problem)) = (&request.holder, &error.problem) else {
        return error;
    };
    let mut holders = problem.holders.iter().flatten();
    let is_held_by_name = holders.any(|holder| has_holder_name(&holder.metadata, holder_name));
    let is_blocked = matches!(problem.kind.as_str(), "lock-held" | "wait-timeout");
    if request.must_be_held || !is_blocked || !is_held_by_name {
        return error;
    }

    let message = format!(
        "{}; a nested run behind sudo or ssh needs --held to join the lock of its holder",
        error.message
    );
    error.with_message(message)
}
