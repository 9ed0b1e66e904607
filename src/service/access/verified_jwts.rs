//! Caches verified JWTs. A client sends the same JWT with every request, and checking its signature
//! would cost more than the rest of the request.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use oarlock_crypto::sha256;

use crate::access::caller::Identity;
use crate::identity::auth::access_token::Hash;
use crate::identity::workload::jwt::VerifiedJwt;

/// Capacity of the cache, which is emptied when it is full. An entry takes about 500 bytes plus the
/// length of its JWT.
const ENTRIES_MAX: usize = 10_000;

/// Length of the end of a JWT that is hashed. It has over 256 bits of the signature, which nobody
/// can guess, and fits into one block of SHA-256. The shortest accepted signature has 86
/// characters.
const SECRET_CHARACTERS: usize = 48;

/// A JWT, and the identity that it proves.
pub(crate) type ProvenIdentity = (Arc<Identity>, Arc<VerifiedJwt>);

/// The JWTs that are valid under one snapshot of the credentials and issuers.
///
/// The cache is indexed by the hash of the end of the signature, so that neither its contents nor
/// the duration of a lookup reveals a usable JWT. The rest of the JWT is stored and compared, which
/// is faster than hashing it. That comparison rejects a cached signature that is sent with other
/// claims.
#[derive(Debug, Default)]
pub(crate) struct VerifiedJwts(RwLock<BTreeMap<Hash, CachedJwt>>);

#[derive(Debug)]
struct CachedJwt {
    /// The JWT without its hashed end.
    unhashed_part: Box<str>,
    proven: ProvenIdentity,
}

impl VerifiedJwts {
    pub(super) fn get(&self, jwt: &str) -> Option<ProvenIdentity> {
        let (unhashed_part, secret) = split(jwt)?;
        let entries = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let cached = entries.get(&sha256(secret))?;

        // A client may send a cached signature with other claims.
        if *cached.unhashed_part != *unhashed_part {
            return None;
        }
        Some(cached.proven.clone())
    }

    pub(super) fn insert(&self, jwt: &str, proven: ProvenIdentity) {
        let Some((unhashed_part, secret)) = split(jwt) else { return };

        let mut entries = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if entries.len() >= ENTRIES_MAX {
            entries.clear();
        }
        entries.insert(sha256(secret), CachedJwt { unhashed_part: unhashed_part.into(), proven });
    }
}

/// Splits a JWT into the part that is stored and the part that is hashed. Returns `None` for a text
/// that cannot end in a valid signature, because it is too short or not ASCII.
fn split(jwt: &str) -> Option<(&str, &str)> {
    let secret_start = jwt.len().checked_sub(SECRET_CHARACTERS)?;
    jwt.split_at_checked(secret_start)
}

impl Clone for VerifiedJwts {
    /// A snapshot is cloned only to be changed, so the clone starts empty.
    fn clone(&self) -> Self {
        Self::default()
    }
}
