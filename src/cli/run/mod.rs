//! `oarlock run`: runs a command while holding locks.
//!
//! The command must stop before another client can acquire its locks. That has to hold even if the
//! cluster is unreachable, or if `oarlock run` itself is killed or suspended. A separate watchdog
//! process therefore enforces the lease deadline.
//!
//! ```text
//!                  renewals
//!  oarlock run <--------------> cluster
//!       |  deadlines, over a Unix socket
//!   watchdog      terminates the tree at a deadline, or when the socket closes
//!       |
//!    command      and all its descendants, in any process group or session
//! ```
//!
//! The watchdog starts before the command, so the command never runs unsupervised. If either
//! `oarlock run` or the watchdog is killed, the other one terminates the command.
//!
//! # Phases
//!
//! 1. `program` checks that the command is executable, and `setup` starts the watchdog.
//! 2. `acquire` obtains the locks. If that fails, `rejected` and `skip` choose the exit code.
//! 3. `freeze` creates the freeze of `--freeze` and waits for `--drain`.
//! 4. `supervise` sends each renewed deadline to the watchdog, forwards signals and handles job
//!    control, until the command exits.
//! 5. `finish` releases the locks, or `keep_on_failure` retains them.
//!
//! Without a renewal, the command gets SIGTERM `--stop-before` ahead of the local lease deadline,
//! and SIGKILL shortly before that deadline. If the whole host is suspended, the command can still
//! run briefly after its lease has expired. Only the fencing token protects against that.
//!
//! `probe` serves health checks for `--probe`, and `sidecar` holds the lock without a command.

mod acquire;
mod children;
mod finish;
mod freeze;
mod keep_on_failure;
mod probe;
mod process_tree;
mod program;
mod rejected;
mod setup;
mod sidecar;
mod skip;
mod supervise;
mod terminal;
mod watchdog;
mod watchdog_ipc;
mod yield_flags;

use std::convert::Infallible;
use std::ffi::OsString;
use std::time::Duration;

use clap::builder::ArgPredicate;
use clap::{ArgGroup, Args, ValueEnum};
use oarlock_client::wire::Lease;
use oarlock_client::{Client, LockGuard, since_boot};
use oarlock_core::limits::{LOCK_DELAY_MS_MAX, MAX_HOLD_MS_MAX, MAX_HOLD_MS_MIN, TTL_MS_MAX};

use crate::cli::cluster::caller::Caller;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::cluster::{diagnosis, named_holder};
use crate::cli::commands::acquire::key_value;
use crate::cli::commands::freeze_schedule;
use crate::cli::flags::checks;
use crate::cli::flags::holder::{self as named, HolderArgs};
use crate::cli::flags::mode::ModeArgs;
use crate::cli::flags::terms::{CI_WAIT, DeployArgs};
use crate::cli::flags::time::{self, ms};
use crate::cli::output::time_format::compact;
use crate::cli::{CliError, note};

use acquire::AcquireContext;
use finish::{release, release_after_at_least, result};
use freeze::RunFreezeArgs;
use probe::ProbeArgs;
use setup::RunSetup;
use supervise::{CommandExit, Supervisor, names};
pub(super) use watchdog::run_watchdog;
use yield_flags::YieldArgs;

/// `EX_UNAVAILABLE` of sysexits.h.
const NO_CLUSTER: u8 = 69;
/// `EX_TEMPFAIL`.
const HELD: u8 = 75;
/// `EX_NOPERM`.
const NOT_ALLOWED: u8 = 77;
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

/// Section headings in the help text.
const WAITING: &str = "Waiting";
const LOCK: &str = "The lock";
const COMMAND: &str = "The command";

const HELP: &str = "\
Exit codes:
  the command's own, 128 + N if signal N ended it (`oarlock run` ends by that signal if it is SIGHUP, SIGINT,
  SIGQUIT or SIGTERM), or with a line on standard error:
    2  wrong usage
   69  no node could be reached, or none confirmed the lock; the command did not run
   75  another client holds the lock, it is frozen, or this tick failed elsewhere; the command did not run
   77  the cluster does not allow it; the command did not run
   79  the lock, or the freeze of --drain, was lost before the command had ended; with --held also before it began
   80  a newer build was granted the lock or waits for it; the command did not run
  124  the command ran for longer than --at-most, and was ended
  126  the command cannot be executed
  127  the command was not found

The command gets:
  OARLOCK_LOCK   the lock
  OARLOCK_TOKEN  its fencing token: send it with everything that the command writes
  OARLOCK_LEASE  its lease id, for `oarlock value set`
  OARLOCK_AS     the name of --as, so that an `oarlock run` inside the command works under the same locks
  With several locks the first three are of the first lock, whose token protects all; OARLOCK_LOCKS,
  OARLOCK_TOKENS and OARLOCK_LEASES have one line for each.

