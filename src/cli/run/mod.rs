//! `oarlock run`: runs a command while it holds locks.
//!
//! ```text
//!                  renewals
//!  oarlock run <--------------> cluster
//!       |  deadlines, through a socket
//!  guard process        ends all below it at a deadline, or when the socket closes
//!       |
//!    command            with all that it starts, in whatever process group or session
//! ```
//!
//! The guard process exists before the command, so that no moment is left in which the command runs unguarded. If one of
//! the two is killed, the other one adopts the command and ends it.

mod children;
mod family;
mod finish;
mod freeze;
mod guard;
mod keep;
mod link;
mod others;
mod program;
mod ready;
mod supervise;
mod terminal;

use std::convert::Infallible;
use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, ValueEnum};
use oarlock_client::stream::Cause;
use oarlock_client::wire::{AcquireManyRequest, ClaimRequest, Lease, TtlMs, WithTerms};
use oarlock_client::{Client, ClientError, LockGuard, request_id, since_boot};
use oarlock_core::limits::{LOCK_DELAY_MS_MAX, TTL_MS_MAX, WAIT_MS_MAX};

use crate::cli::cluster::diagnosis;
use crate::cli::cluster::target::Target;
use crate::cli::cluster::waiting::{self, LockRequest, WaitEnd};
use crate::cli::commands::acquire::key_value;
use crate::cli::commands::plans;
use crate::cli::flags::checks;
use crate::cli::flags::mode::OfMode;
use crate::cli::flags::owner::default_owner;
use crate::cli::flags::terms::OfTerms;
use crate::cli::flags::time::{self, for_people, ms};
use crate::cli::output::refusal::{NOT_DONE, NOT_NOW, UNKNOWN};
use crate::cli::signals::Signals;
use crate::cli::{Failure, note};

use finish::{give_back, release, result};
use freeze::OfFreeze;
pub(super) use guard::guard;
use others::OfOthers;
use ready::{Ready, interruption};
use supervise::{Job, names};
use terminal::Terminal;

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
/// The code of `timeout` for a command that ran too long.
const TOO_LONG: u8 = 124;
/// The code of shells for a command that cannot be executed.
const NOT_EXECUTABLE: u8 = 126;
/// The code of shells for a command that was not found.
const NOT_FOUND: u8 = 127;

const HELP: &str = "\
Exit codes:
  the command's own, 128 + N if signal N ended it (`oarlock run` ends by that signal if it is SIGHUP, SIGINT,
  SIGQUIT or SIGTERM), or with a line on standard error:
    2  wrong usage
   69  no node could be reached, or none confirmed the lock; the command did not run
   75  another client holds the lock, or it is frozen; the command did not run
   77  the cluster does not allow it; the command did not run
   79  the lock was lost before the command had ended
   80  a newer build was granted the lock or waits for it; the command did not run
  124  the command ran for longer than --at-most, and was ended
  126  the command cannot be executed
  127  the command was not found

