//! `oarlock renew` and `oarlock release`, for a single lease or a named holder.

use std::fmt::Write as _;
use std::time::Duration;

use clap::Args;
use oarlock_client::Client;
use oarlock_client::wire::{
    HOLDER_KEY, HolderReleased, Lock, NamedHolder, ReleasedLock, TtlMs, Waiter, who,
};
use oarlock_core::limits::{MAX_HOLD_MS_MAX, TTL_MS_MIN};
use tokio::time::timeout;

use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::locks::acquire::granted;
use crate::cli::flags::duration::{self, ms};
use crate::cli::flags::holder::{HolderArgs, needed_by, quoted};
use crate::cli::flags::parsers::{lease_id, lock_name};
use crate::cli::output::escape::escape_line;
use crate::cli::output::rejection::{held_by, release_advice};
use crate::cli::output::time_format::span_ms;

/// Maximum time by which reading a lock may delay a usage error.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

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
/// Commands that are still running under these locks lose them. Such a lock stays in lock-delay for
/// the rest of the command's --ttl, or for its --lock-delay if that is longer.
///
/// Example: oarlock release LEASE
///
/// Example: oarlock release --as "run 17"
#[derive(Debug, Args)]
pub(crate) struct ReleaseArgs {
    #[command(flatten)]
    subject: SubjectArgs,
}

// The arguments that select the target of `oarlock renew` and `oarlock release`: one lease by its
// ID, or the locks of a named holder.
#[derive(Debug, Args)]
struct SubjectArgs {
    /// Lease ID, as printed by `oarlock acquire`. With --as, a lock name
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
    /// that a script behaves the same inside and outside a pipeline. `for_reservation` returns the
    /// command's own advice for a lock that `oarlock lock` has reserved.
    async fn read(
        &self,
        client: &Client,
        for_reservation: impl Fn(&str) -> String,
    ) -> Result<Subject, CliError> {
        let word = self.word.as_deref();
        if let (None, Some(Ok(id))) = (&self.holder.explicit_name, word.map(lease_id)) {
            return Ok(Subject::Lease(id));
        }
        match (self.holder.name()?, word) {
            (Some(name), _) => {
                let lock = word.map(lock_name).transpose().map_err(CliError::usage)?;
                Ok(Subject::Holder { name, lock })
            }
            (None, Some(word)) => {
                let advice = advice_for_lock_name(client, word, for_reservation).await;
                Err(CliError::usage(escape_line(&format!("`{word}` is not a lease ID: {advice}"))))
            }
            (None, None) => Err(needed_by("without a lease ID, this command")),
        }
    }
}

/// Explains what to pass instead of a lock name. The commands that take a name have no effect on a
/// lock from a plain `oarlock acquire`, so they are suggested only if the lock may be another kind.
async fn advice_for_lock_name(
    client: &Client,
    name: &str,
    for_reservation: impl Fn(&str) -> String,
) -> String {
    let by_lease_id = "pass the lease ID that `oarlock acquire` printed (32 hexadecimal digits)";
    let if_lost = "If the lease ID is lost, wait for the TTL or use";
    if let Ok(Ok(lock)) = timeout(LOOKUP_TIMEOUT, client.inspect(name, false)).await
        && let [holder] = lock.holders.as_slice()
        && !holder.metadata.contains_key(HOLDER_KEY)
        && lock.waiters.iter().all(|waiter| !waiter.metadata.contains_key(HOLDER_KEY))
    {
        return format!(
            "{by_lease_id}. The lock is held by {}. {if_lost} `oarlock force-release {} --token {} \
             --reason TEXT`",
            holder.owner,
            quoted(name),
            holder.token
        );
    }
    format!(
        "{by_lease_id}, or add --as HOLDER for a lock that was acquired with --as. If it was \
         reserved with `oarlock lock`, use {}. {if_lost} `oarlock force-release`",
        for_reservation(&quoted(name))
    )
}

