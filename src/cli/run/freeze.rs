//! `oarlock run --freeze` blocks new grants of other locks while the command runs. With `--drain`,
//! the command starts only when no other work can be running under those locks.
//!
//! A drain polls the frozen locks, so its result is valid only if the freeze was in force during
//! the whole poll. The freeze is therefore renewed once more after the last poll: a lease that has
//! ended never comes back, so a successful renewal proves that there was no gap.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use clap::Args;
use oarlock_client::wire::{FreezeRequest, Lock, TtlMs, who};
use oarlock_client::{Client, ClientError, LockGuard, since_boot};
use oarlock_core::limits::TTL_MS_MAX;
use tokio::time::sleep;

use crate::cli::CliError;
use crate::cli::cluster::caller::Caller;
use crate::cli::cluster::named_holder::enclosing_leases;
use crate::cli::commands::freezes::scope::warn_of_missing_slash;
use crate::cli::flags::duration::ms;
use crate::cli::flags::parsers;
use crate::cli::run::acquire::AcquireContext;
use crate::cli::run::finish::{as_lease_end, release};
use crate::cli::run::setup::interruption;
use crate::cli::run::{HELD, RunArgs, log_line};

/// Time between two polls of the frozen locks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Locks in one page of a listing.
const PAGE: u32 = 1_000;
/// Maximum number of holders that a message lists.
const NAMED_MAX: usize = 5;

// The flags of `oarlock run` that freeze other locks while the command runs, and optionally wait
// for their current holders to finish first.
#[derive(Debug, Args)]
#[command(next_help_heading = "Deployments")]
pub(super) struct RunFreezeArgs {
    /// Freeze this lock while the command runs. A name that ends in a slash freezes all locks under
    /// that prefix
    #[arg(long = "freeze", value_name = "NAME", value_parser = parsers::freeze_scope)]
    covers: Option<String>,
    /// Before starting the command, wait up to --wait until no frozen lock is held by another
    /// client or in lock-delay. If the freeze is lifted, the command does not start, or is treated
    /// as having lost its lock. Choose a LOCK outside of --freeze, or two such commands can wait
    /// for each other
    #[arg(long, requires = "covers")]
    pub(super) drain: bool,
}

impl RunFreezeArgs {
    /// Creates the freeze and waits for the drain. The returned guard renews the freeze.
    pub(super) async fn begin(
        &self,
        run: &RunArgs,
        lock: &LockGuard,
        caller: &Caller,
        context: &mut AcquireContext<'_>,
    ) -> Result<Option<LockGuard>, CliError> {
        let Some(covers) = &self.covers else { return Ok(None) };
        let client = context.client;
        warn_of_missing_slash(client, std::slice::from_ref(covers)).await;
        let mut request = FreezeRequest::default();
        request.name.clone_from(covers);
        // The freeze ends with this command, so it does not belong to a named holder.
        request.owner = caller.without_holder().owner.unwrap_or_default();
        request.reason.clone_from(&run.options.reason);
        request.metadata = Some(run.metadata.iter().cloned().collect());
        // The freeze and the locks are renewed at different times. The longer TTL keeps the freeze
        // in force for as long as the command may run after this machine is cut off.
        let ttl = (run.ttl * 3 / 2).min(Duration::from_millis(TTL_MS_MAX));
        request.for_ms = TtlMs::Forever;
        request.ttl_ms = Some(ms(ttl));
        let frozen = client.freeze(request).await?;
        let (lease, trust) = client.renew(&frozen.lease_id).await?;
        let freeze = client.keep(vec![lease], trust, None).await?;
        if !self.drain {
            return Ok(Some(freeze));
        }
        let drain = Drain { client, covers, lock, holder: caller.holder.as_deref() };
        let drained = tokio::select! {
            biased;
            signal = interruption(context.signals, context.terminal) => {
                Err(CliError::exit(0, "interrupted; the command did not run").by_signal(signal))
            }
            loss = freeze.lost() => Err(drain.freeze_ended(loss)),
            drained = drain.wait(&frozen.lease_id, context.until) => drained,
        };
        if let Err(failure) = drained {
            release(freeze).await;
            return Err(failure);
        }
        Ok(Some(freeze))
    }
}

/// The wait of `oarlock run --drain`: it polls the frozen locks until no other client holds any of
/// them, and only then lets the command start.
struct Drain<'a> {
    client: &'a Client,
    covers: &'a str,
    /// The locks of this command.
    lock: &'a LockGuard,
    holder: Option<&'a str>,
}

