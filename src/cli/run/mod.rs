//! `oarlock run`: runs a command while holding locks.
//!
//! The command must stop before another client can acquire its locks. That has to hold even if the
//! cluster is unreachable, or if `oarlock run` itself is killed or suspended. A separate watchdog
//! process therefore enforces the lease deadline.
//!
//! ```text
//!                  renewals
//!  oarlock run <--------------> cluster
//!       |  events down and states up, over a Unix socket
//!   watchdog      runs the state machine, which signals and kills the tree
//!       |
//!    command      and all its descendants, in any process group or session
//! ```
//!
//! The watchdog starts before the command, so the command never runs unsupervised. If either
//! `oarlock run` or the watchdog is killed, the other one terminates the command.
//!
//! On a terminal, the command stays in the caller's process group, as `terminal` explains. A third
//! process, the `witness`, then shows which signals the command has already received, and the
//! command begins as a `starter`, so that it misses none.
//!
//! # Phases
//!
//! 1. `program` checks that the command is executable, and `setup` starts the watchdog.
//! 2. `acquire` obtains the locks. If that fails, `rejected` and `skip` choose the exit code.
//! 3. `freeze` creates the freeze of `--freeze` and waits for `--drain`.
//! 4. `supervise` sends renewals, losses and signals to the `watchdog`. There, `state_machine` makes
//!    all decisions, and `executor` performs them on the `process_tree`. `work` and `sigterm` select
//!    the processes. `renewals` logs failed renewals.
//! 5. `finish` releases the locks. If the command has not succeeded, `failure` reports that instead,
//!    with `retry`.
//!
//! Without a renewal, the command gets SIGTERM `--stop-before` ahead of the local lease deadline,
//! and SIGKILL shortly before that deadline. If the whole host is suspended, the command can still
//! run briefly after its lease has expired. Only the fencing token protects against that.
//!
//! `probe_server` serves health checks for `--probe`, `readiness` checks the application, and
//! `sidecar` holds the lock without a command.

mod acquire;
mod children;
mod executor;
mod failure;
mod finish;
mod freeze;
mod give_way;
mod ipc;
mod keep;
mod member;
#[cfg(test)]
mod model_tests;
mod probe_server;
mod process_tree;
mod program;
mod readiness;
mod rejected;
mod renewals;
mod retry;
mod setup;
mod sidecar;
mod sigterm;
mod skip;
mod starter;
mod state_machine;
mod supervise;
mod terminal;
mod watchdog;
mod witness;
mod work;

use std::ffi::OsString;
use std::time::Duration;

use clap::builder::ArgPredicate;
use clap::{ArgGroup, Args, ValueEnum};
use oarlock_client::wire::Lease;
use oarlock_client::{Client, LockGuard, since_boot};
use oarlock_core::limits::{LOCK_DELAY_MS_MAX, TTL_MS_MAX};
use rustix::process::{Signal, kill_current_process_group};
use tokio_util::sync::CancellationToken;

use crate::cli::cluster::caller::Caller;
use crate::cli::cluster::global_args::{FALLBACK_ID_TOKEN, GlobalArgs};
use crate::cli::cluster::{diagnosis, named_holder, nesting};
use crate::cli::commands::freezes::schedule;
use crate::cli::flags::acquire_options::{AcquireOptionArgs, CI_WAIT};
use crate::cli::flags::duration::{self, ms};
use crate::cli::flags::holder::{self as named, HolderArgs};
use crate::cli::flags::mode::ModeArgs;
use crate::cli::flags::parsers;
use crate::cli::flags::parsers::key_value;
use crate::cli::output::time_format::compact;
use crate::cli::signals::{self, Signals};
use crate::cli::{CliError, note};

use acquire::AcquireContext;
use failure::Failure;
use finish::{end_after_at_least, exit_status, release};
use freeze::RunFreezeArgs;
use give_way::GiveWayArgs;
use keep::OnFailureArgs;
pub(super) use member::HELPER_NAMES;
use probe_server::ProbeArgs;
use retry::Retrier;
use setup::RunSetup;
pub(super) use starter::run_starter;
use state_machine::{CommandExit, ExitCause, StopRequest};
use supervise::{Supervisor, lock_names};
use terminal::Placement;
pub(super) use watchdog::run_watchdog;
pub(super) use witness::run_witness;

