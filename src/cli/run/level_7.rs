//! The fallback of `failure` for a cluster below feature level 8, which has no failure report.
//!
//! `--on-failure keep` then hands each lock over to a lease that never expires. That takes multiple
//! requests, and a quota can reject them, so they are retried while the lease is renewed. A lease
//! that cannot be handed over is left to expire, unless other leases of its holder protect the
//! lock.

use std::time::Duration;

use oarlock_client::wire::{
    BACKGROUND_KEY, EditLeaseRequest, HOLDER_KEY, HandOverRequest, Lease, Metadata, TtlMs,
};
use oarlock_client::{Client, ClientError, LockGuard, request_id};
use oarlock_core::command::KEPT_KEY;
use oarlock_core::limits::METADATA_BYTES_MAX;
use tokio::time::{Instant, timeout};

use crate::cli::cluster::named_holder::OtherLeases;
use crate::cli::flags::holder::quoted;
use crate::cli::output::time_format::{span, span_ms};
use crate::cli::run::finish::{LockLoss, as_loss, describe_failed_keep};
use crate::cli::run::log_line;
use crate::cli::run::retry::Retrier;

/// Maximum time that reading the named holder may delay the exit of a stopped command.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time that other commands of the named holder may delay a keep. It covers several times
/// the default TTL.
const SHARED_WAIT_MAX: Duration = Duration::from_mins(2);
/// Time that the cluster gets to end a lease after its TTL.
const EXPIRY_MARGIN: Duration = Duration::from_secs(1);

/// Whether the command may have joined a persistent lock of its named holder. An enclosing
/// `oarlock run` does not count, because it applies its own lock-delay.
pub(super) async fn may_have_joined(client: &Client, holder_name: &str, leases: &[Lease]) -> bool {
    let holder = client.holder(holder_name);
    let Ok(Ok(others)) = timeout(LOOKUP_TIMEOUT, OtherLeases::read(&holder, leases)).await else {
        return true;
    };
    leases.iter().any(|lease| others.on(&lease.lock).any(|other| !other.inside))
}

/// Hands each lock over to a lease that never expires, and tells the user the result. Returns the
/// loss if a lock had already ended. `is_stopped` means that the command was interrupted, and may
/// have left work running.
pub(super) async fn keep(
    client: &Client,
    lock: LockGuard,
    holder_name: Option<&str>,
    reason: &str,
    is_stopped: bool,
    retrier: &mut Retrier<'_>,
) -> LockLoss {
    // The wait precedes every hand-over, because the guard stops renewing once one lease has ended.
    if let Some(holder_name) = holder_name {
        wait_for_other_commands(client, &lock, holder_name, retrier).await;
    }

    let mut first_loss = None;
    for lease in lock.leases() {
        if let Some(holder_name) = holder_name {
            // The named holder's other leases on this lock would prevent the hand-over.
            leave_holder(client, &lock, lease, holder_name, retrier).await;
        }

        match hand_over(client, &lock, lease, reason, retrier).await {
            Ok(kept) => log_line(&describe_kept(&kept, reason)),
            Err(ClientError::Refused(problem)) if problem.kind == "grant-shared" => {
                // A grant that another command of the holder shares cannot be handed over.
                leave_shared_grant(client, lease, is_stopped).await;
            }
            Err(error) => {
                log_line(&describe_failed_keep(&lock, &lease.lock, &error));
                first_loss = first_loss.or(as_loss(error));
            }
        }
    }

    lock.stop_renewing();
    first_loss
}

/// Waits for at most one TTL until no other command of the holder shares the locks. A stopped
/// command leaves its lease to expire, and until then it looks like one that is still running.
async fn wait_for_other_commands(
    client: &Client,
    lock: &LockGuard,
    holder_name: &str,
    retrier: &mut Retrier<'_>,
) {
    let Some(ttl) = longest_other_ttl(client, lock, holder_name).await else { return };
    let wait = (ttl + EXPIRY_MARGIN).min(SHARED_WAIT_MAX);
    let deadline = Instant::now() + wait;
    log_line(&format!(
        "waiting up to {} for other commands of {holder_name}, which share the lock",
        span(wait)
    ));

    while lock.is_held() && Instant::now() < deadline && retrier.pause().await {
        if longest_other_ttl(client, lock, holder_name).await.is_none() {
            return;
        }
    }
}

/// Returns the longest TTL among the other commands that share the locks, or `None` if no such
/// command is known.
async fn longest_other_ttl(
    client: &Client,
    lock: &LockGuard,
    holder_name: &str,
) -> Option<Duration> {
    let others = OtherLeases::read(&client.holder(holder_name), lock.leases()).await.ok()?;
    let mut longest_ms = None;
    for lease in lock.leases() {
        for other in others.on(&lease.lock) {
            if other.inside && other.lease.token == lease.token {
                longest_ms = longest_ms.max(other.lease.ttl_ms);
            }
        }
    }
    longest_ms.map(Duration::from_millis)
}

