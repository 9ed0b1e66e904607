//! Adds, lists and removes the issuers of JWTs.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::Service;
use crate::identity::auth::jwt_conditions::JwtConditions;
use crate::identity::auth::shared_issuers::open_credential_warning;
use crate::identity::workload::discovery::HttpsGet;
use crate::identity::workload::issuer::Issuer;
use crate::request::RequestContext;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{CredentialError, CredentialRequest, IssuerChange, IssuerRequest};
use crate::rpc::typed;

/// The state of an issuer whose keys come from discovery, for metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyFreshness {
    pub issuer: String,
    /// Seconds since the last successful fetch.
    pub age_s: u64,
    /// Whether the latest fetch failed.
    pub is_failing: bool,
}

impl Service {
    /// Registers the function with which this node fetches keys while it is the leader. Call this
    /// once.
    pub fn fetch_keys_with(&self, https_get: HttpsGet) {
        let _ = self.leader.key_refresh.https_get.set(https_get);
    }

    /// Adds an issuer, or replaces its settings and keys. Returns what has changed or, in a dry
    /// run, would change.
    pub async fn put_issuer(
        &self,
        context: &RequestContext,
        request: IssuerRequest,
    ) -> Result<Result<IssuerChange, CredentialError>, ServiceError> {
        self.change_issuer(context, CredentialRequest::PutIssuer(Box::new(request))).await
    }

    /// Removes an issuer that no credential uses. If it does not exist, the change is empty.
    pub async fn remove_issuer(
        &self,
        context: &RequestContext,
        name: &str,
    ) -> Result<Result<IssuerChange, CredentialError>, ServiceError> {
        self.change_issuer(context, CredentialRequest::RemoveIssuer(name.to_owned())).await
    }

    async fn change_issuer(
        &self,
        context: &RequestContext,
        request: CredentialRequest,
    ) -> Result<Result<IssuerChange, CredentialError>, ServiceError> {
        let decision = self.send(context, typed::issuer(request)).await?.body;

        // The client expects its next request to this node to see the change.
        self.catch_up().await;

        Ok(decision)
    }

    /// Returns the issuers in the local state by name.
    pub fn issuers(&self) -> Arc<BTreeMap<String, Issuer>> {
        Arc::clone(&self.access.credentials.latest().issuers)
    }

    /// Returns a warning if these conditions make the credential of the identity `name`
    /// [open](open_credential_warning).
    pub fn warn_if_open(&self, name: &str, conditions: &JwtConditions) -> Option<String> {
        // Nobody can authenticate through an issuer that does not exist.
        let issuers = self.issuers();
        let issuer = issuers.get(&conditions.issuer)?;
        open_credential_warning(name, conditions, &issuer.url)
    }

    /// Returns a warning for each credential of an issuer that is open once the issuer has a new
    /// URL.
    pub fn warnings_for_issuer_url(&self, issuer_name: &str, url: &str) -> Vec<String> {
        // An unchanged URL opens no credential that was not open before.
        let credentials = self.access.credentials.latest();
        if credentials.issuers.get(issuer_name).is_some_and(|stored| stored.url == url) {
            return Vec::new();
        }

        let mut warnings = Vec::new();
        for credential in credentials.index.all() {
            if let Some(conditions) = credential.jwt_conditions()
                && conditions.issuer == issuer_name
            {
                warnings.extend(open_credential_warning(&credential.name, conditions, url));
            }
        }
        warnings
    }

    /// Returns the names of the identities with an open credential that has not expired.
    pub(crate) fn open_identities(&self) -> Vec<String> {
        let now = self.replicator.lease_now();
        let credentials = self.access.credentials.current();

        let mut names = Vec::new();
        for credential in credentials.index.all() {
            if !credential.is_expired(now)
                && let Some(conditions) = credential.jwt_conditions()
                && self.warn_if_open(&credential.name, conditions).is_some()
            {
                names.push(credential.name.clone());
            }
        }
        names
    }

    /// Returns the age of the keys of each issuer that uses discovery.
    pub(crate) fn key_freshness(&self) -> Vec<KeyFreshness> {
        let now_ms = self.cluster_wall_ms();
        let mut freshness = Vec::new();
        for (name, issuer) in self.issuers().iter() {
            if let Some(discovery) = &issuer.discovery {
                freshness.push(KeyFreshness {
                    issuer: name.clone(),
                    age_s: now_ms.saturating_sub(discovery.fetched_at_ms) / 1_000,
                    is_failing: discovery.error.is_some(),
                });
            }
        }
        freshness
    }
}
