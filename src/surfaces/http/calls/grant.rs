//! The result of an acquire: grants, or an explanation why there are none.

use std::time::Duration;

use oarlock_client::stream::Cause;
use oarlock_core::command::Command;
use oarlock_core::ids::LockName;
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

/// The grant in the answer to an acquire, or why there is none.
pub(crate) async fn granted<R: Replicator>(
    app: &App<R>,
    Reply { now, body }: Reply<Outcome>,
) -> Result<(Box<Grant>, LeaseTime), Refusal> {
    match body {
        Outcome::Granted(grant) => Ok((grant, now)),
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
    Reply { now, body }: Reply<Outcome>,
    asked: &[LockName],
) -> Result<(Vec<Grant>, LeaseTime), Refusal> {
    match body {
        Outcome::GrantedMany(grants) => Ok((grants, now)),
        Outcome::Granted(grant) => Ok((vec![*grant], now)),
        other => Err(refused(app, other, now, asked).await),
    }
}

/// The refusal of an acquire, with what is in its way. `asked` has its locks if there are several.
async fn refused<R: Replicator>(
    app: &App<R>,
    body: Outcome,
    now: LeaseTime,
    asked: &[LockName],
) -> Refusal {
    let Outcome::Rejected(rejection) = body else { return unexpected() };
    let contention: &Contention = match &rejection {
        Rejection::LockHeld(contention) => contention,
        Rejection::Frozen(frozen) => &frozen.lock,
        Rejection::LeaseGone(ended) if ended.how == EndReason::WaitTimeout => {
            let name =
                Box::pin(unavailable(app, asked)).await.unwrap_or_else(|| ended.name.clone());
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