The command gets:
  OARLOCK_LOCK   the lock
  OARLOCK_TOKEN  its fencing token: send it with everything that the command writes
  OARLOCK_LEASE  its lease id, for `oarlock value set`
  With several locks these are of the first one, whose token protects all; OARLOCK_LOCKS, OARLOCK_TOKENS and
  OARLOCK_LEASES have one line for each.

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
/// Example: oarlock run deploy/prod --wait 5m -- ./deploy.sh
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(super) struct Run {
    /// Names of the locks; a name may hold slashes
    #[arg(required = true, value_name = "LOCK", value_parser = checks::lock_name)]
    names: Vec<String>,
    /// The command and its arguments
    #[arg(required = true, last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    /// Wait for the lock for at most this long. After each hour the request goes to the end of the queue
    #[arg(long, default_value = "0s", value_name = "TIME", value_parser = time::parse)]
    wait: Duration,
    /// How long others wait after this machine died
    #[arg(long, default_value = "30s", value_name = "TIME", value_parser = time::between(1_000, TTL_MS_MAX))]
    ttl: Duration,
    #[command(flatten)]
    mode: OfMode,
    /// Name that other clients see as the owner
    #[arg(long)]
    owner: Option<String>,
    /// Show this to others, such as a link to the job; may be repeated
    #[arg(long = "metadata", value_name = "KEY=VALUE", value_parser = key_value)]
    metadata: Vec<(String, String)>,
    /// Keep the lock closed for this long if this machine dies
    #[arg(long, value_name = "TIME", value_parser = time::between(0, LOCK_DELAY_MS_MAX))]
    lock_delay: Option<Duration>,
    /// What to do if others hold the lock, after --wait
    #[arg(long, value_enum, default_value_t = IfHeld::Fail)]
    if_held: IfHeld,
    /// What to do with the command if the lock is lost
    #[arg(long, value_enum, default_value_t = OnLost::End)]
    on_lost: OnLost,
    /// Time between SIGTERM and the end of the lock, if it is lost; a third of --ttl, or of a shorter --max-hold, if
    /// not given
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    stop_before: Option<Duration>,
    /// Keep the lock for at least this long, so that a short job does not run again on a machine whose clock
    /// is behind; a signal to `oarlock run` ends that
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    at_least: Option<Duration>,
    /// End the command after this long
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    at_most: Option<Duration>,
    /// What to do if a newer build took the place of this one
    #[arg(long, value_enum, default_value_t = IfHeld::Fail, hide_possible_values = true, value_name = "fail|skip", help_heading = "Deployments")]
    if_superseded: IfHeld,
    #[command(flatten)]
    others: OfOthers,
    #[command(flatten)]
    terms: OfTerms,
    #[command(flatten)]
    freeze: OfFreeze,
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

fn say(text: &str) {
    note(&format!("oarlock: {text}"));
}

impl Run {
    /// Time between SIGTERM and the end of the lock.
    fn stop_before(&self) -> Result<Duration, Failure> {
        self.others.check(self.terms.build)?;
        if let (Some(least), Some(most)) = (self.at_least, self.terms.max_hold)
            && least > most
        {
            return Err(Failure::usage("--at-least is longer than --max-hold"));
        }
        let lives = self.terms.max_hold.map_or(self.ttl, |most| most.min(self.ttl));
        let stop_before = self.stop_before.unwrap_or(lives / 3);
        if stop_before > lives / 2 {
            let most = for_people(ms(lives / 2));
            let of = if lives < self.ttl { "--max-hold" } else { "--ttl" };
            return Err(Failure::usage(format!("--stop-before is at most half of {of}: {most}")));
        }
        Ok(stop_before)
    }

    fn request(&self, wait: Duration) -> WithTerms<AcquireManyRequest> {
        let mode = self.mode.mode();
        let claim = |name: &String| ClaimRequest {
            name: name.clone(),
            mode: Some(mode),
            permits: self.mode.permits,
            limit: self.mode.limit,
            lock_delay_ms: self.lock_delay.map(ms),
        };
        let mut metadata = self.metadata.iter().cloned().collect();
        let terms = self.terms.clone().into_terms(&mut metadata);
        let request = AcquireManyRequest {
            locks: self.names.iter().map(claim).collect(),
            owner: Some(self.owner.clone().unwrap_or_else(default_owner)),
            ttl_ms: TtlMs::Ms(ms(self.ttl)),
            wait_ms: Some(ms(wait)),
            session_id: None,
            request_id: Some(request_id()),
            grace_ms: None,
            metadata: Some(metadata),
        };
        WithTerms { request, terms }
    }

    /// Takes the locks. Nodes accept waits of an hour; a longer one stands in the queue again.
    async fn take(
        &self,
        client: &Client,
        stop_before: Duration,
        signals: &mut Signals,
        terminal: Option<&Terminal>,
    ) -> Result<LockGuard, Failure> {
        let until = since_boot().saturating_add(self.wait);
        loop {
            let left = until.saturating_sub(since_boot());
            let wait = left.min(Duration::from_millis(WAIT_MS_MAX));
            let wanted = LockRequest { with: self.request(wait) };
            let asked = waiting::acquire(client, &wanted, true, interruption(signals, terminal));
            let failed = match asked.await {
                WaitEnd::Granted(leases, trust) => {
                    return Ok(client.keep(leases, trust, Some(stop_before)).await?);
                }
                WaitEnd::Failed(failed) => failed,
                WaitEnd::Interrupted(failure) => return Err(failure),
            };
            match &failed.error {
                ClientError::Refused(problem)
                    if problem.kind == "wait-timeout" && wait < left
                    // No node could be reached for longer than the place in the queue lasted.
                    || problem.kind == "lease-gone" && since_boot() < until => {}
                ClientError::Unknown(why) => {
                    let ttl = for_people(ms(self.ttl));
                    let text = format!("{why}; if the lock was granted, it is free after {ttl}");
                    return Err(Failure::unknown(text));
                }
                _ => return Err(wanted.failure(failed)),
            }
        }
    }

    /// Gives a failure to take the locks the exit code that `run` has for it, apart from those of the command.
    async fn not_taken(&self, client: &Client, failure: Failure) -> Failure {
        let is_held = matches!(failure.kind(), Some("lock-held" | "wait-timeout"));
        // While the lock of a lost holder is closed, or kept after a failure, no other machine does the job.
        let why = failure.problem.as_ref().and_then(|problem| problem.why.as_deref());
        let is_closed = why.is_some_and(|why| why.cause == Cause::LockDelay);
        let is_kept = why.is_some_and(|why| {
            why.holders.iter().any(|holder| holder.metadata.contains_key(keep::KEPT))
        });
        if is_held && !is_kept && self.if_held == IfHeld::Skip {
            let lock = failure.problem.as_ref().and_then(|problem| problem.lock.clone());
            if !is_closed || is_done(client, lock).await {
                return Failure::status(0);
            }
        }
        if failure.kind() == Some("superseded") {
            if self.if_superseded == IfHeld::Fail {
                return Failure { code: SUPERSEDED, ..failure };
            }
            // A person who runs an old job again has to see that it did nothing.
            say(&format!("the command did not run: {}", failure.text));
            return Failure::status(0);
        }
        let is_forbidden = matches!(failure.kind(), Some("forbidden" | "unauthenticated"));
        let code = match failure.code {
            _ if is_forbidden => NOT_ALLOWED,
            NOT_NOW => HELD,
            NOT_DONE | UNKNOWN => NO_CLUSTER,
            code => code,
        };
        Failure { code, ..failure }
    }
}

/// Whether a closed lock was given back by a machine that has done the work.
async fn is_done(client: &Client, lock: Option<String>) -> bool {
    let Some(lock) = lock else { return false };
    client.inspect_all(&lock, false).await.is_ok_and(|lock| lock.in_shortest_hold)
}

/// Runs the command under the locks. Its status comes back as a failure without a text.
pub(super) async fn run(target: &Target, run: Run) -> Result<(), Failure> {
    let stop_before = run.stop_before()?;
    program::check(&run.command)?;
    let mut ready = Ready::new()?;
    let client = target.client();
    let wait_until = since_boot().saturating_add(run.wait);
    let take = run.take(&client, stop_before, &mut ready.signals, ready.terminal.as_ref());
    let taken = ready.children.beside(diagnosis::explained(target, Box::pin(take))).await;
    let lock = match taken {
        Ok(lock) => lock,
        Err(failure) => return Err(run.not_taken(&client, failure).await),
    };
    let taken_at = since_boot();
    let Ready { signals, terminal, children, .. } = &mut ready;
    let freezing = run.freeze.begin(&client, &run, &lock, wait_until, signals, terminal.as_ref());
    let freeze = match children.beside(Box::pin(freezing)).await {
        Ok(freeze) => freeze,
        Err(failure) => {
            release(lock).await;
            return Err(run.not_taken(&client, failure).await);
        }
    };
    let mut job = match Job::start(&run, stop_before, ready, &lock).await {
        Ok(job) => job,
        Err(failure) => {
            release(lock).await;
            lift(freeze).await;
            return Err(failure);
        }
    };
    if let Some(name) = run.names.first() {
        drop(tokio::spawn(plans::warn_of_next(client.clone(), name.clone())));
    }
    let ended = tokio::select! {
        biased;
        ended = job.supervise(&lock) => ended,
        never = report_thaw(freeze.as_ref()) => match never {},
    };
    let Ready { mut signals, mut children, terminal, .. } = job.ready;
    // A signal that ended the command also ends --at-least. Giving way to another client does not.
    let is_interrupted = ended.was_asked && !ended.gave_way;
    let at_least = if is_interrupted { Duration::ZERO } else { run.at_least.unwrap_or_default() };
    let names = names(&lock);
    let keep_until = taken_at.saturating_add(at_least);
    let failure = if run.others.keeps_after_failure() { keep::failure(ended) } else { None };
    let gone = if let Some(why) = failure {
        children.beside(keep::keep(&client, lock, &why)).await
    } else {
        let give_back = give_back(&client, lock, keep_until, &mut signals, terminal.as_ref());
        children.beside(give_back).await
    };
    lift(freeze).await;
    Err(result(ended, gone, &names, run.on_lost))
}

/// Says when the freeze ends before the command does. The locks of the command stay its own.
async fn report_thaw(freeze: Option<&LockGuard>) -> Infallible {
    if let Some(freeze) = freeze {
        let why = freeze.lost().await;
        say(&format!(
            "the freeze has ended, and other clients get the locks that it covered: {why}"
        ));
    }
    std::future::pending().await
}

async fn lift(freeze: Option<LockGuard>) {
    // Once it counts as lost, that was said.
    if let Some(freeze) = freeze.filter(LockGuard::is_held)
        && release(freeze).await.is_some()
    {
        say("the freeze ended before the command");
    }
}

/// What the command learns about its locks, beside the variables that both processes have.
fn variables(leases: &[Lease]) -> Vec<(OsString, OsString)> {
    let lines = |text: fn(&Lease) -> String| leases.iter().map(text).collect::<Vec<_>>();
    let lists = [
        ("OARLOCK_LOCK", "OARLOCK_LOCKS", lines(|lease| lease.lock.clone())),
        ("OARLOCK_TOKEN", "OARLOCK_TOKENS", lines(|lease| lease.token.to_string())),
        ("OARLOCK_LEASE", "OARLOCK_LEASES", lines(|lease| lease.lease_id.clone())),
    ];
    let pairs = lists.into_iter().flat_map(|(first, all, lines)| {
        [(first, lines.first().cloned().unwrap_or_default()), (all, lines.join("\n"))]
    });
    pairs.map(|(name, value)| (name.into(), value.into())).collect()
}
