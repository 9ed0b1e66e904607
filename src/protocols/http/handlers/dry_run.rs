//! `POST /v1/locks/{name}?dry_run=true` reports whether an acquire would succeed now, and lists
//! every obstacle. It neither acquires the lock nor waits for it.

use std::time::Duration;

use oarlock_client::stream::Cause;
use oarlock_client::wire::{self, Obstacle};
use oarlock_core::acquire_options::FreezeBypass;
use oarlock_core::command::{Acquire, Command, Operation};
use oarlock_core::ids::{LockName, Reason};
use oarlock_core::outcome::Rejection;
use oarlock_core::query::LockView;
use oarlock_core::time::LeaseTime;
use oarlock_service::identity::auth::permission::{Action, Scope};
use oarlock_service::rpc::command_info::CommandInfo;
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::typed;
use tokio::time::sleep;

use super::command;
use crate::http::app::App;
use crate::http::wire::error::ApiError;
use crate::http::wire::{body, contention};
use crate::net::http::encode;

/// Number of attempts to get the same view of the lock from the leader and from this node.
const ATTEMPTS_MAX: u32 = 20;
/// Delay between two attempts.
const RETRY_DELAY: Duration = Duration::from_millis(25);

/// Evaluates an acquire against this node's state, and returns the JSON of a [`wire::DryRun`].
///
/// A real acquire stops at its first rejection. To find all obstacles, the request is evaluated a
/// second time with an override, and freezes, builds and quotas are checked separately.
pub(crate) async fn acquire(app: &App, lock: LockName, body: &[u8]) -> Result<Vec<u8>, ApiError> {
    let params: wire::WithTerms<wire::AcquireRequest> = body::parse(body)?;
    let once = params.terms.once;
    let acquire = command::one_with_extras(app, lock.clone(), params, None).await?;
    let command = command::finish(app, acquire.clone(), once)?;

    let mut obstacles = missing_permissions(app, &lock, &command);
    let is_permitted = obstacles.is_empty();
    let view = match synchronized_view(app, &lock).await {
        Ok(view) => view,
        // A caller that may neither acquire nor inspect the lock gets only the permission errors.
        Err(_) if !is_permitted => {
            return Ok(encode(&wire::DryRun::new(lock.to_string(), obstacles)));
        }
        Err(error) => return Err(error),
    };

    if is_permitted && let Some(holder) = acquire.holder() {
        // If the feature level does not support named holders yet, this read fails with the same
        // error as the real request.
        app.call_leader(typed::holder(holder.id.clone())).await?;
    }
    // A pipeline or the options of a holder may need a higher level than the reads.
    let checks_level = acquire.holder().is_some() || acquire.pipeline().is_some();
    if is_permitted && checks_level && app.service.is_below_level(command.level()) {
        return Err(ServiceError::NotUpgraded.into());
    }

    // A scheduled job may run only once per tick of its period. `would_grant` ignores ticks, so
    // they need a separate check.
    if let Operation::Acquire(scheduled) = &command.operation
        && let Some(start) = scheduled.job_start()
        && let Err(rejection) = app.service.tick_is_new(&lock, start)
    {
        obstacles.push(ApiError::from_rejection(&rejection, view.now).as_obstacle());
    }
    if app.service.would_grant(app.caller(), &acquire) != Ok(true) {
        obstacles.extend(obstacle_despite_override(app, &acquire, &view).await);
        obstacles.extend(freeze_and_build_obstacles(app, &lock, &acquire, view.now));
    }
    if let Some(error) = app.service.quota_error(app.caller(), &command) {
        obstacles.push(Obstacle::new("quota-exceeded", error.to_string()));
    }
    Ok(encode(&wire::DryRun::new(lock.to_string(), obstacles)))
}

