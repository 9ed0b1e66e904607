//! `oarlock acquire`: acquires one or more locks, and exits while they are held.

use std::pin::pin;
use std::time::Duration;

use clap::Args;
use oarlock_client::wire::{Lease, Leases, TtlMs};
use oarlock_client::{Acquire, AcquireLoopError, Client, ClientError};
use oarlock_core::limits;

use crate::cli::CliError;
use crate::cli::cluster::caller::{Caller, default_owner, resolve_owner};
use crate::cli::cluster::ci_build;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::cluster::lock_request::{HolderLeaseKind, LockRequest};
use crate::cli::cluster::named_holder::{OtherLeases, enclosing_leases};
use crate::cli::cluster::next_waiters::name_next_waiters;
use crate::cli::cluster::waiting::{self, NOT_STARTED, Progress};
use crate::cli::commands::locks::lease_args::LeaseArgs;
use crate::cli::commands::locks::persistent;
use crate::cli::flags::acquire_options::{AcquireOptionArgs, CI_WAIT};
use crate::cli::flags::duration::{self, ms};
use crate::cli::flags::holder::{needed_by, quoted};
use crate::cli::flags::mode::ModeArgs;
use crate::cli::flags::parsers;
use crate::cli::signals::{Signals, TERMINATION_SIGNALS};

/// Acquire a lock and print its lease ID and fencing token
///
/// The lock is held until its TTL expires. Extend it with `oarlock renew`, and release it with
/// `oarlock release`. To hold a lock while a command runs, use `oarlock run` instead. Multiple
/// locks are acquired atomically: none of them is held during the wait.
///
/// With --as, the lock belongs to a named holder. Later commands use that name instead of the lease
/// ID to run under the lock, renew it or release it. Acquiring again returns the same lease, and
/// each use of the name renews all its locks.
///
/// If the name comes from `OARLOCK_AS`, --ttl and --forever neither shorten nor remove the TTL of
/// the holder's other locks. The lock is still shared with parallel `oarlock acquire` and `oarlock
/// run` commands that use the name, so unset the variable for a script that relies on mutual
/// exclusion. Inside an `oarlock run`, the command joins locks that the holder already has, with a
/// separate lease, and acquires other locks without the name.
///
/// Example: oarlock acquire deploy/prod --ttl 30s --wait 5m
///
/// Example: oarlock acquire deploy/prod --as "run 17" --ttl 15m --wait 2h
#[derive(Debug, Args)]
pub(crate) struct AcquireArgs {
    /// Locks to acquire, such as deploy/prod
    #[arg(required = true, value_name = "LOCK", value_parser = parsers::lock_name)]
    names: Vec<String>,
    #[command(flatten)]
    lease: LeaseArgs,
    /// Maximum time to wait for the lock. The default is 1h with --ci. Without a terminal, the
    /// queue position is first printed after 5 seconds
    #[arg(short, long, default_value = "0s", default_value_ifs = [("held", "true", "0s"), ("background", "true", "0s"), ("ci", "true", CI_WAIT)], value_name = "TIME", value_parser = duration::parse)]
    wait: Duration,
    /// With --as: fail if the named holder no longer has the lock, instead of acquiring it again
    #[arg(long)]
    held: bool,
    /// With --as: join the queue and return immediately. The request stays queued for --ttl, and
    /// `oarlock notify` reports the grant
    #[arg(long, conflicts_with_all = ["wait", "held", "grace"])]
    background: bool,
    /// Label that other clients see as the owner. Unlike --as, it has no effect on locking [env:
    /// `OARLOCK_OWNER`]
    #[arg(long)]
    owner: Option<String>,
    #[command(flatten)]
    mode: ModeArgs,
    /// Lock-delay: keep the lock unavailable for this long if the lease expires or is
    /// force-released
    #[arg(long, value_name = "TIME", value_parser = duration::between(0, limits::LOCK_DELAY_MS_MAX))]
    lock_delay: Option<Duration>,
    /// Keep the queue position for this long if the connection is lost
    #[arg(long, value_name = "TIME", value_parser = duration::between(0, limits::GRACE_MS_MAX))]
    grace: Option<Duration>,
    #[command(flatten)]
    options: AcquireOptionArgs,
}

