//! The route table of the native API, and the middleware that runs around every handler.
//!
//! axum selects the handler. [`run_route`] authorizes the request first, and records metrics and
//! the trace afterwards.

use std::fmt::Write as _;
use std::future::{Ready, ready};
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request as HttpRequest, State};
use axum::http::header::{ALLOW, HeaderValue};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, any};
use oarlock_observe::stopwatch::Stopwatch;
use oarlock_service::Service;
use oarlock_service::identity::auth::route_actions;
use tower_service::Service as _;

use super::app::App;
use super::auth;
use super::cluster_id::ClusterCheck;
use super::handlers::fast_dispatch::{FastPathOp, dispatch_routed};
use super::handlers::{
    acquire_ids, backup, edits, failures, freezes, hold, holders, identities, issuers, leases,
    lock_metrics, locks, members, multi_lock, node, overview, scheduled_freezes, sessions, tokens,
    values_history, watch,
};
use super::methods::{Methods, delete, get, post};
use super::mounts::{self, MountedProtocols};
use super::request::{ApiRequest, AuthorizedContext};
use super::route::{LEASE, LEASE_RENEW, LOCK, Route, SESSION_RENEW, UNKNOWN};
use super::ui;
use super::wire::error::{ApiError, add_feature_level, unexpected};
use super::wire::problems;
use crate::net::credentials;
use crate::net::http::forbid_caching;
use crate::net::protocol::Peer;

const INDEX_HEADER: &str = r#"oarlock: a lock cluster with fencing tokens

To acquire a lock, POST {"owner": "me", "ttl_ms": 30000} to its path.

"#;

/// The methods of a route, each with a summary for `GET /` and the `OpenAPI` document.
type Summaries = &'static [(&'static str, &'static str)];

/// Returns every route with its required actions, its handlers and their summaries.
pub(super) fn routes() -> Vec<(Route, Methods, Summaries)> {
    let mut routes = lock_routes();
    routes.extend(failure_routes());
    routes.extend(data_routes());
    routes.extend(administration_routes());
    routes.extend(access_routes());
    routes.extend(node_routes());
    routes
}

/// Locks, leases, named holders and sessions.
#[rustfmt::skip]
fn lock_routes() -> Vec<(Route, Methods, Summaries)> {
    let fast_op = |operation| move |request: ApiRequest| dispatch_routed(operation, request);
    vec![
        (
            LOCK,
            get(fast_op(FastPathOp::Inspect)).post(fast_op(FastPathOp::Acquire)).delete(locks::force_release),
            &[("POST", "Acquire a lock, or wait for it"), ("GET", "Get the holders and waiters of a lock"), ("DELETE", "Force-release a lock, or remove a waiter")],
        ),
        (
            LEASE,
            get(leases::inspect).patch(edits::lease).delete(fast_op(FastPathOp::Release)),
            &[("GET", "Get a lease"), ("PATCH", "Change the end time or reason of a lease"), ("DELETE", "Release a lease, or leave the queue")],
        ),
        (
            LEASE_RENEW,
            post(fast_op(FastPathOp::Renew)),
            &[("POST", "Renew a lease")],
        ),
        (
            Route::new("/v1/locks", route_actions::LIST).except(&[("POST", route_actions::HOLD)]).acquire("POST"),
            get(locks::list).post(multi_lock::acquire),
            &[("GET", "List locks"), ("POST", "Acquire multiple locks atomically")],
        ),
        (
            Route::new("/v1/overview", route_actions::LIST),
            get(overview::get),
            &[("GET", "Count locks and waiters, and list the locks that need attention")],
        ),
        (
            Route::new("/v1/leases/{id}/hand-over", route_actions::HOLD),
            post(multi_lock::hand_over),
            &[("POST", "Transfer a lock to another client atomically")],
        ),
        (
            Route::new("/v1/holders", route_actions::HOLD),
            get(holders::inspect),
            &[("GET", "Get the locks and queue positions of a named holder")],
        ),
        (
            Route::new("/v1/holders/renew", route_actions::HOLD).upkeep(&["POST"]),
            post(holders::renew),
            &[("POST", "Renew a named holder and its locks")],
        ),
        (
            Route::new("/v1/holders/release", route_actions::HOLD).upkeep(&["POST"]),
            post(holders::release),
            &[("POST", "Release one or all locks of a named holder")],
        ),
        (
            Route::new("/v1/sessions", route_actions::HOLD),
            post(sessions::open),
            &[("POST", "Open a session")],
        ),
        (
            Route::new("/v1/sessions/{id}", route_actions::HOLD).upkeep(&["DELETE"]),
            get(sessions::inspect).delete(sessions::close),
            &[("GET", "Get a session"), ("DELETE", "Close a session and release its leases")],
        ),
        (
            SESSION_RENEW,
            post(fast_op(FastPathOp::RenewSession)),
            &[("POST", "Renew a session and all its leases")],
        ),
        (
            Route::new("/v1/hold/{name}", route_actions::HOLD).without_empty_name().acquire("GET"),
            get(hold::open),
            &[("GET", "Hold a lock while the connection is open")],
        ),
    ]
}

