//! The break-glass token, which lets an operator administer a cluster whose administrator tokens
//! are all lost.
//!
//! Its hash is in the configuration file of a node, so only someone who can write that file can
//! enable it. The token has all permissions and no replicated record. A node tries it only if no
//! regular credential matches, and reports every use in the log and the audit log. The leader
//! accepts it on the word of the gateway node, which is a cluster member.

use std::fmt;
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use crate::access::caller::Identity;
use crate::identity::auth::access_token::{AccessToken, Hash, same};
use crate::identity::auth::credential::{AuthMethod, Credential, Quotas};
use crate::identity::auth::permission::Permission;

/// The credential id of the break-glass token. No record can have this id.
pub(crate) const ID: &str = "break-glass";

/// Callback for each use of the break-glass token. Receives a description of the request.
pub type UseListener = Box<dyn Fn(&str) + Send + Sync>;

/// This node's break-glass token, if one is configured. The lock is never held across an await.
#[derive(Default)]
pub(crate) struct BreakGlass {
    identity: RwLock<Option<Arc<Identity>>>,
    pub(crate) listener: OnceLock<UseListener>,
}

/// Builds the all-permissions credential for a break-glass token with this hash.
pub(crate) fn credential(hash: Hash) -> Credential {
    Credential {
        id: ID.to_owned(),
        name: ID.to_owned(),
        proof: AuthMethod::Token(hash),
        rights: Permission::all(),
        expires_at: None,
        quotas: Quotas::default(),
        jwt_extension_ms: 0,
    }
}

impl BreakGlass {
    pub(crate) fn identity(&self) -> Option<Arc<Identity>> {
        self.identity.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sets, replaces or removes the token hash. Returns whether it changed.
    pub(crate) fn set(&self, hash: Option<Hash>) -> bool {
        let new_identity = hash.map(|hash| Arc::new(Identity::new(credential(hash))));
        let mut identity = self.identity.write().unwrap_or_else(PoisonError::into_inner);

        let old_credential = identity.as_ref().map(|identity| &identity.credential);
        let new_credential = new_identity.as_ref().map(|identity| &identity.credential);
        if old_credential == new_credential {
            return false;
        }

        *identity = new_identity;
        true
    }

    /// Returns the break-glass identity if a hash is configured and `token` matches it.
    pub(crate) fn authenticate(&self, token: &AccessToken) -> Option<Arc<Identity>> {
        let identity = self.identity()?;
        let is_match = match &identity.credential.proof {
            AuthMethod::Token(hash) => same(hash, &token.hash()),
            AuthMethod::Certificate | AuthMethod::Jwt(_) => false,
        };
        if is_match { Some(identity) } else { None }
    }

    /// Logs and audits a request that used the break-glass token.
    pub(crate) fn report_use(&self, request: fmt::Arguments<'_>) {
        let request = request.to_string();
        tracing::warn!(
            audit = true,
            asked = request,
            "THE BREAK-GLASS TOKEN OF THIS NODE WAS USED"
        );
        if let Some(listener) = self.listener.get() {
            listener(&request);
        }
    }
}
