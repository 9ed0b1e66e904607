//! `oarlock lock` and `unlock`: a person reserves a lock, without renewals and without a lease id to remember.

use std::time::Duration;

use clap::{ArgGroup, Args};
use oarlock_client::wire::{
    AcquireManyRequest, ClaimRequest, Lease, Metadata, Terms, TtlMs, TtlScope, WithTerms,
};
use oarlock_client::{Client, HolderClient};
use oarlock_core::limits::{MAX_HOLD_MS_MAX, MAX_HOLD_MS_MIN};

use crate::cli::Failure;
use crate::cli::cluster::caller::{self, Caller};
use crate::cli::cluster::global_args::Target;
use crate::cli::cluster::legacy;
use crate::cli::commands::{persistent, renew_release};
use crate::cli::flags::checks::lock_name;
use crate::cli::flags::holder::{OfHolder, quoted};
use crate::cli::flags::time::{self, ms};
use crate::cli::output::escape::in_one_line;
use crate::cli::output::rejection::{how_to_free, is_kept};
use crate::cli::output::time_format::Clock;

/// The wait of a person who names no limit.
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
pub(crate) struct OfLock {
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
    holder: OfHolder,
}

/// Release a lock that you reserved with `oarlock lock`, or leave its queue
///
/// Example: oarlock unlock stage/web
#[derive(Debug, Args)]
pub(crate) struct OfUnlock {
    /// Name of the lock
    #[arg(value_name = "LOCK", value_parser = lock_name)]
    name: String,
    #[command(flatten)]
    holder: OfHolder,
}

pub(crate) async fn lock(target: &Target, of: OfLock) -> Result<(), Failure> {
    let client = target.client();
    let holder = holder(target, &client, &of.holder).await?;
    let reason = match of.reason {
        Some(reason) => Some(reason),
        None => present_reason(&holder, &of.name).await?,
    };
    // A take-over that gave up its place would have ended the holders for nothing.
    let is_take_over = of.take_over.is_some();
    let default_wait = if is_take_over { Duration::MAX } else { Duration::ZERO };
    let request = AcquireManyRequest {
        locks: vec![ClaimRequest { name: of.name.clone(), ..ClaimRequest::default() }],
        ttl_ms: TtlMs::Forever,
        wait_ms: Some(ms(of.wait.unwrap_or(default_wait))),
        metadata: reason.map(|reason| Metadata::from([("reason".to_owned(), reason)])),
        ..AcquireManyRequest::default()
    };
    let mut terms = Terms::default();
    terms.max_hold_ms = of.span.map(ms);
    terms.take_over = of.take_over;
    terms.overrides = of.overrides;
    terms.now = of.now.then_some(true);
    terms.background = of.background.then_some(true);
    let mut wanted = WithTerms { request, terms };
    Caller::new(target, None, Some(holder.name().to_owned())).sign(&mut wanted);

    let name = quoted(holder.name());
    let flag = if of.holder.given.is_some() { format!(" --as {name}") } else { String::new() };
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
    let mut result = persistent::take(target, &sender, scoped, describe).await;
    if result.as_ref().is_err_and(Failure::may_be_unsupported) {
        legacy::protect_ttl(&holder, &of.name).await?;
        result = persistent::take(target, &holder, wanted, describe).await;
    }
    result.map_err(|failure| match failure.kind() {
        // The advice for a take-over, and for a lock that a failed job keeps, is complete.
        Some("lock-held") if !is_take_over && !failure.problem.as_deref().is_some_and(is_kept) => {
            let text =
                format!("{}, --background to be notified, or --take-over REASON", failure.text);
            failure.saying(text)
        }
        _ => failure,
    })
}

pub(crate) async fn unlock(target: &Target, of: OfUnlock) -> Result<(), Failure> {
    let client = target.client();
    let ended = holder(target, &client, &of.holder).await?.release(Some(&of.name)).await?;
    let mut text = renew_release::released(target, &ended);
    // The person may have locked it under another name.
    if ended.released.is_empty()
        && let Ok(lock) = client.inspect(&of.name, false).await
        && let Some(why) = &lock.why
    {
        text = format!("{text}  {}: {}\n", of.name, in_one_line(&why.text));
        text.extend(how_to_free(&of.name, &lock.holders).map(|how| format!("  {how}\n")));
    }
    target.show(&ended, |_| text);
    Ok(())
}

/// The holder that the user named, or else the person.
pub(super) async fn holder(
    target: &Target,
    client: &Client,
    of: &OfHolder,
) -> Result<HolderClient, Failure> {
    let name = match of.name()?.or_else(caller::by_variable) {
        Some(name) => name,
        None if target.is_anonymous() => caller::person(None),
        None => caller::person(client.whoami().await?.as_deref()),
    };
    Ok(client.holder(name))
}

/// The reason of the current reservation. A repeated request replaces the metadata, so it has to
/// send the reason again.
async fn present_reason(holder: &HolderClient, lock: &str) -> Result<Option<String>, Failure> {
    let leases = holder.inspect().await?.map(|state| state.leases).unwrap_or_default();
    let own = leases.into_iter().find(|it| !it.inside && it.lease.lock == lock);
    Ok(own.and_then(|mut own| own.lease.metadata.remove("reason")))
}
