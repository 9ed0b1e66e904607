//! Acquires persistent locks, which a named holder keeps after the command exits. Used by
//! `acquire --as` and `lock`.

use std::time::Duration;

use oarlock_client::wire::{Lease, Leases, Queued};
use oarlock_client::{AcquireError, ClientError, Enqueued, HolderClient};
use tokio::time::{sleep, timeout};

use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::cluster::lock_request::LockRequest;
use crate::cli::cluster::waiting;
use crate::cli::flags::holder::quoted;
use crate::cli::output::time_format::span_ms;
use crate::cli::signals::{Signals, TERMINATION_SIGNALS};

/// Time for the cluster to detect that the connection of a cancelled wait has closed.
const DISCONNECT_DELAY: Duration = Duration::from_millis(200);
/// How long the cleanup after a signal may delay the exit.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);

/// Acquires the locks or queues in the background, and prints the result. `describe` formats one
/// lease, and `undo` is the advice on releasing the locks that is printed after a signal.
///
/// A failure or a signal releases no lock that a client has received, because it may belong to
/// another job with the same name.
pub(super) async fn take(
    globals: &GlobalArgs,
    holder: &HolderClient,
    request: &LockRequest,
    describe: impl Fn(&Lease) -> String,
    undo: &str,
) -> Result<(), CliError> {
    let mut signals = Signals::register(&TERMINATION_SIGNALS);
    let acquiring = async {
        if request.is_background {
            return holder.enqueue(request.to_acquire()).await;
        }
        waiting::acquire_persistent(holder, request).await.map(Enqueued::Granted)
    };
    let result = tokio::select! {
        result = acquiring => result,
        signal = signals.next() => {
            waiting::clear_line();
            let _ = timeout(CANCEL_TIMEOUT, cancel(holder, request)).await;
            let text = format!(
                "interrupted; the named holder keeps its locks, possibly including this one: {undo}"
            );
            return Err(CliError { signal: None, ..CliError::exit(0, text).by_signal(signal) });
        }
    };
    match result {
        Ok(Enqueued::Granted(granted)) => match granted.leases.as_slice() {
            [lease] => globals.show(lease, &describe),
            _ => globals.show(&granted, |Leases { leases }| leases.iter().map(&describe).collect()),
        },
        Ok(Enqueued::Waiting(place)) => globals.show(&place, queued),
        Err(AcquireError { error: error @ ClientError::Unknown(_), .. }) => {
            return Err(CliError::unknown(format!("{error}; it is safe to retry the command")));
        }
        Err(failed) => return Err(request.to_error(failed)),
    }
    Ok(())
}

/// Removes a cancelled wait from its queues. If this fails, the wait ends with its grace period,
/// and blocks the lock until then if it is granted.
async fn cancel(holder: &HolderClient, request: &LockRequest) {
    sleep(DISCONNECT_DELAY).await;
    for name in &request.names {
        let _ = holder.release_abandoned(name).await;
    }
}

/// Formats a lease of a named holder.
pub(super) fn granted(lease: &Lease, holder: &str) -> String {
    let left = lease
        .remaining_ms
        .map_or_else(|| "until released".to_owned(), |ms| format!("for {}", span_ms(ms)));
    let Lease { lock, lease_id, token, .. } = lease;
    format!(
        "{lock} is held by {holder} {left}\n  lease  {lease_id}\n  token  {token}\nrelease it: oarlock release {} --as {}\n",
        quoted(lock),
        quoted(holder)
    )
}

fn queued(place: &Queued) -> String {
    let Queued { lock, position, holder, .. } = place;
    format!(
        "{holder} is queued for {lock} in the background: position {position}\n  leave the \
         queue: oarlock release {} --as {}\n",
        quoted(lock),
        quoted(holder)
    )
}
