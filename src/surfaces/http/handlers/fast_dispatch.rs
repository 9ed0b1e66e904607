//! Frequent calls: acquire, inspect, release and renew. Both readers of HTTP, the fast path and axum, make a
//! `Frequent` of such a request, and `answer` calls its handler.

use axum::http::Method;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use oarlock_core::ids::{LeaseId, LockName, SessionId};
use oarlock_service::replicator::Replicator;

use super::{dry_run, leases, locks, sessions, sse};
use crate::http::app::App;
use crate::http::request::ApiRequest;
use crate::http::route::{LEASE, LEASE_RENEW, LOCK, Route, SESSION_RENEW};
use crate::http::wire::error::Refusal;
use crate::http::wire::json::JsonAnswer;
use crate::http::wire::{body, name};

/// What a frequent request asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FrequentKind {
    Acquire,
    Inspect,
    Release,
    Renew,
    RenewSession,
}

impl FrequentKind {
    /// What a request asks for, and the name or id in its path. The router decides likewise.
    pub(crate) fn of<'a>(method: &Method, path: &'a str) -> Option<(Self, &'a str)> {
        let named = |kind: Self| Some((kind, LOCK.argument(path)?));
        let with_id = |kind: Self| {
            let id = kind.route().argument(path)?;
            (!id.is_empty() && !id.contains('/')).then_some((kind, id))
        };
        match *method {
            Method::POST => named(Self::Acquire)
                .or_else(|| with_id(Self::Renew))
                .or_else(|| with_id(Self::RenewSession)),
            Method::GET => named(Self::Inspect),
            Method::DELETE => with_id(Self::Release),
            _ => None,
        }
    }

    pub(crate) fn route(self) -> &'static Route {
        match self {
            Self::Acquire | Self::Inspect => &LOCK,
            Self::Release => &LEASE,
            Self::Renew => &LEASE_RENEW,
            Self::RenewSession => &SESSION_RENEW,
        }
    }
}

/// What a frequent request asks for, with the name or id from its path.
pub(crate) enum FrequentCall {
    Acquire(LockName),
    Inspect(LockName),
    Release(LeaseId),
    Renew(LeaseId),
    RenewSession(SessionId),
}

impl FrequentCall {
    pub(crate) fn new(kind: FrequentKind, argument: &str) -> Result<Self, Refusal> {
        Ok(match kind {
            FrequentKind::Acquire => Self::Acquire(name::from_path(argument)?),
            FrequentKind::Inspect => Self::Inspect(name::from_path(argument)?),
            FrequentKind::Release => Self::Release(name::lease_id(argument)?),
            FrequentKind::Renew => Self::Renew(name::lease_id(argument)?),
            FrequentKind::RenewSession => Self::RenewSession(name::session_id(argument)?),
        })
    }
}

/// A frequent request, whichever reader of HTTP it came through.
pub(crate) struct Frequent<'a> {
    pub(crate) call: FrequentCall,
    /// Whether the client accepts what this node knows, without asking the leader.
    pub(crate) is_stale: bool,
    /// Whether an acquire may stand in a queue.
    pub(crate) may_wait: bool,
    pub(crate) idempotency_key: Option<&'a str>,
    pub(crate) body: &'a [u8],
}

/// Calls the handler of a frequent request.
pub(crate) async fn answer<R: Replicator>(
    app: &App<R>,
    request: Frequent<'_>,
) -> Result<JsonAnswer, Refusal> {
    let Frequent { call, is_stale, may_wait, idempotency_key, body } = request;
    if let FrequentCall::Release(_) | FrequentCall::Renew(_) | FrequentCall::RenewSession(_) = call
    {
        body::expect_nothing(body)?;
    }
    let json = match call {
        FrequentCall::Acquire(lock) => {
            return locks::acquire(app, lock, may_wait, idempotency_key, body).await;
        }
        // Boxed, because the others are more frequent and need not have room for it.
        FrequentCall::Inspect(lock) => Box::pin(locks::inspect(app, lock, is_stale)).await,
        FrequentCall::Release(lease_id) => leases::release(app, lease_id).await,
        FrequentCall::Renew(lease_id) => leases::renew(app, lease_id).await,
        FrequentCall::RenewSession(session_id) => sessions::renew(app, session_id).await,
    };
    json.map(JsonAnswer::ok)
}

/// Answers a frequent request that came through axum. What is wrong with its path is said before its body is
/// read.
pub(crate) async fn answer_routed<R: Replicator>(
    kind: FrequentKind,
    mut request: ApiRequest<R>,
) -> Result<Response, Refusal> {
    let call = FrequentCall::new(kind, request.argument())?;
    let parameters = request.query(match kind {
        FrequentKind::Inspect => &["consistency"],
        FrequentKind::Acquire => &["dry_run"],
        FrequentKind::Release | FrequentKind::Renew | FrequentKind::RenewSession => &[],
    })?;
    let is_stale = parameters.stale()?;
    let is_dry_run = parameters.is_set("dry_run")?;
    let body = if kind == FrequentKind::Inspect { Bytes::new() } else { request.bytes().await? };
    let idempotency_key =
        if kind == FrequentKind::Acquire { request.idempotency_key()? } else { None };
    let app = &request.app;
    let body = &body[..];
    let answered = match call {
        FrequentCall::Acquire(lock) if is_dry_run => {
            JsonAnswer::ok(dry_run::acquire(app, lock, body).await?)
        }
        FrequentCall::Acquire(lock) if sse::wanted(request.headers()) => {
            return locks::acquire_with_events(app, lock, idempotency_key, body).await;
        }
        call => {
            answer(app, Frequent { call, is_stale, may_wait: true, idempotency_key, body }).await?
        }
    };
    Ok(answered.into_response())
}
