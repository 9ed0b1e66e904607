//! `oarlock run --freeze`: the command runs while no new client gets one of the frozen locks, and with `--drain` once
//! they have no holder.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use oarlock_client::wire::{FreezeRequest, Lock, TtlMs, who};
use oarlock_client::{Client, ClientError, LockGuard, since_boot};
use oarlock_core::limits::TTL_MS_MAX;
use tokio::time::sleep;

use crate::cli::Failure;
use crate::cli::flags::checks;
use crate::cli::flags::time::ms;
use crate::cli::run::finish::release;
use crate::cli::run::ready::interruption;
use crate::cli::run::take::{Asking, TakenLocks};
use crate::cli::run::{Run, say};

/// Time between two checks for holders of frozen locks.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Locks in one page of a listing.
const PAGE: u32 = 1_000;
/// Holders that a message names.
const NAMED_MAX: usize = 5;

#[derive(Debug, Args)]
#[command(next_help_heading = "Deployments")]
pub(super) struct OfFreeze {
    /// While the command runs, keep new clients away from this lock, or with a slash at its end from all below it
    #[arg(long = "freeze", value_name = "NAME", value_parser = checks::covered)]
    covers: Option<String>,
    /// Start the command once no other client holds a frozen lock, within --wait. Take a lock outside of --freeze: two
    /// that hold frozen ones would wait for each other
    #[arg(long, requires = "covers")]
    drain: bool,
}

impl OfFreeze {
    /// Freezes what the command needs. The guard keeps it frozen, and lifts it.
    pub(super) async fn begin(
        &self,
        run: &Run,
        taken: &TakenLocks,
        asking: &mut Asking<'_>,
    ) -> Result<Option<LockGuard>, Failure> {
        let Some(covers) = &self.covers else { return Ok(None) };
        let client = asking.client;
        let mut request = FreezeRequest::default();
        request.name.clone_from(covers);
        // The freeze ends with this command, so it belongs to no holder with a name.
        request.owner = taken.caller.without_holder().owner.unwrap_or_default();
        request.reason.clone_from(&run.terms.reason);
        request.metadata = Some(run.metadata.iter().cloned().collect());
        // It is renewed at other moments than the locks, and has to last for as long as the command may run without them.
        let ttl = (run.ttl * 3 / 2).min(Duration::from_millis(TTL_MS_MAX));
        request.for_ms = TtlMs::Forever;
        request.ttl_ms = Some(ms(ttl));
        let frozen = client.freeze(request).await?;
        let (lease, trust) = client.renew(&frozen.lease_id).await?;
        let freeze = client.keep(vec![lease], trust, None).await?;
        if !self.drain {
            return Ok(Some(freeze));
        }
        let drained = tokio::select! {
            biased;
            signal = interruption(asking.signals, asking.terminal) => {
                Err(Failure::exit(0, "interrupted; the command did not run").by_signal(signal))
            }
            drained = drained(client, covers, &taken.own_tokens, asking.until) => drained,
        };
        if let Err(failure) = drained {
            release(freeze).await;
            return Err(failure);
        }
        Ok(Some(freeze))
    }
}

/// Waits until others hold none of the frozen locks, and none is closed because its holder was lost.
async fn drained(
    client: &Client,
    covers: &str,
    own_tokens: &[u64],
    until: Duration,
) -> Result<(), Failure> {
    let mut reported = BTreeSet::new();
    loop {
        let held = in_use(client, covers, own_tokens).await?;
        if held.is_empty() {
            return Ok(());
        }
        let named = held.iter().take(NAMED_MAX).cloned().collect::<Vec<_>>().join(", ");
        let more = held.len().saturating_sub(NAMED_MAX);
        let others = if more > 0 { format!(" and {more} more") } else { String::new() };
        if since_boot() >= until {
            let text = format!("{covers} was not free within --wait: {named}{others}");
            return Err(Failure::exit(super::HELD, text));
        }
        if reported != held {
            say(&format!("{covers} is frozen; waiting for {named}{others}"));
            reported = held;
        }
        sleep(LOOK_EVERY).await;
    }
}

/// The frozen locks that others may still use, each with who does. What a lost holder started may run on for as long as its
/// lock is closed.
async fn in_use(
    client: &Client,
    covers: &str,
    own_tokens: &[u64],
) -> Result<BTreeSet<String>, ClientError> {
    let other = |lock: &Lock| {
        let mut others = lock.holders.iter().filter(|it| !own_tokens.contains(&it.token));
        others
            .next()
            .map(|holder| format!("{} ({})", lock.lock, who(&holder.owner, &holder.metadata)))
    };
    let mut held = BTreeSet::new();
    let mut free = Vec::new();
    if covers.ends_with('/') {
        let prefix = if covers == "/" { "" } else { covers };
        let mut cursor = None;
        loop {
            let page = client.list(prefix, PAGE, cursor.as_deref()).await?;
            held.extend(page.locks.iter().filter_map(other));
            free.extend(page.locks.into_iter().filter(|it| !it.held).map(|it| it.lock));
            cursor = page.cursor;
            if cursor.is_none() {
                break;
            }
        }
    } else {
        free.push(covers.to_owned());
    }
    // Lists do not say why a lock is closed.
    for name in &free {
        if !held.is_empty() {
            break;
        }
        let inspected = client.inspect_all(name, false).await?;
        let lock = inspected.lock;
        let is_closed = lock.why.as_ref().is_some_and(|why| why.reopens_in_ms.is_some())
            && !inspected.in_shortest_hold;
        held.extend(other(&lock).or_else(|| is_closed.then(|| format!("{name} (still closed)"))));
    }
    Ok(held)
}