/// Failed work, and the locks that were kept after it.
#[rustfmt::skip]
fn failure_routes() -> Vec<(Route, Methods, Summaries)> {
    vec![
        (
            Route::new("/v1/failures", route_actions::HOLD).upkeep(&["POST"]),
            post(failures::report),
            &[("POST", "Report that work has failed, and release or keep its locks")],
        ),
        (
            Route::new("/v1/kept/{name}", route_actions::HOLD).upkeep(&["DELETE"]),
            get(failures::list_kept).delete(failures::release_kept),
            &[("GET", "Get the leases that were kept after a failure"), ("DELETE", "Release a lock that was kept after a failure")],
        ),
        (
            Route::new("/v1/leases/{id}/keep-on-loss", route_actions::HOLD).upkeep(&["POST"]),
            post(failures::keep_on_loss),
            &[("POST", "Keep a lock if its lease expires")],
        ),
    ]
}

/// Freezes, values, and queries about locks and the caller.
#[rustfmt::skip]
fn data_routes() -> Vec<(Route, Methods, Summaries)> {
    vec![
        (
            Route::new("/v1/whoami", route_actions::ANY),
            get(identities::whoami),
            &[("GET", "Get the caller's identity, permissions and usage")],
        ),
        (
            Route::new("/v1/usage", route_actions::ANY),
            get(identities::usage),
            &[("GET", "Get the usage and quotas of identities")],
        ),
        (
            Route::new("/v1/freezes", route_actions::PROBE).except(&[("POST", route_actions::HOLD)]),
            get(freezes::list).post(freezes::freeze),
            &[("GET", "List active and scheduled freezes"), ("POST", "Freeze a lock or prefix, or schedule a freeze")],
        ),
        (
            Route::new("/v1/freezes/lift", route_actions::FORCE),
            post(freezes::lift),
            &[("POST", "Lift all freezes of a lock or prefix")],
        ),
        (
            Route::new("/v1/freezes/edit", route_actions::FORCE),
            post(edits::freeze),
            &[("POST", "Change the end time or reason of any freeze")],
        ),
        (
            Route::new("/v1/freezes/{id}", route_actions::REMOVE_SCHEDULE),
            delete(scheduled_freezes::remove),
            &[("DELETE", "Delete a scheduled freeze, and lift it if it is active")],
        ),
        (
            Route::new("/v1/fence", route_actions::PROBE),
            post(locks::fence),
            &[("POST", "Check that a fencing token belongs to a current holder")],
        ),
        (
            Route::new("/v1/values/{name}", route_actions::PROBE).except(&[("PUT", route_actions::HOLD), ("DELETE", route_actions::HOLD)]),
            get(values_history::value).put(values_history::set_value).delete(values_history::delete_value),
            &[("GET", "Read the value of a lock"), ("PUT", "Write or delete the value of a lock as its holder"), ("DELETE", "Delete the value of a lock that is not held")],
        ),
        (
            Route::new("/v1/metrics", route_actions::LIST),
            get(lock_metrics::get),
            &[("GET", "Get Prometheus metrics for each lock under a prefix")],
        ),
        (
            Route::new("/v1/history", route_actions::LIST),
            get(values_history::find_grants),
            &[("GET", "Find a grant by fencing token, or list recent grants and waits")],
        ),
        (
            Route::new("/v1/history/{name}", route_actions::LIST),
            get(values_history::history),
            &[("GET", "List the grants and waits of a lock, latest first")],
        ),
        (
            Route::new("/v1/watch", route_actions::LIST),
            get(sync_handler(watch::open)),
            &[("GET", "Stream lock events")],
        ),
    ]
}

