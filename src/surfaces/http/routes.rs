//! The route table of the native API, and the middleware that runs around every handler.
//!
//! axum selects the handler. [`admit`] authorizes the request first, and records metrics and the
//! trace afterwards.

use std::future::{Ready, ready};
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request as HttpRequest, State};
use axum::http::header::{ALLOW, HeaderValue};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, any, delete, get, post};
use oarlock_observe::stopwatch::Stopwatch;
use oarlock_service::Service;
use oarlock_service::auth::needs;
use oarlock_service::replicator::Replicator;
use tower_service::Service as _;

use super::app::App;
use super::auth;
use super::mounts::{self, Surfaces};
use super::handlers::fast_dispatch::{FrequentKind, answer_routed};
use super::handlers::{
    backup, edits, freezes, hold, holders, leases, locks, multi_lock, members, node, overview, scheduled_freezes,
    values_history, sessions, tokens, watch,
};
use super::ui;
use super::request::{Admitted, ApiRequest};
use super::route::{LEASE, LEASE_RENEW, LOCK, Route, SESSION_RENEW, UNKNOWN};
use super::wire::error::{Refusal, unexpected};
use super::wire::problems;
use crate::net::credentials;
use crate::net::protocol::Peer;

/// Returns every route with its required actions and its handlers.
#[rustfmt::skip]
pub(super) fn routes<R: Replicator>() -> Vec<(Route, MethodRouter)> {
    let frequent = |kind| move |request: ApiRequest<R>| answer_routed(kind, request);
    vec![
        (Route::new("/", &[]), get(at_once(ui::index::<R>))),
        (Route::new("/page/{file}", &[]), get(at_once(ui::part::<R>))),
        (Route::new("/livez", &[]), get(node::live())),
        (Route::new("/readyz", &[]), get(at_once(node::ready::<R>))),
        (Route::new("/metrics", needs::LIST).for_administration(), get(at_once(node::metrics::<R>))),
        (Route::new("/openapi.json", &[]), get(node::openapi())),
        (Route::new("/v1/locks", needs::LIST).except(&[("POST", needs::HOLD)]), get(locks::list::<R>).post(multi_lock::acquire::<R>)),
        (Route::new("/v1/overview", needs::LIST), get(overview::get::<R>)),
        (LOCK, get(frequent(FrequentKind::Inspect)).post(frequent(FrequentKind::Acquire)).delete(locks::force_release::<R>)),
        (LEASE, get(leases::look::<R>).patch(edits::lease::<R>).delete(frequent(FrequentKind::Release))),
        (LEASE_RENEW, post(frequent(FrequentKind::Renew))),
        (Route::new("/v1/leases/{id}/hand-over", needs::HOLD), post(multi_lock::hand_over::<R>)),
        (Route::new("/v1/holders", needs::HOLD), get(holders::look::<R>)),
        (Route::new("/v1/holders/renew", needs::HOLD), post(holders::renew::<R>)),
        (Route::new("/v1/holders/release", needs::HOLD), post(holders::release::<R>)),
        (Route::new("/v1/whoami", needs::ANY), get(at_once(holders::whoami::<R>))),
        (Route::new("/v1/sessions", needs::HOLD), post(sessions::open::<R>)),
        (Route::new("/v1/sessions/{id}", needs::HOLD), get(sessions::look::<R>).delete(sessions::close::<R>)),
        (SESSION_RENEW, post(frequent(FrequentKind::RenewSession))),
        (Route::new("/v1/freezes", needs::ASK).except(&[("POST", needs::HOLD)]), get(freezes::list::<R>).post(freezes::freeze::<R>)),
        (Route::new("/v1/freezes/lift", needs::FORCE), post(freezes::lift::<R>)),
        (Route::new("/v1/freezes/edit", needs::FORCE), post(edits::freeze::<R>)),
        (Route::new("/v1/freezes/{id}", needs::UNPLAN), delete(scheduled_freezes::remove::<R>)),
        (Route::new("/v1/fence", needs::ASK), post(locks::fence::<R>)),
        (
            Route::new("/v1/values/{name}", needs::ASK).except(&[("PUT", needs::HOLD), ("DELETE", needs::HOLD)]),
            get(values_history::value::<R>).put(values_history::set_value::<R>).delete(values_history::delete_value::<R>),
        ),
        (Route::new("/v1/history", needs::LIST), get(values_history::grant::<R>)),
        (Route::new("/v1/history/{name}", needs::LIST), get(values_history::history::<R>)),
        (Route::new("/v1/cluster", needs::LIST), get(at_once(node::cluster::<R>))),
        (Route::new("/v1/cluster/level", needs::LIST), get(at_once(node::level::<R>))),
        (Route::new("/v1/cluster/stoppages", needs::LIST), get(node::stoppages::<R>)),
        (Route::new("/v1/cluster/leader", needs::ADMINISTER), post(node::transfer_leader::<R>)),
        (Route::new("/v1/members", needs::ADMINISTER), get(at_once(members::list::<R>)).post(members::invite::<R>)),
        (Route::new("/v1/members/{id}", needs::ADMINISTER), delete(members::remove::<R>)),
        (Route::new("/v1/members/{id}/promote", needs::ADMINISTER), post(members::promote::<R>)),
        (Route::new("/v1/members/{id}/replace", needs::ADMINISTER), post(members::replace::<R>)),
        (Route::new("/v1/tokens", needs::ADMINISTER), get(at_once(tokens::list::<R>)).post(tokens::create::<R>)),
        // Public, because no administrator exists yet. The handler accepts only local users of the
        // node's host.
        (Route::new("/v1/tokens/init", &[]).for_administration(), post(tokens::init::<R>)),
        (Route::new("/v1/tokens/{id}", needs::ADMINISTER), delete(tokens::revoke::<R>)),
        (Route::new("/v1/backup", needs::BACK_UP).for_administration(), get(at_once(backup::progress::<R>)).post(backup::take::<R>)),
        (Route::new("/v1/watch", needs::LIST), get(at_once(watch::open::<R>))),
        (Route::new("/v1/hold/{name}", needs::HOLD).without_empty_name(), get(hold::open::<R>)),
    ]
}

