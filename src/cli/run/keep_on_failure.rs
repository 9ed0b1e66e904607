//! `--on-failure keep`: retains the locks of a failed command until a user releases them.

use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use clap::{Args, ValueEnum};
use oarlock_client::wire::{BACKGROUND_KEY, HOLDER_KEY, HandOverRequest, Lease, Problem, TtlMs};
use oarlock_client::{Client, ClientError, LockGuard, request_id};
use tokio::time::timeout;

use crate::cli::cluster::named_holder::OtherLeases;
use crate::cli::output::rejection::KEPT;
use crate::cli::run::finish::{LockLoss, as_lease_end, release};
use crate::cli::run::log_line;
use crate::cli::run::supervise::{CommandExit, ExitCause};

/// Timeout of one hand-over attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
const ATTEMPTS_MAX: u32 = 3;
/// Maximum time that checking the new holder name may delay the first attempt.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

// The flag of `oarlock run` that keeps the lock after the command fails.
#[derive(Debug, Args)]
#[command(next_help_heading = "Deployments")]
pub(super) struct OnFailureArgs {
    /// What to do with the lock if the command fails. With `keep`, it stays locked until someone
    /// releases it
    #[arg(long, value_enum, default_value_t = OnFailure::Release, value_name = "release|keep", hide_possible_values = true, conflicts_with = "max_hold")]
    on_failure: OnFailure,
}

/// The value of `oarlock run --on-failure`: whether the lock is released when the command fails, or
/// stays held so that someone can investigate first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum OnFailure {
    Release,
    Keep,
}

impl OnFailureArgs {
    pub(super) fn keeps_lock(&self) -> bool {
        self.on_failure == OnFailure::Keep
    }
}

/// Describes the failure of the command. Returns `None` if it succeeded, lost its lock, or was told
/// to stop by a signal.
pub(super) fn describe_failure(exit: CommandExit) -> Option<String> {
    match exit.cause {
        ExitCause::TooLong => return Some("the command exceeded --at-most".to_owned()),
        // The lock is no longer this command's to keep.
        ExitCause::Lost => return None,
        ExitCause::ByItself => {}
    }
    if exit.was_signalled || exit.status.success() {
        return None;
    }

    if let Some(signal) = exit.status.signal() {
        return Some(format!("the command was killed by signal {signal}"));
    }
    Some(format!("the command failed with exit code {}", exit.status.code().unwrap_or(1)))
}

/// Hands each lock over to a lease that never expires. Returns the loss if a lock had already
/// ended.
///
/// A named holder gives the locks up, because the release at the end of its pipeline must not free
/// them. Each retained lock gets a new, dedicated holder. The job's access token can then release
/// it by name, without the lease id from the job's log.
pub(super) async fn keep(
    client: &Client,
    lock: LockGuard,
    holder_name: Option<&str>,
    failure: &str,
) -> LockLoss {
    // These are the named holder's other leases. If they cannot be read, the hand-over is still
    // attempted.
    let holder_leases = match holder_name {
        Some(name) => OtherLeases::read(&client.holder(name), lock.leases()).await.ok(),
        None => None,
    };

    for lease in lock.leases() {
        // Only a grant with a single lease can be handed over, so the holder's leases go first.
        // While a parallel command shares the grant, the hand-over fails anyway, and the holder
        // keeps the lock.
        if let Some(holder_leases) = &holder_leases
            && !is_shared_with_command(lease, holder_leases)
        {
            // If this fails, so does the hand-over, which reports it.
            let _ = holder_leases.release_persistent(client, &lease.lock).await;
        }

        if let Some(loss) = keep_lease(client, lease, failure).await {
            return Some(loss);
        }
    }

    // This frees any lock that was not handed over.
    release(lock).await
}

/// Whether another running command of the holder shares the grant of `lease`.
fn is_shared_with_command(lease: &Lease, holder_leases: &OtherLeases) -> bool {
    holder_leases.on(&lease.lock).any(|other| other.inside && other.lease.token == lease.token)
}