/// The cluster, its members and backups.
///
/// If the node has an administration listener, only that serves the `ADMINISTER` routes. The backup
/// routes get the same restriction from `for_administration`.
#[rustfmt::skip]
fn administration_routes() -> Vec<(Route, Methods, Summaries)> {
    vec![
        (
            Route::new("/v1/cluster", route_actions::LIST),
            get(sync_handler(node::cluster)),
            &[("GET", "Get the cluster status from this node")],
        ),
        (
            Route::new("/v1/cluster/level", route_actions::LIST),
            get(sync_handler(node::level)),
            &[("GET", "Get the feature level and the members that pin it")],
        ),
        (
            Route::new("/v1/cluster/stoppages", route_actions::LIST),
            get(node::stoppages),
            &[("GET", "List the alarms that block grants")],
        ),
        (
            Route::new("/v1/cluster/leader", route_actions::ADMINISTER),
            post(node::transfer_leader),
            &[("POST", "Transfer leadership to another voter")],
        ),
        (
            Route::new("/v1/members", route_actions::ADMINISTER),
            get(sync_handler(members::list)).post(members::invite),
            &[("GET", "List the members"), ("POST", "Create a join token for a new member")],
        ),
        (
            Route::new("/v1/members/{id}", route_actions::ADMINISTER),
            delete(members::remove),
            &[("DELETE", "Remove a member permanently")],
        ),
        (
            Route::new("/v1/members/{id}/promote", route_actions::ADMINISTER),
            post(members::promote),
            &[("POST", "Promote a learner to voter")],
        ),
        (
            Route::new("/v1/members/{id}/replace", route_actions::ADMINISTER),
            post(members::replace),
            &[("POST", "Replace a member with a learner in one change")],
        ),
        (
            Route::new("/v1/backup", route_actions::BACK_UP).for_administration(),
            get(sync_handler(backup::progress)).post(backup::download),
            &[("GET", "Get the progress of a backup on this node"), ("POST", "Download a consistent backup")],
        ),
        (
            Route::new("/v1/backup/confirm", route_actions::BACK_UP).for_administration(),
            post(backup::confirm),
            &[("POST", "Report that a backup was stored, for monitoring")],
        ),
    ]
}

/// Credentials, identities and issuers.
#[rustfmt::skip]
fn access_routes() -> Vec<(Route, Methods, Summaries)> {
    vec![
        (
            Route::new("/v1/tokens", route_actions::ADMINISTER),
            get(tokens::list).post(tokens::create),
            &[("GET", "List access tokens, without their secrets"), ("POST", "Create an access token")],
        ),
        // Public, because no administrator exists yet. The handler checks the node's secret.
        (
            Route::new("/v1/tokens/init", &[]).for_administration(),
            post(tokens::init),
            &[("POST", "Create the first access token, with the secret from a node's data directory")],
        ),
        (
            Route::new("/v1/tokens/{id}", route_actions::ADMINISTER),
            delete(tokens::revoke),
            &[("DELETE", "Revoke an access token")],
        ),
        (
            Route::new("/v1/identities", route_actions::ADMINISTER),
            get(identities::list).post(identities::change),
            &[("GET", "List the stored permissions and quotas of identities"), ("POST", "Change or remove identities, with all their tokens")],
        ),
        (
            Route::new("/v1/issuers", route_actions::ADMINISTER),
            get(issuers::list).post(issuers::put),
            &[("GET", "List the issuers of JWTs, and the state of their keys"), ("POST", "Add or change an issuer of JWTs")],
        ),
        (
            Route::new("/v1/issuers/{id}", route_actions::ADMINISTER),
            delete(issuers::remove),
            &[("DELETE", "Remove an issuer of JWTs")],
        ),
    ]
}

