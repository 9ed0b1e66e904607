//! `oarlock renew` and `oarlock release`, for a single lease or a named holder.

use std::fmt::Write as _;
use std::time::Duration;

use clap::Args;
use oarlock_client::wire::{
    HOLDER_KEY, HolderReleased, Lock, NamedHolder, ReleasedLock, TtlMs, who,
};
use oarlock_client::{Client, ClientError};
use oarlock_core::limits::{MAX_HOLD_MS_MAX, TTL_MS_MIN};
use tokio::time::timeout;

use crate::cli::CliError;
use crate::cli::cluster::LINEARIZABLE;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::cluster::named_holder::has_holder_name;
use crate::cli::commands::locks::acquire::describe_grant;
use crate::cli::flags::duration::{self, ms};
use crate::cli::flags::holder::{HolderArgs, needed_by, quoted};
use crate::cli::flags::parsers::{lease_id, lock_name};
use crate::cli::output::escape::escape_line;
use crate::cli::output::rejection::{held_by, keeper, release_advice};
use crate::cli::output::time_format::span_ms;

/// Maximum time by which reading a lock may delay a usage error.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Follows a release of all locks of a named holder that released nothing. A kept lock no longer
/// carries the holder's name, so the CLI cannot tell whether the holder has left one behind.
const KEPT_LOCK_HINT: &str = "  this does not free a lock that `--on-failure keep` has kept; for \
                              that, run `oarlock release LOCK` without --as and OARLOCK_AS\n";

/// Renew a lease, or all locks of a named holder
///
/// With --as and a lock name, fails if the named holder no longer has that lock, and shows who has
/// it now.
///
/// Example: oarlock renew LEASE
///
/// Example: oarlock renew deploy/prod --as "run 17"
#[derive(Debug, Args)]
pub(crate) struct RenewArgs {
    #[command(flatten)]
    subject: SubjectArgs,
    /// With --as: new TTL of the named holder
    #[arg(long, value_name = "TIME", value_parser = duration::between(TTL_MS_MIN, MAX_HOLD_MS_MAX))]
    ttl: Option<Duration>,
}

/// Release a lock, or leave its queue
///
/// Takes the lease ID that `oarlock acquire` printed. With --as it takes a lock name instead, and
/// without a lock name it releases everything that the named holder holds or waits for. That is
/// safe to retry, and does not require the `force` permission.
///
/// A lock name without a holder name releases a lock that `oarlock run --on-failure keep` has kept
/// for your identity. With --as or `OARLOCK_AS`, such a lock stays held, so that the cleanup of a
/// CI run does not free it.
///
/// Commands that are still running under released locks lose them. Such a lock stays in lock-delay for
/// the rest of the command's --ttl, or for its --lock-delay if that is longer.
///
/// Example: oarlock release LEASE
///
/// Example: oarlock release --as "run 17"
///
/// Example: oarlock release db/schema
#[derive(Debug, Args)]
pub(crate) struct ReleaseArgs {
    #[command(flatten)]
    subject: SubjectArgs,
}

// The arguments that select the target of `oarlock renew` and `oarlock release`: one lease by its
// ID, or the locks of a named holder.
#[derive(Debug, Args)]
struct SubjectArgs {
    /// Lease ID, as printed by `oarlock acquire`, or a lock name
    #[arg(value_name = "LEASE|LOCK")]
    word: Option<String>,
    #[command(flatten)]
    holder: HolderArgs,
}

/// The lease, named holder or lock that a command renews or releases.
enum Subject {
    Lease(String),
    Holder {
        name: String,
        lock: Option<String>,
    },
    /// Any other argument without a holder name. Only a kept lock can be released in this way.
    Lock(String),
}

