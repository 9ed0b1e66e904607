//! The fallback of a lock request for a cluster below feature level 7.
//!
//! Such a cluster rejects the request fields `inherited`, `ttl_scope` and `once`, and has no
//! default TTL. After that rejection, [`with_fallback`] lets the command send its request again
//! without them. The other functions rewrite the request, and approximate the missing rules by
//! reading the named holder before or after it. These reads race with parallel jobs, so they are
//! only for [`RequestForm::Legacy`].

use oarlock_client::wire::{Lease, NamedHolder, TtlMs};
use oarlock_client::{Client, ClientError, HolderClient};
use oarlock_core::limits::HOLDER_TTL_MS_DEFAULT;

use crate::cli::CliError;
use crate::cli::cluster::lock_request::{HolderLeaseKind, LockRequest};
use crate::cli::cluster::named_holder::OtherLeases;

/// The fields that a lock request may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestForm {
    /// All fields of this release.
    Current,
    /// Only the fields of feature level 6.
    Legacy,
}

/// Calls `send` for the current form of a request. If the cluster may be too old for that form,
/// nothing was applied, and `send` is called again for the legacy form. `send` has to send the
/// request with the client that it receives.
pub(crate) async fn with_fallback<T>(
    client: &Client,
    mut send: impl AsyncFnMut(&Client, RequestForm) -> Result<T, CliError>,
) -> Result<T, CliError> {
    // By default, the client retries a `not-upgraded` response until its deadline.
    match send(&client.without_upgrade_wait(), RequestForm::Current).await {
        Err(error) if error.may_be_unsupported() => send(client, RequestForm::Legacy).await,
        result => result,
    }
}

/// Returns the request without the fields of feature level 7.
pub(crate) fn downgrade(request: &LockRequest) -> LockRequest {
    let mut legacy = request.clone();
    legacy.ttl_scope = None;
    legacy.tick = None;
    if legacy.lease_kind == HolderLeaseKind::Inherited {
        legacy.lease_kind = HolderLeaseKind::CommandScoped;
    }
    legacy
}

/// Returns the legacy form of a dry run, which checks each lock of a pool as a single lock.
pub(crate) fn downgrade_dry_run(request: &LockRequest) -> LockRequest {
    let mut legacy = downgrade(request);
    legacy.options.any = None;
    legacy
}

/// Returns the legacy form of a hand-over, which needs an explicit TTL for a named holder.
pub(crate) async fn downgrade_hand_over(
    client: &Client,
    request: &LockRequest,
) -> Result<LockRequest, CliError> {
    let mut legacy = downgrade(request);
    if let Some(name) = &request.holder
        && request.ttl_ms == TtlMs::Absent
    {
        let state = client.holder(name).inspect().await?;
        legacy.ttl_ms = default_ttl(state.as_ref(), name)?;
    }
    Ok(legacy)
}

/// Returns the request of `oarlock lock` for a cluster below feature level 7, where all persistent
/// locks of a named holder share one TTL. This request has no TTL, so the function fails if the
/// holder has another lock with one. That lock would lose its TTL, and stay held forever if the job
/// that acquired it died.
pub(crate) async fn downgrade_reservation(
    holder: &HolderClient,
    request: &LockRequest,
) -> Result<LockRequest, CliError> {
    // The TTL of a holder applies to its persistent locks, which outlive the command that acquired
    // them, and to those for which it waits.
    if let Some(state) = holder.inspect().await?
        && state.ttl_ms.is_some()
    {
        let persistent = state.leases.iter().filter(|held| !held.inside);
        let queued = state.waiting.iter().map(|waiter| &waiter.lock);
        let mut names = persistent.map(|held| &held.lease.lock).chain(queued);
        if let Some(other) = names.find(|name| !request.names.contains(name)) {
            return Err(CliError::usage(format!(
                "{} has requested {other} with a TTL, which `oarlock lock` would remove: use \
                 `oarlock acquire`, or a different --as name",
                state.holder
            )));
        }
    }
    Ok(downgrade(request))
}