If the machine itself was suspended, the command may run on for a moment after another client got the lock.
Only the token protects then: let what the command writes to refuse smaller ones.";

/// Run a command while holding a lock
///
/// Takes the lock, renews it while the command runs, and releases it afterwards. If the lock cannot be renewed,
/// the command gets SIGTERM and then SIGKILL before another client can hold the lock; also if `oarlock run` itself
/// is killed or suspended. SIGINT, SIGQUIT and SIGTERM go to the command and all that it started, and the lock is
/// kept until they have ended. SIGHUP, SIGUSR1 and SIGUSR2 go to the command alone. Several locks are taken
/// together or not at all.
///
/// With --as, the command works under the lock of that holder if it has one, and releases only its own share. Commands
/// with the same --as do not exclude each other. With a name from `OARLOCK_AS` they still do, unless `oarlock acquire` or
/// an enclosing `oarlock run` holds the lock for that name.
///
/// Example: oarlock run deploy/prod --wait 5m -- ./deploy.sh
///
/// Example: oarlock run deploy/prod --ci --at-most 1h -- ./deploy.sh
///
/// Example: oarlock run deploy/prod --as "run 17" --held -- ./deploy.sh
///
/// Example: oarlock run nightly --once-per 24h -- ./nightly.sh
///
/// Example: oarlock run service/worker --probe 0.0.0.0:8081 -- worker
#[derive(Debug, Args)]
#[command(after_help = HELP)]
#[command(group(ArgGroup::new("about_the_command").multiple(true).requires("command").args(["at_least", "at_most", "covers", "give_way", "on_failure", "on_lost"])))]
pub(super) struct RunArgs {
    /// Names of the locks; a name may hold slashes
    #[arg(required = true, value_name = "LOCK", value_parser = checks::lock_name)]
    names: Vec<String>,
    /// The command and its arguments
    #[arg(required_unless_present = "probe", last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    /// Wait for the lock for at most this long. With --probe the default is to wait without an end
    #[arg(short, long, default_value = "0s", default_value_if("probe", ArgPredicate::IsPresent, "10years"), default_value_ifs = [("held", "true", "0s"), ("ci", "true", CI_WAIT)], value_name = "TIME", value_parser = time::parse, help_heading = WAITING)]
    wait: Duration,
    /// What to do if others hold the lock, after --wait
    #[arg(long, value_enum, default_value_t = IfHeld::Fail, help_heading = WAITING)]
    if_held: IfHeld,
    /// Run a job that several machines start with this period once per tick. The other starts print
    /// who ran it, and exit with 0. To rerun a failed tick, leave this option out
    #[arg(long, value_name = "TIME", value_parser = time::between(MAX_HOLD_MS_MIN, MAX_HOLD_MS_MAX), conflicts_with_all = ["as", "ci", "held", "wait", "if_held", "min_hold", "shared", "permits", "any", "probe", "drain"], help_heading = WAITING)]
    once_per: Option<Duration>,
    /// How long others wait after this machine died
    #[arg(long, default_value = "30s", value_name = "TIME", value_parser = time::between(1_000, TTL_MS_MAX), help_heading = LOCK)]
    ttl: Duration,
    #[command(flatten, next_help_heading = LOCK)]
    mode: ModeArgs,
    #[command(flatten, next_help_heading = LOCK)]
    holder: HolderArgs,
    /// With --as: run only if the holder still has the lock, instead of taking it anew
    #[arg(long, help_heading = LOCK)]
    held: bool,
    /// Name that other clients see as the owner [env: `OARLOCK_OWNER`]
    #[arg(long, help_heading = LOCK)]
    owner: Option<String>,
    /// Show this to others, such as a link to the job; may be repeated
    #[arg(long = "metadata", value_name = "KEY=VALUE", value_parser = key_value, help_heading = LOCK)]
    metadata: Vec<(String, String)>,
    /// Keep the lock closed for this long if this machine dies
    #[arg(long, value_name = "TIME", value_parser = time::between(0, LOCK_DELAY_MS_MAX), help_heading = LOCK)]
    lock_delay: Option<Duration>,
    /// End the command after this long
    #[arg(long, value_name = "TIME", value_parser = time::parse, help_heading = COMMAND)]
    at_most: Option<Duration>,
    /// Keep running, and keep the lock, until this long after the grant; a signal ends that. Prefer
    /// --min-hold, which needs no running process, or --once-per for a scheduled job
    #[arg(long, value_name = "TIME", value_parser = time::parse, help_heading = COMMAND)]
    at_least: Option<Duration>,
    /// What to do with the command if the lock is lost
    #[arg(long, value_enum, default_value_t = OnLost::End, help_heading = COMMAND)]
    on_lost: OnLost,
    /// Time between SIGTERM and the end of the lock, if it is lost; if not given, a third of --ttl, or of the time
    /// that is left of a shorter maximum hold time
    #[arg(long, value_name = "TIME", value_parser = time::parse, help_heading = COMMAND)]
    stop_before: Option<Duration>,
    #[command(flatten)]
    terms: DeployArgs,
    /// What to do if a newer build took the place of this one. The default is to fail, and with --ci to skip if that build
    /// is of the same pipeline
    #[arg(
        long,
        value_enum,
        hide_possible_values = true,
        value_name = "fail|skip",
        help_heading = "Deployments"
    )]
    if_superseded: Option<IfHeld>,
    #[command(flatten)]
    others: YieldArgs,
    #[command(flatten)]
    freeze: RunFreezeArgs,
    #[command(flatten)]
    probe: ProbeArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum IfHeld {
    /// Exit with 75
    Fail,
    /// Exit with 0, as for a job that another machine does; with 75 if none holds the lock, and it is closed because
    /// its last holder was lost
    Skip,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum OnLost {
    /// End it before another client can hold the lock
    End,
    /// Say so, and let it run
    Warn,
}

fn log_line(text: &str) {
    note(&format!("oarlock: {text}"));
}

impl RunArgs {
    /// Validates the flags, and returns how long before the lease deadline the command gets
    /// SIGTERM.
    fn stop_before(&self) -> Result<Duration, CliError> {
        self.others.check(self.terms.ci || self.terms.build.is_some())?;
        if let (Some(least), Some(most)) = (self.at_least, self.terms.max_hold)
            && least > most
        {
            return Err(CliError::usage("--at-least is longer than --max-hold"));
        }
        let lives = self.terms.max_hold.map_or(self.ttl, |most| most.min(self.ttl));
        let stop_before = self.stop_before.unwrap_or(lives / 3);
        if stop_before > lives / 2 {
            let most = compact(ms(lives / 2));
            let of = if lives < self.ttl { "--max-hold" } else { "--ttl" };
            return Err(CliError::usage(format!("--stop-before is at most half of {of}: {most}")));
        }
        Ok(stop_before)
    }

    /// Shortens the result of [`Self::stop_before`] to fit the granted leases. A join ends with the
    /// maximum hold time of its holder, which can be much shorter than `--ttl`.
    fn fit_stop_before(&self, requested: Duration, leases: &[Lease]) -> Duration {
        let granted_ms = leases.iter().filter_map(|lease| lease.remaining_ms).min();
        let divisor = if self.stop_before.is_some() { 2 } else { 3 };
        granted_ms
            .map_or(requested, |left_ms| requested.min(Duration::from_millis(left_ms) / divisor))
    }
}

/// Runs the command under the locks. The command's exit status, even 0, is returned as an error
/// without a message.
pub(super) async fn run(globals: &GlobalArgs, mut run: RunArgs) -> Result<(), CliError> {
    let stop_before = run.stop_before()?;
    run.complete(&globals.client()).await?;
    let caller = run.caller(globals)?;
    let probe = &run.probe.listen().await?;
    if run.command.is_empty() {
        return Err(sidecar::campaign(globals, &run, caller, stop_before, probe).await);
    }
    program::check(&run.command)?;
    let mut ready = RunSetup::new()?;
    let client = globals.client();
    let RunSetup { signals, terminal, children, .. } = &mut ready;
    let until = since_boot().saturating_add(run.wait);
    let mut context = AcquireContext {
        client: &client,
        until,
        stop_before,
        signals,
        terminal: terminal.as_ref(),
        probe,
    };
    let taking = diagnosis::with_diagnosis(globals, Box::pin(run.take(caller, &mut context)));
    let (lock, caller) = match children.reap_during(taking).await {
        Ok(taken) => taken,
        Err(failure) => return Err(run.exit_without_lock(&client, failure).await),
    };
    let taken_at = since_boot();
    let stop_before = run.fit_stop_before(stop_before, lock.leases());
    let freezing = Box::pin(run.freeze.begin(&run, &lock, &caller, &mut context));
    let freezing = children.reap_during(freezing).await;
    let freeze = match freezing {
        Ok(freeze) => freeze,
        Err(failure) => {
            release(lock).await;
            return Err(run.exit_without_lock(&client, failure).await);
        }
    };
    let mut job =
        match Supervisor::start(&run, stop_before, ready, &lock, variables(lock.leases(), &caller))
            .await
        {
            Ok(job) => job,
            Err(failure) => {
                release(lock).await;
                lift(freeze).await;
                return Err(failure);
            }
        };
    if let Some(name) = run.names.first() {
        drop(tokio::spawn(freeze_schedule::warn_of_next(client.clone(), name.clone())));
    }
    // With `--on-lost warn`, the report of a lost freeze must not hide a later loss of the lock.
    let needs_freeze = run.freeze.drain && run.on_lost == OnLost::End;
    let (needed, optional) =
        if needs_freeze { (freeze.as_ref(), None) } else { (None, freeze.as_ref()) };
    let ended = tokio::select! {
        biased;
        ended = job.supervise(&lock, needed) => ended,
        never = report_thaw(optional) => match never {},
        never = probe.lead(&lock) => match never {},
    };
    probe.leave();
    let result = conclude(&run, &client, job.ready, ended, lock, &caller, taken_at).await;
    let was_lifted = lift(freeze).await;
    Err(if was_lifted && needs_freeze && result.code == 0 {
        CliError::status(LOST)
    } else {
        result
    })
}

/// Releases or retains the locks after the command has exited, and returns the exit status for this
/// process.
async fn conclude(
    run: &RunArgs,
    client: &Client,
    ready: RunSetup,
    ended: CommandExit,
    lock: LockGuard,
    caller: &Caller,
    taken_at: Duration,
) -> CliError {
    let RunSetup { mut signals, mut children, terminal, .. } = ready;
    // A signal that stopped the command also cancels `--at-least`. Yielding to another client does
    // not.
    let is_interrupted = ended.was_signalled && !ended.gave_way;
    let at_least = if is_interrupted { Duration::ZERO } else { run.at_least.unwrap_or_default() };
    let names = names(&lock);
    let keep_until = taken_at.saturating_add(at_least);
    let failure =
        if run.others.keeps_after_failure() { keep_on_failure::failure(ended) } else { None };
    let gone = if let Some(why) = failure {
        children
            .reap_during(keep_on_failure::keep(client, lock, caller.holder.as_deref(), &why))
            .await
    } else {
        if let (true, Some(holder)) = (ended.gave_way, &caller.holder) {
            children.reap_during(yield_flags::release_kept(client, holder, &lock)).await;
        }
        let release_after_at_least =
            release_after_at_least(client, lock, keep_until, &mut signals, terminal.as_ref());
        children.reap_during(release_after_at_least).await
    };
    result(ended, gone, &names, run.on_lost)
}

/// Prints a warning if the freeze ends while the command runs. The command's own locks are
/// unaffected.
async fn report_thaw(freeze: Option<&LockGuard>) -> Infallible {
    if let Some(freeze) = freeze {
        let why = freeze.lost().await;
        log_line(&format!(
            "the freeze has ended, and other clients get the locks that it covered: {why}"
        ));
    }
    std::future::pending().await
}

/// Lifts the freeze. Returns true if it had already ended.
async fn lift(freeze: Option<LockGuard>) -> bool {
    let Some(freeze) = freeze else { return false };
    // A loss that the `LockGuard` has detected was already reported.
    if !freeze.is_held() {
        return true;
    }
    let had_ended = release(freeze).await.is_some();
    if had_ended {
        log_line("the freeze ended before the command");
    }
    had_ended
}

/// Returns the environment variables that describe the locks to the command.
fn variables(leases: &[Lease], caller: &Caller) -> Vec<(OsString, OsString)> {
    let lines = |text: fn(&Lease) -> String| leases.iter().map(text).collect::<Vec<_>>();
    let lists = [
        ("OARLOCK_LOCK", "OARLOCK_LOCKS", lines(|lease| lease.lock.clone())),
        ("OARLOCK_TOKEN", "OARLOCK_TOKENS", lines(|lease| lease.token.to_string())),
        ("OARLOCK_LEASE", "OARLOCK_LEASES", lines(|lease| lease.lease_id.clone())),
    ];
    let of_locks = lists.into_iter().flat_map(|(first, all, lines)| {
        [(first, lines.first().cloned().unwrap_or_default()), (all, lines.join("\n"))]
    });
    let mut pairs: Vec<(&str, String)> = of_locks.collect();
    pairs.extend(caller.holder.clone().map(|name| (named::VARIABLE, name)));
    // The command inherits the holder name even if this process acquired its locks without it.
    if caller.holder.is_some() || std::env::var_os(named::VARIABLE).is_some_and(|it| !it.is_empty())
    {
        let enclosing = [named_holder::enclosing_leases(), lines(|lease| lease.lease_id.clone())];
        pairs.push((named_holder::ENCLOSING, enclosing.concat().join("\n")));
    }
    pairs.into_iter().map(|(name, value)| (name.into(), value.into())).collect()
}