impl SubjectArgs {
    /// Interprets the argument. A lease id is treated as one even if a holder name is inherited, so
    /// that a script behaves the same inside and outside a pipeline.
    fn resolve(&self) -> Result<Subject, CliError> {
        let word = self.word.as_deref();
        if self.holder.explicit_name.is_none()
            && let Some(word) = word
            && let Ok(id) = lease_id(word)
        {
            return Ok(Subject::Lease(id));
        }

        // With a holder name, the argument is an optional lock name.
        if let Some(name) = self.holder.name()? {
            let lock = word.map(lock_name).transpose().map_err(CliError::usage)?;
            return Ok(Subject::Holder { name, lock });
        }

        let Some(word) = word else { return Err(needed_by("without a lease ID, this command")) };
        Ok(Subject::Lock(word.to_owned()))
    }
}

/// Returns the error for a lock name that was passed in place of a lease id. `for_reservation` is
/// the command to use for a lock that `oarlock lock` has reserved.
async fn not_a_lease_id(client: &Client, name: &str, for_reservation: &str) -> CliError {
    let advice = advice_for_lock_name(client, name, for_reservation).await;
    CliError::usage(escape_line(&format!("`{name}` is not a lease ID: {advice}")))
}

/// Explains what to pass instead of a lock name. The commands that take a name have no effect on a
/// lock from a plain `oarlock acquire`, so they are suggested only if the lock may be another kind.
/// `for_reservation` is the command to suggest for a lock that `oarlock lock` has reserved.
async fn advice_for_lock_name(client: &Client, name: &str, for_reservation: &str) -> String {
    let by_lease_id = "pass the lease ID that `oarlock acquire` printed (32 hexadecimal digits)";
    let if_lost = "If the lease ID is lost, wait for the TTL or use";

    // If the lookup fails, the general advice follows.
    if let Ok(Ok(lock)) = timeout(LOOKUP_TIMEOUT, client.inspect(name, LINEARIZABLE)).await {
        if let Some(advice_for_kept_lock) = release_advice(name, &lock.holders) {
            return advice_for_kept_lock;
        }

        // If no named holder has the lock or waits for it, only the lease id or a force release
        // helps. This advice names one fencing token, so it needs a single holder.
        if let [holder] = lock.holders.as_slice()
            && !holder.metadata.contains_key(HOLDER_KEY)
            && lock.waiters.iter().all(|waiter| !waiter.metadata.contains_key(HOLDER_KEY))
        {
            return format!(
                "{by_lease_id}. The lock is held by {}. {if_lost} `oarlock force-release {} \
                 --token {} --reason TEXT`",
                holder.owner,
                quoted(name),
                holder.token
            );
        }
    }

    format!(
        "{by_lease_id}, or add --as HOLDER for a lock that was acquired with --as. If it was \
         reserved with `oarlock lock`, use `{for_reservation}`. {if_lost} `oarlock force-release`"
    )
}

/// Renews one lease by its id, or the locks of a named holder.
pub(crate) async fn renew(globals: &GlobalArgs, args: RenewArgs) -> Result<(), CliError> {
    let client = globals.client();
    match args.subject.resolve()? {
        Subject::Lease(id) => {
            // The renewal of a lease takes no TTL, so the flag would be silently ignored.
            if args.ttl.is_some() {
                return Err(CliError::usage(
                    "--ttl applies only to a named holder (--as), not to a lease ID",
                ));
            }
            let (lease, _trust) = client.renew(&id).await?;
            globals.show(&lease, describe_grant);
        }
        Subject::Holder { name, lock } => {
            let ttl_ms = match args.ttl {
                Some(ttl) => TtlMs::Ms(ms(ttl)),
                None => TtlMs::Absent,
            };
            let holder = client.holder(name).renew_with(lock.as_deref(), ttl_ms).await?;
            globals.show(&holder, describe_renewed);
        }
        Subject::Lock(name) => {
            // A lock name without a holder name identifies no lease, so it only gets advice. If
            // `oarlock lock` has reserved the lock, the advice is to run that command again.
            let for_reservation = format!("oarlock lock {} --for TIME", quoted(&name));
            return Err(not_a_lease_id(&client, &name, &for_reservation).await);
        }
    }
    Ok(())
}

