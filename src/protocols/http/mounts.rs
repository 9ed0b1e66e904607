//! Other HTTP-based protocols that are mounted on this listener under their own path prefixes.
//!
//! Their requests bypass the router, so this module applies the same cross-site check,
//! authentication, metrics and tracing that `routes` applies to the native API.

use std::sync::Arc;

use axum::http::Version;
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};
use oarlock_observe::stopwatch::Stopwatch;
use oarlock_service::access::PresentedCredential;
use oarlock_service::access::caller::Caller;
use oarlock_service::identity::auth::permission::Action;
use oarlock_service::identity::auth::route_actions;
use oarlock_service::rpc::error::ServiceError;

use super::app::App;
use super::auth::{self, Operation};
use crate::net::credentials::{credentials_of, password_of};
use crate::net::http::{HttpProtocol, HttpRequest};
use crate::net::protocol::Peer;

/// The protocols that share a listener with the native API.
pub type MountedProtocols = Arc<[Box<dyn HttpProtocol>]>;

/// Finds the protocol that serves a path, and the prefix that matched. A prefix matches whole path
/// segments only: `/a` matches `/a/b` but not `/ab`.
pub(super) fn find<'a>(
    protocols: &'a MountedProtocols,
    path: &str,
) -> Option<(&'a dyn HttpProtocol, &'static str)> {
    for protocol in protocols.iter() {
        for &prefix in protocol.prefixes() {
            if let Some(rest) = path.strip_prefix(prefix)
                && (rest.is_empty() || rest.starts_with('/'))
            {
                return Some((&**protocol, prefix));
            }
        }
    }
    None
}

/// Passes a request to a mounted protocol, and records its metrics and trace. An authentication
/// error is passed on as well, so that the protocol can report it in its own format.
pub(super) async fn serve(
    app: &App,
    protocol: &dyn HttpProtocol,
    prefix: &'static str,
    request: HttpRequest,
) -> Response {
    // Clients of these protocols have only one address, and cannot retry at another node. At a
    // shutdown, their connection therefore stays open briefly, so that the response to one more
    // request can announce the close. HTTP/2 announces it with `GOAWAY`.
    if request.version() != Version::HTTP_2 {
        app.client.set_has_one_address();
    }

    let stopwatch = Stopwatch::start();
    let span = app.tracer.request(request.method(), Some(prefix), request.headers());
    let handling = async {
        if let Err(error) = auth::reject_cross_site(app, &request) {
            return error.into_response();
        }

        // Renewals and releases are upkeep, which the limits treat more leniently.
        let is_upkeep = protocol.is_upkeep(&request);
        let (parts, body) = request.into_parts();
        let caller = authorize(app, prefix, &parts, is_upkeep).await;
        let request = HttpRequest::from_parts(parts, body);
        protocol.handle(caller.map(|caller| app.client.request(caller)), request).await
    };
    let response = span.around(handling).await;

    let status = response.status().as_u16();
    span.answered(status);
    app.service.observer().answered(prefix, status, stopwatch.time());
    response
}

/// Authenticates a request by a bearer token, by a token sent as the Basic password, or by the
/// client certificate. Charges the connection and the request to the caller. `prefix` is the path
/// prefix of the protocol, and serves only to describe the request.
async fn authorize(
    app: &App,
    prefix: &'static str,
    request: &Parts,
    is_upkeep: bool,
) -> Result<Caller, ServiceError> {
    let password = password_of(&request.headers);
    let credentials = match &password {
        Some(token) => Ok(PresentedCredential::Token(token)),
        None => credentials_of(&request.headers, request.extensions.get::<Peer>()),
    };
    let operation = Operation(&request.method, prefix);
    let caller = auth::authenticate(app, credentials, &operation).await?;

    // A renewal or release is served even on a connection that is over the limit, and its protocol
    // applies the rate quota itself.
    let connection_check = app.client.slot().charge_to(&caller);
    if !is_upkeep {
        connection_check?;
        caller.count_request()?;
    }

    // Reject a caller without any permission on locks before the body is read. An expired JWT may
    // only continue work under a lock that it holds, so it needs `acquire` (`HOLD`).
    let actions = if caller.can_only_continue() {
        route_actions::HOLD
    } else {
        &[Action::Acquire, Action::Inspect, Action::Force]
    };
    app.service.permit_one_of(&caller, actions, format_args!("{operation}"))?;
    Ok(caller)
}
