//! Caches verified JWTs. A client sends the same JWT with every request, and checking its signature
//! would cost more than the rest of the request.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use crate::access::caller::Identity;
use crate::auth::access_token::Hash;
use crate::workload::jwt::VerifiedJwt;

/// Capacity of the cache, which is emptied when it is full. An entry takes about 1 KiB.
const ENTRIES_MAX: usize = 10_000;

/// A JWT, and the identity that it proves.
pub(crate) type ProvenIdentity = (Arc<Identity>, Arc<VerifiedJwt>);

/// The JWTs that are valid under one snapshot of the credentials and issuers, by their hash.
#[derive(Debug, Default)]
pub(crate) struct VerifiedJwts(RwLock<BTreeMap<Hash, ProvenIdentity>>);

impl VerifiedJwts {
    pub(super) fn get(&self, hash: &Hash) -> Option<ProvenIdentity> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).get(hash).cloned()
    }

    pub(super) fn insert(&self, hash: Hash, proven: ProvenIdentity) {
        let mut entries = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if entries.len() >= ENTRIES_MAX {
            entries.clear();
        }
        entries.insert(hash, proven);
    }
}

impl Clone for VerifiedJwts {
    /// A snapshot is cloned only to be changed, so the clone starts empty.
    fn clone(&self) -> Self {
        Self::default()
    }
}
