//! Dispatches the most frequent requests: acquire, inspect, release and renew.
//!
//! These requests can arrive on the fast path or through axum. Both build a [`FastPathRequest`] and
//! call [`dispatch`], so the behaviour does not depend on which parser read the request.

use axum::http::Method;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use oarlock_core::ids::{LeaseId, LockName, SessionId};

use super::{dry_run, leases, locks, sessions, sse};
use crate::http::app::App;
use crate::http::request::ApiRequest;
use crate::http::route::{LEASE, LEASE_RENEW, LOCK, Route, SESSION_RENEW};
use crate::http::wire::error::ApiError;
use crate::http::wire::json_response::JsonResponse;
use crate::http::wire::{body, name};

/// The most frequent lock operations, which the HTTP server's fast path can parse and serve without
/// hyper and axum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FastPathOp {
    Acquire,
    Inspect,
    Release,
    Renew,
    RenewSession,
}

impl FastPathOp {
    /// Matches a method and path, and returns the operation with the lock name or id from the path.
    /// This must agree with the axum router; a test compares the two.
    pub(crate) fn of<'a>(method: &Method, path: &'a str) -> Option<(Self, &'a str)> {
        let candidates: &[Self] = match *method {
            Method::POST => &[Self::Acquire, Self::Renew, Self::RenewSession],
            Method::GET => &[Self::Inspect],
            Method::DELETE => &[Self::Release],
            _ => return None,
        };

        for &operation in candidates {
            let Some(argument) = operation.route().argument(path) else { continue };
            // As in the router, a lock name may be any rest of the path, but an id is one segment.
            let takes_name = matches!(operation, Self::Acquire | Self::Inspect);
            if takes_name || (!argument.is_empty() && !argument.contains('/')) {
                return Some((operation, argument));
            }
        }
        None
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

/// A fast path operation with the validated lock name or id that it applies to.
pub(crate) enum FastPathTarget {
    Acquire(LockName),
    Inspect(LockName),
    Release(LeaseId),
    Renew(LeaseId),
    RenewSession(SessionId),
}

impl FastPathTarget {
    pub(crate) fn new(operation: FastPathOp, argument: &str) -> Result<Self, ApiError> {
        Ok(match operation {
            FastPathOp::Acquire => Self::Acquire(name::from_path(argument)?),
            FastPathOp::Inspect => Self::Inspect(name::from_path(argument)?),
            FastPathOp::Release => Self::Release(name::lease_id(argument)?),
            FastPathOp::Renew => Self::Renew(name::lease_id(argument)?),
            FastPathOp::RenewSession => Self::RenewSession(name::session_id(argument)?),
        })
    }
}

/// A parsed acquire, inspect, release or renew request, independent of the HTTP parser that read
/// it.
pub(crate) struct FastPathRequest<'a> {
    pub(crate) target: FastPathTarget,
    /// Whether the client accepts a stale read from this node's state.
    pub(crate) is_stale: bool,
    /// Whether an acquire may wait in a queue. If not, its `wait_ms` is ignored.
    pub(crate) may_wait: bool,
    pub(crate) idempotency_key: Option<&'a str>,
    pub(crate) body: &'a [u8],
}

/// Calls the handler of the request's operation.
pub(crate) async fn dispatch(
    app: &App,
    request: FastPathRequest<'_>,
) -> Result<JsonResponse, ApiError> {
    let FastPathRequest { target, is_stale, may_wait, idempotency_key, body } = request;
    // These operations take no fields, so any that were sent are rejected instead of ignored.
    if let FastPathTarget::Release(_) | FastPathTarget::Renew(_) | FastPathTarget::RenewSession(_) =
        target
    {
        body::expect_nothing(body)?;
    }

    let json = match target {
        FastPathTarget::Acquire(lock) => {
            // An acquire chooses its own status, because it can also respond with 202.
            return locks::acquire(app, lock, may_wait, idempotency_key, body).await;
        }
        // Boxed to keep this future small for the other operations, which are more frequent.
        FastPathTarget::Inspect(lock) => Box::pin(locks::inspect(app, lock, is_stale)).await,
        FastPathTarget::Release(lease_id) => leases::release(app, lease_id).await,
        FastPathTarget::Renew(lease_id) => leases::renew(app, lease_id).await,
        FastPathTarget::RenewSession(session_id) => sessions::renew(app, session_id).await,
    };
    json.map(JsonResponse::ok)
}

/// The axum handler of the fast path operations. It also supports what the fast path does not:
/// query parameters and dry runs. The path is validated before the body is read.
pub(crate) async fn dispatch_routed(
    operation: FastPathOp,
    mut request: ApiRequest,
) -> Result<Response, ApiError> {
    let target = FastPathTarget::new(operation, request.argument())?;
    let parameters = request.query(match operation {
        FastPathOp::Inspect => &["consistency"],
        FastPathOp::Acquire => &["dry_run"],
        FastPathOp::Release | FastPathOp::Renew | FastPathOp::RenewSession => &[],
    })?;
    let is_stale = parameters.stale()?;
    let is_dry_run = parameters.is_set("dry_run")?;

    // An inspection is a GET without a body, and only an acquire uses an idempotency key.
    let body =
        if operation == FastPathOp::Inspect { Bytes::new() } else { request.bytes().await? };
    let idempotency_key =
        if operation == FastPathOp::Acquire { request.idempotency_key()? } else { None };

    let app = &request.app;
    let body = &body[..];
    let response = match target {
        FastPathTarget::Acquire(lock) if is_dry_run => {
            JsonResponse::ok(dry_run::acquire(app, lock, body).await?)
        }
        FastPathTarget::Acquire(lock) if sse::is_requested(request.headers()) => {
            return Ok(locks::acquire_with_events(app, lock, idempotency_key, body)
                .await?
                .into_response());
        }
        target => {
            let request =
                FastPathRequest { target, is_stale, may_wait: true, idempotency_key, body };
            dispatch(app, request).await?
        }
    };
    Ok(response.into_response())
}
