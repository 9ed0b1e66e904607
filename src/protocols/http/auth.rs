//! Authenticates requests and authorizes them by route.
//!
//! Authorization has two stages. This module checks that the caller has one of the actions that the
//! route requires, for any prefix, and does so before the body is read. The service then checks
//! that the permission covers the specific lock names. Every protocol goes through that second
//! check.

use std::fmt;
use std::net::IpAddr;

use axum::http::header::HOST;
use axum::http::{HeaderMap, Method};
use oarlock_service::access::PresentedCredential;
use oarlock_service::access::caller::Caller;
use oarlock_service::gateway::callers::upkeep::AcquireIds;
use oarlock_service::identity::auth::route_actions;
use oarlock_service::rpc::error::ServiceError;

use super::app::App;
use super::route::Route;
use super::wire::error::ApiError;
use super::wire::problems;
use crate::net::csrf;
use crate::net::http::HttpRequest;
use crate::net::protocol::Peer;

/// The method and the route of a request, which describe it in the audit log.
pub(super) struct Operation<'a>(pub(super) &'a Method, pub(super) &'static str);

impl fmt::Display for Operation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.0, self.1)
    }
}

/// Authenticates the caller, charges the connection and the request to it, and checks that it has
/// one of the route's actions.
///
/// Returns `None` if the cluster requires no credentials or the route is public. `acquire_ids` is
/// awaited only for an acquire that exceeds the rate quota, because it may read the body.
pub(super) async fn authorize(
    app: &App,
    route: &Route,
    method: &Method,
    credentials: Result<PresentedCredential<'_>, ServiceError>,
    acquire_ids: impl Future<Output = Option<AcquireIds>>,
) -> Result<Option<Caller>, ApiError> {
    let actions = route.actions(method);
    let operation = Operation(method, route.pattern);

    // A route without actions is public.
    let caller = if actions.is_empty() {
        Caller::default()
    } else {
        authenticate(app, credentials, &operation).await?
    };

    // A connection that is over the limit still serves urgent requests, such as renewals.
    if let Err(error) = app.client.slot().charge_to(&caller)
        && !route.is_urgent(method, &caller)
    {
        return Err(ApiError::from(error).and_close());
    }

    // Apply the rate quota. Upkeep, which means renewals and releases, is skipped here, because its
    // handlers apply the quota.
    if actions == route_actions::ANY {
        // These routes report the caller's own identity and usage. A team must be able to look up
        // the quota that it has used up, so they are charged like upkeep for an unknown lease
        // (`false`), which has a separate budget.
        caller.count_upkeep(|| false)?;
    } else if route.is_acquire(method) {
        // The retry of a known request may exceed the rate. A waiter that reconnects would
        // otherwise lose its queue position while it backs off.
        let may_proceed = caller.try_count_request()
            || acquire_ids.await.is_some_and(|ids| app.service.allows_retry(&caller, ids));
        if !may_proceed {
            // Unlike `try_count_request`, this records the rejection and returns its error.
            caller.count_request()?;
        }
    } else if !route.is_upkeep(method) {
        caller.count_request()?;
    }

    app.service.permit_one_of(&caller, actions, format_args!("{operation}"))?;
    // Only an authenticated caller has an account.
    Ok(caller.account().is_some().then_some(caller))
}

/// Authenticates a caller. A malformed `Authorization` header is ignored while the cluster requires
/// no credentials.
pub(super) async fn authenticate(
    app: &App,
    credentials: Result<PresentedCredential<'_>, ServiceError>,
    operation: &Operation<'_>,
) -> Result<Caller, ServiceError> {
    match credentials {
        Ok(PresentedCredential::Nothing) => Ok(Caller::default()),
        Ok(presented) => app.service.authenticate(presented, operation).await,
        Err(error) if app.service.requires_credentials() => Err(error),
        Err(_malformed) => Ok(Caller::default()),
    }
}

