//! Protects a node against cross-site request forgery (CSRF) and DNS rebinding.
//!
//! A web page can send requests to any address that the browser can reach, such as a node on
//! localhost. The page cannot forge the headers that the browser adds, so these identify such
//! requests:
//! | request to | `Sec-Fetch-Site` | `Origin` | `Accept-Language` |
//! |---|---|---|---|
//! | HTTPS, or loopback | always, except for WebSocket | unless it is a GET without CORS | always |
//! | another host over plain HTTP | never | unless it is a GET without CORS | always |
//!
//! With DNS rebinding, an attacker points their own host name at the node. Over plain HTTP their
//! page then has the same origin as the node, and only the unfamiliar `Host` gives it away. HTTPS
//! is not affected, because the node's certificate does not match that name.
//!
//! Clients other than browsers either send none of these headers, or send a combination that no
//! browser does.

use std::net::IpAddr;
use std::sync::Arc;

use axum::http::header::{ACCEPT_ENCODING, ACCEPT_LANGUAGE, HOST, HeaderValue, ORIGIN};
use axum::http::uri::{Authority, Uri};
use axum::http::{HeaderMap, Method, Request};

const SITE: &str = "sec-fetch-site";
const MODE: &str = "sec-fetch-mode";
const DESTINATION: &str = "sec-fetch-dest";

/// Domain suffixes that resolve only in private networks. No public website can use them.
const PRIVATE_DOMAINS: [&str; 4] = [".localhost", ".local", ".internal", ".home.arpa"];

/// The configured host names under which browsers may reach this node, in lower case.
#[derive(Debug, Clone, Default)]
pub struct TrustedHosts(Arc<[String]>);

impl TrustedHosts {
    pub fn new(names: impl IntoIterator<Item = String>) -> Self {
        Self(names.into_iter().map(|name| name.to_ascii_lowercase()).collect())
    }

    /// Returns true if a public website cannot control `host`: it is an IP address, a private name,
    /// or one of the configured names.
    fn is_trusted(&self, host: &str) -> bool {
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        let is_address = host.starts_with('[') || host.parse::<IpAddr>().is_ok();
        // Names without a dot also resolve only in private networks.
        is_address
            || !host.contains('.')
            || PRIVATE_DOMAINS.iter().any(|domain| host.ends_with(domain))
            || self.0.contains(&host)
    }
}

/// Returns an error message if another website may have caused `request`, or `None` to accept it.
///
/// `is_open` returns true if the cluster requires no credentials. The DNS rebinding check applies
/// only then, because the attacker's page has no credentials.
pub(crate) fn rejection_reason<B>(
    request: &Request<B>,
    trusted_hosts: &TrustedHosts,
    is_open: impl FnOnce() -> bool,
) -> Option<String> {
    // Where a browser sends `Sec-Fetch-Site`, that header alone decides. The value `none` means
    // that the user has entered the address.
    let headers = request.headers();
    if let Some(site) = headers.get(SITE) {
        let is_same_origin = site == "same-origin" || site == "none";
        // A link from another site is a GET whose response that site cannot read. A GET that
        // acquires a lock also checks `allows_side_effects`.
        if is_same_origin || is_top_level_navigation(request) {
            return None;
        }
        return Some(
            "cross-site request denied: a browser sent it on behalf of another site".to_owned(),
        );
    }

    let host = host_of(request);
    if let Some(origin) = headers.get(ORIGIN) {
        if !origin_matches_host(origin, host.as_ref()) {
            return Some(format!(
                "cross-site request denied: the origin {origin:?} does not match the `Host` \
                 header; a proxy in front of this node must preserve `Host`"
            ));
        }
    } else if !looks_like_browser(headers) {
        // No website controls a client such as curl, so it may use any host name.
        return None;
    }

    // A page that uses DNS rebinding passes the checks above, but has to send its own host name.
    if let Some(host) = host
        && !trusted_hosts.is_trusted(host.host())
        && is_open()
    {
        return Some(format!(
            "request denied to prevent DNS rebinding: the host name {} is not configured for this \
             node; use its IP address, or add the name to `api_names`",
            host.host()
        ));
    }
    None
}

/// Returns true if a GET with these headers may change state. It may not if a link or another
/// website could have caused it.
pub(crate) fn allows_side_effects(headers: &HeaderMap) -> bool {
    match headers.get(SITE) {
        Some(site) => site == "same-origin",
        // `rejection_reason` has already checked that the origin matches the host.
        None => headers.contains_key(ORIGIN) || !looks_like_browser(headers),
    }
}

/// Returns true if the user followed a link to the node. The linking page cannot read the response.
fn is_top_level_navigation<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    matches!(*request.method(), Method::GET | Method::HEAD)
        && headers.get(MODE).is_some_and(|mode| mode == "navigate")
        && headers.get(DESTINATION).is_some_and(|destination| destination == "document")
}

fn host_of<B>(request: &Request<B>) -> Option<Authority> {
    // HTTP/2 sends the authority in the URI instead of a `Host` header.
    if let Some(authority) = request.uri().authority() {
        return Some(authority.clone());
    }
    request.headers().get(HOST)?.to_str().ok()?.parse().ok()
}

