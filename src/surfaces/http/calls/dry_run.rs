//! `POST /v1/locks/{name}?dry_run=true`: whether a request would get its lock now, and all that keeps it out. It takes
//! nothing and waits for nothing.

use std::time::Duration;

use oarlock_client::stream::Cause;
use oarlock_client::wire::{self, Obstacle};
use oarlock_core::command::Command;
use oarlock_core::ids::{LockName, Reason, Token};
use oarlock_core::named::AcquireWith;
use oarlock_core::outcome::Rejection;
use oarlock_core::query::LockView;
use oarlock_core::terms::Passes;
use oarlock_service::ask;
use oarlock_service::auth::right::{Scope, Verb};
use oarlock_service::descriptor::Descriptor;
use oarlock_service::error::ServiceError;
use oarlock_service::replicator::Replicator;
use tokio::time::sleep;

use super::command;
use crate::http::app::App;
use crate::http::wire::error::Refusal;
use crate::http::wire::{body, contention};
use crate::net::http::encode;

/// How often the leader is asked until this node knows the same, and the pause in between.
const TRIES: u32 = 20;
const PAUSE: Duration = Duration::from_millis(25);

/// Answers with the JSON of what an acquire would meet.
pub(crate) async fn acquire<R: Replicator>(
    app: &App<R>,
    lock: LockName,
    body: &[u8],
) -> Result<Vec<u8>, Refusal> {
    let wanted: wire::WithTerms<wire::AcquireRequest> = body::parse(body)?;
    let once = wanted.terms.once;
    let with = command::one_with_terms(app, lock.clone(), wanted, None).await?;
    let command = command::scheduled(app, with.clone(), once)?;
    let terms = &with.asked.terms;
    let mut obstacles = rights(app, &lock, &command);
    let view = match seen(app, &lock).await {
        Ok(view) => view,
        // Who may neither take nor see the lock learns nothing more.
        Err(_) if !obstacles.is_empty() => {
            return Ok(encode(&wire::DryRun::new(lock.to_string(), obstacles)));
        }
        Err(refusal) => return Err(refusal),
    };
    if let (Some(holder), true) = (&with.holder, obstacles.is_empty()) {
        // A cluster that knows no holders yet refuses this read, as it would the request.
        app.ask(ask::holder(holder.id.clone())).await?;
    }
    if obstacles.is_empty() && with.holder.is_some() && app.service.is_below_level(command.level())
    {
        return Err(ServiceError::NotUpgraded.into());
    }
    if let Command::AcquireOnce(once) = &command
        && let Err(taken) = app.service.tick_is_new(&lock, once.start)
    {
        obstacles.push(Refusal::of_rejection(&taken, view.now).as_obstacle());
    }
    if app.service.would_grant(app.caller(), &with) != Ok(true) {
        match app.service.would_grant(app.caller(), &passing(with.clone())) {
            Ok(true) => {}
            Ok(false) | Err(Rejection::LockHeld(_) | Rejection::HoldersFull { .. }) => {
                let why = app.why_past_freezes(&contention::of_view(&view), view.now);
                obstacles.push(Obstacle::new(kind(why.cause), why.text));
            }
            // The request is refused, also while the lock is free.
            Err(rejection) => {
                let refusal = Box::pin(app.refusal(&rejection, view.now)).await;
                obstacles.push(refusal.as_obstacle());
            }
        }
        let (is_frozen, newer_build) = app.service.kept_out(&lock, terms);
        if is_frozen {
            let freezes = app.freezes_over(&lock, view.now);
            obstacles.push(Obstacle::new("frozen", contention::frozen(&freezes)));
        }
        if let Some(newer) = newer_build {
            let text = format!("build {newer} was granted the lock, or waits for it");
            obstacles.push(Obstacle::new("superseded", text));
        }
    }
    if let Some(error) = app.service.beyond_quota(app.caller(), &command) {
        obstacles.push(Obstacle::new("quota-exceeded", error.to_string()));
    }
    Ok(encode(&wire::DryRun::new(lock.to_string(), obstacles)))
}

/// The lock as the leader knows it, once this node knows the same.
async fn seen<R: Replicator>(app: &App<R>, lock: &LockName) -> Result<LockView, Refusal> {
    let at = |view: &LockView| {
        let holders: Vec<Token> = view.holders.iter().map(|holder| holder.token).collect();
        (holders, view.queue_length, view.closed_until)
    };
    for _ in 0..TRIES {
        let view = app.ask(ask::lock(lock.clone(), 0)).await?.body;
        let (here, _) = app.read(ask::lock(lock.clone(), 0), true).await?;
        if at(&here.body) == at(&view) {
            return Ok(view);
        }
        sleep(PAUSE).await;
    }
    Err(Refusal::from(ServiceError::Overloaded(
        "the lock changes too quickly to tell, or this node is behind; ask again".to_owned(),
    )))
}

fn rights<R: Replicator>(app: &App<R>, lock: &LockName, command: &Command) -> Vec<Obstacle> {
    let Descriptor { overrides, takes_over, .. } = Descriptor::of(command);
    let verbs = [Verb::Acquire].into_iter().chain(overrides.or(takes_over).map(|_| Verb::Force));
    let scope = Scope::Name(lock.as_str());
    let lacking = verbs.filter_map(|verb| app.service.permit(app.caller(), verb, scope).err());
    lacking.map(|error| Obstacle::new("forbidden", error.to_string())).collect()
}

/// The request with terms that pass all freezes and newer builds.
fn passing(mut with: AcquireWith) -> AcquireWith {
    with.asked.terms.passes =
        Reason::new("dry run").ok().map(|reason| Box::new(Passes::All(reason)));
    with
}

fn kind(cause: Cause) -> &'static str {
    match cause {
        Cause::LockDelay => "lock-delay",
        Cause::Queue => "queue",
        Cause::Held | Cause::Free => "held",
    }
}
