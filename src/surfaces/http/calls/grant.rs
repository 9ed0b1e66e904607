//! The result of an acquire: grants, or an explanation why there are none.

use std::time::Duration;

use oarlock_client::stream::Cause;
use oarlock_core::command::Command;
use oarlock_core::ids::LockName;
use oarlock_core::outcome::{Contention, EndReason, Ended, Grant, Outcome, Rejection};
use oarlock_core::time::LeaseTime;
use oarlock_service::call::{Call, Query, Reply, ReplyBody};
use oarlock_service::descriptor::Descriptor;
use oarlock_service::replicator::Replicator;

use crate::http::app::App;
use crate::http::wire::contention;
use crate::http::wire::error::{Refusal, unexpected};

/// How long a wait that timed out may take to find the holders of its lock.
const CONTENTION_DEADLINE: Duration = Duration::from_secs(1);

/// The grant in the answer to an acquire, or why there is none.
pub(crate) async fn granted<R: Replicator>(
    app: &App<R>,
    Reply { now, body }: Reply,
) -> Result<(Box<Grant>, LeaseTime), Refusal> {
    match body {
        ReplyBody::Outcome(Outcome::Granted(grant)) => Ok((grant, now)),
        other => Err(Box::pin(refused(app, other, now, &[])).await),
    }
}

/// The locks that an acquire asks for.
pub(crate) fn locks_of(acquire: &Command) -> Vec<LockName> {
    Descriptor::of(acquire).locks().cloned().collect()
}

/// The grants in the answer to an acquire of several locks, or why there are none.
pub(crate) async fn granted_many<R: Replicator>(
    app: &App<R>,
    Reply { now, body }: Reply,
    asked: &[LockName],
) -> Result<(Vec<Grant>, LeaseTime), Refusal> {
    match body {
        ReplyBody::Outcome(Outcome::GrantedMany(grants)) => Ok((grants, now)),
        ReplyBody::Outcome(Outcome::Granted(grant)) => Ok((vec![*grant], now)),
        other => Err(refused(app, other, now, asked).await),
    }
}

/// The refusal of an acquire, with what is in its way. `asked` has its locks if there are several.
async fn refused<R: Replicator>(
    app: &App<R>,
    body: ReplyBody,
    now: LeaseTime,
    asked: &[LockName],
) -> Refusal {
    let ReplyBody::Outcome(Outcome::Rejected(rejection)) = body else { return unexpected() };
    let contention: &Contention = match &rejection {
        Rejection::LockHeld(contention) => contention,
        Rejection::Frozen(frozen) => &frozen.lock,
        Rejection::LeaseGone(ended) if ended.how == EndReason::WaitTimeout => {
            let name = Box::pin(unavailable(app, asked)).await;
            let name = name.unwrap_or_else(|| ended.name.clone());
            return wait_timeout(app, &Ended { name, ..ended.clone() }).await;
        }
        _ => return app.refusal(&rejection, now).await,
    };
    let why = app.why(contention, now).await;
    Refusal::of_rejection(&rejection, now).because(why)
}

/// The first of several locks that is not free, as far as this node knows. The log names the first one of the request,
/// which may have been free all the time.
async fn unavailable<R: Replicator>(app: &App<R>, asked: &[LockName]) -> Option<LockName> {
    for name in asked {
        let query = Query::Lock { name: name.clone(), waiters_max: 0 };
        let seen = app.service.stale_as(app.caller(), query).await;
        let Ok((Reply { now, body: ReplyBody::Lock(view) }, _)) = seen else { continue };
        let why = app.why_here(&contention::of_view(&view), 0, now);
        if matches!(why.cause, Cause::Held | Cause::LockDelay) {
            return Some(name.clone());
        }
    }
    None
}

/// The refusal of a wait that timed out. It names the holders if the leader answers quickly.
async fn wait_timeout<R: Replicator>(app: &App<R>, ended: &Ended) -> Refusal {
    let call = Call::Read(Query::Lock { name: ended.name.clone(), waiters_max: 0 });
    match app.service.call_as(&app.request.clone().within(CONTENTION_DEADLINE), call).await {
        Ok(Reply { now, body: ReplyBody::Lock(view) }) => {
            let contention = contention::of_view(&view);
            let why = app.why(&contention, now).await;
            Refusal::wait_timeout(ended, Some(&contention), now).because(why)
        }
        Ok(_) => unexpected(),
        Err(_) => Refusal::wait_timeout(ended, None, LeaseTime::default()),
    }
}