/// Formats a renewed holder, with its locks, freezes and queue positions.
fn describe_renewed(holder: &NamedHolder) -> String {
    let lifetime = match holder.remaining_ms {
        Some(remaining_ms) => format!("is renewed for {}", span_ms(remaining_ms)),
        None => "has no TTL".to_owned(),
    };

    let mut lines: Vec<String> = Vec::new();
    for held in &holder.leases {
        let verb = if held.freeze.is_some() { "freezes" } else { "holds" };
        lines.push(format!("  {verb} {}  token {}\n", held.lease.lock, held.lease.token));
    }

    // Multiple leases can share one grant, and would produce the same line.
    lines.sort();
    lines.dedup();

    for waiter in &holder.waiting {
        lines.push(format!("  waits for {}  position {}\n", waiter.lock, waiter.position));
    }
    format!("{} {lifetime}\n{}", holder.holder, lines.concat())
}

pub(crate) async fn release(globals: &GlobalArgs, args: ReleaseArgs) -> Result<(), CliError> {
    let client = globals.client();
    match args.subject.resolve()? {
        Subject::Lease(id) => {
            let result = match client.release(&id).await {
                Ok(result) => result,
                Err(error) => {
                    return release_namesake(globals, &client, &args.subject, error).await;
                }
            };
            globals.show(&result, |result| format!("{} is released\n", result.lock));
        }
        Subject::Holder { name, lock } => {
            let result = client.holder(name).release(lock.as_deref()).await?;
            show_released(globals, &client, &result, lock.as_deref()).await;
        }
        Subject::Lock(name) => release_kept(globals, &client, &name).await?,
    }
    Ok(())
}

/// Handles the failed release of a lease id. The argument may instead name a kept lock, because a
/// name such as an MD5 hash has the same form.
async fn release_namesake(
    globals: &GlobalArgs,
    client: &Client,
    subject: &SubjectArgs,
    error: ClientError,
) -> Result<(), CliError> {
    if matches!(&error, ClientError::Refused(problem) if problem.kind == "lease-unknown")
        && matches!(subject.holder.name(), Ok(None))
        && let Some(word) = &subject.word
        && matches!(try_release_kept(globals, client, word).await, Ok(true))
    {
        return Ok(());
    }
    Err(error.into())
}

/// Releases a lock that a failed `oarlock run` of the caller's identity has kept. Returns false if
/// there is none.
async fn try_release_kept(
    globals: &GlobalArgs,
    client: &Client,
    word: &str,
) -> Result<bool, ClientError> {
    let Ok(name) = lock_name(word) else { return Ok(false) };
    match client.release_kept(&name).await {
        Ok(result) if !result.released.is_empty() => {
            globals.show(&result, |_| format!("{name} is released\n"));
            Ok(true)
        }
        Ok(_) => Ok(false),
        // The argument may be a mistyped lease id, for which the caller's advice helps more.
        Err(ClientError::Refused(problem)) if problem.kind == "forbidden" => Ok(false),
        Err(error) => Err(error),
    }
}

/// Releases a kept lock, or explains what else the argument would need.
async fn release_kept(globals: &GlobalArgs, client: &Client, word: &str) -> Result<(), CliError> {
    if try_release_kept(globals, client, word).await? {
        return Ok(());
    }

    let for_reservation = format!("oarlock unlock {}", quoted(word));
    let error = not_a_lease_id(client, word, &for_reservation).await;
    let message = format!("your identity has no kept lock of this name, and {}", error.message);
    Err(error.with_message(message))
}

