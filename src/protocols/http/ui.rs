//! Serves the embedded web UI: `/` and its assets under `/page/`. Clients that do not accept HTML
//! get a plain-text list of the API's endpoints at `/`.
//!
//! These routes require no permission, because the files contain no data. The UI's scripts fetch
//! the data from the API with the user's credentials.

use axum::http::header::{ACCEPT, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::http::header::{HeaderValue, REFERRER_POLICY, VARY, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};

use super::request::ApiRequest;
use super::wire::error::ApiError;
use crate::net::http::{TEXT, typed_response};

const HTML: &str = "text/html; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

const INDEX: &str = include_str!("ui/index.html");
/// The version for the UI's header. `/openapi.json` also has it, but is too large to fetch for that.
const VERSION_SCRIPT: &str = concat!("export const VERSION = '", env!("CARGO_PKG_VERSION"), "';\n");
/// The name, content type and contents of each asset.
const FILES: [(&str, &str, &str); 26] = [
    ("page.css", "text/css; charset=utf-8", include_str!("ui/page.css")),
    ("icon.svg", "image/svg+xml", include_str!("ui/icon.svg")),
    ("api.js", SCRIPT, include_str!("ui/api.js")),
    ("clients.js", SCRIPT, include_str!("ui/clients.js")),
    ("cluster.js", SCRIPT, include_str!("ui/cluster.js")),
    ("command.js", SCRIPT, include_str!("ui/command.js")),
    ("dialogs.js", SCRIPT, include_str!("ui/dialogs.js")),
    ("dom.js", SCRIPT, include_str!("ui/dom.js")),
    ("escape.js", SCRIPT, include_str!("ui/escape.js")),
    ("format.js", SCRIPT, include_str!("ui/format.js")),
    ("freeze-dialogs.js", SCRIPT, include_str!("ui/freeze-dialogs.js")),
    ("freezes.js", SCRIPT, include_str!("ui/freezes.js")),
    ("intervals.js", SCRIPT, include_str!("ui/intervals.js")),
    ("lock-list.js", SCRIPT, include_str!("ui/lock-list.js")),
    ("lock-panel.js", SCRIPT, include_str!("ui/lock-panel.js")),
    ("lock-state.js", SCRIPT, include_str!("ui/lock-state.js")),
    ("main.js", SCRIPT, include_str!("ui/main.js")),
    ("navigation.js", SCRIPT, include_str!("ui/navigation.js")),
    ("permissions.js", SCRIPT, include_str!("ui/permissions.js")),
    ("polling.js", SCRIPT, include_str!("ui/polling.js")),
    ("summary.js", SCRIPT, include_str!("ui/summary.js")),
    ("timeline-bars.js", SCRIPT, include_str!("ui/timeline-bars.js")),
    ("timeline.js", SCRIPT, include_str!("ui/timeline.js")),
    ("usage.js", SCRIPT, include_str!("ui/usage.js")),
    ("version.js", SCRIPT, VERSION_SCRIPT),
    ("waits.js", SCRIPT, include_str!("ui/waits.js")),
];

/// The Content Security Policy. It allows resources from this node only, forbids inline code, and
/// prevents strings from being parsed as markup (Trusted Types). It also forbids embedding in a
/// frame, which prevents clickjacking.
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'; trusted-types 'none'";

/// Serves `/`. `endpoints` returns the text for clients that are not browsers.
pub(super) fn index(request: &ApiRequest, endpoints: fn() -> String) -> Response {
    let mut response = if wants_html(request.headers()) {
        file(HTML, INDEX)
    } else {
        typed_response(StatusCode::OK, TEXT, endpoints())
    };
    response.headers_mut().insert(VARY, HeaderValue::from(ACCEPT));
    response
}

pub(super) fn asset(request: &ApiRequest) -> Result<Response, ApiError> {
    match FILES.iter().find(|(name, ..)| *name == request.argument()) {
        Some((_, content_type, text)) => Ok(file(content_type, text)),
        None => Err(ApiError::not_found()),
    }
}

/// Whether `Accept` lists `text/html` explicitly. `*/*`, which `curl` sends, does not qualify.
fn wants_html(headers: &HeaderMap) -> bool {
    for value in headers.get_all(ACCEPT) {
        let Ok(ranges) = value.to_str() else { continue };
        for range in ranges.split(',') {
            let (media_type, _parameters) = range.split_once(';').unwrap_or((range, ""));
            if media_type.trim().eq_ignore_ascii_case("text/html") {
                return true;
            }
        }
    }
    false
}

fn file(content_type: &'static str, text: &'static str) -> Response {
    let headers = [
        (CONTENT_TYPE, content_type),
        (CONTENT_SECURITY_POLICY, CONTENT_POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
        // Always revalidate, so that a browser does not mix files from two releases after an
        // upgrade.
        (CACHE_CONTROL, "no-cache"),
    ];
    (headers, text).into_response()
}