/// Rewrites a request for persistent locks, which outlive the command, for a cluster below feature
/// level 7. There, every such request replaces the one TTL of the named holder, so the value must
/// not change its other locks unless the user asked for that.
pub(crate) async fn downgrade_persistent(
    holder: &HolderClient,
    request: &LockRequest,
) -> Result<LockRequest, CliError> {
    let mut legacy = downgrade(request);

    // Two requests need no adjustment: `Forever` cannot shorten another lock, and an explicit TTL
    // without a scope is meant for all locks of the holder.
    let is_ttl_for_holder = request.ttl_ms != TtlMs::Absent && request.ttl_scope.is_none();
    if request.ttl_ms == TtlMs::Forever || is_ttl_for_holder {
        return Ok(legacy);
    }

    // A request is a retry if the holder already has all the locks that it needs. That is all of
    // the names, or the number in `--any`.
    let state = holder.inspect().await?;
    let leases = state.iter().flat_map(persistent_leases);
    let held: Vec<&Lease> = leases.filter(|lease| request.names.contains(&lease.lock)).collect();
    let needed = request.options.any.unwrap_or(request.names.len() as u64);
    let is_retry = held.len() as u64 >= needed;
    let is_indefinite_retry = is_retry && held.iter().all(|lease| lease.remaining_ms.is_none());

    legacy.ttl_ms = match (request.ttl_ms, current_ttl(state.as_ref())) {
        // The user wants no new lock, so the request only confirms the locks without a TTL. It must
        // fail instead of queueing if the holder no longer has them, so `--background` (stay queued
        // after this command exits) does not apply.
        (TtlMs::Absent, Some(TtlMs::Forever)) if request.must_be_held || is_indefinite_retry => {
            legacy.must_be_held = true;
            legacy.is_background = false;
            TtlMs::Absent
        }
        // Such a cluster has no default TTL, so the client supplies one.
        (TtlMs::Absent, _) => default_ttl(state.as_ref(), holder.name())?,
        // A new lock must not shorten the TTL of the others, nor give them one.
        (TtlMs::Ms(requested), Some(TtlMs::Ms(current))) if !is_retry => {
            TtlMs::Ms(requested.max(current))
        }
        (_, Some(TtlMs::Forever)) if !is_retry => TtlMs::Forever,
        // A retry changes the TTL on purpose, and a holder without locks has none to protect.
        (requested, _) => requested,
    };
    Ok(legacy)
}

/// Whether a request with an inherited name has joined the grant of a parallel command. It must
/// then release its leases and queue without the name. Of two commands that share a grant, at
/// least the later one sees the other.
pub(crate) async fn joined_parallel_command(
    holder: &HolderClient,
    leases: &[Lease],
) -> Result<bool, ClientError> {
    let others = OtherLeases::read(holder, leases).await?;
    for Lease { lock, .. } in leases {
        let is_shared = others.on(lock).next().is_some();
        if is_shared && !others.cover(lock) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the TTL for a new lock of a holder if the user specifies none.
fn default_ttl(state: Option<&NamedHolder>, name: &str) -> Result<TtlMs, CliError> {
    match current_ttl(state) {
        Some(TtlMs::Forever) => Err(CliError::usage(format!(
            "the named holder {name} has no TTL, so this lock would never expire: use `oarlock \
             lock NAME --for TIME`, or add --ttl (applies to all its locks) or --forever"
        ))),
        Some(current) => Ok(current),
        None => Ok(TtlMs::Ms(HOLDER_TTL_MS_DEFAULT)),
    }
}

/// Returns the TTL of the holder's persistent locks, or `None` if it has neither a TTL nor locks.
fn current_ttl(state: Option<&NamedHolder>) -> Option<TtlMs> {
    let state = state?;
    match state.ttl_ms {
        Some(ttl_ms) => Some(TtlMs::Ms(ttl_ms)),
        None if persistent_leases(state).next().is_some() => Some(TtlMs::Forever),
        None => None,
    }
}

fn persistent_leases(state: &NamedHolder) -> impl Iterator<Item = &Lease> {
    let on_locks = state.leases.iter().filter(|held| held.freeze.is_none());
    on_locks.filter(|held| !held.inside).map(|held| &held.lease)
}

#[cfg(test)]
mod tests {
    use oarlock_client::wire::{Once, Terms, TtlScope};

    use super::*;

    #[test]
    fn legacy_request_has_no_fields_of_level_7() {
        let request = LockRequest {
            holder: Some("run 17".to_owned()),
            lease_kind: HolderLeaseKind::Inherited,
            ttl_scope: Some(TtlScope::Lock),
            tick: Some(Once::new(60_000, None)),
            ..LockRequest::default()
        };
        assert_eq!(request.to_acquire().terms.inherited, Some(true));

        let mut expected = Terms::default();
        expected.holder = Some("run 17".to_owned());
        expected.inside = Some(true);
        assert_eq!(downgrade(&request).to_acquire().terms, expected);
    }
}