/// Rejects a request that a web page of another site made a browser send (CSRF).
pub(super) fn reject_cross_site(app: &App, request: &HttpRequest) -> Result<(), ApiError> {
    let is_open = || !app.service.requires_credentials();
    match csrf::rejection_reason(request, &app.trusted_hosts, is_open) {
        Some(reason) => Err(problems::FORBIDDEN.error(reason)),
        None => Ok(()),
    }
}

/// Headers which show that a request was forwarded by a proxy or sent by a browser.
const RELAY_HEADERS: [&str; 8] = [
    "forwarded",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-real-ip",
    "via",
    "origin",
    "sec-fetch-site",
];

/// Whether a request originated on this node's host, as far as its addresses and headers show.
///
/// A local source address is not enough, because a reverse proxy or a browser on the same host can
/// relay a remote party's request.
pub(super) fn is_local(peer: Option<&Peer>, headers: &HeaderMap) -> bool {
    let Some(peer) = peer else { return false };

    // A host that connects to one of its own addresses uses that address as the source.
    let source_ip = peer.address.ip().to_canonical();
    let local_ip = peer.local_address.map(|address| address.ip().to_canonical());
    let is_from_this_host = source_ip.is_loopback() || local_ip == Some(source_ip);

    let is_addressed_to_this_host = headers
        .get_all(HOST)
        .iter()
        .all(|host| host.to_str().is_ok_and(|host| is_own_address(host, local_ip)));
    let is_relayed = RELAY_HEADERS.into_iter().any(|name| headers.contains_key(name));
    is_from_this_host && is_addressed_to_this_host && !is_relayed
}

/// Whether a `Host` value, with or without a port, is `localhost`, a loopback address or the
/// address that the client connected to. Other host names are not accepted, because anyone can make
/// a name resolve to this host.
fn is_own_address(host: &str, local_ip: Option<IpAddr>) -> bool {
    // The last colon may also be inside an IPv6 address without a port, such as `[::1]`.
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        Some(_) | None => host,
    };
    if name.eq_ignore_ascii_case("localhost") {
        return true;
    }

    let Ok(ip) = name.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>() else {
        return false;
    };
    let ip = ip.to_canonical();
    ip.is_loopback() || local_ip == Some(ip)
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderName, HeaderValue};
    use oarlock_service::pause_detector::Checkpoint;

    use super::*;

    #[test]
    fn request_is_local_only_from_own_address_without_proxy_headers() {
        let peer = |address: &str| {
            let address = address.parse().expect("the address parses");
            Peer {
                address,
                local_address: None,
                certificate: None,
                slot: crate::net::connections::ConnectionSlot::default(),
                write_timeout: crate::net::slow_reader::WriteTimeoutMode::default(),
                connected_after: Checkpoint::default(),
            }
        };
        let from = peer("127.0.0.1:5");
        let local = |pairs: &[(&'static str, &str)]| {
            let pairs = pairs.iter().map(|(name, value)| {
                (HeaderName::from_static(name), value.parse().expect("the value parses"))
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
        for header in RELAY_HEADERS {
            assert!(!local(&[("host", "localhost"), (header, "x")]), "{header}");
        }
        let connects = |from: &str, at: &str, host: &'static str| {
            let local_address = Some(at.parse().expect("the address parses"));
            let headers = [(HOST, HeaderValue::from_static(host))].into_iter().collect();
            is_local(Some(&Peer { local_address, ..peer(from) }), &headers)
        };
        assert!(connects("10.0.0.1:5", "10.0.0.1:7400", "10.0.0.1:7400"));
        assert!(connects("[::ffff:10.0.0.1]:5", "[::ffff:10.0.0.1]:7400", "10.0.0.1:7400"));
        assert!(connects("[2001:db8::1]:5", "[2001:db8::1]:7400", "[2001:db8::1]:7400"));
        assert!(!connects("10.0.0.2:5", "10.0.0.1:7400", "10.0.0.1:7400"), "another machine");
        assert!(!connects("10.0.0.2:5", "10.0.0.1:7400", "localhost"), "which gives another name");
        assert!(
            !connects("10.0.0.1:5", "10.0.0.1:7400", "locks.example:7400"),
            "a name may lead here"
        );
        assert!(!is_local(None, &HeaderMap::new()));
    }
}
