//! Frequent calls: acquire, inspect, release and renew. Both readers of HTTP, the fast path and axum, make a
//! `Frequent` of such a request, and `answer` calls its handler.

use axum::http::{Method, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use oarlock_core::ids::{LeaseId, LockName, SessionId};
use oarlock_service::replicator::Replicator;

use super::{dry_run, leases, locks, sessions, sse};
use crate::http::app::App;
use crate::http::request::ApiRequest;
use crate::http::route::{LEASE, LEASE_RENEW, LOCK, Route, SESSION_RENEW};
use crate::http::wire::error::Refusal;
use crate::http::wire::{body, name};
use crate::net::http::{JSON, with_type};

/// What a frequent request asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Acquire,
    Inspect,
    Release,
    Renew,
    RenewSession,
}

impl Kind {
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
pub(crate) enum Call {
    Acquire(LockName),
    Inspect(LockName),
    Release(LeaseId),
    Renew(LeaseId),
    RenewSession(SessionId),
}

impl Call {
    pub(crate) fn new(kind: Kind, argument: &str) -> Result<Self, Refusal> {
        Ok(match kind {
            Kind::Acquire => Self::Acquire(name::from_path(argument)?),
            Kind::Inspect => Self::Inspect(name::from_path(argument)?),
            Kind::Release => Self::Release(name::lease_id(argument)?),
            Kind::Renew => Self::Renew(name::lease_id(argument)?),
            Kind::RenewSession => Self::RenewSession(name::session_id(argument)?),
        })
    }
}

/// A frequent request, whichever reader of HTTP it came through.
pub(crate) struct Frequent<'a> {
    pub(crate) call: Call,
    /// Whether the client accepts what this node knows, without asking the leader.
    pub(crate) is_stale: bool,
    /// Whether an acquire may stand in a queue.
    pub(crate) may_wait: bool,
    pub(crate) idempotency_key: Option<&'a str>,
    pub(crate) body: &'a [u8],
}

/// Answers with the JSON of a 200.
pub(crate) async fn answer<R: Replicator>(
    app: &App<R>,
    request: Frequent<'_>,
) -> Result<Vec<u8>, Refusal> {
    let Frequent { call, is_stale, may_wait, idempotency_key, body } = request;
    if let Call::Release(_) | Call::Renew(_) | Call::RenewSession(_) = call {
        body::expect_nothing(body)?;
    }
    match call {
        Call::Acquire(lock) => locks::acquire(app, lock, may_wait, idempotency_key, body).await,
        // Boxed, because the others are more frequent and need not have room for it.
        Call::Inspect(lock) => Box::pin(locks::inspect(app, lock, is_stale)).await,
        Call::Release(lease_id) => leases::release(app, lease_id).await,
        Call::Renew(lease_id) => leases::renew(app, lease_id).await,
        Call::RenewSession(session_id) => sessions::renew(app, session_id).await,
    }
}

/// Answers a frequent request that came through axum. What is wrong with its path is said before its body is
/// read.
pub(crate) async fn answer_routed<R: Replicator>(
    kind: Kind,
    mut request: ApiRequest<R>,
) -> Result<Response, Refusal> {
    let call = Call::new(kind, request.argument())?;
    let parameters = request.query(match kind {
        Kind::Inspect => &["consistency"],
        Kind::Acquire => &["dry_run"],
        Kind::Release | Kind::Renew | Kind::RenewSession => &[],
    })?;
    let (is_stale, is_dry_run) = (parameters.stale()?, parameters.is_set("dry_run")?);
    let body = if kind == Kind::Inspect { Bytes::new() } else { request.bytes().await? };
    let idempotency_key = if kind == Kind::Acquire { request.idempotency_key()? } else { None };
    let (app, body) = (&request.app, &body[..]);
    let json = match call {
        Call::Acquire(lock) if is_dry_run => dry_run::acquire(app, lock, body).await?,
        Call::Acquire(lock) if sse::wanted(request.headers()) => {
            return locks::acquire_with_events(app, lock, idempotency_key, body).await;
        }
        call => {
            answer(app, Frequent { call, is_stale, may_wait: true, idempotency_key, body }).await?
        }
    };
    Ok(with_type(StatusCode::OK, JSON, json))
}
