//! The break-glass key: lets an operator administer a cluster that has lost every administrator
//! token. Its hash stands in the configuration of a node, so only an operator who can write that
//! file can use it.
//!
//! The key has all rights and belongs to no record. A node checks it only if no credential of the
//! cluster matches, and reports every use in the log and the audit log. The leader trusts the node
//! that accepted the key, because that node is a member.

use std::fmt;
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use crate::access::caller::Identity;
use crate::auth::access_token::{AccessToken, Hash, same};
use crate::auth::credential::{AuthMethod, Credential, Quotas};
use crate::auth::permission::Permission;

/// The credential id of the key. No record has it.
pub(crate) const ID: &str = "break-glass";

/// Called with the request for which the key was used.
pub type UseListener = Box<dyn Fn(&str) + Send + Sync>;

/// The key of this node, if it has one. The standard lock is never held across an await.
#[derive(Default)]
pub(crate) struct BreakGlass {
    identity: RwLock<Option<Arc<Identity>>>,
    pub(crate) listener: OnceLock<UseListener>,
}

/// The credential that a key with this hash stands for.
pub(crate) fn credential(hash: Hash) -> Credential {
    Credential {
        id: ID.to_owned(),
        name: ID.to_owned(),
        proof: AuthMethod::Token(hash),
        rights: Permission::all(),
        expires_at: None,
        quotas: Quotas::default(),
    }
}

impl BreakGlass {
    pub(crate) fn identity(&self) -> Option<Arc<Identity>> {
        self.identity.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sets, changes or removes the key. Returns whether that changed anything.
    pub(crate) fn set(&self, hash: Option<Hash>) -> bool {
        let new = hash.map(|hash| Arc::new(Identity::new(credential(hash))));
        let mut identity = self.identity.write().unwrap_or_else(PoisonError::into_inner);
        if identity.as_ref().map(|it| &it.credential) == new.as_ref().map(|it| &it.credential) {
            return false;
        }
        *identity = new;
        true
    }

    /// The identity, if that is the key.
    pub(crate) fn unlock(&self, key: &AccessToken) -> Option<Arc<Identity>> {
        let identity = self.identity()?;
        let AuthMethod::Token(hash) = &identity.credential.proof else { return None };
        same(hash, &key.hash()).then(|| Arc::clone(&identity))
    }

    /// Reports a request that used the key.
    pub(crate) fn report_use(&self, request: fmt::Arguments<'_>) {
        let asked = request.to_string();
        tracing::warn!(audit = true, asked, "THE BREAK-GLASS TOKEN OF THIS NODE WAS USED");
        if let Some(listener) = self.listener.get() {
            listener(&asked);
        }
    }
}