/// `EX_UNAVAILABLE` of sysexits.h.
const NO_CLUSTER: u8 = 69;
/// `EX_TEMPFAIL`.
const HELD: u8 = 75;
/// `EX_NOPERM`.
const NOT_ALLOWED: u8 = 77;
/// The last code of sysexits.h, which `oarlock run` does not need for its meaning there.
const UNRELEASED: u8 = 78;
/// The first code after those of sysexits.h.
const LOST: u8 = 79;
/// The second code after those of sysexits.h.
const SUPERSEDED: u8 = 80;
/// The exit code that `timeout` uses for a command that ran too long.
const TOO_LONG: u8 = 124;
/// The exit code that shells use for a command that cannot be executed.
const NOT_EXECUTABLE: u8 = 126;
/// The exit code that shells use for a command that was not found.
const NOT_FOUND: u8 = 127;

/// The default TTL, with which a successor takes over soon after a crash.
const SHORT_TTL: Duration = Duration::from_secs(30);
/// The default TTL of a job, which survives an outage of a minute with it.
const JOB_TTL: Duration = Duration::from_mins(5);

/// Section headings in the help text.
const LOCK: &str = "Lock options";
const COMMAND: &str = "Command options";

const HELP: &str = "\
Similar options:
  --once-per  Runs a scheduled job on only one host per period. Use this for cron.
  --min-hold  Only keeps the lock unavailable for a time after the grant.

  --owner     A label that other clients see. It has no effect on locking.
  --as        A named holder. The command joins a lock that `oarlock acquire`, `oarlock lock` or an
              enclosing `oarlock run` holds under that name. Other runs still exclude it.

Environment of the command:
  OARLOCK_LOCK   The lock name.
  OARLOCK_TOKEN  The fencing token, a number that increases with every grant. Send it with each
                 write. It is not the access token, which is OARLOCK_ACCESS_TOKEN.
  OARLOCK_LEASE  The lease ID, for `oarlock value set`.
  OARLOCK_AS     The name from --as, so that a nested `oarlock run` uses the same locks.

  With multiple locks, the first three variables describe the first lock, whose fencing token
  protects all of them. OARLOCK_LOCKS, OARLOCK_TOKENS and OARLOCK_LEASES have one line per lock.

  If the whole host is suspended, the command can briefly continue after another client has
  acquired the lock. To be safe from that, the resource must reject writes with an older token.

Exit codes:
  `oarlock run` exits with the status of the command, or with 128 + N if signal N killed it. For
  SIGHUP, SIGINT, SIGQUIT and SIGTERM, it terminates by the same signal. Its own exit codes are:
    2  Invalid usage.
   69  No node was reachable, or none confirmed the lock. The command did not run.
   75  The lock is frozen, in lock-delay or held, possibly by an enclosing `oarlock run`. With
       --once-per, also: this scheduled run has failed on another host, or the previous one is
       still running. The command did not run.
   77  Authentication failed or permission was denied. The command did not run.
   78  With --on-failure keep: the command succeeded, but its lock may stay locked.
   79  The lock, or the freeze of --drain, was lost before the command exited. With --held: the
       named holder no longer had the lock. With --repair: the lock was not kept.
   80  A newer build was granted the lock or is waiting for it. The command did not run. With
       --give-way, also: the command was told to stop, and has exited with 0.
  124  The command exceeded --at-most and was stopped.
  126  The command is not executable.
  127  The command was not found.";

