//! Caches verified JWTs. A client sends the same JWT with every request, and checking its signature
//! would cost more than the rest of the request.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use oarlock_crypto::sha256;

use crate::access::caller::Identity;
use crate::auth::access_token::Hash;
use crate::workload::jwt::VerifiedJwt;

/// Capacity of the cache, which is emptied when it is full. An entry takes about 500 bytes plus the
/// length of its JWT.
const ENTRIES_MAX: usize = 10_000;

/// A JWT, and the identity that it proves.
pub(crate) type ProvenIdentity = (Arc<Identity>, Arc<VerifiedJwt>);

/// The JWTs that are valid under one snapshot of the credentials and issuers.
///
/// The signature is the only secret part of a JWT. The cache is indexed by its hash, so that neither
/// this node's memory nor the duration of a lookup reveals a usable JWT. The header and the claims are
/// several times longer, so they are stored and compared instead of hashed. That comparison rejects a
/// cached signature that is sent with other claims.
#[derive(Debug, Default)]
pub(crate) struct VerifiedJwts(RwLock<BTreeMap<Hash, CachedJwt>>);

#[derive(Debug)]
struct CachedJwt {
    /// The header and the claims.
    signed: Box<str>,
    proven: ProvenIdentity,
}

impl VerifiedJwts {
    pub(super) fn get(&self, jwt: &str) -> Option<ProvenIdentity> {
        let (signed, signature) = jwt.rsplit_once('.')?;
        let entries = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let cached = entries.get(&sha256(signature))?;
        (*cached.signed == *signed).then(|| cached.proven.clone())
    }

    pub(super) fn insert(&self, jwt: &str, proven: ProvenIdentity) {
        let Some((signed, signature)) = jwt.rsplit_once('.') else { return };
        let mut entries = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if entries.len() >= ENTRIES_MAX {
            entries.clear();
        }
        entries.insert(sha256(signature), CachedJwt { signed: signed.into(), proven });
    }
}

impl Clone for VerifiedJwts {
    /// A snapshot is cloned only to be changed, so the clone starts empty.
    fn clone(&self) -> Self {
        Self::default()
    }
}
