//! Refuses what pages of other sites have a browser send to a node.
//!
//! A page can send requests to every address that its browser reaches, such as a node on the same machine, but
//! cannot change what the browser says about them:
//!
//! | request to | `Sec-Fetch-Site` | `Origin` | `Accept-Language` |
//! |---|---|---|---|
//! | HTTPS, or the loopback | always, except for WebSocket | unless it is a GET without CORS | always |
//! | another host over plain HTTP | never | the same | always |
//!
//! The owner of a page can also let its host name lead to a node (DNS rebinding). Over plain HTTP the page then
//! looks like one of the node, except for its name. HTTPS does not allow that, as the certificate has another name.
//!
//! Programs send none of these headers, or say something besides that browsers do not.

use std::net::IpAddr;
use std::sync::Arc;

use axum::http::header::{ACCEPT_ENCODING, ACCEPT_LANGUAGE, HOST, HeaderValue, ORIGIN};
use axum::http::uri::{Authority, Uri};
use axum::http::{HeaderMap, Method, Request};

const SITE: &str = "sec-fetch-site";
const MODE: &str = "sec-fetch-mode";
const DESTINATION: &str = "sec-fetch-dest";

/// Domains that exist only in private networks, so that no page of the internet has such a name.
const PRIVATE_DOMAINS: [&str; 4] = [".localhost", ".local", ".internal", ".home.arpa"];

/// The configured names of a node.
#[derive(Debug, Clone, Default)]
pub struct TrustedHosts(Arc<[String]>);

impl TrustedHosts {
    pub fn new(names: impl IntoIterator<Item = String>) -> Self {
        Self(names.into_iter().map(|name| name.to_ascii_lowercase()).collect())
    }

    /// Whether no page of another site can have this host.
    fn include(&self, host: &str) -> bool {
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        let is_address = host.starts_with('[') || host.parse::<IpAddr>().is_ok();
        // Names without a dot exist only in private networks, too.
        is_address
            || !host.contains('.')
            || PRIVATE_DOMAINS.iter().any(|domain| host.ends_with(domain))
            || self.0.contains(&host)
    }
}

/// Why a request is refused that a page of another site can have caused, as a sentence for people.
/// `is_open` tells whether the cluster asks for no credentials, which such a page would not have.
pub(crate) fn rejection_reason<B>(
    request: &Request<B>,
    names: &TrustedHosts,
    is_open: impl FnOnce() -> bool,
) -> Option<String> {
    let headers = request.headers();
    if let Some(site) = headers.get(SITE) {
        let is_own = site == "same-origin" || site == "none";
        return (!is_own && !is_visit(request))
            .then(|| "a page of another site had a browser send this request".to_owned());
    }
    let host = host_of(request);
    match headers.get(ORIGIN) {
        Some(origin) if !is_of_host(origin, host.as_ref()) => {
            return Some(format!(
                "a page of {origin:?} had a browser send this request, and `Host` names another site; a \
                 proxy in between has to leave `Host` as it is"
            ));
        }
        None if !is_of_browser(headers) => return None,
        Some(_) | None => {}
    }
    let host = host.filter(|host| !names.include(host.host()) && is_open())?;
    Some(format!(
        "a page of another site could use the name {} to reach this node: open the node by its address, \
         or add the name to `api_names` in its configuration",
        host.host()
    ))
}

/// Whether a GET may change something: not if a link or a page of another site can have caused it.
pub(crate) fn allows_side_effects(headers: &HeaderMap) -> bool {
    match headers.get(SITE) {
        Some(site) => site == "same-origin",
        // `refusal` has compared the origin.
        None => headers.contains_key(ORIGIN) || !is_of_browser(headers),
    }
}

/// Whether a user follows a link to a node. The page with the link cannot read the answer.
fn is_visit<B>(request: &Request<B>) -> bool {
    let says = |name, value| request.headers().get(name).is_some_and(|it| it == value);
    let reads = matches!(*request.method(), Method::GET | Method::HEAD);
    reads && says(MODE, "navigate") && says(DESTINATION, "document")
}

fn host_of<B>(request: &Request<B>) -> Option<Authority> {
    let header = || request.headers().get(HOST)?.to_str().ok()?.parse().ok();
    // HTTP/2 has no `Host`.
    request.uri().authority().cloned().or_else(header)
}

/// Whether a page has the host and port to which it sends the request.
fn is_of_host(origin: &HeaderValue, host: Option<&Authority>) -> bool {
    let origin = origin.to_str().ok().and_then(|origin| origin.parse::<Uri>().ok());
    let Some((scheme, page)) =
        origin.as_ref().and_then(|it| Some((it.scheme_str()?, it.authority()?)))
    else {
        return false;
    };
    let usual = if scheme == "https" { 443 } else { 80 };
    let port = |it: &Authority| it.port_u16().unwrap_or(usual);
    let is_same = |host: &Authority| {
        host.host().eq_ignore_ascii_case(page.host()) && port(host) == port(page)
    };
    host.is_some_and(is_same)
}