/// Run a command while holding a lock
///
/// Acquires the lock, renews it while the command runs, and releases it when the command exits.
/// Multiple locks are acquired atomically. If the lock cannot be renewed, the command gets SIGTERM
/// and then SIGKILL before another client can acquire the lock, even if `oarlock run` itself is
/// killed or suspended.
///
/// SIGTERM is forwarded to the command, and to each descendant whose parent has exited. SIGINT and
/// SIGQUIT are forwarded to all descendants. The lock is held until all of them have exited. SIGHUP,
/// SIGUSR1 and SIGUSR2 are forwarded only to the command.
///
/// If the command fails, its background processes are terminated before the lock is released. Start
/// a service with `setsid` to keep it running.
///
/// Example: oarlock run deploy/prod --ttl 5m --wait 5m -- ./deploy.sh
///
/// Example: oarlock run deploy/prod --ci --at-most 1h -- ./deploy.sh
///
/// Example: oarlock run nightly --once-per 24h -- ./nightly.sh
///
/// Example: oarlock run deploy/prod --as "run 17" --held -- ./deploy.sh
///
/// Example: oarlock run service/worker --probe 0.0.0.0:8081 -- worker
#[derive(Debug, Args)]
#[command(after_help = HELP)]
#[command(group(ArgGroup::new("about_the_command").multiple(true).requires("command").args(["at_least", "at_most", "covers", "give_way", "on_failure", "repair", "on_lost"])))]
pub(super) struct RunArgs {
    /// Locks to acquire, such as deploy/prod
    #[arg(required = true, value_name = "LOCK", value_parser = parsers::lock_name_before_command)]
    names: Vec<String>,
    /// Command to run, and its arguments
    #[arg(required_unless_present = "probe", last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    /// Maximum time to wait for the lock. The default is 1h with --ci, and unlimited with --probe.
    /// Without a terminal, the queue position is first printed after 5 seconds
    #[arg(short, long, default_value = "0s", default_value_if("probe", ArgPredicate::IsPresent, "10years"), default_value_ifs = [("held", "true", "0s"), ("ci", "true", CI_WAIT)], value_name = "TIME", value_parser = duration::parse, help_heading = LOCK)]
    wait: Duration,
    /// What to do if the lock is still held after --wait
    #[arg(long, value_enum, default_value_t = IfHeld::Fail, value_name = "fail|skip", help_heading = LOCK)]
    if_held: IfHeld,
    /// Run a scheduled job on only one host per period, such as 24h. The first lock names the job.
    /// Other starts in that period exit with 0 if it is running or has succeeded, and with 75 if it
    /// has failed. To rerun it, omit this option
    #[arg(long, value_name = "TIME", value_parser = duration::period, conflicts_with_all = ["as", "ci", "held", "wait", "if_held", "min_hold", "shared", "permits", "any", "probe", "drain"], help_heading = LOCK)]
    once_per: Option<Duration>,
    /// Print nothing about a wait, or about a start that is skipped with exit code 0. Failures and the
    /// output of the command are still printed. Use this for cron, which mails any output
    #[arg(short, long, help_heading = LOCK)]
    quiet: bool,
    /// TTL of the lease, which is how long the lock stays held if this host dies. The default is
    /// 30s, or 5m with --ci or --held, and for a lock that is kept on failure. With --once-per, it
    /// is half the period, from 30s to 5m
    #[arg(long, value_name = "TIME", value_parser = duration::between(1_000, TTL_MS_MAX), help_heading = LOCK)]
    ttl: Option<Duration>,
    #[command(flatten, next_help_heading = LOCK)]
    mode: ModeArgs,
    #[command(flatten, next_help_heading = LOCK)]
    holder: HolderArgs,
    /// With --as: join any lock of the named holder, and fail if it no longer has the lock. Use this
    /// also for a nested run behind sudo or ssh
    #[arg(long, help_heading = LOCK)]
    held: bool,
    /// Label that other clients see as the owner [env: `OARLOCK_OWNER`]
    #[arg(long, help_heading = LOCK)]
    owner: Option<String>,
    /// Metadata shown to other clients, such as a link to the job. Can be repeated
    #[arg(long = "metadata", value_name = "KEY=VALUE", value_parser = key_value, help_heading = LOCK)]
    metadata: Vec<(String, String)>,
    /// Lock-delay: keep the lock unavailable for this long if the command does not end by itself,
    /// because its work may still be running. That is the case after a termination signal,
    /// --at-most, a lost lock or host, or a kill, also as exit code 128 + N
    #[arg(long, value_name = "TIME", value_parser = duration::between(0, LOCK_DELAY_MS_MAX), help_heading = LOCK)]
    lock_delay: Option<Duration>,
    /// Stop the command if it runs longer than this, even if it has survived an earlier signal, and
    /// exit with 124
    #[arg(long, value_name = "TIME", value_parser = duration::parse, help_heading = COMMAND)]
    at_most: Option<Duration>,
    /// Stay alive and hold the lock until this long after the grant, even if the command exits
    /// earlier. A signal ends the wait. Prefer --min-hold, or --once-per for a scheduled job
    #[arg(long, value_name = "TIME", value_parser = duration::parse, help_heading = COMMAND)]
    at_least: Option<Duration>,
    /// What to do with the command if the lock is lost
    #[arg(long, value_enum, default_value_t = OnLost::End, value_name = "end|warn", help_heading = COMMAND)]
    on_lost: OnLost,
    /// If renewals fail, send SIGTERM this long before the lease expires. The default is a third of
    /// --ttl, or of the remaining maximum hold time if that is shorter
    #[arg(long, value_name = "TIME", value_parser = duration::parse, help_heading = COMMAND)]
    stop_before: Option<Duration>,
    #[command(flatten)]
    options: AcquireOptionArgs,
    /// What to do if a newer build supersedes this one: exit with 80, or with 0 although that build
    /// may never run
    #[arg(
        long,
        value_enum,
        default_value_t = IfHeld::Fail,
        hide_possible_values = true,
        value_name = "fail|skip",
        help_heading = "Deployments"
    )]
    if_superseded: IfHeld,
    #[command(flatten)]
    give_way: GiveWayArgs,
    #[command(flatten)]
    on_failure: OnFailureArgs,
    #[command(flatten)]
    freeze: RunFreezeArgs,
    #[command(flatten)]
    probe: ProbeArgs,
}

