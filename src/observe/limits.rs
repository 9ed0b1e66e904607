//! Metrics that warn before the cluster stops serving: alarms (`oarlock_stoppage`), utilization of
//! shared limits, the remaining lifetime of access tokens and certificates, and the freshness of the
//! keys of JWT issuers. One more warns of JWT credentials that strangers can use.
//!
//! A series exists only while its subject does, and the number of series is bounded.

use std::sync::{Mutex, PoisonError};

use oarlock_service::auth::credential::is_name;
use oarlock_service::gateway::status::NodeState;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::identities::IdentityMetrics;
use crate::register::{Label, U64Gauge, zero};

/// Gauges that are labelled by the name of an identity or an issuer. Valid names need no escaping.
type ByName = Family<[(&'static str, String); 1], Gauge>;

/// The gauges for alarms, shared limits and credential expiry.
pub(crate) struct LimitMetrics {
    stoppages: Family<Label, U64Gauge>,
    limit_used: Family<Label, U64Gauge>,
    limit_max: Family<Label, U64Gauge>,
    identities: IdentityMetrics,
    tokens: ByName,
    short_lived: U64Gauge,
    clients: ByName,
    issuer_keys_age: ByName,
    issuer_fetch_failing: ByName,
    open_credentials: ByName,
    pub(crate) certificates_left: Family<Label, Gauge>,
    pub(crate) certificates_life: Family<Label, Gauge>,
    /// Remaining lifetime of each client certificate, for the next scrape. The mutex also
    /// serializes concurrent scrapes.
    clients_left_s: Mutex<Vec<(String, i64)>>,
}

impl LimitMetrics {
    pub(crate) fn new(r: &mut Registry) -> Self {
        Self {
            stoppages: zero(
                r,
                "stoppage",
                "Active alarms that block all grants on this leader, 1 per reason",
            ),
            limit_used: zero(r, "limit_used", "Current usage of a cluster-wide limit"),
            limit_max: zero(r, "limit_max", "Maximum of a cluster-wide limit"),
            identities: IdentityMetrics::new(r),
            tokens: zero(
                r,
                "token_left_seconds",
                "Seconds until the last access token of an identity expires",
            ),
            short_lived: zero(
                r,
                "tokens_short_lived",
                "Access tokens with a lifetime of at most one day",
            ),
            clients: zero(
                r,
                "client_certificate_left_seconds",
                "Seconds until the latest certificate that a client presented to this node expires",
            ),
            issuer_keys_age: zero(
                r,
                "issuer_keys_age_seconds",
                "Seconds since the keys of a JWT issuer were last fetched",
            ),
            issuer_fetch_failing: zero(
                r,
                "issuer_fetch_failing",
                "1 if the latest fetch of the keys of a JWT issuer failed",
            ),
            open_credentials: zero(
                r,
                "credential_open",
                "1 if any user of github.com or gitlab.com can authenticate as an identity",
            ),
            certificates_left: zero(
                r,
                "certificate_left_seconds",
                "Seconds until a certificate, CA or CRL of this node expires; negative after expiry",
            ),
            certificates_life: zero(
                r,
                "certificate_life_seconds",
                "Total lifetime of a certificate, CA or CRL of this node, in seconds",
            ),
            clients_left_s: Mutex::default(),
        }
    }

    pub(crate) fn set_clients(&self, left_s: Vec<(String, i64)>) {
        *self.clients_left_s.lock().unwrap_or_else(PoisonError::into_inner) = left_s;
    }

    /// Updates all series from `state`, then calls `encode`. The mutex is held throughout, so that
    /// a concurrent scrape cannot clear a series while it is being encoded.
    pub(crate) fn update_and_encode<T>(&self, state: &NodeState, encode: impl FnOnce() -> T) -> T {
        let clients = self.clients_left_s.lock().unwrap_or_else(PoisonError::into_inner);

        self.stoppages.clear();
        for stoppage in &state.stoppages {
            self.stoppages.get_or_create(&[("reason", stoppage.label())]).set(1);
        }
        for (limit, utilization) in &state.fills {
            self.limit_used.get_or_create(&[("limit", *limit)]).set(utilization.used);
            self.limit_max.get_or_create(&[("limit", *limit)]).set(utilization.limit);
        }
        self.identities.update(&state.usage);
        self.short_lived.set(state.credentials.short_lived as u64);
        replace(&self.tokens, &state.credentials.left_s);
        replace(&self.clients, &clients);

        let mut key_ages = Vec::new();
        let mut fetch_failures = Vec::new();
        for freshness in &state.issuers {
            key_ages.push((freshness.issuer.clone(), freshness.age_s.cast_signed()));
            fetch_failures.push((freshness.issuer.clone(), freshness.is_failing.into()));
        }
        replace(&self.issuer_keys_age, &key_ages);
        replace(&self.issuer_fetch_failing, &fetch_failures);
        let open: Vec<_> = state.open_identities.iter().map(|name| (name.clone(), 1)).collect();
        replace(&self.open_credentials, &open);

        encode()
    }
}

/// Replaces all series of a family.
fn replace(family: &ByName, values: &[(String, i64)]) {
    family.clear();
    // An external CA can put any string into a certificate. Skip invalid identity names: they could
    // break the exposition format, and cannot have permissions anyway.
    for (name, value) in values.iter().filter(|(name, _)| is_name(name)) {
        family.get_or_create(&[("name", name.clone())]).set(*value);
    }
}