/// Prints the result of a release by holder name. If it released nothing, the user probably meant
/// the lock of another holder or identity, so this also shows who has the lock `name`.
pub(super) async fn show_released(
    globals: &GlobalArgs,
    client: &Client,
    result: &HolderReleased,
    name: Option<&str>,
) {
    let mut text = released(globals, result);

    if result.released.is_empty()
        && let Some(name) = name
        && let Ok(lock) = client.inspect(name, LINEARIZABLE).await
    {
        // `text` hints that holder names are scoped to the identity. That explains the result only
        // if another client uses the same name, so the hint is dropped otherwise.
        let holder_name = &result.holder;
        let is_name_in_use =
            lock.holders.iter().any(|holder| has_holder_name(&holder.metadata, holder_name))
                || lock.waiters.iter().any(|waiter| has_holder_name(&waiter.metadata, holder_name));
        if !is_name_in_use {
            text = match keeper(&lock.holders) {
                Some(_) => format!(
                    "{name} was not released: it is kept after a failure, and a release as \
                     {holder_name} leaves it alone\n"
                ),
                None => format!("{holder_name} had nothing to release\n"),
            };
        }

        for line in describe_other_clients(&lock, holder_name) {
            let _ = writeln!(text, "  {}", escape_line(&line));
        }
    } else if result.released.is_empty() && name.is_none() {
        text.push_str(KEPT_LOCK_HINT);
    } else if result.running > 0
        && let Some(name) = name
        && let Ok(lock) = client.inspect(name, LINEARIZABLE).await
        && let Some(advice) = release_advice(name, &lock.holders)
    {
        // The release has ended the leases of the holder's running commands (`running`), but the
        // lock is not free: another command has failed and kept it (`--on-failure keep`). A kept
        // lease no longer belongs to the holder, so this release does not end it.
        let _ = writeln!(text, "{name} is still held; {advice}");
    }

    globals.show(result, |_| text);
}

/// Describes the first holder of a lock and one waiter, each with the command that removes it.
fn describe_other_clients(lock: &Lock, holder_name: &str) -> Vec<String> {
    let name = &lock.lock;
    let force_release = format!("oarlock force-release {}", quoted(name));
    let mut lines = Vec::new();

    if let Some(first_holder) = lock.holders.first()
        && let Some(held) = held_by(&lock.holders)
    {
        lines.push(format!("{name} is {held}"));
        // A lock that `run --on-failure keep` has left held comes with its own way to release it.
        match release_advice(name, &lock.holders) {
            Some(advice_for_kept_lock) => lines.push(advice_for_kept_lock),
            None => lines.push(format!(
                "to revoke it (requires `force`): {force_release} --token {} --reason TEXT",
                first_holder.token
            )),
        }
    }

    // A waiter with the same name under another identity is probably the one that the user meant.
    let namesake =
        lock.waiters.iter().find(|waiter| has_holder_name(&waiter.metadata, holder_name));
    if let Some(waiter) = namesake.or(lock.waiters.first()) {
        let waiter_name = who(&waiter.owner, &waiter.metadata);
        lines.push(format!("{waiter_name} is queued for {name}, at position {}", waiter.position));
        lines.push(format!(
            "to remove it (requires `force`): {force_release} --waiter ID --reason TEXT, with the \
             ID that `oarlock inspect` shows"
        ));
    }
    lines
}

/// Describes the locks, waits and freezes that a release by holder name has ended.
pub(crate) fn released(globals: &GlobalArgs, result: &HolderReleased) -> String {
    let holder = &result.holder;
    if result.released.is_empty() {
        // A caller without a credential has no access token that could be the wrong one.
        let hint = if globals.is_anonymous() {
            ""
        } else {
            "; holder names are scoped to the identity, so the same name with another access \
             token can be a different holder"
        };
        return format!("{holder} had nothing to release{hint}\n");
    }

    let mut text = String::new();
    for ReleasedLock { lock, freeze, token, .. } in &result.released {
        // A request that was still waiting has no token.
        let _ = if freeze.is_some() {
            writeln!(text, "{lock} is no longer frozen by {holder}")
        } else if token.is_some() {
            writeln!(text, "{lock} is released")
        } else {
            writeln!(text, "{holder} no longer waits for {lock}")
        };
    }

    // These commands ran under the holder's locks and may still be working, so the locks stay
    // unavailable for a time (the lock-delay).
    if result.running > 0 {
        let _ = writeln!(
            text,
            "running commands that lost their lock: {}\ntheir locks stay in lock-delay for the \
             rest of their --ttl, or for their --lock-delay if that is longer",
            result.running
        );
    }
    text
}
