//! `oarlock lock` and `unlock`: interactive reservations, which need neither renewals nor a lease
//! id.

use std::time::Duration;

use clap::{ArgGroup, Args};
use oarlock_client::wire::{
    AcquireManyRequest, ClaimRequest, Lease, Metadata, Terms, TtlMs, TtlScope, WithTerms,
};
use oarlock_client::{Client, HolderClient};
use oarlock_core::limits::{MAX_HOLD_MS_MAX, MAX_HOLD_MS_MIN};

use crate::cli::CliError;
use crate::cli::cluster::caller::{self, Caller};
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::cluster::legacy;
use crate::cli::commands::{persistent, renew_release};
use crate::cli::flags::checks::lock_name;
use crate::cli::flags::holder::{HolderArgs, quoted};
use crate::cli::flags::time::{self, ms};
use crate::cli::output::escape::escape_line;
use crate::cli::output::rejection::{is_kept, release_advice};
use crate::cli::output::time_format::Clock;

/// The value of `--wait` if it is given without a time.
const ENDLESS: &str = "10years";

/// Reserve a lock for yourself, such as a test environment for the afternoon
///
/// The lock needs no renewals. Repeat the command for a new end or reason. Without --as, the holder is you:
/// `OARLOCK_OWNER` if it is set, else your user name with the name of your access token, or with this machine if you
/// have none.
///
/// Example: oarlock lock stage/web --for 8h --reason "demo for the board"
///
/// Example: oarlock lock stage/web --for 1h --take-over "outage of the shop"
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("end").required(true)))]
pub(crate) struct LockArgs {
    /// Name of the lock
    #[arg(value_name = "LOCK", value_parser = lock_name)]
    name: String,
    /// Release it by itself this long after you got it
    #[arg(long = "for", value_name = "TIME", group = "end", value_parser = time::between(MAX_HOLD_MS_MIN, MAX_HOLD_MS_MAX))]
    span: Option<Duration>,
    /// Keep it until `oarlock unlock`
    #[arg(long, group = "end")]
    until_unlocked: bool,
    /// Why you need it; clients that are refused or wait see it
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Wait in the queue, for at most this long if a time is given
    #[arg(short, long, value_name = "TIME", num_args = 0..=1, default_missing_value = ENDLESS, value_parser = time::parse)]
    wait: Option<Duration>,
    /// Take a place in the queue and return; `oarlock notify` posts when it is your turn
    #[arg(long, conflicts_with = "wait")]
    background: bool,
    /// End the present holders for this reason, and wait until they can no longer be at work; needs the right `force`
    #[arg(long, value_name = "REASON")]
    take_over: Option<String>,
    /// With --take-over: do not wait, because you know that no former holder is at work
    #[arg(long, requires = "take_over")]
    now: bool,
    /// Bypass all freezes for this reason; needs the right `force`
    #[arg(long = "override", value_name = "REASON")]
    overrides: Option<String>,
    #[command(flatten)]
    holder: HolderArgs,
}

/// Release a lock that you reserved with `oarlock lock`, or leave its queue
///
/// Example: oarlock unlock stage/web
#[derive(Debug, Args)]
pub(crate) struct UnlockArgs {
    /// Name of the lock
    #[arg(value_name = "LOCK", value_parser = lock_name)]
    name: String,
    #[command(flatten)]
    holder: HolderArgs,
}

