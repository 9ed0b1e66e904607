//! `--on-failure keep`: retains the locks of a failed command until a user releases them.

use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use clap::{Args, ValueEnum};
use oarlock_client::wire::{
    BACKGROUND_KEY, HOLDER_KEY, HandOverRequest, HolderLease, Problem, TtlMs,
};
use oarlock_client::{Client, ClientError, LockGuard, request_id};
use tokio::time::timeout;

use crate::cli::cluster::named_holder::OtherLeases;
use crate::cli::output::rejection::KEPT;
use crate::cli::run::finish::{LockLoss, as_lease_end, release};
use crate::cli::run::log_line;
use crate::cli::run::supervise::{CommandExit, ExitCause};

/// Timeout of one hand-over attempt.
const DEADLINE: Duration = Duration::from_secs(5);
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
pub(super) fn failure(ended: CommandExit) -> Option<String> {
    if ended.cause == ExitCause::TooLong {
        return Some("the command exceeded --at-most".to_owned());
    }
    if ended.cause == ExitCause::Lost || ended.was_signalled || ended.status.success() {
        return None;
    }
    Some(match ended.status.signal() {
        Some(signal) => format!("the command was killed by signal {signal}"),
        None => {
            format!("the command failed with exit code {}", ended.status.code().unwrap_or(1))
        }
    })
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
    holder: Option<&str>,
    why: &str,
) -> LockLoss {
    let others = match holder {
        Some(name) => OtherLeases::read(&client.holder(name), lock.leases()).await.ok(),
        None => None,
    };
    for lease in lock.leases() {
        // While a parallel command shares the grant, the hand-over fails and the holder keeps the
        // lock.
        let is_parallel = |it: &HolderLease| it.inside && it.lease.token == lease.token;
        if let Some(others) = &others
            && !others.on(&lease.lock).any(is_parallel)
        {
            // If this fails, so does the hand-over, which reports it.
            let _ = others.release_persistent(client, &lease.lock).await;
        }
        let mut metadata = lease.metadata.clone();
        metadata.retain(|key, _| ![HOLDER_KEY, BACKGROUND_KEY].contains(&key.as_str()));
        let reason =
            metadata.get("reason").map_or_else(|| why.to_owned(), |it| format!("{it}; {why}"));
        metadata.insert("reason".to_owned(), reason);
        metadata.insert(KEPT.to_owned(), "until it is released".to_owned());
        let request = HandOverRequest {
            owner: Some(lease.owner.clone()),
            ttl_ms: TtlMs::Forever,
            session_id: None,
            // Lets a retry after a lost response return the lease of the first attempt.
            request_id: Some(request_id()),
            metadata: Some(metadata),
        };
        let name = &lease.lock;
        let keeper = keeper(client, lease.token).await;
        match hand_over_with_retries(client, &lease.lease_id, keeper.as_deref(), &request).await {
            Ok(id) => log_line(&format!(
                "{name} stays locked, because {why}; release it: oarlock release {id}"
            )),
            Err(Some(problem)) if problem.kind == "grant-shared" => log_line(&format!(
                "cannot keep {name} locked, because its named holder is still using it; it \
                 becomes free when that holder releases it"
            )),
            Err(Some(problem)) => {
                log_line(&format!(
                    "cannot keep {name} locked, so it is released: {}",
                    problem.detail
                ));
                if let Some(gone) = as_lease_end(ClientError::Refused(problem)) {
                    return Some(gone);
                }
            }
            Err(None) => log_line(&format!(
                "no node confirmed that {name} stays locked; check with `oarlock inspect \
                 {name}`, and release it with `oarlock force-release {name} --all --reason TEXT`"
            )),
        }
    }
    release(lock).await
}

/// Returns a holder name for the retained grant. Returns `None` if the name is in use or cannot be
/// checked, as on releases without named holders.
async fn keeper(client: &Client, token: u64) -> Option<String> {
    let name = format!("failed-{token}");
    let known = timeout(LOOKUP_TIMEOUT, client.holder(&name).inspect()).await;
    matches!(known, Ok(Ok(None))).then_some(name)
}

/// Returns the new lease id, or the rejection. `Err(None)` means that the outcome is unknown.
async fn hand_over_with_retries(
    client: &Client,
    lease_id: &str,
    keeper: Option<&str>,
    request: &HandOverRequest,
) -> Result<String, Option<Box<Problem>>> {
    for _ in 0..ATTEMPTS_MAX {
        match timeout(DEADLINE, client.hand_over_to(lease_id, keeper, request.clone())).await {
            Ok(Ok((kept, _))) => return Ok(kept.lease_id),
            Ok(Err(ClientError::Refused(problem))) => return Err(Some(problem)),
            Ok(Err(_)) | Err(_) => {}
        }
    }
    Err(None)
}