impl AcquireArgs {
    fn into_request(self, is_persistent: bool) -> Result<LockRequest, CliError> {
        Ok(LockRequest {
            names: self.names,
            mode: Some(self.mode),
            lock_delay: self.lock_delay,
            options: self.options,
            owner: self.owner,
            must_be_held: self.held,
            wait_ms: Some(ms(self.wait)),
            grace: self.grace,
            is_background: self.background,
            ..self.lease.to_request(is_persistent)?
        })
    }
}

/// Acquires locks, and exits while they are held. Under the name of a holder (`--as` or
/// `OARLOCK_AS`) they are persistent: later commands renew and release them by that name.
pub(crate) async fn acquire(globals: &GlobalArgs, mut args: AcquireArgs) -> Result<(), CliError> {
    let client = globals.client();

    let AcquireArgs { names, mode, owner, options, lease, .. } = &mut args;
    ci_build::complete(names, mode.mode(), owner.as_deref(), options, &mut lease.metadata)?;

    // A script that runs under `oarlock run` may be unaware of the inherited name, and releases its
    // own leases. It joins the holder's locks instead of making them persistent. `--held` and
    // `--background` work only with a named holder, so they show that the script knows the name.
    let holder_name = args.lease.holder()?;
    let has_explicit_name = args.lease.holder.explicit_name.is_some();
    let needs_name = args.held || args.background;
    let overridden = args.options.override_reason.as_ref().map_or_default(|_| args.names.clone());
    let only_joins = !has_explicit_name && !needs_name && !enclosing_leases().is_empty();
    if !only_joins && let Some(name) = &holder_name {
        acquire_persistent(globals, &client, args, name).await?;
        name_next_waiters(&client, &overridden).await;
        return Ok(());
    }
    if needs_name {
        return Err(needed_by(if args.held { "--held" } else { "--background" }));
    }

    let is_persistent = false;
    let request = args.into_request(is_persistent)?;
    // A name that is left here is an inherited one.
    let joined = match holder_name {
        Some(name) => join(globals, &client, name, request.clone()).await?,
        None => None,
    };
    let leases = match joined {
        Some(leases) => leases,
        None => acquire_leases(globals, &client, request).await?,
    };

    match leases.as_slice() {
        [lease] => globals.show(lease, describe_grant),
        _ => globals.show(&Leases { leases }, describe_grants),
    }
    name_next_waiters(&client, &overridden).await;
    Ok(())
}

/// Acquires persistent locks, which the named holder keeps after this process exits.
async fn acquire_persistent(
    globals: &GlobalArgs,
    client: &Client,
    args: AcquireArgs,
    name: &str,
) -> Result<(), CliError> {
    let caller = Caller::new(globals, args.owner.clone(), Some(name.to_owned()));
    let is_persistent = true;
    let mut request = args.into_request(is_persistent)?;
    request.set_caller(&caller);

    let undo_advice = format!("`oarlock release --as {}` releases all of them", quoted(name));
    let describe = |lease: &Lease| persistent::describe_lease(lease, name);
    persistent::acquire(globals, &client.holder(name), &request, describe, &undo_advice).await
}

/// Joins the locks of the holder as a nested `oarlock run` would. Returns `None` if the holder has
/// none of them: the caller then acquires them without the holder name, so that they do not end
/// with the holder.
async fn join(
    globals: &GlobalArgs,
    client: &Client,
    holder_name: String,
    mut request: LockRequest,
) -> Result<Option<Vec<Lease>>, CliError> {
    let others = OtherLeases::read(&client.holder(&holder_name), &[]).await?;
    if !request.names.iter().any(|lock| others.cover(lock)) {
        return Ok(None);
    }

    // A lease that joins the holder's grant needs a TTL of its own, so `--forever` becomes the
    // longest TTL.
    request.holder = Some(holder_name);
    request.lease_kind = HolderLeaseKind::CommandScoped;
    if request.ttl_ms == TtlMs::Forever {
        request.ttl_ms = TtlMs::Ms(limits::TTL_MS_MAX);
    }
    acquire_leases(globals, client, request).await.map(Some)
}