/// The value of `oarlock run --if-held`: whether it is a failure or a successful skip when another
/// client holds the lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum IfHeld {
    /// Exit with 75
    Fail,
    /// Exit with 0 if a holder or a minimum hold time blocks the job, but no freeze or kept lock
    Skip,
}

/// The value of `oarlock run --on-lost`: what happens to the running command when its lock is lost,
/// for example because the lease could not be renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum OnLost {
    /// Stop the command before another client can acquire the lock
    End,
    /// Print a warning and let the command continue
    Warn,
}

fn log_line(text: &str) {
    note(&format!("oarlock: {text}"));
}

impl RunArgs {
    /// Rejects the combinations of flags that clap cannot check.
    fn validate(&self) -> Result<(), CliError> {
        let has_build = self.options.ci || self.options.build.is_some();
        self.give_way.check(has_build)?;

        // Both options stop the command in normal operation, which would keep the lock.
        if self.on_failure.keeps_lock()
            && (self.give_way.is_enabled() || self.probe.probe.is_some())
        {
            return Err(CliError::usage(
                "--on-failure keep and --repair cannot be used with --give-way or --probe",
            ));
        }

        if let Some(at_least) = self.at_least
            && let Some(max_hold) = self.options.max_hold
            && at_least > max_hold
        {
            return Err(CliError::usage("--at-least must not be longer than --max-hold"));
        }
        Ok(())
    }

    /// Returns the value of `--ttl`, or its default for this kind of run.
    fn ttl(&self) -> Duration {
        let default = match self.once_per {
            // The lock of a host that has died should be free again at the next tick.
            Some(period) => (period / 2).clamp(SHORT_TTL, JOB_TTL),
            None if self.options.ci || self.held || self.on_failure.keeps_lock() => JOB_TTL,
            None => SHORT_TTL,
        };
        self.ttl.unwrap_or(default)
    }