/// Returns true if `origin` has the host and port to which the request was sent.
fn origin_matches_host(origin: &HeaderValue, host: Option<&Authority>) -> bool {
    let Some(host) = host else { return false };

    // An origin that is not a URL, such as the `null` of a sandboxed page, matches no host.
    let Ok(origin) = origin.to_str() else { return false };
    let Ok(origin) = origin.parse::<Uri>() else { return false };
    let Some(scheme) = origin.scheme_str() else { return false };
    let Some(origin_host) = origin.authority() else { return false };

    let default_port = if scheme == "https" { 443 } else { 80 };
    let port = host.port_u16().unwrap_or(default_port);
    let origin_port = origin_host.port_u16().unwrap_or(default_port);
    host.host().eq_ignore_ascii_case(origin_host.host()) && port == origin_port
}

/// Guesses whether a request without `Sec-Fetch-Site` comes from a browser.
///
/// Browsers always send `Accept-Language`, but so do Node.js and Deno. Node.js also sends
/// `Sec-Fetch-Mode`, and Deno accepts Brotli. Browsers do either only when they also send
/// `Sec-Fetch-Site`.
fn looks_like_browser(headers: &HeaderMap) -> bool {
    let mut encodings = headers.get_all(ACCEPT_ENCODING).iter().map(HeaderValue::as_bytes);
    let accepts_brotli = encodings.any(|value| value.windows(2).any(|letters| letters == b"br"));
    headers.contains_key(ACCEPT_LANGUAGE) && !headers.contains_key(MODE) && !accepts_brotli
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns true if a cluster without credentials accepts this request for `host`.
    fn is_accepted(host: &str, method: &str, headers: &[(&str, &str)]) -> bool {
        let mut request = Request::builder().method(method).uri("/").header(HOST, host);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let names = TrustedHosts::new(["Locks.Example".to_owned()]);
        rejection_reason(&request.body(()).expect("a valid request"), &names, || true).is_none()
    }

    const LANGUAGES: (&str, &str) = ("accept-language", "");

    #[test]
    fn cross_site_request_is_rejected_unless_it_is_a_navigation() {
        let matches_headers = |method, site, mode, destination| {
            let headers = [SITE, MODE, DESTINATION].into_iter().zip([site, mode, destination]);
            is_accepted("locks.other:7400", method, &headers.collect::<Vec<_>>())
        };
        assert!(matches_headers("POST", "same-origin", "cors", "empty"));
        assert!(matches_headers("GET", "none", "navigate", "document"), "a typed address");
        for site in ["cross-site", "same-site", "new-word"] {
            assert!(matches_headers("GET", site, "navigate", "document"), "a link");
            for (method, mode, destination) in [
                ("POST", "navigate", "document"),
                ("GET", "navigate", "iframe"),
                ("GET", "navigate", "object"),
                ("GET", "no-cors", "image"),
                ("GET", "cors", "empty"),
                ("OPTIONS", "cors", "empty"),
            ] {
                assert!(
                    !matches_headers(method, site, mode, destination),
                    "{method} {mode} {destination}"
                );
            }
        }
    }

    #[test]
    fn origin_must_match_host() {
        for (origin, host) in [
            ("http://10.0.0.1:7400", "10.0.0.1:7400"),
            ("http://node-1", "Node-1"),
            ("http://node-1", "node-1:80"),
            ("https://locks.example", "locks.example:443"),
            ("http://[::1]:7400", "[::1]:7400"),
        ] {
            assert!(is_accepted(host, "POST", &[(ORIGIN.as_str(), origin)]), "{origin} at {host}");
        }
        for origin in
            ["null", "", "http://10.0.0.1", "http://10.0.0.1:80", "http://page.example:7400"]
        {
            assert!(
                !is_accepted("10.0.0.1:7400", "POST", &[(ORIGIN.as_str(), origin)]),
                "{origin}"
            );
        }
    }

    #[test]
    fn untrusted_host_is_rejected_only_for_browsers() {
        let host = "page.example:7400";
        let origin = (ORIGIN.as_str(), "http://page.example:7400");
        assert!(
            !is_accepted(host, "GET", &[LANGUAGES])
                && !is_accepted(host, "POST", &[LANGUAGES, origin])
        );
        assert!(
            is_accepted(host, "GET", &[]) && is_accepted(host, "POST", &[]),
            "curl is accepted"
        );
        assert!(is_accepted(host, "GET", &[LANGUAGES, (MODE, "cors")]), "Node.js is accepted");
        assert!(
            is_accepted(host, "GET", &[LANGUAGES, ("accept-encoding", "gzip,br")]),
            "Deno is accepted"
        );
        for host in [
            "127.0.0.1:7400",
            "[::1]:7400",
            "localhost",
            "node1:7400",
            "host.docker.internal:7400",
            "oarlock-0.oarlock.locks.svc.cluster.local",
            "locks.example.",
        ] {
            assert!(is_accepted(host, "GET", &[LANGUAGES]), "{host}");
        }
        let request = Request::builder().uri("/").header(HOST, host).header(LANGUAGES.0, "");
        let request = request.body(()).expect("the request is valid");
        assert_eq!(
            rejection_reason(&request, &TrustedHosts::default(), || false),
            None,
            "a cluster that requires credentials accepts any host name"
        );
    }

    #[test]
    fn get_has_side_effects_only_for_non_browser_or_same_origin_clients() {
        let allows = |headers: &[(&'static str, &str)]| {
            let pairs = headers.iter().map(|(name, value)| {
                (
                    axum::http::HeaderName::from_static(name),
                    value.parse().expect("the value parses"),
                )
            });
            allows_side_effects(&pairs.collect())
        };
        assert!(allows(&[]) && allows(&[(SITE, "same-origin"), LANGUAGES]));
        assert!(
            !allows(&[LANGUAGES]) && !allows(&[(SITE, "none")]) && !allows(&[(SITE, "cross-site")])
        );
    }
}