/// Whether a request without `Sec-Fetch-Site` may be of a browser. Of the programs that name languages, Node.js also
/// tells the mode, and Deno takes Brotli, which browsers do only where they send `Sec-Fetch-Site`.
fn is_of_browser(headers: &HeaderMap) -> bool {
    let mut encodings = headers.get_all(ACCEPT_ENCODING).iter().map(HeaderValue::as_bytes);
    let takes_brotli = encodings.any(|value| value.windows(2).any(|letters| letters == b"br"));
    headers.contains_key(ACCEPT_LANGUAGE) && !headers.contains_key(MODE) && !takes_brotli
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a cluster without credentials answers, at this host.
    fn answers(host: &str, method: &str, headers: &[(&str, &str)]) -> bool {
        let mut request = Request::builder().method(method).uri("/").header(HOST, host);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let names = TrustedHosts::new(["Locks.Example".to_owned()]);
        rejection_reason(&request.body(()).expect("a request"), &names, || true).is_none()
    }

    const LANGUAGES: (&str, &str) = ("accept-language", "");

    #[test]
    fn the_site_of_the_page_decides_where_the_browser_tells_it() {
        let says = |method, site, mode, destination| {
            let headers = [SITE, MODE, DESTINATION].into_iter().zip([site, mode, destination]);
            answers("locks.other:7400", method, &headers.collect::<Vec<_>>())
        };
        assert!(says("POST", "same-origin", "cors", "empty"));
        assert!(says("GET", "none", "navigate", "document"), "a typed address");
        for site in ["cross-site", "same-site", "new-word"] {
            assert!(says("GET", site, "navigate", "document"), "a link");
            for (method, mode, destination) in [
                ("POST", "navigate", "document"),
                ("GET", "navigate", "iframe"),
                ("GET", "navigate", "object"),
                ("GET", "no-cors", "image"),
                ("GET", "cors", "empty"),
                ("OPTIONS", "cors", "empty"),
            ] {
                assert!(!says(method, site, mode, destination), "{method} {mode} {destination}");
            }
        }
    }

    #[test]
    fn an_origin_has_to_be_of_the_host() {
        for (origin, host) in [
            ("http://10.0.0.1:7400", "10.0.0.1:7400"),
            ("http://node-1", "Node-1"),
            ("http://node-1", "node-1:80"),
            ("https://locks.example", "locks.example:443"),
            ("http://[::1]:7400", "[::1]:7400"),
        ] {
            assert!(answers(host, "POST", &[(ORIGIN.as_str(), origin)]), "{origin} at {host}");
        }
        for origin in
            ["null", "", "http://10.0.0.1", "http://10.0.0.1:80", "http://page.example:7400"]
        {
            assert!(!answers("10.0.0.1:7400", "POST", &[(ORIGIN.as_str(), origin)]), "{origin}");
        }
    }

    #[test]
    fn a_name_that_a_page_can_have_is_for_programs() {
        let host = "page.example:7400";
        let origin = (ORIGIN.as_str(), "http://page.example:7400");
        assert!(
            !answers(host, "GET", &[LANGUAGES]) && !answers(host, "POST", &[LANGUAGES, origin])
        );
        assert!(answers(host, "GET", &[]) && answers(host, "POST", &[]), "curl");
        assert!(answers(host, "GET", &[LANGUAGES, (MODE, "cors")]), "Node.js");
        assert!(answers(host, "GET", &[LANGUAGES, ("accept-encoding", "gzip,br")]), "Deno");
        for host in [
            "127.0.0.1:7400",
            "[::1]:7400",
            "localhost",
            "node1:7400",
            "host.docker.internal:7400",
            "oarlock-0.oarlock.locks.svc.cluster.local",
            "locks.example.",
        ] {
            assert!(answers(host, "GET", &[LANGUAGES]), "{host}");
        }
        let request = Request::builder().uri("/").header(HOST, host).header(LANGUAGES.0, "");
        let request = request.body(()).expect("a request");
        assert_eq!(rejection_reason(&request, &TrustedHosts::default(), || false), None, "it asks for a token");
    }

    #[test]
    fn a_get_acts_for_programs_and_for_pages_of_the_node() {
        let may = |headers: &[(&'static str, &str)]| {
            let pairs = headers.iter().map(|(name, value)| {
                (axum::http::HeaderName::from_static(name), value.parse().expect("a value"))
            });
            allows_side_effects(&pairs.collect())
        };
        assert!(may(&[]) && may(&[(SITE, "same-origin"), LANGUAGES]));
        assert!(!may(&[LANGUAGES]) && !may(&[(SITE, "none")]) && !may(&[(SITE, "cross-site")]));
    }
}