impl Drain<'_> {
    /// Waits until no frozen lock is held by another client or is in its lock-delay.
    async fn wait(&self, freeze_lease: &str, until: Duration) -> Result<(), CliError> {
        let covers = self.covers;
        let mut reported = BTreeSet::new();
        loop {
            let busy = match self.busy_locks().await {
                // An expired ID token renews the locks and the freeze, but cannot read other locks.
                Err(error) if error.is_id_token_expired() && since_boot() < until => continue,
                busy => busy?,
            };
            if busy.is_empty() {
                return self.confirm_freeze(freeze_lease).await;
            }
            let named = busy.iter().take(NAMED_MAX).cloned().collect::<Vec<_>>().join(", ");
            let more = busy.len().saturating_sub(NAMED_MAX);
            let others = if more > 0 { format!(" and {more} more") } else { String::new() };
            if since_boot() >= until {
                let text = format!("timed out waiting for {covers} to drain: {named}{others}");
                return Err(CliError::exit(HELD, text));
            }
            if reported != busy {
                log_line(&format!("{covers} is frozen; waiting for {named}{others}"));
                reported = busy;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn confirm_freeze(&self, freeze_lease: &str) -> Result<(), CliError> {
        let Err(error) = self.client.renew(freeze_lease).await else { return Ok(()) };
        Err(as_lease_end(error.clone())
            .map_or_else(|| error.into(), |end| self.freeze_ended(end.detail)))
    }

    /// Freezing again would undo the decision of the operator who lifted the freeze.
    fn freeze_ended(&self, why: impl Display) -> CliError {
        let covers = self.covers;
        CliError::exit(
            HELD,
            format!("the freeze of {covers} ended, so the command did not run: {why}"),
        )
    }

    /// The tokens of the grants that the drain does not wait for: those of this command, and those
    /// of its named holder under which no parallel command runs.
    async fn own_tokens(&self) -> Result<BTreeSet<u64>, ClientError> {
        let mut tokens = BTreeSet::new();
        if let Some(name) = self.holder
            && let Some(holder) = self.client.holder(name).inspect().await?
        {
            let enclosing = enclosing_leases();
            tokens.extend(holder.leases.iter().map(|it| it.lease.token));
            for inside in holder.leases.iter().filter(|it| it.inside) {
                if !enclosing.contains(&inside.lease.lease_id) {
                    tokens.remove(&inside.lease.token);
                }
            }
        }
        tokens.extend(self.lock.leases().iter().map(|lease| lease.token));
        Ok(tokens)
    }

    /// Describes each frozen lock under which other work may be running. That includes a lock in
    /// its lock-delay, because the work of a lost holder can outlive its lease.
    async fn busy_locks(&self) -> Result<BTreeSet<String>, ClientError> {
        let own_tokens = self.own_tokens().await?;
        let other_holder = |lock: &Lock| {
            let holder = lock.holders.iter().find(|it| !own_tokens.contains(&it.token))?;
            Some(format!("{} ({})", lock.lock, who(&holder.owner, &holder.metadata)))
        };
        let mut busy = BTreeSet::new();
        let mut names = Vec::new();
        if self.covers.ends_with('/') {
            let prefix = if self.covers == "/" { "" } else { self.covers };
            let mut cursor = None;
            loop {
                let page = self.client.list(prefix, PAGE, cursor.as_deref()).await?;
                busy.extend(page.locks.iter().filter_map(other_holder));
                names.extend(page.locks.into_iter().map(|it| it.lock));
                cursor = page.cursor;
                if cursor.is_none() {
                    break;
                }
            }
        } else {
            names.push(self.covers.to_owned());
        }
        // A listing does not show lock-delays.
        for name in &names {
            if !busy.is_empty() {
                break;
            }
            let inspected = self.client.inspect_all(name, false).await?;
            let lock = inspected.lock;
            // Below feature level 7, the reason for a closed lock is not stored.
            let is_closed = lock.why.as_ref().is_some_and(|why| why.reopens_in_ms.is_some());
            let is_delayed = inspected
                .lock_delay_ms
                .map_or(is_closed && !inspected.in_shortest_hold, |left_ms| left_ms > 0);
            let delayed = is_delayed.then(|| format!("{name} (in lock-delay)"));
            busy.extend(other_holder(&lock).or(delayed));
        }
        Ok(busy)
    }
}
