//! Requests for other protocols that share this listener. They pass here instead of the router.

use std::sync::Arc;

use axum::response::{IntoResponse as _, Response};
use oarlock_observe::stopwatch::Stopwatch;
use oarlock_service::auth::right::Verb;
use oarlock_service::caller::Caller;
use oarlock_service::error::ServiceError;
use oarlock_service::replicator::Replicator;

use super::app::App;
use super::auth;
use crate::net::http::{self, HttpRequest, HttpProtocol};

/// The other protocols of a listener.
pub type Surfaces = Arc<[Box<dyn HttpProtocol>]>;

/// The protocol that serves a path, and the prefix by which it was found.
pub(super) fn find<'a>(
    surfaces: &'a Surfaces,
    path: &str,
) -> Option<(&'a dyn HttpProtocol, &'static str)> {
    let is_below = |prefix: &&&'static str| {
        path.strip_prefix(**prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    surfaces.iter().find_map(|surface| {
        let prefix = surface.prefixes().iter().find(is_below)?;
        Some((&**surface, *prefix))
    })
}

/// Has another protocol answer a request, which is counted and traced like every other.
pub(super) async fn pass<R: Replicator>(
    app: &App<R>,
    surface: &dyn HttpProtocol,
    prefix: &'static str,
    request: HttpRequest,
) -> Response {
    let stopwatch = Stopwatch::start();
    let span = app.entrance.request(request.method(), Some(prefix), request.headers());
    let answer = async {
        if let Err(refusal) = auth::refuse_foreign(app, &request) {
            return refusal.into_response();
        }
        let caller = identify(app, prefix, &request);
        surface.handle(caller.map(|caller| app.client.request(caller)), request).await
    };
    let response = span.around(answer).await;
    let status = response.status().as_u16();
    span.answered(status);
    app.service.observer().answered(prefix, status, stopwatch.time());
    response
}

fn identify<R: Replicator>(
    app: &App<R>,
    prefix: &'static str,
    request: &HttpRequest,
) -> Result<Caller, ServiceError> {
    if !app.service.requires_credentials() {
        return Ok(Caller::default());
    }
    let asked = format_args!("{} {prefix}", request.method());
    let caller = http::identify(&app.service, request, asked)?;
    caller.count_request(app.clock.time())?;
    // A stranger is refused before its body is read.
    app.service.permit_one_of(&caller, &[Verb::Acquire, Verb::Inspect, Verb::Force], asked)?;
    Ok(caller)
}
