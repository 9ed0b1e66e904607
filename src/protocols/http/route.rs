//! The metadata of a route: its path pattern and the actions that a caller needs for it.
//!
//! The table of all routes and handlers is in `routes`. The routes defined here are those that the
//! fast path needs as well.

use axum::http::Method;
use oarlock_service::access::caller::Caller;
use oarlock_service::identity::auth::permission::Action;
use oarlock_service::identity::auth::route_actions;

/// `POST` acquires the lock, `GET` inspects it, and `DELETE` force-releases it.
pub(super) static LOCK: Route = Route::new("/v1/locks/{name}", route_actions::LIST)
    .except(&[("POST", route_actions::HOLD), ("DELETE", route_actions::FORCE)])
    .acquire("POST");
pub(super) static LEASE: Route =
    Route::new("/v1/leases/{id}", route_actions::HOLD).upkeep(&["PATCH", "DELETE"]);
pub(super) static LEASE_RENEW: Route =
    Route::new("/v1/leases/{id}/renew", route_actions::HOLD).upkeep(&["POST"]);
pub(super) static SESSION_RENEW: Route =
    Route::new("/v1/sessions/{id}/renew", route_actions::HOLD).upkeep(&["POST"]);
/// The route under which requests for unknown paths are counted.
pub(super) static UNKNOWN: Route = Route::new("unknown", &[]);

/// The health probes. An orchestrator kills a node whose probe fails.
const PROBES: [&str; 2] = ["/livez", "/readyz"];

/// Pairs of an HTTP method and the actions that it requires instead of the route's default.
type MethodOverrides = &'static [(&'static str, &'static [Action])];

/// A path pattern of the native API, such as `/v1/locks/{name}`, with its access rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Route {
    /// The path, with a placeholder for a lock name or an id. Metrics use the pattern as a label
    /// instead of the actual path, which bounds the label's cardinality.
    pub(super) pattern: &'static str,
    /// The parts of the pattern before and after the placeholder.
    affixes: (&'static str, &'static str),
    actions: &'static [Action],
    overrides: MethodOverrides,
    /// The methods that renew or release something.
    upkeep_methods: &'static [&'static str],
    /// The method that acquires locks.
    acquire_method: Option<&'static str>,
    /// Whether the route also matches an empty name, so that the client gets `bad-name` from the
    /// handler instead of a 404.
    has_empty_name: bool,
    /// Whether the route is restricted to the administration listener, if the node has one.
    pub(super) is_administration: bool,
}

impl Route {
    /// Creates a route for callers that have at least one of `actions`. An empty list makes the
    /// route public. Such a route must reveal nothing about locks, or its handler must authenticate
    /// the caller in another way.
    pub(super) const fn new(pattern: &'static str, actions: &'static [Action]) -> Self {
        Self {
            pattern,
            affixes: split(pattern),
            actions,
            overrides: &[],
            upkeep_methods: &[],
            acquire_method: None,
            has_empty_name: true,
            is_administration: matches!(actions, [Action::Admin]),
        }
    }

    /// Requires different actions for some methods.
    pub(super) const fn except(self, overrides: MethodOverrides) -> Self {
        Self { overrides, ..self }
    }

    /// Marks methods that renew or release something. They do not count towards the rate quota, so
    /// their handlers must call `App::count_upkeep`.
    pub(super) const fn upkeep(self, upkeep_methods: &'static [&'static str]) -> Self {
        Self { upkeep_methods, ..self }
    }

    /// Marks the method that acquires locks. The retry of a running acquire is exempt from the
    /// rate quota.
    pub(super) const fn acquire(self, method: &'static str) -> Self {
        Self { acquire_method: Some(method), ..self }
    }

    pub(super) const fn for_administration(self) -> Self {
        Self { is_administration: true, ..self }
    }

    pub(super) const fn without_empty_name(self) -> Self {
        Self { has_empty_name: false, ..self }
    }

    /// Returns the paths to register with axum. `{name}` becomes a wildcard, because lock names may
    /// contain slashes.
    pub(super) fn paths(&self) -> Vec<String> {
        let Some(before) = self.pattern.strip_suffix("{name}") else {
            return vec![self.pattern.to_owned()];
        };
        let mut paths = vec![format!("{before}{{*name}}")];
        if self.has_empty_name {
            paths.push(before.to_owned());
        }
        paths
    }

    /// Returns the actions of which the caller needs at least one for this method.
    pub(super) fn actions(&self, method: &Method) -> &'static [Action] {
        match self.overrides.iter().find(|(name, _)| method.as_str() == *name) {
            Some((_, actions)) => actions,
            None => self.actions,
        }
    }

    pub(super) fn is_acquire(&self, method: &Method) -> bool {
        self.acquire_method == Some(method.as_str())
    }

    pub(super) fn is_upkeep(&self, method: &Method) -> bool {
        self.upkeep_methods.contains(&method.as_str())
    }

    /// Whether a request is served even on a connection that is over the limit: a probe, a renewal,
    /// a release, a query of the caller's usage, or an operator's request other than an acquire.
    pub(super) fn is_urgent(&self, method: &Method, caller: &Caller) -> bool {
        let actions = self.actions(method);
        let is_admin = caller.rights().iter().any(|permission| permission.verb == Action::Admin);
        PROBES.contains(&self.pattern)
            || self.is_upkeep(method)
            || self.is_administration
            || actions == route_actions::FORCE
            || actions == route_actions::ANY
            || (is_admin && actions != route_actions::HOLD)
    }

    /// Extracts the lock name or id from a path, still percent-encoded. Returns `None` if the path
    /// does not match this route.
    pub(super) fn argument<'a>(&self, path: &'a str) -> Option<&'a str> {
        path.strip_prefix(self.affixes.0)?.strip_suffix(self.affixes.1)
    }
}

/// Returns the parts of a pattern before and after its placeholder.
const fn split(pattern: &str) -> (&str, &str) {
    let bytes = pattern.as_bytes();
    let mut begin = 0;
    let mut end = bytes.len();
    while begin < bytes.len() && bytes[begin] != b'{' {
        begin += 1;
    }
    while end > begin && bytes[end - 1] != b'}' {
        end -= 1;
    }
    (pattern.split_at(begin).0, pattern.split_at(end).1)
}