/// Adapts a synchronous handler to axum.
fn at_once<R: Replicator, A: IntoResponse>(
    handler: fn(&ApiRequest<R>) -> A,
) -> impl Fn(ApiRequest<R>) -> Ready<A> + Clone {
    move |request| ready(handler(&request))
}

fn router<R: Replicator>() -> Router {
    let admitted = |route, methods: MethodRouter| {
        methods.layer(from_fn_with_state::<_, _, (State<Route>, HttpRequest)>(route, admit::<R>))
    };
    let unknown = any(|| ready(Refusal::not_found()));
    let mut router = Router::new().fallback_service(admitted(UNKNOWN, unknown));
    for (route, methods) in routes::<R>() {
        let methods = admitted(route, methods);
        for path in route.paths() {
            router = router.route(&path, methods.clone());
        }
    }
    router
}

/// The HTTP server of one listener: the native API and any protocols that are mounted next to it.
pub struct Api<R: Replicator> {
    pub(super) app: App<R>,
    router: Router,
    surfaces: Surfaces,
}

impl<R: Replicator> Clone for Api<R> {
    fn clone(&self) -> Self {
        Self {
            app: self.app.clone(),
            router: self.router.clone(),
            surfaces: Arc::clone(&self.surfaces),
        }
    }
}

impl<R: Replicator> Api<R> {
    pub fn new(app: App<R>) -> Self {
        Self { app, router: router::<R>(), surfaces: Arc::default() }
    }

    /// Mounts other protocols on this listener, under their own path prefixes.
    #[must_use]
    pub fn beside(self, surfaces: Surfaces) -> Self {
        Self { surfaces, ..self }
    }

    /// Whether a mounted protocol requires HTTP/2.
    pub(super) fn speaks_http2(&self) -> bool {
        self.surfaces.iter().any(|surface| surface.needs_http2())
    }

    /// Routes one request to a mounted protocol or to a handler, and returns the response.
    pub async fn answer(&self, mut request: HttpRequest) -> Response {
        if let Some((surface, prefix)) = mounts::find(&self.surfaces, request.uri().path()) {
            return mounts::pass(&self.app, surface, prefix, request).await;
        }
        request.extensions_mut().insert(self.app.clone());
        let mut router = self.router.clone();
        let Ok(mut response) = Box::pin(async move { router.call(request).await }).await;
        // For an unsupported method, axum adds `Allow` after all middleware has run. Its 405
        // response can therefore only be converted to a problem document here.
        let allow = response.headers_mut().remove(ALLOW);
        if response.status() == StatusCode::METHOD_NOT_ALLOWED {
            return self.refuse_method(allow.as_ref());
        }
        response
    }

    fn refuse_method(&self, allow: Option<&HeaderValue>) -> Response {
        let allow =
            allow.and_then(|allow| allow.to_str().ok()).unwrap_or_default().replace(',', ", ");
        let detail = format!("this path supports {allow}");
        let mut refused = problems::METHOD_NOT_ALLOWED.refuse(detail).into_response();
        if let Ok(allow) = HeaderValue::try_from(allow) {
            refused.headers_mut().insert(ALLOW, allow);
        }
        name_leader(&self.app.service, refused.headers_mut());
        refused
    }
}

/// The middleware of every route. Runs the handler if the request is authorized, adds the
/// `Oarlock-Leader` header, and records metrics and the trace.
async fn admit<R: Replicator>(
    State(route): State<Route>,
    mut request: HttpRequest,
    next: Next,
) -> Response {
    let stopwatch = Stopwatch::start();
    let Some(app) = request.extensions_mut().remove::<App<R>>() else {
        return unexpected().into_response();
    };
    let service = Arc::clone(&app.service);
    let template = (route != UNKNOWN).then_some(route.pattern);
    let span = app.entrance.request(request.method(), template, request.headers());
    let answer = async {
        match authorize(app, &route, &request) {
            Ok(app) => {
                request.extensions_mut().insert::<Admitted<R>>((app, route));
                next.run(request).await
            }
            Err(refusal) => refusal.into_response(),
        }
    };
    let mut response = span.around(answer).await;
    name_leader(&service, response.headers_mut());
    let status = response.status().as_u16();
    span.answered(status);
    service.observer().answered(route.pattern, status, stopwatch.time());
    response
}

/// Applies the cross-site check, the listener's restriction and the route's permissions, in this
/// order. Returns the `App` of the authenticated caller.
fn authorize<R: Replicator>(
    app: App<R>,
    route: &Route,
    request: &HttpRequest,
) -> Result<App<R>, Refusal> {
    auth::refuse_foreign(&app, request)?;
    if app.is_for_clients && route.is_administration {
        let detail = "this node serves administration and metrics on another listener: send the \
                      request to the admin_address of its configuration";
        return Err(problems::OTHER_LISTENER.refuse(detail));
    }
    let credentials =
        || credentials::credentials_of(request.headers(), request.extensions().get::<Peer>());
    Ok(match auth::authorize(&app, route, request.method(), credentials)? {
        Some(caller) => app.of(caller),
        None => app,
    })
}

fn name_leader<R: Replicator>(service: &Service<R>, headers: &mut HeaderMap) {
    if let Some(id) = service.leadership().leader_id {
        headers.insert("oarlock-leader", id.into());
    }
}
