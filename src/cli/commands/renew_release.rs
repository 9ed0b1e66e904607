//! `oarlock renew` and `oarlock release`, for a single lease or a named holder.

use std::fmt::Write as _;
use std::time::Duration;

use clap::Args;
use oarlock_client::wire::{HolderReleased, NamedHolder, ReleasedLock, TtlMs};
use oarlock_core::limits::{MAX_HOLD_MS_MAX, TTL_MS_MIN};

use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::acquire::granted;
use crate::cli::flags::checks::{lease_id, lock_name};
use crate::cli::flags::holder::{HolderArgs, needed_by};
use crate::cli::flags::time::{self, ms};
use crate::cli::output::time_format::span_ms;

/// Renew a lease, or all locks of a holder, for another TTL
///
/// With --as and a lock, it fails unless the holder still has that lock, and says who has it now.
///
/// Example: oarlock renew deploy/prod --as "run 17"
#[derive(Debug, Args)]
pub(crate) struct RenewArgs {
    #[command(flatten)]
    subject: SubjectArgs,
    /// With --as: the new TTL of the holder
    #[arg(long, value_name = "TIME", value_parser = time::between(TTL_MS_MIN, MAX_HOLD_MS_MAX))]
    ttl: Option<Duration>,
}

/// Release a lock, or leave its queue
///
/// With --as it releases the lock of that holder, and without a lock everything that the holder has or waits for.
/// That may be repeated, and needs no right `force`. Commands that still run under these locks lose them, and
/// such a lock stays closed for the rest of their --ttl, or for their --lock-delay if that is longer.
///
/// Example: oarlock release --as "run 17"
#[derive(Debug, Args)]
pub(crate) struct ReleaseArgs {
    #[command(flatten)]
    subject: SubjectArgs,
}

#[derive(Debug, Args)]
struct SubjectArgs {
    /// Lease id, as `oarlock acquire` printed it; with --as the name of a lock
    #[arg(value_name = "LEASE|LOCK")]
    word: Option<String>,
    #[command(flatten)]
    holder: HolderArgs,
}

/// The lease or named holder that a command renews or releases.
enum Subject {
    Lease(String),
    Holder { name: String, lock: Option<String> },
}

impl SubjectArgs {
    /// Interprets the argument. A lease id is treated as one even if a holder name is inherited, so
    /// that a script behaves the same inside and outside a pipeline.
    fn read(&self) -> Result<Subject, CliError> {
        let word = self.word.as_deref();
        if let (None, Some(Ok(id))) = (&self.holder.given, word.map(lease_id)) {
            return Ok(Subject::Lease(id));
        }
        match (self.holder.name()?, word) {
            (Some(name), _) => {
                let lock = word.map(lock_name).transpose().map_err(CliError::usage)?;
                Ok(Subject::Holder { name, lock })
            }
            (None, Some(word)) => lease_id(word).map(Subject::Lease).map_err(|why| {
                CliError::usage(format!("{why}; the name of your own lock needs --as HOLDER"))
            }),
            (None, None) => Err(needed_by("without a lease id, this command")),
        }
    }
}

pub(crate) async fn renew(globals: &GlobalArgs, args: RenewArgs) -> Result<(), CliError> {
    let client = globals.client();
    match args.subject.read()? {
        Subject::Lease(_) if args.ttl.is_some() => {
            return Err(CliError::usage(
                "--ttl belongs to a holder with a name, not to a lease id",
            ));
        }
        Subject::Lease(id) => globals.show(&client.renew(&id).await?.0, granted),
        Subject::Holder { name, lock } => {
            let ttl_ms = args.ttl.map_or(TtlMs::Absent, |ttl| TtlMs::Ms(ms(ttl)));
            let holder = client.holder(name).renew_with(lock.as_deref(), ttl_ms).await?;
            globals.show(&holder, renewed);
        }
    }
    Ok(())
}

fn renewed(holder: &NamedHolder) -> String {
    let left = holder
        .remaining_ms
        .map_or_else(|| "has no TTL".to_owned(), |ms| format!("is renewed for {}", span_ms(ms)));
    let mut lines: Vec<String> = Vec::new();
    for held in &holder.leases {
        let verb = if held.freeze.is_some() { "freezes" } else { "holds" };
        lines.push(format!("  {verb} {}  token {}\n", held.lease.lock, held.lease.token));
    }
    // Multiple leases can share one grant.
    lines.sort();
    lines.dedup();
    let places = holder.waiting.iter();
    lines.extend(places.map(|it| format!("  waits for {}  place {}\n", it.lock, it.position)));
    format!("{} {left}\n{}", holder.holder, lines.concat())
}

pub(crate) async fn release(globals: &GlobalArgs, args: ReleaseArgs) -> Result<(), CliError> {
    let client = globals.client();
    match args.subject.read()? {
        Subject::Lease(id) => {
            globals.show(&client.release(&id).await?, |it| format!("{} is released\n", it.lock));
        }
        Subject::Holder { name, lock } => {
            let ended = client.holder(name).release(lock.as_deref()).await?;
            globals.show(&ended, |ended| released(globals, ended));
        }
    }
    Ok(())
}

/// Describes the locks, waits and freezes that a release by holder name has ended.
pub(crate) fn released(globals: &GlobalArgs, ended: &HolderReleased) -> String {
    let holder = &ended.holder;
    if ended.released.is_empty() {
        let hint = if globals.is_anonymous() {
            ""
        } else {
            "; the same name with an access token of another name is another holder"
        };
        return format!("{holder} had nothing to release{hint}\n");
    }
    let line = |ReleasedLock { lock, freeze, token, .. }: &ReleasedLock| match (freeze, token) {
        (Some(_), _) => format!("{lock} is no longer frozen by {holder}\n"),
        (None, Some(_)) => format!("{lock} is released\n"),
        (None, None) => format!("{holder} no longer waits for {lock}\n"),
    };
    let mut text: String = ended.released.iter().map(line).collect();
    if ended.running > 0 {
        let _ = writeln!(
            text,
            "running commands that lost their lock: {}\nsuch a lock stays closed while they may still be at work: \
             for the rest of their --ttl, or for their --lock-delay if that is longer",
            ended.running
        );
    }
    text
}
