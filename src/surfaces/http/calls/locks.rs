//! Acquires, inspects, lists and force-releases locks, and checks fencing tokens.

use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use oarlock_client::stream::Why;
use oarlock_client::wire::{self, WithTerms};
use oarlock_core::command::ForceTarget;
use oarlock_core::ids::{LockName, Reason, Token};
use oarlock_core::limits;
use oarlock_core::outcome::{Ended, Outcome};
use oarlock_core::time::LockDelay;
use oarlock_service::ask;
use oarlock_service::auth::credential::{bytes_of, hex};
use oarlock_service::call::Reply;
use oarlock_service::replicator::Replicator;
use serde::Serialize;

use super::grant::AskedFor;
use super::wait::{self, Wait};
use super::{command, grant};
use crate::http::app::App;
use crate::http::request::ApiRequest;
use crate::http::wire::body;
use crate::http::wire::error::Refusal;
use crate::http::wire::json::JsonAnswer;
use crate::http::wire::{contention, json, name, problems, translate};
use crate::net::http::{answer, encode};

/// Waiters that one inspection names; the queue's length says how many there are.
const WAITERS_SHOWN_MAX: u32 = 100;
const FENCE_NOTE: &str = "this is true only at the moment of the check and does not protect against a \
                          pause after it: let the resource refuse smaller tokens";

/// Answer of `DELETE /v1/locks/{name}`.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, schemars(rename = "ForceReleased"))]
pub(crate) struct AfterForce {
    #[serde(flatten)]
    forced: wire::ForceReleased,
    /// What stands between a new request and the lock now: whether it is free, closed, or held by the
    /// next in line. Absent if the caller may not look at the lock.
    #[serde(skip_serializing_if = "Option::is_none")]
    why: Option<Why>,
}

/// Answers with the JSON of the lease, or of a place in the background.
pub(crate) async fn acquire<R: Replicator>(
    app: &App<R>,
    lock: LockName,
    may_wait: bool,
    idempotency_key: Option<&str>,
    body: &[u8],
) -> Result<JsonAnswer, Refusal> {
    let mut wanted = body::parse::<WithTerms<wire::AcquireRequest>>(body)?;
    let is_background = wanted.terms.background == Some(true);
    let may_wait = may_wait && (!app.is_shared || may_move(app, &wanted.request, idempotency_key));
    if !may_wait && !is_background {
        wanted.request.wait_ms = None;
    }
    let acquire = command::one(app, lock.clone(), wanted, idempotency_key).await?;
    if !may_wait && app.repeats_waiter(&acquire) {
        return Err(Refusal::stands_in_queue());
    }
    let asked = AskedFor::of(&acquire);
    let reply = app.ask(ask::outcome(acquire)).await?;
    if let Some(place) = asked.in_background(&reply.body, &lock) {
        return Ok(JsonAnswer { status: StatusCode::ACCEPTED, json: encode(&place) });
    }
    // This node may not have known yet.
    if let Outcome::Queued(_) | Outcome::QueuedMany(_) = &reply.body {
        return Err(Refusal::stands_in_queue());
    }
    let (grant, now) = grant::granted(app, reply, &asked).await?;
    Ok(JsonAnswer::ok(json::lease(&grant, now)))
}

/// Whether a request keeps its place in the queue while its client moves it to another connection. Under a quota, another
/// request could take its turn meanwhile, and the lock would be idle for the grace.
fn may_move<R: Replicator>(
    app: &App<R>,
    request: &wire::AcquireRequest,
    idempotency_key: Option<&str>,
) -> bool {
    (request.request_id.is_some() || idempotency_key.is_some())
        && request.grace_ms.is_none_or(|ms| ms >= limits::GRACE_MS_DEFAULT)
        && !app.caller().has_waiting_quota()
}

