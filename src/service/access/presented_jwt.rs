//! The JWT of a caller, which is verified again whenever a credential, an issuer or a key changes.
//!
//! A Redis connection, a stream or a wait authenticates once, and can then last for hours. If it
//! kept only the result, it would survive the removal of the key that signed its JWT.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use crate::identity::workload::jwt::VerifiedJwt;
use crate::rpc::error::ServiceError;

/// A JWT as a client has presented it. `Debug` does not print its text.
pub(crate) struct PresentedJwt {
    text: Box<str>,
    /// The result of the verification with which the caller authenticated.
    pub(super) first_verified: Arc<VerifiedJwt>,
    /// The wall-clock time of the authentication, if the JWT was fully valid then.
    pub(super) valid_at_ms: Option<u64>,
    latest: Mutex<Verification>,
}

/// The result of verifying a JWT against one generation of the credentials and issuers.
struct Verification {
    generation: u64,
    result: Result<Arc<VerifiedJwt>, ServiceError>,
}

impl PresentedJwt {
    pub(crate) fn new(
        text: &str,
        verified: Arc<VerifiedJwt>,
        generation: u64,
        valid_at_ms: Option<u64>,
    ) -> Self {
        let latest = Verification { generation, result: Ok(Arc::clone(&verified)) };
        Self {
            text: text.into(),
            first_verified: verified,
            valid_at_ms,
            latest: Mutex::new(latest),
        }
    }

    /// Returns what the JWT proves in this generation of the credentials. `verify` runs only once
    /// for each generation.
    pub(super) fn verified_in(
        &self,
        generation: u64,
        verify: impl FnOnce(&str) -> Result<Arc<VerifiedJwt>, ServiceError>,
    ) -> Result<Arc<VerifiedJwt>, ServiceError> {
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        if latest.generation != generation {
            *latest = Verification { generation, result: verify(&self.text) };
        }
        latest.result.clone()
    }
}

impl fmt::Debug for PresentedJwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.first_verified.fmt(f)
    }
}
