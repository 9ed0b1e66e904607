//! Keeps the locks of a command that failed, until a person releases them.

use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use oarlock_client::wire::{BACKGROUND_KEY, HOLDER_KEY, HandOverRequest, Problem, TtlMs};
use oarlock_client::{Client, ClientError, LockGuard, request_id};
use tokio::time::timeout;

use crate::cli::cluster::holder::OtherLeases;
use crate::cli::run::finish::{Gone, as_end, release};
use crate::cli::run::say;
use crate::cli::run::supervise::{CommandEnd, Ending};

/// The metadata key that marks a lock as kept after a failure, with no command running under it.
pub(super) const KEPT: &str = "oarlock.kept";
/// How long one try to keep a lock may take, and how many there are.
const DEADLINE: Duration = Duration::from_secs(5);
const TRIES: u32 = 3;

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
/// A holder with a name gives the locks up: the release at the end of its pipeline must not open them.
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
        if let Some(others) = &others {
            others.release_kept(client, &lease.lock).await;
        }
        let mut metadata = lease.metadata.clone();
        metadata.retain(|key, _| ![HOLDER_KEY, BACKGROUND_KEY].contains(&key.as_str()));
        metadata.insert("reason".to_owned(), why.to_owned());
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
        match handed_over(client, &lease.lease_id, &request).await {
            Ok(id) => say(&format!(
                "{name} stays locked, because {why}; release it: oarlock release {id}"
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

/// The lease id of the new holder, or the refusal. Without either it is open what happened.
async fn handed_over(
    client: &Client,
    lease_id: &str,
    request: &HandOverRequest,
) -> Result<String, Option<Box<Problem>>> {
    for _ in 0..TRIES {
        match timeout(DEADLINE, client.hand_over(lease_id, request.clone())).await {
            Ok(Ok((kept, _))) => return Ok(kept.lease_id),
            Ok(Err(ClientError::Refused(problem))) => return Err(Some(problem)),
            Ok(Err(_)) | Err(_) => {}
        }
    }
    Err(None)
}