/// Gives up on a lock that another command of the holder shares. That command may fail too, and
/// could not keep the lock beside this lease.
async fn leave_shared_grant(client: &Client, lease: &Lease, is_stopped: bool) {
    log_line(&format!(
        "cannot keep {} locked, because its named holder is still using it; it becomes free when \
         that holder releases it",
        lease.lock
    ));

    // The lease of a stopped command has to expire, so that any lock-delay applies. So does a lease
    // whose release fails.
    if !is_stopped {
        let _ = client.release(&lease.lease_id).await;
    }
}

/// Prepares the hand-over of a lease to one that never expires, for `--on-failure keep`: releases
/// the named holder's other leases on the lock, and removes the maximum hold time. Errors are
/// ignored here, because the result of the hand-over shows their effect. Temporary errors are
/// retried until the leases of `lock` are about to expire.
async fn leave_holder(
    client: &Client,
    lock: &LockGuard,
    lease: &Lease,
    holder_name: &str,
    retrier: &mut Retrier<'_>,
) {
    // Only a grant with a single lease can be handed over, so the holder's leases go first. While a
    // parallel command shares the grant, the hand-over fails anyway, and the holder keeps the lock.
    let holder = client.holder(holder_name);
    let release_others = async || {
        let others = OtherLeases::read(&holder, lock.leases()).await?;
        if others.on(&lease.lock).any(|other| other.inside && other.lease.token == lease.token) {
            return Ok(());
        }

        // The renewal fails if this lease has ended. Nothing would then replace the holder's
        // leases.
        client.renew(&lease.lease_id).await?;
        others.release_persistent(client, &lease.lock).await
    };
    let _ = retrier.retry(lock, release_others).await;

    // The lease may have inherited a maximum hold time, which the hand-over would pass on.
    let mut edit = EditLeaseRequest::default();
    edit.for_ms = TtlMs::Forever;
    let remove_max_hold = async || client.edit_lease(&lease.lease_id, edit.clone()).await;
    let _ = retrier.retry(lock, remove_max_hold).await;
}

/// Keeps one lock after a failure, by handing it over to a lease that never expires. That lease
/// gets a new, dedicated holder, so that the job's identity can release it by name. If that name is
/// in use or cannot be checked, or a quota has no room for another holder, the new lease has no
/// holder.
async fn hand_over(
    client: &Client,
    lock: &LockGuard,
    lease: &Lease,
    reason: &str,
    retrier: &mut Retrier<'_>,
) -> Result<Lease, ClientError> {
    let holder = client.holder(format!("failed-{}", lease.token));
    // `Ok(None)`: the cluster does not know a holder without leases.
    let is_unused = matches!(retrier.retry(lock, async || holder.inspect().await).await, Ok(None));
    if is_unused {
        let request = hand_over_request(lease, reason);
        let send = async || match client
            .hand_over_to(&lease.lease_id, Some(holder.name()), request.clone())
            .await
        {
            // The retrier must not repeat a quota rejection: `None` selects the fallback below.
            Err(ClientError::Refused(problem)) if problem.status == 429 => Ok(None),
            result => result.map(Some),
        };
        if let Some((kept, _local_deadline)) = retrier.retry(lock, send).await? {
            return Ok(kept);
        }
    }

    let request = hand_over_request(lease, reason);
    let send = async || client.hand_over_to(&lease.lease_id, None, request.clone()).await;
    let (kept, _local_deadline) = retrier.retry(lock, send).await?;
    Ok(kept)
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
    make_room_for_marker(&mut metadata);
    // This key tells other clients that no command runs under the lock, and that waiting will not
    // help.
    metadata.insert(KEPT_KEY.to_owned(), "until it is released".to_owned());

    HandOverRequest {
        owner: Some(lease.owner.clone()),
        ttl_ms: TtlMs::Forever,
        session_id: None,
        // Lets a retry after a lost response return the lease of the first attempt.
        request_id: Some(request_id()),
        metadata: Some(metadata),
    }
}

/// Removes the largest entries until the marker of a kept lock fits. Metadata beyond the limit would
/// fail the hand-over, and the lock would become free.
fn make_room_for_marker(metadata: &mut Metadata) {
    /// Enough for the marker, and for the name and identity of the new holder, which the node adds.
    const RESERVED_BYTES: usize = 256;

    let bytes_of = |(key, value): (&String, &String)| key.len() + value.len();
    while metadata.iter().map(bytes_of).sum::<usize>() > METADATA_BYTES_MAX - RESERVED_BYTES {
        let Some((key, _)) = metadata.iter().max_by_key(|entry| bytes_of(*entry)) else { return };
        let largest_key = key.clone();
        metadata.remove(&largest_key);
    }
}

fn describe_kept(kept: &Lease, reason: &str) -> String {
    let name = &kept.lock;
    let end = match kept.remaining_ms {
        Some(left_ms) => format!(" until its maximum hold time ends in {}", span_ms(left_ms)),
        None => String::new(),
    };
    let release_arguments = match kept.metadata.get(HOLDER_KEY) {
        Some(holder_name) => format!("{} --as {}", quoted(name), quoted(holder_name)),
        None => kept.lease_id.clone(),
    };
    format!(
        "{name} stays locked{end}, because {reason}; release it: oarlock release \
         {release_arguments}"
    )
}
