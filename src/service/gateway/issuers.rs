//! Adds, lists and removes the issuers of JWTs.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::Service;
use crate::replicator::Replicator;
use crate::request::RequestContext;
use crate::rpc::error::ServiceError;

use crate::rpc::messages::{CredentialError, CredentialRequest, IssuerChange, IssuerRequest};
use crate::rpc::typed;
use crate::workload::discovery::HttpsGet;
use crate::workload::issuer::Issuer;

/// The state of an issuer whose keys come from discovery, for metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyFreshness {
    pub issuer: String,
    /// Seconds since the last successful fetch.
    pub age_s: u64,
    /// Whether the latest fetch failed.
    pub is_failing: bool,
}

impl<R: Replicator> Service<R> {
    /// Registers the function with which this node fetches keys while it is the leader. Call this
    /// once.
    pub fn fetch_keys_with(&self, get: HttpsGet) {
        let _ = self.leader.key_refresh.get.set(get);
    }

    /// Adds an issuer, or replaces its settings and keys.
    pub async fn put_issuer(
        &self,
        request: &RequestContext,
        issuer: IssuerRequest,
    ) -> Result<Result<IssuerChange, CredentialError>, ServiceError> {
        let change = self.send(request, typed::put_issuer(issuer)).await?.body;
        self.catch_up().await;
        Ok(change)
    }

    /// Removes an issuer that no credential uses. Returns whether it existed.
    pub async fn remove_issuer(
        &self,
        request: &RequestContext,
        name: &str,
    ) -> Result<Result<bool, CredentialError>, ServiceError> {
        let remove = typed::tokens(CredentialRequest::RemoveIssuer(name.to_owned()));
        let existed = self.send(request, remove).await?.body;
        self.catch_up().await;
        Ok(existed)
    }

    /// Returns the issuers in the local state by name.
    pub fn issuers(&self) -> Arc<BTreeMap<String, Issuer>> {
        Arc::clone(&self.access.credentials.latest().issuers)
    }

    pub(super) fn key_freshness(&self) -> Vec<KeyFreshness> {
        let now_ms = self.cluster_wall_ms();
        let freshness = |(name, issuer): (&String, &Issuer)| {
            let discovery = issuer.discovery.as_ref()?;
            Some(KeyFreshness {
                issuer: name.clone(),
                age_s: now_ms.saturating_sub(discovery.fetched_at_ms) / 1_000,
                is_failing: discovery.error.is_some(),
            })
        };
        self.issuers().iter().filter_map(freshness).collect()
    }
}
