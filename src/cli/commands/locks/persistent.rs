//! Acquires persistent locks, which a named holder keeps after the command exits. Used by
//! `acquire --as` and `lock`.

use std::time::Duration;

use oarlock_client::wire::{Lease, Leases, Queued};
use oarlock_client::{ClientError, Enqueued, HolderClient};
use tokio::time::{sleep, timeout};

use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::cluster::lock_request::LockRequest;
use crate::cli::cluster::{nesting, waiting};
use crate::cli::flags::holder::quoted;
use crate::cli::output::time_format::span_ms;
use crate::cli::signals::{Signals, TERMINATION_SIGNALS, exit_code};

/// Time for the cluster to detect that the connection of a cancelled wait has closed.
const DISCONNECT_DELAY: Duration = Duration::from_millis(200);
/// How long the cleanup after a signal may delay the exit.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);

/// Acquires the locks or queues in the background, and prints the result. `describe` formats one
/// lease, and `undo_advice` says how to release the locks, for the message after a signal.
///
/// A signal ends only the abandoned wait. Neither it nor a failure releases a lock that was
/// delivered to a client, because another job of the same named holder may rely on it.
pub(super) async fn acquire(
    globals: &GlobalArgs,
    holder: &HolderClient,
    request: &LockRequest,
    describe: impl Fn(&Lease) -> String,
    undo_advice: &str,
) -> Result<(), CliError> {
    nesting::check(&globals.client(), request).await?;

    let mut signals = Signals::register(&TERMINATION_SIGNALS);
    let result = tokio::select! {
        result = send(holder, request) => result,
        signal = signals.next() => {
            waiting::clear_line();
            // Leave the queues. If that fails, the wait ends with its grace period.
            let _ = timeout(CANCEL_TIMEOUT, cancel(holder, request)).await;

            // The command exits with 128 plus the signal number, and does not die of the signal.
            let message = format!(
                "interrupted; the named holder keeps its locks, possibly including this one: \
                 {undo_advice}"
            );
            return Err(CliError::exit(exit_code(signal), message));
        }
    };

    match result {
        // Each lease is described in the same way, but the JSON output of a single one is no list.
        Ok(Enqueued::Granted(granted)) => match granted.leases.as_slice() {
            [lease] => globals.show(lease, &describe),
            _ => globals.show(&granted, |Leases { leases }| leases.iter().map(&describe).collect()),
        },
        Ok(Enqueued::Waiting(queued)) => globals.show(&queued, describe_queued),
        // A retry under the same name returns the same leases, so it needs no request id.
        // After a replacement, it would go to the new cluster.
        Err(error @ ClientError::Unknown(_)) if !error.is_cluster_replaced() => {
            return Err(CliError::unknown(format!("{error}; it is safe to retry the command")));
        }
        Err(failure) => return Err(request.to_error(failure)),
    }
    Ok(())
}

/// Sends the request. Unless it queues in the background, also waits for the grant.
async fn send(holder: &HolderClient, request: &LockRequest) -> Result<Enqueued, ClientError> {
    if request.is_background {
        return holder.enqueue(request.to_acquire()).await;
    }
    waiting::acquire_persistent(holder, request).await.map(Enqueued::Granted)
}

/// Removes a cancelled wait from its queues. If this fails, the wait ends with its grace period,
/// and blocks the lock until then if it is granted.
async fn cancel(holder: &HolderClient, request: &LockRequest) {
    sleep(DISCONNECT_DELAY).await;
    for name in &request.names {
        let _ = holder.release_abandoned(name).await;
    }
}

/// Formats a lease of a named holder. The lease id is omitted, because the name replaces it, and
/// anyone who reads it in the log of a job could release the lock.
pub(super) fn describe_lease(lease: &Lease, holder_name: &str) -> String {
    let Lease { lock, token, .. } = lease;
    let lifetime = describe_lifetime(lease);
    format!(
        "{lock} is held by {holder_name} {lifetime}\n  token  {token}\n\
         release it: oarlock release {} --as {}\n",
        quoted(lock),
        quoted(holder_name)
    )
}

/// Returns `for 30 s`, or `until released` for a lease that never expires.
pub(super) fn describe_lifetime(lease: &Lease) -> String {
    match lease.remaining_ms {
        Some(remaining_ms) => format!("for {}", span_ms(remaining_ms)),
        None => "until released".to_owned(),
    }
}

fn describe_queued(queued: &Queued) -> String {
    let Queued { lock, position, holder, .. } = queued;
    format!(
        "{holder} is queued for {lock} in the background: position {position}\n  leave the \
         queue: oarlock release {} --as {}\n",
        quoted(lock),
        quoted(holder)
    )
}