/// Returns what would block an acquire even if it overrode all freezes and newer builds.
async fn obstacle_despite_override(
    app: &App,
    acquire: &Acquire,
    view: &LockView,
) -> Option<Obstacle> {
    match app.service.would_grant(app.caller(), &with_override(acquire.clone())) {
        Ok(true) => None,
        Ok(false) | Err(Rejection::LockHeld(_) | Rejection::HoldersFull { .. }) => {
            let explanation = app.explain_ignoring_freezes(&contention::of_view(view), view.now);
            Some(Obstacle::new(obstacle_kind(explanation.cause), explanation.text))
        }
        // This rejection would occur even if the lock were free.
        Err(rejection) => {
            let error = Box::pin(app.rejection_error(&rejection, view.now)).await;
            Some(error.as_obstacle())
        }
    }
}

/// Returns the obstacles that an override would remove.
fn freeze_and_build_obstacles(
    app: &App,
    lock: &LockName,
    acquire: &Acquire,
    now: LeaseTime,
) -> Vec<Obstacle> {
    let options = acquire.options().cloned().unwrap_or_default();
    let (is_frozen, newer_build) = app.service.kept_out(lock, &options);

    let mut obstacles = Vec::new();
    if is_frozen {
        let freezes = app.freezes_covering(lock, now);
        obstacles.push(Obstacle::new("frozen", contention::frozen(&freezes)));
    }
    if let Some(build) = newer_build {
        let text = format!("newer build {build} has been granted the lock or is waiting for it");
        obstacles.push(Obstacle::new("superseded", text));
    }
    obstacles
}

/// Returns the leader's view of a lock, once this node's state agrees with it. The dry run is
/// evaluated locally and would otherwise be stale.
async fn synchronized_view(app: &App, lock: &LockName) -> Result<LockView, ApiError> {
    for _ in 0..ATTEMPTS_MAX {
        let leader_view = app.call_leader(typed::lock(lock.clone(), 0)).await?.body;
        let (local, _) = app.read(typed::lock(lock.clone(), 0), true).await?;
        if views_agree(&local.body, &leader_view) {
            return Ok(leader_view);
        }
        sleep(RETRY_DELAY).await;
    }

    Err(ApiError::from(ServiceError::Overloaded(
        "the state of the lock changed during the check, or this node is lagging; retry the \
         request"
            .to_owned(),
    )))
}

/// Whether two views of a lock have the same holders, queue length and lock-delay.
fn views_agree(local: &LockView, leader: &LockView) -> bool {
    let local_tokens = local.holders.iter().map(|holder| holder.token);
    let leader_tokens = leader.holders.iter().map(|holder| holder.token);
    local_tokens.eq(leader_tokens)
        && local.queue_length == leader.queue_length
        && local.closed_until == leader.closed_until
}

/// Returns an obstacle for each permission that the command requires and the caller lacks.
fn missing_permissions(app: &App, lock: &LockName, command: &Command) -> Vec<Obstacle> {
    let CommandInfo { overrides, takes_over, .. } = CommandInfo::of(command);
    let mut required_actions = vec![Action::Acquire];
    if overrides.is_some() || takes_over.is_some() {
        required_actions.push(Action::Force);
    }

    let mut obstacles = Vec::new();
    for action in required_actions {
        if let Err(error) = app.service.permit(app.caller(), action, Scope::Name(lock.as_str())) {
            obstacles.push(Obstacle::new("forbidden", error.to_string()));
        }
    }
    obstacles
}

/// Adds an override to the request, so that neither freezes nor newer builds block it.
fn with_override(mut acquire: Acquire) -> Acquire {
    acquire.extras_mut().options.bypass =
        Reason::new("dry run").ok().map(|reason| Box::new(FreezeBypass::All(reason)));
    acquire
}

fn obstacle_kind(cause: Cause) -> &'static str {
    match cause {
        Cause::LockDelay => "lock-delay",
        Cause::Queue => "queue",
        Cause::Held | Cause::Free => "held",
    }
}
