//! Routes and responses for lockgate and werf. Rejections are `200 OK` with an `err` field.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use futures_util::future::BoxFuture;
use oarlock_core::ids::LockName;
use oarlock_service::Service;
use oarlock_service::request::RequestContext;
use oarlock_service::rpc::error::ServiceError;
use percent_encoding::percent_decode_str;
use serde::Serialize;

use super::locks::{LockgateError, LockgateLocks, SHOULD_WAIT};
use super::wire::{
    AcquireResponse, HealthResponse, JsonObject, LockHandle, NewClientResponse, ParseError,
    StatusResponse,
};
use crate::net::http::{
    self, AuthResult, BodyLimits, HttpProtocol, HttpRequest, TEXT, encode, typed_response,
};
use crate::net::names;
use crate::net::owner::{default_owner, owner};
use crate::net::protocol::Peer;

/// The HTTP handler that lets clients of the lockgate library, or of its variant in werf, use
/// oarlock as their lock server.
pub struct Lockgate {
    service: Arc<Service>,
    /// The first segment of `/lockgate/<namespace>/<call>` or `/werf/<client id>/locker/<call>`.
    prefixes: &'static [&'static str],
}

/// The lock operation that a lockgate or werf client requests, as selected by the URL path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LockAction {
    Acquire,
    Renew,
    Release,
}

/// The endpoint of the lockgate or werf lock protocol that a request path selects.
#[derive(Debug, PartialEq, Eq)]
enum LockgateRoute {
    /// A lock operation, with the lock name prefix of its namespace.
    Lock(LockAction, String),
    NewClient,
    Health,
    Welcome,
}

impl Lockgate {
    pub fn new(service: Arc<Service>) -> Self {
        Self { service, prefixes: &["/lockgate"] }
    }

    /// Creates the werf variant, which is served under `/werf`.
    pub fn of_werf(service: Arc<Service>) -> Self {
        Self { service, prefixes: &["/werf"] }
    }

    /// Serves one HTTP request of a lockgate or werf client. `auth` is the result of checking its
    /// credentials.
    async fn respond(&self, auth: AuthResult, http: HttpRequest) -> Response {
        let path = http.uri().path();
        let Some(route) = parse_route(path) else { return not_found(path) };

        // Deny lock operations before reading the body. The other endpoints need no credentials.
        let request = match auth {
            Ok(request) => request,
            Err(error) => match route {
                LockgateRoute::Lock(action, _) => return auth_failure(action, error),
                LockgateRoute::NewClient | LockgateRoute::Health | LockgateRoute::Welcome => {
                    RequestContext::default()
                }
            },
        };

        let (parts, body) = http.into_parts();
        let body = match http::read(body, BodyLimits::SMALL).await {
            Ok(body) => body,
            Err(body_error) => {
                return typed_response(body_error.status(), TEXT, format!("{body_error}\n"));
            }
        };

        match self.dispatch(route, &request, &parts, &body).await {
            Ok(response) => response,
            Err(ParseError(reason)) => {
                let text = format!("unable to unmarshal request json: {reason}\n");
                typed_response(StatusCode::BAD_REQUEST, TEXT, text)
            }
        }
    }

    /// Parses the body and runs the operation of the route.
    ///
    /// The `prefix` of a lock route comes from the URL, and is prepended to the lock name in the
    /// body. It is `lockgate/NAMESPACE/` or `werf/CLIENT_ID/`.
    async fn dispatch(
        &self,
        route: LockgateRoute,
        request: &RequestContext,
        parts: &Parts,
        body: &[u8],
    ) -> Result<Response, ParseError> {
        match route {
            LockgateRoute::Lock(LockAction::Acquire, prefix) => {
                // The client's address goes into the owner of the lease.
                let address = parts.extensions.get::<Peer>().map(|peer| peer.address);
                self.acquire(&prefix, request, address, JsonObject::read(body)?).await
            }
            LockgateRoute::Lock(action, prefix) => {
                let handle = LockHandle::of(JsonObject::read(body)?)?;
                Ok(self.renew_or_release(action, &prefix, request, &handle).await)
            }
            LockgateRoute::NewClient => {
                // This werf endpoint requires JSON in a POST, but uses none of it. The lease id is
                // merely a source of random bits.
                optional_body(&parts.method, body)?;
                let random_bits = self.service.mint_lease_id().0;
                let id = uuid::Builder::from_random_bytes(random_bits.to_be_bytes()).into_uuid();
                Ok(json(&NewClientResponse { err: String::new(), client_id: id.to_string() }))
            }
            LockgateRoute::Health => {
                let echo = optional_body(&parts.method, body)?.text("echo")?;
                Ok(json(&HealthResponse { err: String::new(), echo, status: "OK" }))
            }
            LockgateRoute::Welcome => {
                let page =
                    "oarlock serves werf here: werf --synchronization http://HOST:PORT/werf\n";
                Ok(typed_response(StatusCode::OK, TEXT, page))
            }
        }
    }