    /// Returns how long before the lease deadline the command gets SIGTERM. Fails if that would
    /// leave less than half of the lease for working and renewing.
    fn stop_before(&self) -> Result<Duration, CliError> {
        let (lifetime, lifetime_flag) = match self.options.max_hold {
            Some(max_hold) if max_hold < self.ttl() => (max_hold, "--max-hold"),
            Some(_) | None => (self.ttl(), "--ttl"),
        };

        let stop_before = self.stop_before.unwrap_or(lifetime / 3);
        if stop_before > lifetime / 2 {
            let limit = compact(ms(lifetime / 2));
            return Err(CliError::usage(format!(
                "--stop-before must be at most half of {lifetime_flag} ({limit})"
            )));
        }
        Ok(stop_before)
    }

    /// Shortens the result of [`Self::stop_before`] to fit the granted leases. A join ends with the
    /// maximum hold time of its holder, which can be much shorter than `--ttl`.
    fn fit_stop_before(&self, requested: Duration, leases: &[Lease]) -> Duration {
        let Some(shortest_ms) = leases.iter().filter_map(|lease| lease.remaining_ms).min() else {
            // None of the leases expires.
            return requested;
        };

        // As in `stop_before`, the flag may be half of the lifetime, and the default is a third.
        let divisor = if self.stop_before.is_some() { 2 } else { 3 };
        requested.min(Duration::from_millis(shortest_ms) / divisor)
    }
}

/// Runs the command under the locks. The command's exit status, even 0, is returned as an error
/// without a message.
pub(super) async fn run(globals: &GlobalArgs, mut args: RunArgs) -> Result<(), CliError> {
    signals::unblock_all();
    args.validate()?;
    // The command is told to stop this long before its lease would expire.
    let stop_before = args.stop_before()?;
    args.apply_ci_defaults()?;
    let mut caller = args.caller(globals)?;

    // Without a command, this process is a sidecar: it holds the lock for another process, which
    // polls the HTTP probe to learn whether it is the leader.
    let probe = &args.probe.listen().await?;
    if args.command.is_empty() {
        return Err(sidecar::campaign(globals, &args, caller, stop_before, probe).await);
    }

    // Prepare first, so that no lock is acquired for a command that cannot be run or supervised.
    program::check(&args.command)?;
    let mut setup = RunSetup::new(&args.command)?;

    let client = globals.client();
    let mut context = AcquireContext {
        client: &client,
        wait_until: since_boot().saturating_add(args.wait),
        stop_before,
        signals: &mut setup.signals,
        terminal: setup.terminal.as_ref(),
        probe,
        // Only a sidecar withdraws its request, so nothing cancels this token.
        withdrawn: &CancellationToken::new(),
    };
    let acquire =
        diagnosis::with_diagnosis(globals, Box::pin(args.acquire(&mut caller, &mut context)));
    let lock = match setup.children.reap_during(acquire).await {
        Ok(lock) => lock,
        Err(error) => return Err(args.exit_without_lock(&client, error).await),
    };
    let acquired_at = since_boot();
    let stop_before = args.fit_stop_before(stop_before, lock.leases());

    // Until the command has started, a failure gives up everything that was acquired.
    let begin_freeze = Box::pin(args.freeze.begin(&args, &lock, &caller, &mut context));
    let freeze = match setup.children.reap_during(begin_freeze).await {
        Ok(freeze) => freeze,
        Err(error) => {
            args.give_up(&client, lock).await;
            return Err(args.exit_without_lock(&client, error).await);
        }
    };

    let start = start_command(globals, &args, &client, stop_before, setup, &lock, &caller);
    let mut supervisor = match Box::pin(start).await {
        Ok(supervisor) => supervisor,
        Err(error) => {
            // This is no error of an acquire, so `exit_without_lock` must not map its exit code.
            args.give_up(&client, lock).await;
            lift_freeze(freeze).await;
            return Err(error);
        }
    };
    // Warn if a scheduled freeze of the first lock starts soon, without delaying the command.
    if let Some(name) = args.names.first() {
        drop(tokio::spawn(schedule::warn_of_next(client.clone(), name.clone())));
    }

    // The supervisor handles only one loss, so it gets the freeze only if losing it stops the
    // command. With `--on-lost warn`, a lost freeze would hide a later loss of the lock. Only a
    // command with `--drain` relies on the freeze to keep other work away.
    let needs_freeze = args.freeze.drain && args.on_lost == OnLost::End;
    let (required_freeze, optional_freeze) =
        if needs_freeze { (freeze.as_ref(), None) } else { (None, freeze.as_ref()) };
    let exit = tokio::select! {
        biased;
        exit = supervisor.supervise(&lock, required_freeze) => exit,
        never = report_lost_freeze(optional_freeze) => never,
        never = probe.lead(&lock) => never,
        never = renewals::report_failures(&client, &lock, stop_before) => never,
    };

    // The probe must stop reporting this instance as the leader before another one gets the lock.
    probe.leave();
    let status = conclude(&args, &client, supervisor.setup, exit, lock, &caller, acquired_at).await;

    // Other work may have started when the freeze ended, so the command must not report success.
    let was_freeze_lost = lift_freeze(freeze).await;
    let is_false_success = was_freeze_lost && needs_freeze && status.exit_code == 0;
    Err(if is_false_success { CliError::status(LOST) } else { status })
}

