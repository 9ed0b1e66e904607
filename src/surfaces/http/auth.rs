//! Decides whether a caller may make a request, by the verbs that its route needs.
//!
//! A caller without the verb is refused before its body is read. The service, which every call passes,
//! decides over which names the verb is given.

use std::net::IpAddr;

use axum::http::header::HOST;
use axum::http::{HeaderMap, Method};
use oarlock_service::access::ShownCredential;
use oarlock_service::caller::Caller;
use oarlock_service::error::ServiceError;
use oarlock_service::replicator::Replicator;

use super::app::App;
use super::route::Route;
use super::wire::error::Refusal;
use super::wire::problems;
use crate::net::csrf;
use crate::net::http::HttpRequest;
use crate::net::protocol::Peer;

/// Identifies the caller, where that matters, and refuses one that has none of the verbs.
pub(super) fn authorize<'a, R: Replicator>(
    app: &App<R>,
    route: &Route,
    method: &Method,
    credentials: impl FnOnce() -> Result<ShownCredential<'a>, ServiceError>,
) -> Result<Option<Caller>, Refusal> {
    if !app.service.requires_credentials() {
        return Ok(None);
    }
    let verbs = route.verbs(method);
    if verbs.is_empty() {
        return Ok(None);
    }
    let asked = format_args!("{method} {}", route.pattern);
    let caller = app.service.identify(credentials()?, asked)?;
    caller.count_request(app.clock.time())?;
    app.service.permit_one_of(&caller, verbs, asked)?;
    Ok(Some(caller))
}

/// Refuses what a page of another site had a browser send.
pub(super) fn refuse_foreign<R: Replicator>(
    app: &App<R>,
    request: &HttpRequest,
) -> Result<(), Refusal> {
    let is_open = || !app.service.requires_credentials();
    match csrf::rejection_reason(request, &app.names, is_open) {
        Some(why) => Err(problems::FORBIDDEN.refuse(why)),
        None => Ok(()),
    }
}

/// What proxies and browsers leave in the requests that they pass on or make.
const TRACES: [&str; 8] = [
    "forwarded",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-real-ip",
    "via",
    "origin",
    "sec-fetch-site",
];

/// Whether a request was made on the machine of this node itself, and not passed on to it by a
/// proxy or made by a page in a browser, as far as that can be seen.
pub(super) fn is_local(peer: Option<&Peer>, headers: &HeaderMap) -> bool {
    let Some(peer) = peer else { return false };
    let passed_on = TRACES.into_iter().any(|name| headers.contains_key(name));
    let from = peer.address.ip().to_canonical();
    // A machine that calls one of its own addresses calls from that address.
    let own = peer.local_address.map(|address| address.ip().to_canonical());
    let mut names = headers.get_all(HOST).iter();
    let by_its_address = names.all(|host| host.to_str().is_ok_and(|host| is_here(host, own)));
    (from.is_loopback() || own == Some(from)) && by_its_address && !passed_on
}

/// Whether a host, with or without a port, is the loopback or the address that was called. A name says nothing: a
/// foreign one may lead here as well.
fn is_here(host: &str, own: Option<IpAddr>) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        Some(_) | None => host,
    };
    let address = name.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    name.eq_ignore_ascii_case("localhost")
        || address.is_ok_and(|it| it.to_canonical().is_loopback() || own == Some(it.to_canonical()))
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderName, HeaderValue};

    use super::*;

    #[test]
    fn only_who_calls_a_node_from_its_own_address_sits_at_the_machine() {
        let peer = |address: &str| {
            let address = address.parse().expect("an address");
            Peer {
                address,
                local_address: None,
                certificate: None,
                is_over_limit: false,
                write_timeout: crate::net::slow_reader::WriteTimeoutMode::default(),
            }
        };
        let from = peer("127.0.0.1:5");
        let local = |pairs: &[(&'static str, &str)]| {
            let pairs = pairs.iter().map(|(name, value)| {
                (HeaderName::from_static(name), value.parse().expect("a value"))
            });
            is_local(Some(&from), &pairs.collect())
        };
        for host in ["localhost", "localhost:7400", "127.0.0.1:7400", "[::1]:7400", "[::1]"] {
            assert!(local(&[("host", host)]), "{host}");
        }
        for host in ["locks.example:7400", "10.0.0.1:7400", "localhost.example", ""] {
            assert!(!local(&[("host", host)]), "{host}");
        }
        assert!(local(&[]), "no browser leaves it out");
        for trace in TRACES {
            assert!(!local(&[("host", "localhost"), (trace, "x")]), "{trace}");
        }
        let called = |from: &str, at: &str, host: &'static str| {
            let local_address = Some(at.parse().expect("an address"));
            let headers = [(HOST, HeaderValue::from_static(host))].into_iter().collect();
            is_local(Some(&Peer { local_address, ..peer(from) }), &headers)
        };
        assert!(called("10.0.0.1:5", "10.0.0.1:7400", "10.0.0.1:7400"));
        assert!(called("[::ffff:10.0.0.1]:5", "[::ffff:10.0.0.1]:7400", "10.0.0.1:7400"));
        assert!(called("[2001:db8::1]:5", "[2001:db8::1]:7400", "[2001:db8::1]:7400"));
        assert!(!called("10.0.0.2:5", "10.0.0.1:7400", "10.0.0.1:7400"), "another machine");
        assert!(!called("10.0.0.2:5", "10.0.0.1:7400", "localhost"), "which gives another name");
        assert!(
            !called("10.0.0.1:5", "10.0.0.1:7400", "locks.example:7400"),
            "a name may lead here"
        );
        assert!(!is_local(None, &HeaderMap::new()));
    }
}
