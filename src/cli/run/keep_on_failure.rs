//! Keeps the locks of a command that failed, until a person releases them.

use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use oarlock_client::wire::{
    BACKGROUND_KEY, HOLDER_KEY, HandOverRequest, HolderLease, Problem, TtlMs,
};
use oarlock_client::{Client, ClientError, LockGuard, request_id};
use tokio::time::timeout;

use crate::cli::cluster::holder::OtherLeases;
use crate::cli::output::rejection::KEPT;
use crate::cli::run::finish::{Gone, as_end, release};
use crate::cli::run::say;
use crate::cli::run::supervise::{CommandEnd, Ending};

/// How long one try to keep a lock may take, and how many there are.
const DEADLINE: Duration = Duration::from_secs(5);
const TRIES: u32 = 3;
/// How long the question for a holder may hold up the first try.
const LOOK_DEADLINE: Duration = Duration::from_secs(2);

/// How the command failed, if it did while it had its locks, and no signal had asked it to end.
pub(super) fn failure(ended: CommandEnd) -> Option<String> {
    if ended.ending == Ending::TooLong {
        return Some("the command ran for longer than --at-most".to_owned());
    }
    if ended.ending == Ending::Lost || ended.was_asked || ended.status.success() {
        return None;
    }
    Some(match ended.status.signal() {
        Some(signal) => format!("signal {signal} ended the command"),
        None => {
            format!("the command failed with exit code {}", ended.status.code().unwrap_or(1))
        }
    })
}

/// Hands the locks over to leases without an end. Returns how a lock ended if that was before.
///
/// A holder with a name gives the locks up: the release at the end of its pipeline must not open them. Each kept lock gets a
/// holder of its own, so that the access token of the job can release it by name, without the lease id in its log.
pub(super) async fn keep(
    client: &Client,
    lock: LockGuard,
    holder: Option<&str>,
    why: &str,
) -> Gone {
    let others = match holder {
        Some(name) => OtherLeases::read(&client.holder(name), lock.leases()).await.ok(),
        None => None,
    };
    for lease in lock.leases() {
        // While a parallel command shares the grant, the hand-over fails and the holder keeps the lock.
        let is_parallel = |it: &HolderLease| it.inside && it.lease.token == lease.token;
        if let Some(others) = &others
            && !others.on(&lease.lock).any(is_parallel)
        {
            // If this fails, so does the hand-over, which reports it.
            let _ = others.release_kept(client, &lease.lock).await;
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
            // A repeat after a lost answer finds the lease of the first try.
            request_id: Some(request_id()),
            metadata: Some(metadata),
        };
        let name = &lease.lock;
        let keeper = keeper(client, lease.token).await;
        match handed_over(client, &lease.lease_id, keeper.as_deref(), &request).await {
            Ok(id) => say(&format!(
                "{name} stays locked, because {why}; release it: oarlock release {id}"
            )),
            Err(Some(problem)) if problem.kind == "grant-shared" => say(&format!(
                "{name} could not be kept, because its holder still uses it; it is free once the holder releases it"
            )),
            Err(Some(problem)) => {
                say(&format!("{name} could not be kept, and is released: {}", problem.detail));
                if let Some(gone) = as_end(ClientError::Refused(problem)) {
                    return Some(gone);
                }
            }
            Err(None) => say(&format!(
                "no node says whether {name} stays locked; look with `oarlock inspect {name}`, and open it with \
                 `oarlock force-release {name} --all --reason TEXT`"
            )),
        }
    }
    release(lock).await
}

/// The name of the holder that keeps the grant with this token. Clusters of earlier releases have no holders with a name.
async fn keeper(client: &Client, token: u64) -> Option<String> {
    let name = format!("failed-{token}");
    let known = timeout(LOOK_DEADLINE, client.holder(&name).inspect()).await;
    matches!(known, Ok(Ok(None))).then_some(name)
}

/// The lease id of the new holder, or the refusal. Without either it is open what happened.
async fn handed_over(
    client: &Client,
    lease_id: &str,
    keeper: Option<&str>,
    request: &HandOverRequest,
) -> Result<String, Option<Box<Problem>>> {
    for _ in 0..TRIES {
        match timeout(DEADLINE, client.hand_over_to(lease_id, keeper, request.clone())).await {
            Ok(Ok((kept, _))) => return Ok(kept.lease_id),
            Ok(Err(ClientError::Refused(problem))) => return Err(Some(problem)),
            Ok(Err(_)) | Err(_) => {}
        }
    }
    Err(None)
}