/// Starts the command under its locks, which `--on-failure keep` marks first.
async fn start_command<'a>(
    globals: &GlobalArgs,
    args: &'a RunArgs,
    client: &Client,
    stop_before: Duration,
    setup: RunSetup,
    lock: &LockGuard,
    caller: &Caller,
) -> Result<Supervisor<'a>, CliError> {
    if args.on_failure.keeps_lock()
        && let Err(error) = keep::keep_on_loss(client, lock).await
    {
        return Err(args.exit_without_lock(client, error).await);
    }

    let mut variables = command_environment(globals, client, lock.leases(), caller);
    variables.push(nesting::variable(setup.watchdog.pid, lock.leases()));
    Supervisor::start(args, stop_before, setup, lock, variables).await
}

/// Releases or keeps the locks after the command has exited, and returns the exit status for this
/// process.
async fn conclude(
    args: &RunArgs,
    client: &Client,
    setup: RunSetup,
    exit: CommandExit,
    lock: LockGuard,
    caller: &Caller,
    acquired_at: Duration,
) -> CliError {
    let RunSetup { mut signals, mut children, terminal, placement, .. } = setup;
    let names = lock_names(&lock);
    let leases = lock.leases().to_vec();
    let holder_name = caller.holder.as_deref();
    let failure = Failure::of_command(exit, args.on_failure.keeps_lock());

    // `--at-least` holds the lock for a minimum time after the grant, which a kept lock does not
    // need. A signal from outside asks this process to exit, and cancels the wait. The SIGTERM of
    // `--give-way` does not, because any other client could otherwise shorten it just by queuing.
    let is_kept = failure.as_ref().is_some_and(|failure| failure.keeps_lock);
    let gave_way = exit.request == Some(StopRequest::GaveWay);
    let is_told_to_exit = exit.cause == ExitCause::ByItself && exit.request.is_some() && !gave_way;
    let at_least = if is_kept || is_told_to_exit { None } else { args.at_least };
    let keep_until = acquired_at.saturating_add(at_least.unwrap_or_default());

    let terminal = terminal.as_ref();
    let mut unreleased = None;
    let end_leases = async |lock: LockGuard, signals: &mut Signals| {
        let retrier = &mut Retrier::new(signals, terminal);
        // A release would skip the lock-delay and `--on-failure keep`, so it is only for a success.
        if let Some(failure) = &failure {
            return Box::pin(failure.report(client, lock, args.lock_delay, holder_name, retrier))
                .await;
        }
        if !args.on_failure.keeps_lock() {
            return release(lock).await;
        }
        let released = Box::pin(keep::release_after_success(client, lock, retrier)).await;
        released.map_err(|error| unreleased = Some(error)).unwrap_or_default()
    };
    let end = end_after_at_least(client, lock, keep_until, &mut signals, terminal, end_leases);
    let loss = children.reap_during(end).await;

    // `--give-way` stopped the command for a waiter. That waiter would still be blocked by the
    // leases that the named holder keeps on the same locks.
    if gave_way && let Some(holder_name) = holder_name {
        children.reap_during(give_way::release_persistent(client, holder_name, &leases)).await;
    }

    // In a separate process group, only the command has got Ctrl-C. A calling script needs it too,
    // and so does an enclosing `oarlock run`, which would otherwise see an ordinary failure.
    if let Some(StopRequest::Interrupted(number)) = exit.request
        && let Some(signal) = Signal::from_named_raw(number)
        && exit.cause == ExitCause::ByItself
        && placement != Placement::Shared
    {
        let _ = kill_current_process_group(signal);
    }
    unreleased.unwrap_or_else(|| exit_status(exit, loss, &names, args.on_lost))
}

