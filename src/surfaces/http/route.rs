//! A path of the native API: its name in metrics and traces, and the verbs that it needs.
//!
//! `routes` has the table of all paths with their methods and handlers. Here are those that the fast path
//! has to know as well.

use axum::http::Method;
use oarlock_service::auth::needs;
use oarlock_service::auth::right::Verb;

/// `POST` acquires, `GET` inspects, `DELETE` forces a release.
pub(super) static LOCK: Route = Route::new("/v1/locks/{name}", needs::LIST)
    .except(&[("POST", needs::HOLD), ("DELETE", needs::FORCE)]);
pub(super) static LEASE: Route = Route::new("/v1/leases/{id}", needs::HOLD);
pub(super) static LEASE_RENEW: Route = Route::new("/v1/leases/{id}/renew", needs::HOLD);
pub(super) static SESSION_RENEW: Route = Route::new("/v1/sessions/{id}/renew", needs::HOLD);
/// Requests to paths that do not exist.
pub(super) static UNKNOWN: Route = Route::new("unknown", &[]);

/// Verbs of some methods of a path.
type Exceptions = &'static [(&'static str, &'static [Verb])];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Route {
    /// The path with a placeholder for a name or an id. Metrics use it as a label, which therefore has a
    /// bounded number of values.
    pub(super) pattern: &'static str,
    /// What stands before and after the placeholder.
    around: (&'static str, &'static str),
    verbs: &'static [Verb],
    exceptions: Exceptions,
    /// Whether the path exists without a name, so that its handler can say what is missing.
    has_empty_name: bool,
    /// Whether only a listener for administration serves it, if the node has one.
    pub(super) is_administration: bool,
}

impl Route {
    /// A path for callers with any of these verbs. Without verbs it is for all callers: it reveals nothing
    /// about locks, or its handler checks another proof.
    pub(super) const fn new(pattern: &'static str, verbs: &'static [Verb]) -> Self {
        Self {
            pattern,
            around: split(pattern),
            verbs,
            exceptions: &[],
            has_empty_name: true,
            is_administration: matches!(verbs, [Verb::Admin]),
        }
    }

    /// Some methods need other verbs.
    pub(super) const fn except(self, exceptions: Exceptions) -> Self {
        Self { exceptions, ..self }
    }

    pub(super) const fn for_administration(self) -> Self {
        Self { is_administration: true, ..self }
    }

    pub(super) const fn without_empty_name(self) -> Self {
        Self { has_empty_name: false, ..self }
    }

    /// The path for axum. A name may have slashes.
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

    /// The caller needs one of these verbs.
    pub(super) fn verbs(&self, method: &Method) -> &'static [Verb] {
        let exception = self.exceptions.iter().find(|(name, _)| method.as_str() == *name);
        exception.map_or(self.verbs, |(_, verbs)| verbs)
    }

    /// The name or id in a path, as it was sent; `None` if the path is not of this route.
    pub(super) fn argument<'a>(&self, path: &'a str) -> Option<&'a str> {
        path.strip_prefix(self.around.0)?.strip_suffix(self.around.1)
    }
}

/// Splits a pattern at its placeholder.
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