/// Acquires ordinary, non-persistent leases.
async fn acquire_leases(
    globals: &GlobalArgs,
    client: &Client,
    mut request: LockRequest,
) -> Result<Vec<Lease>, CliError> {
    let mut owner_flag = String::new();
    // With a session, the server defaults to the session's owner.
    if request.owner.is_none() && request.session_id.is_none() {
        // The default owner may contain this process id, and a manual retry must send the same
        // owner.
        let owner = request.owner.insert(default_owner(globals));
        if request.wait_ms > Some(0) {
            resolve_owner(client, owner).await;
        }
        owner_flag = format!(" --owner {}", quoted(owner));
    }

    // `acquire` exits with 128 plus the signal number instead of terminating by the signal.
    let without_signal = |error| CliError { signal: None, ..error };
    let mut signals = Signals::register(&TERMINATION_SIGNALS);
    let mut interrupt = pin!(async { Some(signals.next().await) });
    waiting::check_nesting(client, &request, interrupt.as_mut()).await.map_err(without_signal)?;

    let progress = Progress::new(client, &request);
    let mut on_queued = |queued| progress.record(queued);
    let mut acquire =
        Acquire::new(client, request.to_acquire(), &mut on_queued).reporting_unused(NOT_STARTED);
    let result = progress.show_during(acquire.leases(interrupt)).await;
    if result.is_err() {
        waiting::finish_release(client).await;
    }

    let retry_flags = format!("--request-id {}{owner_flag}", acquire.request_id());
    match result {
        Ok((leases, _trust)) => Ok(leases),
        // The grant for the user's own request id is not released, because other commands may have it.
        Err(AcquireLoopError::Unused(error)) if request.request_id.is_some() => {
            Err(with_retry_advice(error, &retry_flags))
        }
        Err(AcquireLoopError::Unused(error)) => Err(error.into()),
        // The lock may have been granted, and only a retry with the same id finds out.
        Err(AcquireLoopError::Failed(error @ ClientError::Unknown(_))) => {
            Err(with_retry_advice(error, &retry_flags))
        }
        Err(AcquireLoopError::Failed(error)) => Err(request.to_error(error)),
        Err(AcquireLoopError::Interrupted { by: signal, is_cancelled }) => {
            Err(without_signal(waiting::interrupted_error(&request, signal, is_cancelled)))
        }
    }
}

/// If the outcome is unknown, adds the flags with which the command can be retried idempotently.
pub(super) fn with_retry_advice(error: ClientError, retry_flags: &str) -> CliError {
    match error {
        // After a replacement, the retry would go to the new cluster.
        ClientError::Unknown(_) if !error.is_cluster_replaced() => CliError::unknown(format!(
            "{error}; to retry safely, run the command again with {retry_flags}"
        )),
        error => error.into(),
    }
}

/// Formats a lease. `whose` describes the holder, for example "yours".
pub(super) fn describe_lease(lease: &Lease, whose: &str) -> String {
    let Lease { lock, lease_id, token, .. } = lease;
    let lifetime = persistent::describe_lifetime(lease);
    format!("{lock} is {whose} {lifetime}\n  lease  {lease_id}\n  token  {token}\n")
}

/// Formats a lease of the caller, with the command that releases it.
pub(super) fn describe_grant(lease: &Lease) -> String {
    format!("{}release it: oarlock release {}\n", describe_lease(lease, "yours"), lease.lease_id)
}

fn describe_grants(granted: &Leases) -> String {
    let mut text: String =
        granted.leases.iter().map(|lease| describe_lease(lease, "yours")).collect();
    text.push_str("release each: oarlock release LEASE\n");
    text
}
