//! The paths of both protocols, and their answers: 200 with an `err` field, also for refusals.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::http::{Method, StatusCode};
use axum::response::Response;
use futures_util::future::BoxFuture;
use oarlock_core::ids::LockName;
use oarlock_service::Service;
use oarlock_service::error::ServiceError;
use oarlock_service::replicator::Replicator;
use oarlock_service::request::Request;
use percent_encoding::percent_decode_str;
use serde::Serialize;

use super::locks::{Failed, LockgateLocks};
use super::wire::{Acquired, ErrAnswer, Fields, Handle, Health, Malformed, NewClient};
use crate::net::http::{
    self, BodyLimits, HttpRequest, HttpProtocol, AuthResult, TEXT, encode, typed_response,
};
use crate::net::names;
use crate::net::owner::{owner, unnamed};
use crate::net::protocol::Peer;

/// The protocol of lockgate or werf at one node.
pub struct Lockgate<R: Replicator> {
    service: Arc<Service<R>>,
    /// The beginning of `/lockgate/<namespace>/<call>`, or of `/werf/<client id>/locker/<call>`.
    prefixes: &'static [&'static str],
}

/// One of the calls about locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LockAction {
    Acquire,
    Renew,
    Release,
}

/// What a path asks for.
#[derive(Debug, PartialEq, Eq)]
enum LockgateRoute {
    /// With the beginning of the lock's name.
    Lock(LockAction, String),
    NewClient,
    Health,
    Welcome,
}

impl<R: Replicator> Lockgate<R> {
    pub fn new(service: Arc<Service<R>>) -> Self {
        Self { service, prefixes: &["/lockgate"] }
    }

    /// For clients of werf.
    pub fn of_werf(service: Arc<Service<R>>) -> Self {
        Self { service, prefixes: &["/werf"] }
    }

    async fn respond(&self, request: AuthResult, http: HttpRequest) -> Response {
        let path = http.uri().path();
        let Some(asked) = asked(path) else { return not_found(path) };
        // Before the body is read. Every client may make the other calls.
        let request = match request {
            Err(refused) if matches!(asked, LockgateRoute::Lock(..)) => {
                return failed(refused.into());
            }
            request => request.unwrap_or_default(),
        };
        let (parts, body) = http.into_parts();
        let body = match http::read(body, BodyLimits::SMALL).await {
            Ok(body) => body,
            Err(unread) => {
                return unread.close_if_needed(typed_response(unread.status(), TEXT, format!("{unread}\n")));
            }
        };
        let fields = Fields::read(&body);
        // Only a POST has to carry an object to the calls of werf alone.
        let optional = |fields: Result<Fields, Malformed>| match fields {
            Err(_) if parts.method != Method::POST => Ok(Fields::default()),
            fields => fields,
        };
        let answer = match asked {
            LockgateRoute::Lock(kind, prefix) => {
                let address = parts.extensions.get::<Peer>().map(|peer| peer.address);
                self.lock(kind, &prefix, &request, address, fields).await
            }
            LockgateRoute::NewClient => optional(fields).map(|_| {
                let bits = self.service.mint_lease_id().0;
                let id = uuid::Builder::from_random_bytes(bits.to_be_bytes()).into_uuid();
                json(&NewClient { err: String::new(), client_id: id.to_string() })
            }),
            LockgateRoute::Health => optional(fields).and_then(|mut fields| {
                let echo = fields.text("echo")?;
                Ok(json(&Health { err: String::new(), echo, status: "OK" }))
            }),
            LockgateRoute::Welcome => {
                let page =
                    "oarlock serves werf here: werf --synchronization http://HOST:PORT/werf\n";
                Ok(typed_response(StatusCode::OK, TEXT, page))
            }
        };
        answer.unwrap_or_else(|Malformed(why)| {
            let text = format!("unable to unmarshal request json: {why}\n");
            typed_response(StatusCode::BAD_REQUEST, TEXT, text)
        })
    }