pub(crate) async fn renew(globals: &GlobalArgs, args: RenewArgs) -> Result<(), CliError> {
    let client = globals.client();
    let for_reservation = |lock: &str| format!("`oarlock lock {lock} --for TIME`");
    match args.subject.read(&client, for_reservation).await? {
        Subject::Lease(_) if args.ttl.is_some() => {
            return Err(CliError::usage(
                "--ttl applies only to a named holder (--as), not to a lease ID",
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
    lines.extend(places.map(|it| format!("  waits for {}  position {}\n", it.lock, it.position)));
    format!("{} {left}\n{}", holder.holder, lines.concat())
}

pub(crate) async fn release(globals: &GlobalArgs, args: ReleaseArgs) -> Result<(), CliError> {
    let client = globals.client();
    let for_reservation = |lock: &str| format!("`oarlock unlock {lock}`");
    match args.subject.read(&client, for_reservation).await? {
        Subject::Lease(id) => {
            globals.show(&client.release(&id).await?, |it| format!("{} is released\n", it.lock));
        }
        Subject::Holder { name, lock } => {
            let ended = client.holder(name).release(lock.as_deref()).await?;
            show_released(globals, &client, &ended, lock.as_deref()).await;
        }
    }
    Ok(())
}

/// Prints the result of a release by holder name. If it released nothing, the user probably meant
/// the lock of another holder or identity, so this also shows who has `lock`.
pub(super) async fn show_released(
    globals: &GlobalArgs,
    client: &Client,
    ended: &HolderReleased,
    lock: Option<&str>,
) {
    let mut text = released(globals, ended);
    if let (Some(name), []) = (lock, ended.released.as_slice())
        && let Ok(lock) = client.inspect(name, false).await
    {
        let holders = lock.holders.iter().map(|it| &it.metadata);
        let mut clients = holders.chain(lock.waiters.iter().map(|it| &it.metadata));
        // The identity explains the result only if another client uses the same holder name.
        if !clients.any(|metadata| metadata.get(HOLDER_KEY) == Some(&ended.holder)) {
            text = format!("{} had nothing to release\n", ended.holder);
        }
        for line in other_clients(&lock, &ended.holder) {
            let _ = writeln!(text, "  {}", escape_line(&line));
        }
    }
    globals.show(ended, |_| text);
}

/// Describes the first holder of a lock, and the waiter with the name `own` or else the first one.
fn other_clients(lock: &Lock, own: &str) -> Vec<String> {
    let name = &lock.lock;
    let force = format!("oarlock force-release {}", quoted(name));
    let mut lines = Vec::new();
    if let (Some(held), Some(first)) = (held_by(&lock.holders), lock.holders.first()) {
        lines.push(format!("{name} is {held}"));
        lines.push(release_advice(name, &lock.holders).unwrap_or_else(|| {
            let token = first.token;
            format!("to revoke it (requires `force`): {force} --token {token} --reason TEXT")
        }));
    }
    let is_namesake = |it: &&Waiter| it.metadata.get(HOLDER_KEY).is_some_and(|name| name == own);
    if let Some(waiter) = lock.waiters.iter().find(is_namesake).or(lock.waiters.first()) {
        let who = who(&waiter.owner, &waiter.metadata);
        lines.push(format!("{who} is queued for {name}, at position {}", waiter.position));
        lines.push(format!(
            "to remove it (requires `force`): {force} --waiter ID --reason TEXT, with the ID that \
             `oarlock inspect` shows"
        ));
    }
    lines
}

/// Describes the locks, waits and freezes that a release by holder name has ended.
pub(crate) fn released(globals: &GlobalArgs, ended: &HolderReleased) -> String {
    let holder = &ended.holder;
    if ended.released.is_empty() {
        let hint = if globals.is_anonymous() {
            ""
        } else {
            "; holder names are scoped to the identity, so the same name with another access \
             token can be a different holder"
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
            "running commands that lost their lock: {}\ntheir locks stay in lock-delay for the \
             rest of their --ttl, or for their --lock-delay if that is longer",
            ended.running
        );
    }
    text
}