/// Prints a warning if the freeze ends while the command runs. The command's own locks are
/// unaffected.
async fn report_lost_freeze(freeze: Option<&LockGuard>) -> ! {
    if let Some(freeze) = freeze {
        let loss = freeze.lost().await;
        log_line(&format!(
            "the freeze has ended, so other clients can acquire the locks that it covered: {loss}"
        ));
    }
    std::future::pending().await
}

/// Lifts the freeze, if there is one. Returns true if it had already ended.
async fn lift_freeze(freeze: Option<LockGuard>) -> bool {
    let Some(freeze) = freeze else { return false };

    // A loss that the `LockGuard` has detected was already reported.
    if !freeze.is_held() {
        return true;
    }

    let had_ended = release(freeze).await.is_some();
    if had_ended {
        log_line("the freeze ended before the command exited");
    }
    had_ended
}

/// Returns the environment variables that describe the locks to the command.
fn command_environment(
    globals: &GlobalArgs,
    client: &Client,
    leases: &[Lease],
    caller: &Caller,
) -> Vec<(OsString, OsString)> {
    let locks: Vec<String> = leases.iter().map(|lease| lease.lock.clone()).collect();
    let tokens: Vec<String> = leases.iter().map(|lease| lease.token.to_string()).collect();
    let lease_ids: Vec<String> = leases.iter().map(|lease| lease.lease_id.clone()).collect();

    // The singular describes the first lock, and the plural has one line per lock.
    let mut variables: Vec<(&str, String)> = Vec::new();
    for (singular, plural, values) in [
        ("OARLOCK_LOCK", "OARLOCK_LOCKS", &locks),
        ("OARLOCK_TOKEN", "OARLOCK_TOKENS", &tokens),
        ("OARLOCK_LEASE", "OARLOCK_LEASES", &lease_ids),
    ] {
        variables.push((singular, values.first().cloned().unwrap_or_default()));
        variables.push((plural, values.join("\n")));
    }

    // Nested `oarlock` commands act as the same holder, and authenticate in the same way.
    if let Some(holder_name) = &caller.holder {
        variables.push((named::VARIABLE, holder_name.clone()));
    }
    if let Some(audience) = globals.audience_for_child() {
        variables.push(("OARLOCK_AUDIENCE", audience.to_owned()));
    }
    if let Some(id_token) = globals.fallback_id_token(client) {
        variables.push((FALLBACK_ID_TOKEN, id_token));
    }

    // The command inherits the holder name even if this process acquired its locks without it.
    // Nested commands need the lease ids of all enclosing runs to join their locks instead of
    // waiting for them.
    let inherits_holder = std::env::var_os(named::VARIABLE).is_some_and(|name| !name.is_empty());
    if caller.holder.is_some() || inherits_holder {
        let mut enclosing = named_holder::enclosing_leases();
        enclosing.extend(lease_ids);
        variables.push((named_holder::ENCLOSING, enclosing.join("\n")));
    }

    variables.into_iter().map(|(name, value)| (name.into(), value.into())).collect()
}