/// Probes, metrics and static content.
#[rustfmt::skip]
fn node_routes() -> Vec<(Route, Methods, Summaries)> {
    vec![
        (
            Route::new("/", &[]),
            get(sync_handler(|request| ui::index(request, index))),
            &[("GET", "List the endpoints, or serve the web UI to a browser")],
        ),
        (
            Route::new("/page/{file}", &[]),
            get(sync_handler(ui::asset)),
            &[("GET", "Get a static file of the web UI")],
        ),
        (
            Route::new("/livez", &[]),
            get(sync_handler(|_| node::live())),
            &[("GET", "Check that the process is running")],
        ),
        (
            Route::new("/readyz", &[]),
            get(sync_handler(node::ready)),
            &[("GET", "Check that the node can serve requests")],
        ),
        (
            Route::new("/metrics", route_actions::LIST).for_administration(),
            get(sync_handler(node::metrics)),
            &[("GET", "Get Prometheus metrics")],
        ),
        (
            Route::new("/openapi.json", &[]),
            get(sync_handler(|_| node::openapi())),
            &[("GET", "Get the OpenAPI document")],
        ),
    ]
}

/// Returns the method, path pattern and summary of every operation.
pub(super) fn summaries() -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    routes().into_iter().flat_map(|(route, _, summaries)| {
        summaries.iter().map(move |(method, summary)| (*method, route.pattern, *summary))
    })
}

/// Returns the list of endpoints that `GET /` serves to clients other than browsers.
fn index() -> String {
    let mut text = INDEX_HEADER.to_owned();
    for (method, path, summary) in summaries() {
        let _ = writeln!(text, "{method:<6} {path:<26} {summary}");
    }
    text
}

/// Adapts a synchronous handler.
fn sync_handler<A: IntoResponse>(handler: fn(&ApiRequest) -> A) -> impl Fn(ApiRequest) -> Ready<A> {
    move |request| ready(handler(&request))
}

fn router() -> Router {
    let with_middleware = |route, methods: MethodRouter| {
        methods.layer(from_fn_with_state::<_, _, (State<Route>, HttpRequest)>(route, run_route))
    };
    let unknown = any(|| ready(ApiError::not_found()));
    let mut router = Router::new().fallback_service(with_middleware(UNKNOWN, unknown));

    for (route, Methods(methods), _) in routes() {
        let methods = with_middleware(route, methods);
        for path in route.paths() {
            router = router.route(&path, methods.clone());
        }
    }
    router
}

/// The HTTP server of one listener: the native API and any protocols that are mounted next to it.
#[derive(Clone)]
pub struct Api {
    pub(super) app: App,
    router: Router,
    protocols: MountedProtocols,
}

impl Api {
    pub fn new(app: App) -> Self {
        Self { app, router: router(), protocols: Arc::default() }
    }

    /// Mounts other protocols on this listener, under their own path prefixes.
    #[must_use]
    pub fn mount(self, protocols: MountedProtocols) -> Self {
        Self { protocols, ..self }
    }

    /// Whether a mounted protocol requires HTTP/2.
    pub(super) fn needs_http2(&self) -> bool {
        self.protocols.iter().any(|protocol| protocol.needs_http2())
    }

    /// Serves one request, unless it is meant for another cluster, and returns the response.
    pub async fn handle(&self, request: HttpRequest) -> Response {
        let cluster_check = ClusterCheck::of_headers(&self.app, request.headers());
        let mut response = match cluster_check.rejection(&self.app) {
            None => self.route(request).await,
            Some(error) => {
                let observer = self.app.service.observer();
                observer.answered(UNKNOWN.pattern, error.status(), Stopwatch::start().time());
                // Behind a load balancer, a new connection may reach the right cluster.
                error.and_close().into_response()
            }
        };
        cluster_check.add_headers(&self.app, response.headers_mut());
        forbid_caching(response)
    }

