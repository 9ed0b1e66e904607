//! `POST /v1/locks/{name}?dry_run=true` reports whether an acquire would succeed now, and lists
//! every obstacle. It neither acquires the lock nor waits for it.

use oarlock_client::stream::Cause;
use oarlock_client::wire;
use oarlock_core::ids::LockName;
use oarlock_core::outcome::Contention;
use oarlock_core::query::LockView;
use oarlock_core::query::obstacles::Obstacle;
use oarlock_core::time::LeaseTime;

use super::command;
use crate::http::app::App;
use crate::http::wire::error::ApiError;
use crate::http::wire::{body, contention};
use crate::net::http::encode;

/// Evaluates an acquire without proposing it, and returns the JSON of a [`wire::DryRun`]. A missing
/// permission or quota is listed as an obstacle, and does not fail the request.
pub(crate) async fn acquire(app: &App, lock: LockName, body: &[u8]) -> Result<Vec<u8>, ApiError> {
    let params: wire::WithTerms<wire::AcquireRequest> = body::parse(body)?;
    let once = params.terms.once;
    let is_plain = params.terms == wire::Terms::default();
    // `None` is the idempotency key. `finish` applies `once`, as it does for a real acquire.
    let acquire = command::one_with_extras(app, lock.clone(), params, None).await?;
    let mut acquire = command::finish(app, acquire, once)?;
    // As in the real request, because even empty extras need a higher feature level.
    if is_plain {
        acquire.extras = None;
    }
    let dry_run = app.service.dry_run(&app.request, &lock, &acquire).await?;

    let mut described = Vec::new();
    for error in dry_run.permission_errors {
        described.push(wire::Obstacle::new("forbidden", error.to_string()));
    }
    // A caller that may neither acquire nor inspect the lock gets no state.
    if let Some((view, obstacles)) = dry_run.state {
        for obstacle in obstacles {
            described.push(describe(app, &view, obstacle).await);
        }
    }
    if let Some(error) = dry_run.quota_error {
        described.push(wire::Obstacle::new("quota-exceeded", error.to_string()));
    }
    Ok(encode(&wire::DryRun::new(lock.to_string(), described)))
}

/// Converts one reason why an acquire would not be granted to its wire form.
async fn describe(app: &App, lock: &LockView, obstacle: Obstacle) -> wire::Obstacle {
    match obstacle {
        Obstacle::Rejected(rejection) => {
            Box::pin(app.rejection_error(&rejection, lock.now)).await.as_obstacle()
        }
        Obstacle::Unavailable => describe_contention(app, &contention::of_view(lock), lock.now),
        Obstacle::RecentTick(contention) => describe_contention(app, &contention, lock.now),
        Obstacle::Frozen => {
            let freezes = app.freezes_covering(&lock.name, lock.now);
            wire::Obstacle::new("frozen", contention::frozen(&freezes))
        }
        Obstacle::NewerBuild(build) => wire::Obstacle::new(
            "superseded",
            format!("newer build {build} has been granted the lock or is waiting for it"),
        ),
    }
}

fn describe_contention(app: &App, contention: &Contention, now: LeaseTime) -> wire::Obstacle {
    // A freeze is an obstacle of its own, so it is not repeated here.
    let explanation = app.explain_ignoring_freezes(contention, now);
    let kind = match explanation.cause {
        Cause::LockDelay => "lock-delay",
        Cause::Queue => "queue",
        Cause::Held | Cause::Free => "held",
    };
    wire::Obstacle::new(kind, explanation.text)
}