    /// Acquires the lock that the request names under `prefix`, and responds with its handle.
    async fn acquire(
        &self,
        prefix: &str,
        request: &RequestContext,
        address: Option<SocketAddr>,
        mut fields: JsonObject,
    ) -> Result<Response, ParseError> {
        let lock_name = fields.text("lockName")?;
        let mut options = fields.object("opts")?;
        let is_shared = options.boolean("shared")?;
        let owner = match options.text("acquirerId")?.as_str() {
            "" => default_owner(&request.caller, "lockgate client", address),
            acquirer => owner(acquirer, address),
        };

        let locks = LockgateLocks { service: &self.service, request };
        // An invalid name is reported like a failed acquire. Only a malformed body is an `Err`.
        let result = match prefixed_name(prefix, &lock_name) {
            Ok(name) => locks.acquire(name, owner, is_shared).await,
            Err(error) => Err(error),
        };

        Ok(match result {
            Ok((lease_id, token)) => {
                let uuid = uuid::Uuid::from_u128(lease_id.0).to_string();
                let lock_handle = LockHandle { uuid, lock_name };
                let mut response = json(&AcquireResponse { lock_handle, err: String::new() });
                http::add_fencing_token(response.headers_mut(), token);
                response
            }
            // Clients read an ordinary failure from the `err` field of a successful response.
            Err(LockgateError::Message(message)) => failed_acquire(message),
            Err(denial) => error_response(denial),
        })
    }

    async fn renew_or_release(
        &self,
        action: LockAction,
        prefix: &str,
        request: &RequestContext,
        handle: &LockHandle,
    ) -> Response {
        let locks = LockgateLocks { service: &self.service, request };

        let result = match prefixed_name(prefix, &handle.lock_name) {
            Ok(name) if action == LockAction::Renew => locks.renew(&handle.uuid, &name).await,
            Ok(name) => locks.release(&handle.uuid, &name).await,
            Err(error) => Err(error),
        };
        match result {
            Ok(()) => json(&StatusResponse { err: String::new() }),
            Err(error) => error_response(error),
        }
    }
}

impl HttpProtocol for Lockgate {
    fn prefixes(&self) -> &'static [&'static str] {
        self.prefixes
    }

    fn is_upkeep(&self, http: &HttpRequest) -> bool {
        let route = parse_route(http.uri().path());
        matches!(route, Some(LockgateRoute::Lock(LockAction::Renew | LockAction::Release, _)))
    }

    fn handle(&self, auth: AuthResult, http: HttpRequest) -> BoxFuture<'_, Response> {
        Box::pin(self.respond(auth, http))
    }
}

/// Returns the endpoint that a path selects, or `None`, which becomes a 404. The namespace, or
/// werf's client id, becomes part of the prefix of the lock names.
fn parse_route(path: &str) -> Option<LockgateRoute> {
    // Skip empty segments: a base URL that ends in a slash produces a double slash.
    let segments: Vec<&str> = path.split('/').filter(|segment| !segment.is_empty()).collect();
    let (root, namespace, operation) = match segments.as_slice() {
        ["lockgate", namespace, operation] => ("lockgate", namespace, *operation),
        ["werf", client_id, "locker", operation] => ("werf", client_id, *operation),
        ["werf"] => return Some(LockgateRoute::Welcome),
        ["werf", "health"] => return Some(LockgateRoute::Health),
        ["werf", "new-client-id"] => return Some(LockgateRoute::NewClient),
        _ => return None,
    };
    let action = match operation {
        "acquire" => LockAction::Acquire,
        "renew-lease" => LockAction::Renew,
        "release" => LockAction::Release,
        _ => return None,
    };

    let namespace = percent_decode_str(namespace).decode_utf8_lossy();
    Some(LockgateRoute::Lock(action, format!("{root}/{}/", names::segment(&namespace))))
}

/// Parses the body of one of werf's additional endpoints, which require JSON only for POST.
fn optional_body(method: &Method, body: &[u8]) -> Result<JsonObject, ParseError> {
    match JsonObject::read(body) {
        Err(_) if method != Method::POST => Ok(JsonObject::default()),
        result => result,
    }
}

fn prefixed_name(prefix: &str, name: &str) -> Result<LockName, LockgateError> {
    names::from_key(prefix, name.as_bytes()).map_err(|invalid| LockgateError::Message(invalid.0))
}

/// Builds the response to a lock operation that failed authentication or exceeded a quota.
fn auth_failure(action: LockAction, error: ServiceError) -> Response {
    // Clients give up on any other message, so a transient failure is reported as contention. The
    // only quotas that the listener checks are those on the request rate and on connections.
    let is_transient = matches!(
        error,
        ServiceError::Unverified
            | ServiceError::JwtUndecided(_)
            | ServiceError::Overloaded(_)
            | ServiceError::OverQuota { .. }
    );
    if is_transient && action == LockAction::Acquire {
        return failed_acquire(SHOULD_WAIT.to_owned());
    }
    error_response(error.into())
}

fn failed_acquire(message: String) -> Response {
    json(&AcquireResponse { lock_handle: LockHandle::default(), err: message })
}

fn not_found(path: &str) -> Response {
    let address = if path.starts_with("/werf") {
        "the address for werf ends in /werf"
    } else {
        "the address of a lockgate client ends in /lockgate/NAMESPACE"
    };
    typed_response(StatusCode::NOT_FOUND, TEXT, format!("404 page not found: {address}\n"))
}

/// Builds the response for a failed renewal or release, and for any denied request.
fn error_response(error: LockgateError) -> Response {
    match error {
        LockgateError::Message(err) => json(&StatusResponse { err }),
        LockgateError::Denied(error) => {
            let status = match error {
                ServiceError::Forbidden(_) => StatusCode::FORBIDDEN,
                _ => StatusCode::UNAUTHORIZED,
            };
            typed_response(status, TEXT, format!("{error}\n"))
        }
    }
}

fn json<T: Serialize>(value: &T) -> Response {
    let mut text = encode(value);
    text.push(b'\n');
    typed_response(StatusCode::OK, TEXT, text)
}