pub(crate) async fn lock(globals: &GlobalArgs, args: LockArgs) -> Result<(), CliError> {
    let client = globals.client();
    let holder = holder(globals, &client, &args.holder).await?;
    let reason = match args.reason {
        Some(reason) => Some(reason),
        None => present_reason(&holder, &args.name).await?,
    };
    // A take-over waits by default, because leaving the queue would have revoked the holders for
    // nothing.
    let is_take_over = args.take_over.is_some();
    let default_wait = if is_take_over { Duration::MAX } else { Duration::ZERO };
    let request = AcquireManyRequest {
        locks: vec![ClaimRequest { name: args.name.clone(), ..ClaimRequest::default() }],
        ttl_ms: TtlMs::Forever,
        wait_ms: Some(ms(args.wait.unwrap_or(default_wait))),
        metadata: reason.map(|reason| Metadata::from([("reason".to_owned(), reason)])),
        ..AcquireManyRequest::default()
    };
    let mut terms = Terms::default();
    terms.max_hold_ms = args.span.map(ms);
    terms.take_over = args.take_over;
    terms.overrides = args.overrides;
    terms.now = args.now.then_some(true);
    terms.background = args.background.then_some(true);
    let mut wanted = WithTerms { request, terms };
    Caller::new(globals, None, Some(holder.name().to_owned())).sign(&mut wanted);

    let name = quoted(holder.name());
    let flag = if args.holder.given.is_some() { format!(" --as {name}") } else { String::new() };
    let describe = |lease: &Lease| {
        let end = lease
            .remaining_ms
            .map_or_else(|| "until you unlock it".to_owned(), |ms| Clock::local().until(ms));
        let lock = quoted(&lease.lock);
        format!(
            "{} is locked by {} {end}\n  token  {}\n  work under it: oarlock run {lock} --as {name} -- COMMAND\n  \
             release it: oarlock unlock {lock}{flag}\n",
            lease.lock,
            holder.name(),
            lease.token
        )
    };
    let mut scoped = wanted.clone();
    scoped.terms.ttl_scope = Some(TtlScope::Lock);
    let sender = client.without_upgrade_wait().holder(holder.name());
    let mut result = persistent::take(globals, &sender, scoped, describe).await;
    if result.as_ref().is_err_and(CliError::may_be_unsupported) {
        legacy::protect_ttl(&holder, &args.name).await?;
        result = persistent::take(globals, &holder, wanted, describe).await;
    }
    result.map_err(|failure| match failure.kind() {
        // The messages for a take-over and for a lock retained by a failed job already have
        // suitable advice.
        Some("lock-held") if !is_take_over && !failure.problem.as_deref().is_some_and(is_kept) => {
            let text =
                format!("{}, --background to be notified, or --take-over REASON", failure.text);
            failure.with_message(text)
        }
        _ => failure,
    })
}

pub(crate) async fn unlock(globals: &GlobalArgs, args: UnlockArgs) -> Result<(), CliError> {
    let client = globals.client();
    let ended = holder(globals, &client, &args.holder).await?.release(Some(&args.name)).await?;
    let mut text = renew_release::released(globals, &ended);
    // The user may have locked it under a different holder name, so show who holds it.
    if ended.released.is_empty()
        && let Ok(lock) = client.inspect(&args.name, false).await
        && let Some(why) = &lock.why
    {
        text = format!("{text}  {}: {}\n", args.name, escape_line(&why.text));
        text.extend(release_advice(&args.name, &lock.holders).map(|how| format!("  {how}\n")));
    }
    globals.show(&ended, |_| text);
    Ok(())
}

/// Returns the holder from `--as` or the environment, or otherwise one named after the user.
pub(super) async fn holder(
    globals: &GlobalArgs,
    client: &Client,
    args: &HolderArgs,
) -> Result<HolderClient, CliError> {
    let name = match args.name()?.or_else(caller::from_env) {
        Some(name) => name,
        None if globals.is_anonymous() => caller::person(None),
        None => caller::person(client.whoami().await?.as_deref()),
    };
    Ok(client.holder(name))
}

/// The reason of the current reservation. A repeated request replaces the metadata, so it has to
/// send the reason again.
async fn present_reason(holder: &HolderClient, lock: &str) -> Result<Option<String>, CliError> {
    let leases = holder.inspect().await?.map(|state| state.leases).unwrap_or_default();
    let own = leases.into_iter().find(|it| !it.inside && it.lease.lock == lock);
    Ok(own.and_then(|mut own| own.lease.metadata.remove("reason")))
}