/// Answers with the places in the queue, then the lease, as events. A request for a place in the background does not wait,
/// and gets its JSON.
pub(crate) async fn acquire_with_events<R: Replicator>(
    app: &App<R>,
    lock: LockName,
    idempotency_key: Option<&str>,
    body: &[u8],
) -> Result<Response, Refusal> {
    let wanted: WithTerms<wire::AcquireRequest> = body::parse(body)?;
    if wanted.terms.background == Some(true) {
        return Ok(acquire(app, lock, true, idempotency_key, body).await?.into_response());
    }
    let acquire = command::one(app, lock, wanted, idempotency_key).await?;
    wait::respond(Wait::one(app, acquire), |grant, now| translate::named_lease(grant, now))
}

/// Answers with the JSON of the lock.
pub(crate) async fn inspect<R: Replicator>(
    app: &App<R>,
    name: LockName,
    is_stale: bool,
) -> Result<Vec<u8>, Refusal> {
    let (reply, staleness) = app.read(ask::lock(name, WAITERS_SHOWN_MAX), is_stale).await?;
    let view = &reply.body;
    let mut lock = translate::lock(view, reply.now);
    let contention = contention::of_view(view);
    lock.why = Some(app.why(&contention, reply.now).await);
    lock.staleness_ms = staleness;
    let (freezes, newest_build) = app.service.coordination_of(app.caller(), &view.name);
    let freezes = freezes.iter().map(|it| translate::freeze(it, reply.now)).collect();
    let mut inspected = wire::InspectedLock::new(lock, freezes, newest_build);
    if view.queue_length > 0 {
        let in_front = app.service.build_in_front(&view.name);
        inspected.waiting_build = in_front.filter(|build| Some(*build) > newest_build);
    }
    inspected.in_shortest_hold = app.service.is_in_shortest_hold(view).await;
    let delay_until = view.closed_until.and_then(|_| app.service.lock_delay_until(&view.name));
    inspected.lock_delay_ms = translate::remaining(delay_until, reply.now);
    Ok(encode(&inspected))
}

pub(crate) async fn list<R: Replicator>(request: ApiRequest<R>) -> Result<Response, Refusal> {
    let parameters = request.query(&["prefix", "limit", "cursor", "consistency"])?;
    let limit = parameters.limit()?;
    let after = parameters.text("cursor").map(name_of_cursor).transpose()?;
    let prefix = parameters.prefix()?;
    let only = request.app.service.part(request.app.caller(), prefix)?.unwrap_or_default();
    let parts = if only.is_empty() { vec![prefix.to_owned()] } else { only.clone() };
    let page = page_of(&request.app, parts, after, limit, parameters.stale()?).await?;
    Ok(answer(&wire::ListedLocks::new(page, only)))
}

/// The next page of the locks whose names begin with one of these, in order. It has locks of one part alone.
async fn page_of<R: Replicator>(
    app: &App<R>,
    parts: Vec<String>,
    after: Option<String>,
    limit: u32,
    is_stale: bool,
) -> Result<wire::Locks, Refusal> {
    let last = parts.len().saturating_sub(1);
    let is_over =
        |part: &String| after.as_ref().is_some_and(|at| at > part && !at.starts_with(part));
    let mut at = parts.iter().position(|part| !is_over(part)).unwrap_or(last);
    loop {
        let read = ask::locks(parts.get(at).cloned().unwrap_or_default(), after.clone(), limit);
        let (Reply { now, body: page }, staleness_ms) = app.read(read, is_stale).await?;
        let mut next = page.next;
        if at < last {
            let Some(end) = page.locks.last() else {
                at += 1;
                continue;
            };
            next.get_or_insert_with(|| end.name.clone());
        }
        let cursor = next.map(|name| hex(name.as_str().as_bytes()));
        let locks = page.locks.iter().map(|view| translate::lock(view, now)).collect();
        return Ok(wire::Locks { locks, cursor, staleness_ms });
    }
}