/// Hands one lock over, and tells the user the result. Returns the loss if the lease had ended.
async fn keep_lease(client: &Client, lease: &Lease, failure: &str) -> LockLoss {
    let request = hand_over_request(lease, failure);
    // A holder of its own lets the user release the lock by name. `None` if no unused name could be
    // confirmed.
    let new_holder = unused_holder_name(client, lease.token).await;

    let name = &lease.lock;
    match hand_over_with_retries(client, &lease.lease_id, new_holder.as_deref(), &request).await {
        HandOverOutcome::Kept { lease_id } => log_line(&format!(
            "{name} stays locked, because {failure}; release it: oarlock release {lease_id}"
        )),
        HandOverOutcome::Rejected(problem) if problem.kind == "grant-shared" => log_line(&format!(
            "cannot keep {name} locked, because its named holder is still using it; it becomes \
             free when that holder releases it"
        )),
        HandOverOutcome::Rejected(problem) => {
            log_line(&format!("cannot keep {name} locked, so it is released: {}", problem.detail));
            // This is a loss only if the rejection says that the lease had already ended.
            return as_lease_end(ClientError::Refused(problem));
        }
        HandOverOutcome::Unknown => log_line(&format!(
            "no node confirmed that {name} stays locked; check with `oarlock inspect {name}`, and \
             release it with `oarlock force-release {name} --all --reason TEXT`"
        )),
    }
    None
}

/// Returns the request for a lease that never expires, and that shows `failure` to other clients.
fn hand_over_request(lease: &Lease, failure: &str) -> HandOverRequest {
    // These keys describe the former holder and its request.
    let mut metadata = lease.metadata.clone();
    metadata.remove(HOLDER_KEY);
    metadata.remove(BACKGROUND_KEY);

    let reason = match metadata.get("reason") {
        Some(original) => format!("{original}; {failure}"),
        None => failure.to_owned(),
    };
    metadata.insert("reason".to_owned(), reason);
    // This key tells other clients that no command runs under the lock, and that waiting will not
    // help.
    metadata.insert(KEPT.to_owned(), "until it is released".to_owned());

    HandOverRequest {
        owner: Some(lease.owner.clone()),
        ttl_ms: TtlMs::Forever,
        session_id: None,
        // Lets a retry after a lost response return the lease of the first attempt.
        request_id: Some(request_id()),
        metadata: Some(metadata),
    }
}

/// Returns a holder name for the retained grant. Returns `None` if the name is in use or cannot be
/// checked, as on releases without named holders.
async fn unused_holder_name(client: &Client, token: u64) -> Option<String> {
    let name = format!("failed-{token}");
    match timeout(LOOKUP_TIMEOUT, client.holder(&name).inspect()).await {
        Ok(Ok(None)) => Some(name),
        Ok(Ok(Some(_)) | Err(_)) | Err(_) => None,
    }
}

/// The result of handing the lock of a failed command over to a lease that never expires.
enum HandOverOutcome {
    Kept {
        lease_id: String,
    },
    Rejected(Box<Problem>),
    /// No attempt got a response, so the lock may or may not be kept.
    Unknown,
}

async fn hand_over_with_retries(
    client: &Client,
    lease_id: &str,
    new_holder: Option<&str>,
    request: &HandOverRequest,
) -> HandOverOutcome {
    for _ in 0..ATTEMPTS_MAX {
        let attempt = client.hand_over_to(lease_id, new_holder, request.clone());
        match timeout(ATTEMPT_TIMEOUT, attempt).await {
            Ok(Ok((lease, _))) => return HandOverOutcome::Kept { lease_id: lease.lease_id },
            Ok(Err(ClientError::Refused(problem))) => return HandOverOutcome::Rejected(problem),
            // The request id makes it safe to retry.
            Ok(Err(_)) | Err(_) => {}
        }
    }
    HandOverOutcome::Unknown
}
