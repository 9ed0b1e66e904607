//! `oarlock lock` and `unlock`: a person reserves a lock, without renewals and without a lease id to remember.

use std::time::Duration;

use clap::{ArgGroup, Args};
use oarlock_client::wire::{
    AcquireManyRequest, ClaimRequest, Metadata, NamedHolder, Terms, TtlMs, WithTerms,
};
use oarlock_client::{Client, HolderClient};
use oarlock_core::limits::{MAX_HOLD_MS_MAX, MAX_HOLD_MS_MIN};

use crate::cli::Failure;
use crate::cli::cluster::caller::{self, Caller};
use crate::cli::cluster::target::Target;
use crate::cli::commands::{holders, kept};
use crate::cli::flags::checks::lock_name;
use crate::cli::flags::holder::{OfHolder, quoted};
use crate::cli::flags::time::{self, ms};
use crate::cli::output::refusal::{how_to_free, is_kept};
use crate::cli::output::visible::in_one_line;
use crate::cli::output::when::Clock;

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
    let holder = holder(target, &target.client(), &of.holder).await?;
    let state = holder.inspect().await?;
    refuse_to_drop_a_ttl(state.as_ref(), &of.name)?;
    let reason = of.reason.or_else(|| present_reason(state.as_ref()?, &of.name));
    // A take-over that gave up its place would have ended the holders for nothing.
    let default_wait = if of.take_over.is_some() { Duration::MAX } else { Duration::ZERO };
    let request = AcquireManyRequest {
        locks: vec![ClaimRequest { name: of.name, ..ClaimRequest::default() }],
        ttl_ms: TtlMs::Forever,
        wait_ms: Some(ms(of.wait.unwrap_or(default_wait))),
        metadata: reason.map(|reason| Metadata::from([("reason".to_owned(), reason)])),
        ..AcquireManyRequest::default()
    };
    let mut terms = Terms::default();
    terms.max_hold_ms = of.span.map(ms);
    terms.take_over = of.take_over;
    terms.now = of.now.then_some(true);
    terms.background = of.background.then_some(true);
    let mut wanted = WithTerms { request, terms };
    Caller::new(target, None, Some(holder.name().to_owned())).sign(&mut wanted);

    let name = quoted(holder.name());
    let flag = if of.holder.given.is_some() { format!(" --as {name}") } else { String::new() };
    let taken = kept::take(target, &holder, wanted, |lease| {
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
    });
    taken.await.map_err(|failure| match failure.kind() {
        // The advice for a lock that a failed job keeps is complete.
        Some("lock-held") if !failure.problem.as_deref().is_some_and(is_kept) => {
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
    let mut text = holders::released(&ended);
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

/// A repeat replaces the metadata, so it has to carry the reason on.
fn present_reason(state: &NamedHolder, lock: &str) -> Option<String> {
    let own = state.leases.iter().find(|it| !it.inside && it.lease.lock == lock)?;
    own.lease.metadata.get("reason").cloned()
}

/// A holder has one TTL for all its locks. Without it, those of a pipeline that dies would stay forever.
fn refuse_to_drop_a_ttl(state: Option<&NamedHolder>, lock: &str) -> Result<(), Failure> {
    let Some(state) = state.filter(|state| state.ttl_ms.is_some()) else {
        return Ok(());
    };
    let Some(other) = state.leases.iter().find(|it| !it.inside && it.lease.lock != lock) else {
        return Ok(());
    };
    Err(Failure::usage(format!(
        "{} holds {} with a TTL, which `oarlock lock` would remove: use `oarlock acquire`, or another name with --as",
        state.holder, other.lease.lock
    )))
}
