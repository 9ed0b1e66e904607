//! The result of an acquire: grants, or an explanation why there are none.

use std::time::Duration;

use oarlock_client::stream::Cause;
use oarlock_client::wire;
use oarlock_core::command::Command;
use oarlock_core::ids::LockName;
use oarlock_core::named::HolderId;
use oarlock_core::outcome::{Contention, EndReason, Ended, Grant, Outcome, Rejection};
use oarlock_core::time::LeaseTime;
use oarlock_service::ask;
use oarlock_service::call::Reply;
use oarlock_service::descriptor::Descriptor;
use oarlock_service::replicator::Replicator;

use crate::http::app::App;
use crate::http::wire::contention;
use crate::http::wire::error::{Refusal, unexpected};

/// How long a wait that timed out may take to find the holders of its lock.
const CONTENTION_DEADLINE: Duration = Duration::from_secs(1);

/// What the answer to an acquire has to know of its request.
pub(crate) struct AskedFor {
    /// The locks, if there are several.
    locks: Vec<LockName>,
    holder: Option<HolderId>,
    takes_over: bool,
    is_scheduled: bool,
}

impl AskedFor {
    pub(crate) fn of(acquire: &Command) -> Self {
        let Descriptor { claims, holder, takes_over, .. } = Descriptor::of(acquire);
        let several = if claims.len() > 1 { claims } else { &[] };
        let locks = several.iter().map(|claim| claim.name.clone()).collect();
        let is_scheduled = matches!(acquire, Command::AcquireOnce(_));
        Self { locks, holder: holder.cloned(), takes_over: takes_over.is_some(), is_scheduled }
    }

    /// The answer to a request that waits in the background, if this is the outcome of one.
    pub(crate) fn in_background(
        &self,
        outcome: &Outcome,
        first: &LockName,
    ) -> Option<wire::Queued> {
        let Outcome::QueuedInBackground(places) = outcome else { return None };
        let holder = self.holder.as_ref()?.name.to_string();
        Some(wire::Queued::new(first.to_string(), places.first()?.position, holder))
    }
}

/// The grant in the answer to an acquire, or why there is none.
pub(crate) async fn granted<R: Replicator>(
    app: &App<R>,
    Reply { now, body }: Reply<Outcome>,
    asked: &AskedFor,
) -> Result<(Box<Grant>, LeaseTime), Refusal> {
    match body {
        Outcome::Granted(grant) => Ok((grant, now)),
        other => Err(Box::pin(refused(app, other, now, asked)).await),
    }
}

/// The grants in the answer to an acquire of several locks, or why there are none.
pub(crate) async fn granted_many<R: Replicator>(
    app: &App<R>,
    Reply { now, body }: Reply<Outcome>,
    asked: &AskedFor,
) -> Result<(Vec<Grant>, LeaseTime), Refusal> {
    match body {
        Outcome::GrantedMany(grants) => Ok((grants, now)),
        Outcome::Granted(grant) => Ok((vec![*grant], now)),
        other => Err(refused(app, other, now, asked).await),
    }
}

/// The refusal of an acquire, with what is in its way.
async fn refused<R: Replicator>(
    app: &App<R>,
    body: Outcome,
    now: LeaseTime,
    asked: &AskedFor,
) -> Refusal {
    let Outcome::Rejected(rejection) = body else { return unexpected() };
    let contention: &Contention = match &rejection {
        Rejection::LockHeld(found) if asked.takes_over && found.closed_until.is_some() => {
            return wait_too_short(app, found, now).await;
        }
        Rejection::LockHeld(contention) => contention,
        Rejection::Frozen(frozen) => &frozen.lock,
        Rejection::LeaseGone(ended) if ended.how == EndReason::WaitTimeout => {
            let name = Box::pin(unavailable(app, &asked.locks))
                .await
                .unwrap_or_else(|| ended.name.clone());
            return wait_timeout(app, &Ended { name, ..ended.clone() }).await;
        }
        Rejection::NotHeld(contention) => {
            let Some(holder) = &asked.holder else { return unexpected() };
            return app.not_held(holder, contention, now).await;
        }
        _ => return app.refusal(&rejection, now).await,
    };
    let why = app.why(contention, now).await;
    let refusal = Refusal::of_rejection(&rejection, now).because(why);
    if !matches!(rejection, Rejection::LockHeld(_)) {
        return refusal;
    }
    if asked.is_scheduled {
        if let Some(run) = app.service.last_tick(&contention.name).filter(|it| it.how.is_none()) {
            return refusal.with_tick(&run);
        }
        if app.service.is_held_for_minimum(&contention.name) {
            return refusal.in_shortest_hold();
        }
    }
    if is_in_shortest_hold(app, contention).await { refusal.in_shortest_hold() } else { refusal }
}

/// The rejection of a take-over whose wait would end before the former holders have stopped. The
/// state machine reports when the lock would open, although the lock may not be closed now.
async fn wait_too_short<R: Replicator>(
    app: &App<R>,
    found: &Contention,
    now: LeaseTime,
) -> Refusal {
    let opens_in_ms = found.closed_until.map_or(0, |until| until.ms_since(now));
    let seen = app.service.read_stale(app.caller(), ask::lock(found.name.clone(), 0)).await;
    let closed_until = seen.ok().and_then(|(reply, _)| reply.body.closed_until);
    let actual = Contention { closed_until, ..found.clone() };
    Refusal::take_over_too_short(&actual, opens_in_ms, now).because(app.why(&actual, now).await)
}

/// Whether a lock is closed only because its last holder released it early, as far as this node knows.
async fn is_in_shortest_hold<R: Replicator>(app: &App<R>, contention: &Contention) -> bool {
    if contention.closed_until.is_none() || contention.holder_count > 0 {
        return false;
    }
    let seen = app.service.read_stale(app.caller(), ask::lock(contention.name.clone(), 0)).await;
    let Ok((Reply { body: view, .. }, _)) = seen else { return false };
    if view.closed_until.is_none() {
        // The lock is closed only for this request, because a tick ran within its minimum hold.
        return app.service.last_tick(&view.name).is_some_and(|run| !run.has_failed());
    }
    view.closed_until == contention.closed_until && app.service.is_in_shortest_hold(&view).await
}

/// The first of several locks that is not free, as far as this node knows. The log names the first one of the request,
/// which may have been free all the time.
async fn unavailable<R: Replicator>(app: &App<R>, asked: &[LockName]) -> Option<LockName> {
    for name in asked {
        let seen = app.service.read_stale(app.caller(), ask::lock(name.clone(), 0)).await;
        let Ok((Reply { now, body: view }, _)) = seen else { continue };
        let why = app.why_here(&contention::of_view(&view), 0, now);
        if matches!(why.cause, Cause::Held | Cause::LockDelay) {
            return Some(name.clone());
        }
    }
    None
}

/// The refusal of a wait that timed out. It names the holders if the leader answers quickly.
async fn wait_timeout<R: Replicator>(app: &App<R>, ended: &Ended) -> Refusal {
    let request = app.request.clone().within(CONTENTION_DEADLINE);
    match app.service.ask(&request, ask::lock(ended.name.clone(), 0)).await {
        Ok(Reply { now, body: view }) => {
            let contention = contention::of_view(&view);
            let why = app.why(&contention, now).await;
            let freezes = app.freezes_over(&ended.name, now);
            Refusal::wait_timeout(ended, Some(&contention), now).because(why).under(freezes)
        }
        Err(_) => Refusal::wait_timeout(ended, None, LeaseTime::default()),
    }
}