/// Reads the last name of an earlier page. Its hexadecimal digits are safe in any URL.
fn name_of_cursor(cursor: &str) -> Result<String, Refusal> {
    let is_digits = cursor.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    // An empty one would mean the first page, which a client that lost its cursor must not take
    // for the next.
    let fits = (1..=2 * limits::NAME_BYTES_MAX).contains(&cursor.len());
    let bytes = if is_digits && fits { bytes_of(cursor) } else { None };
    bytes
        .and_then(|bytes| String::from_utf8(bytes).ok())
        .ok_or_else(|| Refusal::bad_request("`cursor` has to be the cursor of an earlier page"))
}

pub(crate) async fn force_release<R: Replicator>(
    mut request: ApiRequest<R>,
) -> Result<Response, Refusal> {
    let lock = request.lock()?;
    let parameters = request.query(&["token", "all", "reason", "lock_delay_ms"])?;
    body::expect_nothing(&request.bytes().await?)?;
    let token = parameters.number("token", limits::TOKEN_MAX)?;
    let target = match (token, parameters.text("all")) {
        (Some(token), None) => ForceTarget::Token(Token(token)),
        (None, Some("true")) => ForceTarget::All,
        (Some(_), Some(_)) | (None, Some(_) | None) => {
            return Err(Refusal::bad_request(
                "name the grant to end: `?token=` for one holder, or `?all=true` for all holders",
            ));
        }
    };
    let delay_ms = parameters.number("lock_delay_ms", limits::LOCK_DELAY_MS_MAX)?;
    let lock_delay = delay_ms.map(LockDelay::new).transpose()?;
    let reason = Reason::new(parameters.text("reason").unwrap_or(contention::UNSPECIFIED))?;
    // Texts of users are strings here, which the log quotes: they could look like further fields.
    tracing::info!(
        audit = true,
        lock = lock.as_str(),
        ?target,
        reason = reason.as_str(),
        by = request.app.caller().name(),
        peer = request.peer().map(|peer| tracing::field::display(peer.address)),
        "force release"
    );
    let force = ask::force_release(lock.clone(), target, reason, lock_delay);
    let ended = request.app.propose(force).await?.body;
    let one = |it: &Ended| wire::Taken { token: it.token.map(|token| token.0) };
    let released = ended.iter().map(one).collect();
    let why = match request.app.service.look_after_force(&request.app.request, &lock).await {
        Some(Reply { now, body: view }) => {
            Some(request.app.why(&contention::of_view(&view), now).await)
        }
        None => None,
    };
    let forced = wire::ForceReleased { lock: lock.to_string(), released };
    Ok(answer(&AfterForce { forced, why }))
}

pub(crate) async fn fence<R: Replicator>(mut request: ApiRequest<R>) -> Result<Response, Refusal> {
    let wanted: wire::FenceRequest = request.json().await?;
    let lock = name::checked(&wanted.name)?;
    let reply = request.app.ask(ask::fence(lock.clone(), Token(wanted.token))).await?;
    let Some(grant) = reply.body else {
        let newest = newest_token(&request.app, lock)
            .await
            .map(|newest| format!("; its newest token is {newest}"));
        let detail = format!(
            "token {} does not hold `{}` now; stop acting on it{}",
            wanted.token,
            wanted.name,
            newest.unwrap_or_default()
        );
        return Err(problems::TOKEN_STALE.refuse(detail).with(|problem| {
            problem.lock = Some(wanted.name);
            problem.token = Some(wanted.token);
        }));
    };
    let fence = wire::Fence {
        held: true,
        lock: wanted.name,
        token: wanted.token,
        remaining_ms: translate::remaining(grant.deadline, reply.now),
        note: FENCE_NOTE.to_owned(),
    };
    Ok(answer(&fence))
}

/// The newest token of a lock, if it is remembered and the caller may look at the lock.
async fn newest_token<R: Replicator>(app: &App<R>, name: LockName) -> Option<u64> {
    let view = app.ask(ask::lock(name, 0)).await.ok()?.body;
    view.last_token.map(|token| token.0)
}