    /// Passes a request to a mounted protocol or to a handler.
    async fn route(&self, mut request: HttpRequest) -> Response {
        if let Some((protocol, prefix)) = mounts::find(&self.protocols, request.uri().path()) {
            return mounts::serve(&self.app, protocol, prefix, request).await;
        }

        request.extensions_mut().insert(self.app.clone());
        let mut router = self.router.clone();
        let Ok(mut response) = Box::pin(async move { router.call(request).await }).await;

        // For an unsupported method, axum adds `Allow` after all middleware has run. Its 405
        // response can therefore only be converted to a problem document here.
        let allow = response.headers_mut().remove(ALLOW);
        if response.status() == StatusCode::METHOD_NOT_ALLOWED {
            return self.method_not_allowed(allow.as_ref());
        }
        response
    }

    fn method_not_allowed(&self, allow: Option<&HeaderValue>) -> Response {
        let allow =
            allow.and_then(|allow| allow.to_str().ok()).unwrap_or_default().replace(',', ", ");
        let detail = format!("method not allowed; this path supports {allow}");
        let mut response = problems::METHOD_NOT_ALLOWED.error(detail).into_response();
        if let Ok(allow) = HeaderValue::try_from(allow) {
            response.headers_mut().insert(ALLOW, allow);
        }
        add_leader_header(&self.app.service, response.headers_mut());
        response
    }
}

/// The middleware of every route. Runs the handler if the request is authorized, adds the
/// `Oarlock-Leader` header, and records metrics and the trace.
async fn run_route(State(route): State<Route>, mut request: HttpRequest, next: Next) -> Response {
    let stopwatch = Stopwatch::start();
    // `Api::handle` adds this extension to every request.
    let Some(app) = request.extensions_mut().remove::<App>() else {
        return unexpected().into_response();
    };
    let service = Arc::clone(&app.service);

    // A request that matched no route has no path template for its trace.
    let template = (route != UNKNOWN).then_some(route.pattern);
    let span = app.tracer.request(request.method(), template, request.headers());

    let handling = async {
        if let Err(error) = check_origin_and_listener(&app, &route, &request) {
            return error.into_response();
        }

        let (parts, mut body) = request.into_parts();
        let peer = parts.extensions.get::<Peer>();
        let credentials = credentials::credentials_of(&parts.headers, peer);
        let ids = acquire_ids::of_request(&parts, &mut body);
        let authorized = auth::authorize(&app, &route, &parts.method, credentials, ids).await;
        let app = match authorized {
            Ok(Some(caller)) => app.with_caller(caller),
            Ok(None) => app,
            Err(error) => return error.into_response(),
        };

        let mut request = HttpRequest::from_parts(parts, body);
        request.extensions_mut().insert::<AuthorizedContext>((app, route));
        next.run(request).await
    };
    let mut response = span.around(handling).await;

    add_feature_level(&service, &mut response);
    add_leader_header(&service, response.headers_mut());
    let status = response.status().as_u16();
    span.answered(status);
    service.observer().answered(route.pattern, status, stopwatch.time());
    response
}

/// Applies the cross-site check and the listener's restriction, which precede authentication.
fn check_origin_and_listener(
    app: &App,
    route: &Route,
    request: &HttpRequest,
) -> Result<(), ApiError> {
    auth::reject_cross_site(app, request)?;
    if app.is_for_clients && route.is_administration {
        let detail = "this node serves administration and metrics on a separate listener; send \
                      the request to its `admin_address`";
        return Err(problems::OTHER_LISTENER.error(detail));
    }
    Ok(())
}

fn add_leader_header(service: &Service, headers: &mut HeaderMap) {
    if let Some(id) = service.leadership().leader_id {
        headers.insert("oarlock-leader", id.into());
    }
}