    async fn lock(
        &self,
        kind: LockAction,
        prefix: &str,
        request: &Request,
        address: Option<SocketAddr>,
        fields: Result<Fields, Malformed>,
    ) -> Result<Response, Malformed> {
        let mut fields = fields?;
        // A client sends a release once, perhaps with its last breath.
        let request =
            if kind == LockAction::Acquire { request.clone() } else { request.detached() };
        let locks = LockgateLocks { service: &self.service, request: &request };
        let named = |name: &str| -> Result<LockName, Failed> {
            names::from_key(prefix, name.as_bytes()).map_err(|invalid| Failed::Message(invalid.0))
        };
        if kind != LockAction::Acquire {
            let handle = Handle::of(fields)?;
            let done = match named(&handle.lock_name) {
                Ok(name) if kind == LockAction::Renew => locks.renew(&handle.uuid, &name).await,
                Ok(name) => locks.release(&handle.uuid, &name).await,
                Err(failed) => Err(failed),
            };
            return Ok(done.map_or_else(failed, |()| json(&ErrAnswer { err: String::new() })));
        }
        let lock_name = fields.text("lockName")?;
        let mut options = fields.object("opts")?;
        let is_shared = options.truth("shared")?;
        let acquirer = options.text("acquirerId")?;
        let owner = match acquirer.as_str() {
            "" => unnamed(&request.caller, "lockgate client", address),
            acquirer => owner(acquirer, address),
        };
        let granted = match named(&lock_name) {
            Ok(name) => locks.acquire(name, owner, is_shared).await,
            Err(failed) => Err(failed),
        };
        Ok(match granted {
            Ok((lease_id, token)) => {
                let uuid = uuid::Uuid::from_u128(lease_id.0).to_string();
                let lock_handle = Handle { uuid, lock_name };
                let mut answer = json(&Acquired { lock_handle, err: String::new() });
                http::add_fencing_token(answer.headers_mut(), token);
                answer
            }
            Err(Failed::Message(err)) => json(&Acquired { lock_handle: Handle::default(), err }),
            Err(denied) => failed(denied),
        })
    }
}

impl<R: Replicator> HttpProtocol for Lockgate<R> {
    fn prefixes(&self) -> &'static [&'static str] {
        self.prefixes
    }

    fn handle(&self, request: AuthResult, http: HttpRequest) -> BoxFuture<'_, Response> {
        Box::pin(self.respond(request, http))
    }
}

fn asked(path: &str) -> Option<LockgateRoute> {
    // An address that ends in a slash gives a double one here.
    let segments: Vec<&str> = path.split('/').filter(|segment| !segment.is_empty()).collect();
    let (root, namespace, call) = match segments.as_slice() {
        ["lockgate", namespace, call] => ("lockgate", namespace, *call),
        ["werf", client_id, "locker", call] => ("werf", client_id, *call),
        ["werf"] => return Some(LockgateRoute::Welcome),
        ["werf", "health"] => return Some(LockgateRoute::Health),
        ["werf", "new-client-id"] => return Some(LockgateRoute::NewClient),
        _ => return None,
    };
    let kind = match call {
        "acquire" => LockAction::Acquire,
        "renew-lease" => LockAction::Renew,
        "release" => LockAction::Release,
        _ => return None,
    };
    let namespace = percent_decode_str(namespace).decode_utf8_lossy();
    Some(LockgateRoute::Lock(kind, format!("{root}/{}/", names::segment(&namespace))))
}

fn not_found(path: &str) -> Response {
    let address = if path.starts_with("/werf") {
        "the address for werf ends in /werf"
    } else {
        "the address of a lockgate client ends in /lockgate/NAMESPACE"
    };
    typed_response(StatusCode::NOT_FOUND, TEXT, format!("404 page not found: {address}\n"))
}

/// The answer to a renewal or release that failed, and to every call without a right.
fn failed(failed: Failed) -> Response {
    match failed {
        Failed::Message(err) => json(&ErrAnswer { err }),
        Failed::Denied(error) => {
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
